//! Shared storage: a directory that several nodes have mounted.
//!
//! | Path | Contents |
//! |---|---|
//! | `id` | identifies the storage, so that an unmounted or swapped file system is detected |
//! | `vms/NAME/` | the files of one VM's disk |
//! | `volumes/NAME/` | the files of a named volume |
//! | `disks/NAME` | the marker of the creation of a VM's disk |

use crate::{Result, VolumeError};
use blixard_engine_state::{NodeId, State};
use blixard_text::hex;
use blixard_util::blocking;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;

const ID_FILE: &str = "id";
const ID_BYTES_MAX: usize = 64;
/// A file server that takes longer counts as unavailable.
const ACCESS_TIMEOUT: Duration = Duration::from_secs(10);
/// A call on a hard mount cannot be cancelled. This bounds the threads that a dead server holds.
const ACCESSES_MAX: usize = 4;

/// This node's shared directory.
#[derive(Debug)]
pub struct SharedStorage {
    root: PathBuf,
    id: Arc<str>,
    node: NodeId,
    slots: Arc<Semaphore>,
}

impl SharedStorage {
    /// Reads the directory's id, or creates the cluster's first one.
    ///
    /// Once the cluster knows an id, a directory without one is taken for an unmounted mount point. The node starts,
    /// and each access fails until the file system is mounted.
    pub async fn open(dir: &Path, state: &State, node: NodeId) -> io::Result<SharedStorage> {
        let of_node = state.nodes.get(node).and_then(|node| node.platform.shared_storage.clone());
        let known = of_node
            .or_else(|| state.nodes.iter().find_map(|node| node.platform.shared_storage.clone()))
            .or_else(|| state.vms.iter().find_map(|vm| vm.volume.shared_storage().cloned()))
            .or_else(|| state.volumes.iter().find_map(|volume| volume.shared_storage.clone()));
        SharedStorage::open_with(dir, known, node).await
    }

    async fn open_with(dir: &Path, known: Option<Arc<str>>, node: NodeId) -> io::Result<SharedStorage> {
        let root = dir.to_owned();
        let is_first = known.is_none();
        let slots = Arc::new(Semaphore::new(ACCESSES_MAX));
        let read = with_deadline(&slots, move || match read_id(&root) {
            Err(error) if is_first && error.kind() == io::ErrorKind::NotFound => create_id(&root),
            read => read,
        });
        let id = read.await.or_else(|error| {
            blixard_util::warn!(dir = %dir.display(), %error, "the shared storage is not available");
            known.ok_or(error)
        })?;
        Ok(SharedStorage { root: dir.to_owned(), id, node, slots })
    }

    pub fn id(&self) -> Arc<str> {
        self.id.clone()
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    pub(crate) fn node(&self) -> NodeId {
        self.node
    }

    /// The size of its file system.
    pub async fn size_bytes(&self) -> Result<u64> {
        let stat = self.access(|root| Ok(rustix::fs::statvfs(root)?)).await?;
        Ok(stat.f_blocks.saturating_mul(stat.f_frsize))
    }

    /// Checks that the storage is mounted and responds, and then runs `work` on its root, off the runtime's threads.
    pub async fn access<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T> {
        let root = self.root.clone();
        let id = self.id();
        let accessed = with_deadline(&self.slots, move || {
            // Unlike a read, this is never answered from an NFS client's cache.
            rustix::fs::statvfs(&root)?;
            match read_id(&root)? {
                found if found == id => work(&root),
                found => Err(io::Error::other(format!("its id is {found} instead of {id}; mount the right one"))),
            }
        });
        accessed.await.map_err(|error| VolumeError::Unavailable { root: self.root.clone(), error })
    }

    /// Checks that guests can use the storage. Their uids are in no group, and open their disks by path.
    pub async fn check_usable(&self, has_guest_uids: bool) -> Result<()> {
        self.access(move |root| if has_guest_uids { check_searchable(root) } else { Ok(()) }).await
    }
}

async fn with_deadline<T: Send + 'static>(
    slots: &Arc<Semaphore>,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let run = async {
        let slot = slots.clone().acquire_owned().await.map_err(io::Error::other)?;
        let done = blocking::run(move || {
            let _slot = slot;
            work()
        });
        done.await.map_err(io::Error::other)?
    };
    let timed_out = |_| io::Error::other(format!("it did not respond within {}s", ACCESS_TIMEOUT.as_secs()));
    tokio::time::timeout(ACCESS_TIMEOUT, run).await.map_err(timed_out)?
}

fn read_id(root: &Path) -> io::Result<Arc<str>> {
    let file = File::open(root.join(ID_FILE)).map_err(|error| match error.kind() {
        kind @ io::ErrorKind::NotFound => io::Error::new(kind, format!("it has no file '{ID_FILE}'; is it mounted?")),
        _ => error,
    })?;
    let mut text = String::new();
    file.take(2 * ID_BYTES_MAX as u64).read_to_string(&mut text)?;
    let id = text.trim();
    if (1..=ID_BYTES_MAX).contains(&id.len()) && id.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-') {
        return Ok(id.into());
    }
    Err(io::Error::other(format!("its file '{ID_FILE}' must hold 1 to {ID_BYTES_MAX} letters, digits and hyphens")))
}

/// Returns the id of the first node to get here: link(2) is atomic and never replaces a file, on NFS too.
fn create_id(root: &Path) -> io::Result<Arc<str>> {
    let mut random = [0_u8; 16];
    rustix::rand::getrandom(&mut random, rustix::rand::GetRandomFlags::empty())?;
    let id = hex(random);
    let temporary = root.join(format!("{ID_FILE}.{id}"));
    let mut file = File::create_new(&temporary)?;
    let written = writeln!(file, "{id}").and_then(|()| file.sync_all());
    let linked = written.and_then(|()| fs::hard_link(&temporary, root.join(ID_FILE)));
    fs::remove_file(temporary)?;
    match linked {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => File::open(root)?.sync_all().and_then(|()| read_id(root)),
    }
}

fn check_searchable(root: &Path) -> io::Result<()> {
    for dir in root.ancestors().chain(root.canonicalize()?.ancestors()) {
        if dir.metadata()?.permissions().mode() & 0o001 == 0 {
            return Err(io::Error::other(format!("guests cannot reach it; chmod o+x {}", dir.display())));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn nodes_that_start_together_agree_on_the_id() {
        let dir = tempfile::tempdir().unwrap();
        let opens = (0..8).map(|_| SharedStorage::open_with(dir.path(), None, NodeId(1)));
        let opened = futures::future::try_join_all(opens).await.unwrap();
        assert!(opened.iter().all(|storage| storage.id == opened[0].id));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
        assert!(SharedStorage::open_with(&dir.path().join("missing"), None, NodeId(1)).await.is_err());
    }

    #[tokio::test]
    async fn an_unmounted_swapped_or_private_directory_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let storage = SharedStorage::open_with(dir.path(), Some("ours".into()), NodeId(1)).await.unwrap();
        assert!(storage.check_usable(false).await.unwrap_err().to_string().contains("is it mounted?"));
        fs::set_permissions(dir.path(), PermissionsExt::from_mode(0o700)).unwrap();
        for (id, error) in [("theirs\n", "theirs instead of ours"), ("", "must hold"), ("ours\n", "chmod o+x")] {
            fs::write(dir.path().join(ID_FILE), id).unwrap();
            assert!(storage.check_usable(true).await.unwrap_err().to_string().contains(error));
        }
        storage.check_usable(false).await.unwrap();
    }
}
