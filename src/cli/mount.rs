//! `blixard mount`: mounts a remote node's tree on a local directory until a shutdown signal arrives.

use crate::fs::fuse::{self, FuseError, FuseMount};
use crate::fs::remote::{RemoteTree, ServerLink};
use crate::ninep::client::{ClientError, ClientOptions};
use crate::text::Dial;
use crate::util::signals::ShutdownSignals;
use std::io::{IsTerminal, Write};
use std::path::Path;
use std::sync::Arc;
use tokio::runtime::Handle;
use tracing_subscriber::EnvFilter;

/// Runtime worker threads. One is enough: with more, every response wakes another thread.
const THREADS: usize = 1;
/// The filter for the log on stderr: warnings and changes of the connection's state. fuser warns of every
/// unsupported request, such as the ioctl of isatty(3).
const LOG_FILTER: &str = "warn,fuser=error,blixard=info";

/// The reason that mounting failed or the mount ended.
#[derive(Debug, thiserror::Error)]
pub enum MountError {
    /// The 9P connection failed.
    #[error("{0}")]
    Client(#[from] ClientError),
    /// The FUSE mount failed.
    #[error(transparent)]
    Fuse(#[from] FuseError),
    #[error("{0}: {1}")]
    Io(&'static str, std::io::Error),
    /// Another process unmounted the directory.
    #[error("{0} was unmounted by another process")]
    Unmounted(String),
}

/// Mounts the server's tree on `dir`, for the current user only, until SIGINT, SIGTERM or SIGHUP.
pub fn mount(dial: &Dial, options: ClientOptions, dir: &Path) -> Result<(), MountError> {
    let subscriber = tracing_subscriber::fmt().with_writer(std::io::stderr).with_ansi(std::io::stderr().is_terminal());
    // The mount must survive the loss of the terminal that it was started from.
    let subscriber = subscriber.log_internal_errors(false);
    // Keep a subscriber that is already installed, as in tests.
    let _ = subscriber.with_env_filter(EnvFilter::new(LOG_FILTER)).try_init();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(THREADS).enable_all().build();
    let runtime = runtime.map_err(|error| MountError::Io("cannot create the runtime", error))?;
    let mounted = runtime.block_on(run(dial, options, dir));
    runtime.shutdown_background();
    mounted
}

async fn run(dial: &Dial, options: ClientOptions, dir: &Path) -> Result<(), MountError> {
    let mut signals =
        ShutdownSignals::listen().map_err(|error| MountError::Io("cannot install signal handlers", error))?;
    let remote = RemoteTree::new(ServerLink::connect(dial.clone(), options).await?);
    let fuse_options = fuse::FuseOptions { all_users: false, write_bytes_max: remote.write_bytes_max() };
    let fuse = FuseMount::mount(Arc::new(remote), Handle::current(), dir, fuse_options)?;
    print_ready(dir);
    let result = tokio::select! {
        () = signals.recv() => Ok(()),
        () = fuse.unmounted() => Err(MountError::Unmounted(dir.display().to_string())),
    };
    fuse.unmount().await;
    result
}

/// Prints the readiness line that a parent process can wait for.
fn print_ready(dir: &Path) {
    let mut stdout = std::io::stdout();
    // A closed stdout is not an error: the tree is mounted regardless.
    let _ = writeln!(stdout, "ready {}", dir.display()).and_then(|()| stdout.flush());
}
