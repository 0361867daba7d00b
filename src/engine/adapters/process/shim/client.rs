//! The daemon's end of a connection to a shim.

use super::protocol::{LINE_BYTES_MAX, Reply, Request};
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
pub(crate) struct Link(BufReader<UnixStream>);

impl Link {
    /// Connects to the shim of this run folder; None: there is none any more, and there will be none.
    ///
    /// # Errors
    /// It can't be found out.
    pub(crate) async fn open(run_dir: &Path) -> Result<Option<Link>, AdapterError> {
        let folder = match plan::open(run_dir) {
            Err(error) if error.kind() == NotFound => return Ok(None),
            folder => folder.map_err(|error| failed(run_dir, error))?,
        };
        // The folder's path may be longer than a socket's may be.
        let path = format!("/proc/self/fd/{}/{SOCKET}", folder.as_raw_fd());
        match UnixStream::connect(path).await {
            Ok(stream) => Ok(Some(Link(BufReader::with_capacity(LINE_BYTES_MAX, stream)))),
            // The last: the shim went while this connection waited to be taken.
            Err(error) if matches!(error.kind(), NotFound | ConnectionRefused | ConnectionReset) => Ok(None),
            Err(error) => Err(failed(run_dir, error)),
        }
    }

    /// Asks, and gives the answer. None: the shim is gone.
    pub(crate) async fn ask(&mut self, request: Request, bytes: &[u8]) -> io::Result<Option<Reply>> {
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
        Reply::parse(&line).map(Some).ok_or_else(|| io::Error::other(format!("a shim answered '{line}'")))
    }

    /// Resolves when the shim is gone, or has given this connection up. Nothing is asked meanwhile.
    pub(crate) async fn ended(mut self) {
        // Whatever comes is no end, and nothing comes unasked.
        while self.0.read_u8().await.is_ok() {}
    }
}

fn is_gone(error: &io::Error) -> bool {
    matches!(error.kind(), BrokenPipe | ConnectionReset | UnexpectedEof)
}

/// What went wrong with the shim of a run folder.
pub(crate) fn failed(run_dir: &Path, error: impl std::fmt::Display) -> AdapterError {
    AdapterError::Failed(format!("{}: {error}", run_dir.display()))
}
