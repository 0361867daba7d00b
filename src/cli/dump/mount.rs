//! `blixard dump`: mounts the snapshots and backups of one VM as directories.

use super::client::{BackupDirectory, DumpClient};
use super::nodes::{Nodes, Place};
use crate::guest_access::catch_all_signals;
use blixard_client::Cluster;
use blixard_command::failure::Failure;
use blixard_command::output::print_ready;
use blixard_fs_fuse::{Attributes, FuseMount, LookupEntry, ReadOnlyTree, ReaddirBuffer};
use blixard_fs_tree::Completion;
use blixard_text::Refusal;
use bytes::Bytes;
use clap::Args;
use std::path::PathBuf;
use std::sync::Arc;

#[derive(Debug, Clone, Args)]
pub struct Dump {
    /// A VM, which may have been deleted, or volume_NAME
    vm: String,
    /// The mount point; it gets snapshots/NAME and backups/TIME
    dir: PathBuf,
    #[command(flatten)]
    directory: BackupDirectory,
}

impl Dump {
    pub(crate) async fn run(&self, cluster: &Cluster) -> Result<(), Failure> {
        if self.vm.contains(['/', '@']) {
            return Err(Failure::InvalidArguments("give only the VM's name; the mount has all of its versions"));
        }
        let client = DumpClient::new(cluster, &self.directory);
        if client.snapshots(&self.vm).await?.is_empty() && client.backups(&self.vm).await? == (Vec::new(), true) {
            return Err(Failure::Vm(format!(
                "'{}' has no snapshots, and no backups of yours; --from names a directory of backups",
                self.vm
            )));
        }
        let mut signals = catch_all_signals()?;
        let mounted = Arc::new(DumpMount(Arc::new(Nodes::new(client, self.vm.clone()))));
        let fuse = FuseMount::mount_read_only(mounted, tokio::runtime::Handle::current(), &self.dir);
        let fuse = fuse.map_err(|error| Failure::Vm(error.to_string()))?;
        print_ready(&self.dir.display());
        let outcome = tokio::select! {
            () = signals.recv() => Ok(()),
            () = fuse.unmounted() => return Ok(()),
            () = cluster.ninep().closed() => Err(Failure::Vm("lost the connection to the node; run this again".to_owned())),
        };
        fuse.unmount().await;
        outcome
    }
}

struct DumpMount(Arc<Nodes>);

impl ReadOnlyTree for DumpMount {
    fn lookup(&self, directory: u64, name: &str) -> Completion<LookupEntry> {
        let (nodes, name) = (self.0.clone(), name.to_owned());
        Completion::Later(Box::pin(async move { nodes.lookup(directory, &name).await }))
    }

    fn attributes(&self, inode: u64) -> Completion<Attributes> {
        Completion::Now(self.0.get(inode).map(|node| node.attributes))
    }

    fn open_directory(&self, inode: u64) -> Completion<bool> {
        let nodes = self.0.clone();
        Completion::Later(Box::pin(async move { nodes.open_directory(inode).await }))
    }

    fn readdir(&self, inode: u64, offset: u64, mut listing: ReaddirBuffer) -> Completion<ReaddirBuffer> {
        let listed = self.0.get(inode).and_then(|node| {
            let children = node.children.unwrap_or_default();
            let entries = children.iter().map(|(name, inode)| (name.as_str(), *inode));
            let entries = [(".", inode), ("..", node.parent)].into_iter().chain(entries);
            for ((name, inode), next) in entries.skip(offset as usize).zip(offset + 1..) {
                if !listing.push(name, inode, self.0.get(inode)?.attributes.mode, next) {
                    break;
                }
            }
            Ok(listing)
        });
        Completion::Now(listed)
    }

    fn readlink(&self, inode: u64) -> Completion<String> {
        Completion::Now(self.0.get(inode).and_then(|node| match node.place {
            Place::Link(target) => Ok(target),
            _ => Err(Refusal::invalid("invalid file: it is no link")),
        }))
    }

    fn read(&self, inode: u64, offset: u64, count: usize) -> Completion<Bytes> {
        let nodes = self.0.clone();
        Completion::Later(Box::pin(async move { nodes.read(inode, offset, count).await }))
    }
}
