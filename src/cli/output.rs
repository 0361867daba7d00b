//! Standard output of client commands, whose reader may exit at any time.

use super::failure::Failure;
use super::progress;
use futures::future::pending;
use std::io::{self, Write};
use std::os::fd::AsFd;
use tokio::io::Interest;
use tokio::net::unix::pipe;

pub(super) fn print(bytes: &[u8]) -> Result<(), Failure> {
    progress::record_output(bytes);
    let mut output = io::stdout().lock();
    output.write_all(bytes).and_then(|()| output.flush()).map_err(|error| match error.kind() {
        io::ErrorKind::BrokenPipe => Failure::PipeClosed,
        _ => Failure::Output(error),
    })
}

/// Returns when the reader of standard output has exited, so that `cat events | grep -m 1 x` ends with grep and not at
/// the next event.
pub(super) async fn stdout_closed() {
    // An output that cannot be polled, such as a regular file, never closes.
    let watched = io::stdout().as_fd().try_clone_to_owned().and_then(pipe::Sender::from_owned_fd_unchecked);
    let Ok(output) = watched else { return pending().await };
    let Ok(_gone) = output.ready(Interest::ERROR).await else { return pending().await };
}
