//! The Unix sockets in a VM's run directory.

use crate::HypervisorError;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::path::Path;
use tokio::net::UnixStream;

/// Opens the run directory. Socket paths are limited to 107 bytes, and paths through this descriptor are short.
pub(super) fn open_run_dir(run_dir: &Path) -> Result<OwnedFd, HypervisorError> {
    use rustix::fs::{Mode, OFlags};
    rustix::fs::open(run_dir, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())
        .map_err(|e| HypervisorError::Transient(format!("{}: {e}", run_dir.display())))
}

pub(super) async fn connect(dir: &OwnedFd, file: &str) -> Result<UnixStream, HypervisorError> {
    UnixStream::connect(short_path(dir, file)).await.map_err(|error| match error.kind() {
        io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound => HypervisorError::Gone,
        _ => HypervisorError::Transient(format!("cannot connect to the VM's socket {file}: {error}")),
    })
}

/// Creates a listening socket to pass to QEMU.
pub(super) fn listen(dir: &OwnedFd, run_dir: &Path, file: &str) -> Result<OwnedFd, HypervisorError> {
    let failed = |error: io::Error| match error.kind() {
        io::ErrorKind::AddrInUse => HypervisorError::Permanent(format!(
            "the socket {} is in use by another VM or left over from one; delete the file if nothing uses it",
            run_dir.join(file).display()
        )),
        _ => HypervisorError::Transient(format!("cannot listen on {}: {error}", run_dir.join(file).display())),
    };
    let listener = UnixListener::bind(short_path(dir, file)).map_err(failed)?;
    Ok(listener.into())
}

/// The daemon's end and QEMU's.
pub(super) fn socket_pair() -> Result<(UnixStream, OwnedFd), HypervisorError> {
    let create = || {
        let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
        ours.set_nonblocking(true)?;
        Ok((UnixStream::from_std(ours)?, theirs.into()))
    };
    create().map_err(|error: io::Error| HypervisorError::Transient(format!("cannot create a socket: {error}")))
}

fn short_path(dir: &OwnedFd, file: &str) -> String {
    format!("/proc/self/fd/{}/{file}", dir.as_raw_fd())
}
