//! Unix sockets in memory.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Mutex;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};
use tokio::sync::mpsc;

pub use tokio::net::{TcpListener, TcpStream, lookup_host};

static LISTENERS: Mutex<BTreeMap<PathBuf, mpsc::UnboundedSender<UnixStream>>> = Mutex::new(BTreeMap::new());

pub struct UnixListener(tokio::sync::Mutex<mpsc::UnboundedReceiver<UnixStream>>);

impl UnixListener {
    pub fn bind(path: impl AsRef<Path>) -> io::Result<UnixListener> {
        // The server sets the mode of its socket's file, and removes it.
        std::fs::File::create(&path)?;
        let (sender, backlog) = mpsc::unbounded_channel();
        LISTENERS.lock().unwrap().insert(path.as_ref().to_owned(), sender);
        Ok(UnixListener(backlog.into()))
    }

    pub async fn accept(&self) -> io::Result<(UnixStream, ())> {
        Ok((self.0.lock().await.recv().await.ok_or(io::ErrorKind::NotConnected)?, ()))
    }
}

pub struct UnixStream(DuplexStream);

impl UnixStream {
    /// The buffers hold from 16 bytes to 2 KiB, so that some connections have short and blocked writes.
    pub fn pair() -> io::Result<(UnixStream, UnixStream)> {
        let (ours, theirs) = tokio::io::duplex(16 << (madsim::rand::random::<u8>() % 8));
        Ok((UnixStream(ours), UnixStream(theirs)))
    }

    pub async fn connect(path: impl AsRef<Path>) -> io::Result<UnixStream> {
        let (ours, theirs) = UnixStream::pair()?;
        let listeners = LISTENERS.lock().unwrap();
        let listener = listeners.get(path.as_ref()).ok_or(io::ErrorKind::NotFound)?;
        listener.send(theirs).map_err(|_closed| io::ErrorKind::ConnectionRefused)?;
        Ok(ours)
    }

    pub fn peer_cred(&self) -> io::Result<RootCredential> {
        Ok(RootCredential)
    }
}

impl AsyncRead for UnixStream {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(context, into)
    }
}

impl AsyncWrite for UnixStream {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(context, data)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(context)
    }
}

pub struct RootCredential;

impl RootCredential {
    pub fn uid(&self) -> u32 {
        0
    }

    pub fn pid(&self) -> Option<i32> {
        None
    }
}
