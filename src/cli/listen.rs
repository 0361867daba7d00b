//! The accept loop of the commands that serve local clients.

use blixard_command::output::print_ready;
use blixard_text::Dial;
use blixard_util::signals::ShutdownSignals;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use rustix::fs::Mode;
use rustix::process::{geteuid, umask};
use std::fmt::Display;
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::net::{UnixListener, UnixStream};

/// Concurrent clients: more than a VM takes, so that its node decides. Each needs two of the usual 1,024 descriptors.
const CLIENTS_MAX: usize = 400;
/// The delay before retrying accept(2) when the host is out of descriptors or memory.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(200);

pub(super) fn socket_path(text: &str) -> Result<PathBuf, String> {
    match text.parse::<Dial>().map_err(|refusal| refusal.message)? {
        Dial::Unix(path) => Ok(path),
        _ => Err("this listens only on unix!PATH, because anyone who reaches a port could act as you".to_owned()),
    }
}

/// Prints the readiness line, and serves until SIGINT, SIGTERM or SIGHUP.
pub(super) async fn serve<C, E: Display, F: Future<Output = Result<(), E>>>(
    place: &dyn Display,
    accept: impl AsyncFn() -> io::Result<C>,
    serve_client: impl Fn(C) -> F,
) -> Result<(), String> {
    let mut signals = ShutdownSignals::listen().map_err(|error| format!("cannot install signal handlers: {error}"))?;
    print_ready(place);
    let mut clients = FuturesUnordered::<F>::new();
    loop {
        tokio::select! {
            () = signals.recv() => return Ok(()),
            Some(served) = clients.next() => {
                served.unwrap_or_else(|error| blixard_util::warn!(%error, "dropped a client"));
            }
            accepted = accept() => match accepted {
                Ok(_) if clients.len() >= CLIENTS_MAX => {
                    blixard_util::warn!("refused a client: the limit is {CLIENTS_MAX}; close one first");
                }
                Ok(client) => clients.push(serve_client(client)),
                Err(error) => {
                    blixard_util::warn!(%error, "cannot accept a client");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            },
        }
    }
}

/// Like [`serve`], on a Unix socket for this user and root, who connects for mount(8).
pub(super) async fn serve_private<E: Display, F: Future<Output = Result<(), E>>>(
    path: &Path,
    serve_client: impl Fn(UnixStream) -> F,
) -> Result<(), String> {
    let dial = Dial::Unix(path.to_owned());
    let socket = PrivateSocket::bind(path).await.map_err(|error| format!("cannot listen on {dial}: {error}"))?;
    let accept = async || loop {
        let (client, _) = socket.listener.accept().await?;
        // The socket's mode already says so, unless it has been changed.
        match client.peer_cred()?.uid() {
            uid if uid == 0 || uid == geteuid().as_raw() => return Ok(client),
            uid => blixard_util::warn!(uid, "refused a client of another user"),
        }
    };
    serve(&dial, accept, serve_client).await
}

/// A listening socket of mode 0600. Its file is removed on drop.
struct PrivateSocket {
    listener: UnixListener,
    path: PathBuf,
    inode: u64,
}

impl PrivateSocket {
    async fn bind(path: &Path) -> io::Result<PrivateSocket> {
        if let Ok(existing) = path.symlink_metadata() {
            if !existing.file_type().is_socket() {
                return Err(io::Error::other("it exists and is not a socket; remove it, or listen somewhere else"));
            }
            match UnixStream::connect(path).await {
                // Left behind by a server that was killed.
                Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => std::fs::remove_file(path)?,
                _ => return Err(io::Error::other("it is in use; stop its server, or listen somewhere else")),
            }
        }
        // A chmod after the bind would leave a moment in which others could connect.
        let previous = umask(Mode::from_raw_mode(0o177));
        let bound = UnixListener::bind(path);
        umask(previous);
        Ok(PrivateSocket { listener: bound?, path: path.to_owned(), inode: path.symlink_metadata()?.ino() })
    }
}

impl Drop for PrivateSocket {
    fn drop(&mut self) {
        // Another server may have replaced it.
        if self.path.symlink_metadata().is_ok_and(|file| file.ino() == self.inode) {
            let _best_effort = std::fs::remove_file(&self.path);
        }
    }
}
