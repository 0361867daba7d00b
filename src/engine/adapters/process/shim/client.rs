//! The daemon's end of a connection to a shim.

use super::protocol::{LINE_BYTES_MAX, ShimReply, ShimRequest};
use crate::engine::adapters::AdapterError;
use crate::engine::adapters::process::plan;
use crate::engine::adapters::process::plan::SOCKET;
use std::io::{
    self,
    ErrorKind::{BrokenPipe, ConnectionRefused, ConnectionReset, NotFound, UnexpectedEof},
};
use std::os::fd::AsRawFd;
use std::path::Path;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;

/// A connection. An answer that was not waited for ends it: drop it then.
#[derive(Debug)]
pub(crate) struct ShimClient(BufReader<UnixStream>);

impl ShimClient {
    /// Connects to the shim of this run folder; None: there is none any more, and there will be none.
    ///
    /// # Errors
    /// It can't be found out.
    pub(crate) async fn connect(run_dir: &Path) -> Result<Option<ShimClient>, AdapterError> {
        let dir = match plan::open(run_dir) {
            Err(error) if error.kind() == NotFound => return Ok(None),
            dir => dir.map_err(|error| run_dir_error(run_dir, error))?,
        };
        // The folder's path may be longer than a socket's may be.
        let path = format!("/proc/self/fd/{}/{SOCKET}", dir.as_raw_fd());
        match UnixStream::connect(path).await {
            Ok(stream) => Ok(Some(ShimClient(BufReader::with_capacity(LINE_BYTES_MAX, stream)))),
            // The last: the shim went while this connection waited to be taken.
            Err(error) if matches!(error.kind(), NotFound | ConnectionRefused | ConnectionReset) => Ok(None),
            Err(error) => Err(run_dir_error(run_dir, error)),
        }
    }

    /// Asks, and gives the answer. None: the shim is gone.
    pub(crate) async fn request(&mut self, request: ShimRequest, bytes: &[u8]) -> io::Result<Option<ShimReply>> {
        let mut message = format!("{request}\n").into_bytes();
        message.extend_from_slice(bytes);
        match self.0.write_all(&message).await {
            Err(error) if is_gone(&error) => return Ok(None),
            written => written?,
        }
        let mut line = Vec::with_capacity(LINE_BYTES_MAX);
        loop {
            match self.0.read_u8().await {
                Ok(b'\n') => break,
                Ok(byte) if line.len() < LINE_BYTES_MAX => line.push(byte),
                Ok(_) => return Err(io::Error::other("a shim's answer is too long")),
                Err(error) if is_gone(&error) => return Ok(None),
                Err(error) => return Err(error),
            }
        }
        let line = String::from_utf8_lossy(&line);
        ShimReply::parse(&line).map(Some).ok_or_else(|| io::Error::other(format!("a shim answered '{line}'")))
    }

    /// Resolves when the shim is gone, or has given this connection up. Nothing is asked meanwhile.
    pub(crate) async fn closed(mut self) {
        // Whatever comes is no end, and nothing comes unasked.
        while self.0.read_u8().await.is_ok() {}
    }
}

fn is_gone(error: &io::Error) -> bool {
    matches!(error.kind(), BrokenPipe | ConnectionReset | UnexpectedEof)
}

/// What went wrong with the shim of a run folder.
pub(crate) fn run_dir_error(run_dir: &Path, error: impl std::fmt::Display) -> AdapterError {
    AdapterError::Failed(format!("{}: {error}", run_dir.display()))
}
