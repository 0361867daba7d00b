//! The mount of the cluster's tree. It holds no credential: the host knows the guest by its channel.

use crate::fuse_driver;
use crate::subprocess::say;
use blixard_fs_fuse::{FuseMount, FuseOptions};
use blixard_fs_remote::{RemoteTree, ServerLink};
use blixard_text::Refusal;
use futures::FutureExt;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use tokio::net::UnixStream;
use tokio::sync::{Mutex, mpsc};

const PATH: &str = "/n/blixard";

static MOUNT: Mutex<Option<TreeMount>> = Mutex::const_new(None);

struct TreeMount {
    fuse: FuseMount,
    connections: mpsc::Sender<(UnixStream, String)>,
}

impl TreeMount {
    fn new() -> io::Result<TreeMount> {
        fuse_driver::load()?;
        crate::offload::enable();
        let (connections, accepted) = mpsc::channel(1);
        let tree = RemoteTree::new(ServerLink::to_host(accepted));
        let options = FuseOptions { all_users: true, write_bytes_max: tree.write_bytes_max() };
        let fuse = FuseMount::mount(Arc::new(tree), tokio::runtime::Handle::current(), Path::new(PATH), options);
        Ok(TreeMount { fuse: fuse.map_err(io::Error::other)?, connections })
    }
}

pub(super) async fn mount() -> Result<(), Refusal> {
    let mut mount = MOUNT.lock().await;
    if mount.as_ref().is_none_or(|mount| mount.fuse.unmounted().now_or_never().is_some()) {
        let new = TreeMount::new().map_err(|error| Refusal::fault(format!("cannot mount {PATH}: {error}")));
        *mount = Some(new.inspect_err(|refusal| say(&refusal.message))?);
    }
    Ok(())
}

pub(super) async fn unmount() {
    if let Some(mount) = MOUNT.lock().await.take() {
        mount.fuse.unmount().await;
    }
}

/// Gives the mount a new connection, and returns the server's end.
pub(super) async fn connect(run: &str) -> io::Result<OwnedFd> {
    let connections = MOUNT.lock().await.as_ref().ok_or(io::ErrorKind::NotConnected)?.connections.clone();
    let (client, server) = UnixStream::pair()?;
    connections.send((client, run.to_owned())).await.map_err(|_| io::ErrorKind::NotConnected)?;
    Ok(server.into_std()?.into())
}
