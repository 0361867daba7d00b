//! `blixard mount`: another node's tree on a folder of this machine, until it is told to end.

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

/// Threads that carry answers back. One does it: with more, each answer wakes up another.
const THREADS: usize = 1;
/// What is said on the standard error: what goes wrong, and what the connection does.
const LOG_FILTER: &str = "warn,polyfuse=error,blixard=info";

/// Why there is no mount, or no more.
#[derive(Debug, thiserror::Error)]
pub enum MountError {
    /// The server.
    #[error("{0}")]
    Client(#[from] ClientError),
    /// The folder.
    #[error(transparent)]
    Fuse(#[from] FuseError),
    /// The system.
    #[error("{0}: {1}")]
    Io(&'static str, std::io::Error),
    /// Somebody else took it away.
    #[error("somebody has unmounted {0}")]
    Unmounted(String),
}

/// Mounts the tree of this server on a folder, for the user who does, until SIGINT, SIGTERM or SIGHUP.
///
/// # Errors
/// See [`MountError`].
pub fn mount(dial: &Dial, options: ClientOptions, dir: &Path) -> Result<(), MountError> {
    let subscriber = tracing_subscriber::fmt().with_writer(std::io::stderr).with_ansi(std::io::stderr().is_terminal());
    // The terminal that we were started at may be gone by then, and that is no reason to end.
    let subscriber = subscriber.log_internal_errors(false);
    // Another trace, as in tests, stays.
    let _ = subscriber.with_env_filter(EnvFilter::new(LOG_FILTER)).try_init();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(THREADS).enable_all().build();
    let runtime = runtime.map_err(|error| MountError::Io("no runtime", error))?;
    let mounted = runtime.block_on(run(dial, options, dir));
    runtime.shutdown_background();
    mounted
}

async fn run(dial: &Dial, options: ClientOptions, dir: &Path) -> Result<(), MountError> {
    let mut signals = ShutdownSignals::listen().map_err(|error| MountError::Io("no signals", error))?;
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

/// One line on stdout, for whoever started us and waits.
fn print_ready(dir: &Path) {
    let mut stdout = std::io::stdout();
    // Nobody listening is no fault: the line is lost, and the tree is there.
    let _ = writeln!(stdout, "ready {}", dir.display()).and_then(|()| stdout.flush());
}
