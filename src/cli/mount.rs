//! `blixard mount`: mounts a remote node's tree on a local directory until a shutdown signal arrives.

use blixard_command::output::{log_to_stderr, print_ready};
use blixard_fs_fuse::{FuseError, FuseMount};
use blixard_fs_remote::{RemoteTree, ServerLink};
use blixard_ninep::client::{ClientOptions, ConnectError, NodeList};
use blixard_util::signals::ShutdownSignals;
use std::path::Path;
use std::sync::Arc;
use tokio::runtime::Handle;

/// Runtime worker threads. One is enough: with more, every response wakes another thread.
const THREADS: usize = 1;

/// The reason that mounting failed or the mount ended.
#[derive(Debug, thiserror::Error)]
pub enum MountError {
    /// The 9P connection failed.
    #[error("{0}")]
    Client(#[from] ConnectError),
    /// The FUSE mount failed.
    #[error(transparent)]
    Fuse(#[from] FuseError),
    #[error("{0}: {1}")]
    Io(&'static str, std::io::Error),
    /// Another process unmounted the directory.
    #[error("{0} was unmounted by another process")]
    Unmounted(String),
    /// A task that the mount needs has failed.
    #[error("{0}")]
    Task(String),
}

/// Mounts the server's tree on `dir`, for the current user only, until SIGINT, SIGTERM or SIGHUP.
pub fn mount(nodes: NodeList, options: ClientOptions, dir: &Path) -> Result<(), MountError> {
    log_to_stderr();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(THREADS).enable_all().build();
    let runtime = runtime.map_err(|error| MountError::Io("cannot create the runtime", error))?;
    let mounted = runtime.block_on(run(nodes, options, dir));
    runtime.shutdown_background();
    mounted
}

async fn run(nodes: NodeList, options: ClientOptions, dir: &Path) -> Result<(), MountError> {
    let mut signals =
        ShutdownSignals::listen().map_err(|error| MountError::Io("cannot install signal handlers", error))?;
    let link = ServerLink::connect(nodes, options).await?;
    let link_failed = link.failed();
    let remote = RemoteTree::new(link);
    let fuse_options = blixard_fs_fuse::FuseOptions { all_users: false, write_bytes_max: remote.write_bytes_max() };
    let fuse = FuseMount::mount(Arc::new(remote), Handle::current(), dir, fuse_options)?;
    print_ready(&dir.display());
    let result = tokio::select! {
        () = signals.recv() => Ok(()),
        failure = link_failed => Err(MountError::Task(failure)),
        () = fuse.unmounted() => Err(MountError::Unmounted(dir.display().to_string())),
    };
    fuse.unmount().await;
    result
}
