//! `blixard proxy`: serves a remote node's tree on a private Unix socket, for 9P clients that have no TLS.

use super::output::{log_to_stderr, print_ready};
use blixard_ninep::client::{ClientOptions, NodeList};
use blixard_ninep::relay::relay;
use blixard_text::Dial;
use blixard_util::signals::ShutdownSignals;
use clap::Args;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use rustix::fs::Mode;
use rustix::process::{geteuid, umask};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::net::{UnixListener, UnixStream};

/// Concurrent clients. Each takes one of the user's connections on the node.
const CLIENTS_MAX: usize = 64;
/// The delay before retrying accept(2) when the host is out of descriptors or memory.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(200);

/// The arguments of `blixard proxy`.
#[derive(Debug, Args)]
pub(super) struct ProxyArgs {
    /// The nodes, such as tls!alpha!5640 or alpha,beta; default: those of --at or the context
    #[arg(value_name = "DIAL")]
    pub(super) nodes: Option<NodeList>,
    /// The socket to create, such as unix!/run/user/1000/blixard; only you and root can connect to it
    #[arg(long, value_name = "unix!PATH", value_parser = socket_path)]
    pub(super) listen: PathBuf,
}

fn socket_path(text: &str) -> Result<PathBuf, String> {
    match text.parse::<Dial>().map_err(|refusal| refusal.message)? {
        Dial::Unix(path) => Ok(path),
        _ => Err("the proxy listens only on unix!PATH, because anyone who reaches a port could act as you".to_owned()),
    }
}

/// Serves until SIGINT, SIGTERM or SIGHUP.
pub(super) async fn serve(nodes: &NodeList, options: &ClientOptions, path: &Path) -> Result<(), String> {
    log_to_stderr();
    nodes.connect(options).await.map_err(|error| error.to_string())?;
    let mut signals = ShutdownSignals::listen().map_err(|error| format!("cannot install signal handlers: {error}"))?;
    let dial = Dial::Unix(path.to_owned());
    let socket = PrivateSocket::bind(path).await.map_err(|error| format!("cannot listen on {dial}: {error}"))?;
    print_ready(&dial);
    let mut clients = FuturesUnordered::new();
    loop {
        tokio::select! {
            () = signals.recv() => return Ok(()),
            Some(()) = clients.next() => {}
            accepted = socket.listener.accept() => match accepted {
                Ok(_) if clients.len() >= CLIENTS_MAX => {
                    blixard_util::warn!("refused a client: the limit is {CLIENTS_MAX}; close one, or start another proxy");
                }
                Ok((client, _)) => clients.push(serve_client(client, nodes, options)),
                Err(error) => {
                    blixard_util::warn!(%error, "cannot accept a client");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            },
        }
    }
}

async fn serve_client(client: UnixStream, nodes: &NodeList, options: &ClientOptions) {
    // The socket's mode already says so, unless it has been changed. Root connects for `mount -t 9p`.
    let uid = client.peer_cred().map(|peer| peer.uid()).ok();
    if uid != Some(0) && uid != Some(geteuid().as_raw()) {
        blixard_util::warn!(uid, "refused a client of another user");
    } else if let Err(error) = relay(client, nodes, options, None).await {
        blixard_util::warn!(%error, "dropped a client");
    }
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
                // Left behind by a proxy that was killed.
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
        // Another proxy may have replaced it.
        if self.path.symlink_metadata().is_ok_and(|file| file.ino() == self.inode) {
            let _best_effort = std::fs::remove_file(&self.path);
        }
    }
}
