//! The shim client: the daemon's end of a connection to a shim.

use super::protocol::{LINE_BYTES_MAX, ShimReply, ShimRequest};
use crate::AdapterError;
use crate::process::plan;
use crate::process::plan::SOCKET;
use std::io::{
    self,
    ErrorKind::{BrokenPipe, ConnectionRefused, ConnectionReset, NotFound, UnexpectedEof},
};
use std::os::fd::AsRawFd;
use std::path::Path;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;

/// A connection to a shim. It must be dropped if a request is abandoned before its reply.
#[derive(Debug)]
pub(crate) struct ShimClient(BufReader<UnixStream>);

impl ShimClient {
    /// Connects to the shim of this run directory. `None` means that the shim is gone for good.
    pub(crate) async fn connect(run_dir: &Path) -> Result<Option<ShimClient>, AdapterError> {
        let dir = match plan::open(run_dir) {
            Err(error) if error.kind() == NotFound => return Ok(None),
            dir => dir.map_err(|error| run_dir_error(run_dir, error))?,
        };
        // The directory's path may exceed the length limit of a socket path.
        let path = format!("/proc/self/fd/{}/{SOCKET}", dir.as_raw_fd());
        match UnixStream::connect(path).await {
            Ok(stream) => Ok(Some(ShimClient(BufReader::with_capacity(LINE_BYTES_MAX, stream)))),
            // ConnectionReset: the shim exited before accepting this connection.
            Err(error) if matches!(error.kind(), NotFound | ConnectionRefused | ConnectionReset) => Ok(None),
            Err(error) => Err(run_dir_error(run_dir, error)),
        }
    }

    /// Sends a request and reads the reply; `None` if the shim is gone.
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
                Ok(_) => return Err(io::Error::other("the shim's reply is too long")),
                Err(error) if is_gone(&error) => return Ok(None),
                Err(error) => return Err(error),
            }
        }
        let line = String::from_utf8_lossy(&line);
        ShimReply::parse(&line)
            .map(Some)
            .ok_or_else(|| io::Error::other(format!("unexpected reply from the shim: '{line}'")))
    }

    /// Waits until the shim exits or closes this connection.
    pub(crate) async fn closed(mut self) {
        // The shim sends nothing unsolicited; ignore any data.
        while self.0.read_u8().await.is_ok() {}
    }
}

fn is_gone(error: &io::Error) -> bool {
    matches!(error.kind(), BrokenPipe | ConnectionReset | UnexpectedEof)
}

/// An [`AdapterError::Failed`] that names the run directory.
pub(crate) fn run_dir_error(run_dir: &Path, error: impl std::fmt::Display) -> AdapterError {
    AdapterError::Failed(format!("{}: {error}", run_dir.display()))
}
