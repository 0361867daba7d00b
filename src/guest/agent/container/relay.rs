//! The agent's `/service` and `/output`, which relay between the host and the supervisor. That is a process of its own,
//! so that the entry point outlives an agent that is killed.

use std::io;
use std::os::unix::net::UnixListener;
use std::sync::Arc;

use blixard_fs_tree::{Completion, Handle};
use blixard_text::Refusal;
use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::{Mutex, OnceCell};

use super::watch::DirectoryEvents;
use super::{OUTPUT_SOCKET, PRIVATE_DIR, SUPERVISOR_SOCKET};

/// The host never reads and writes at once.
#[derive(Clone)]
pub(crate) struct Relay {
    socket: &'static str,
    stream: Arc<OnceCell<Mutex<UnixStream>>>,
}

impl Relay {
    pub(crate) fn to_supervisor() -> Relay {
        Relay { socket: SUPERVISOR_SOCKET, stream: Arc::default() }
    }

    pub(crate) fn to_output() -> Relay {
        Relay { socket: OUTPUT_SOCKET, stream: Arc::default() }
    }

    async fn stream(&self) -> Result<&Mutex<UnixStream>, Refusal> {
        self.stream.get_or_try_init(|| connect(self.socket)).await.map_err(failed)
    }
}

/// For the supervisor's end.
pub(super) fn listen(socket: &str) -> io::Result<UnixListener> {
    // The agent connects as soon as the name exists.
    let unready = format!("{socket}.new");
    let listener = UnixListener::bind(&unready)?;
    std::fs::rename(unready, socket)?;
    Ok(listener)
}

/// The agent and the supervisor start together.
async fn connect(socket: &str) -> io::Result<Mutex<UnixStream>> {
    let mut new_files = DirectoryEvents::watch(&[PRIVATE_DIR])?;
    loop {
        match UnixStream::connect(socket).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => new_files.next().await,
            connected => return connected.map(Mutex::new),
        }
    }
}

fn failed(error: io::Error) -> Refusal {
    Refusal::fault(format!("the supervisor: {error}"))
}

impl Handle for Relay {
    fn read(&self, _offset: u64, count: usize) -> Completion<Bytes> {
        let relay = self.clone();
        Completion::Later(Box::pin(async move {
            let mut buffer = BytesMut::with_capacity(count);
            relay.stream().await?.lock().await.read_buf(&mut buffer).await.map_err(failed)?;
            Ok(buffer.freeze())
        }))
    }

    fn write(&self, _offset: u64, data: Bytes) -> Completion<usize> {
        let relay = self.clone();
        Completion::Later(Box::pin(async move {
            relay.stream().await?.lock().await.write_all(&data).await.map_err(failed)?;
            Ok(data.len())
        }))
    }
}
