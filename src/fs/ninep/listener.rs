//! The 9P listeners: unix sockets, TLS, loopback TCP and, if configured, unauthenticated TCP.

use blixard_ninep::identity::IdentityError;
use blixard_ninep::tls;
use blixard_text::Dial;
use blixard_text::dial::ANY_HOST;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};

/// Any local user may connect: the uid identifies the peer and the tree enforces permissions. To restrict access, put
/// the socket in a restricted directory.
const SOCKET_MODE: u32 = 0o666;

/// The timeout for probing an existing socket. If it expires, the socket is assumed to be in use.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Why a listener could not be bound.
#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    /// The address is in use.
    #[error("busy: another server listens on {0}; stop it, or listen somewhere else")]
    InUse(Dial),
    /// The path exists and is not a socket.
    #[error("{0} exists and is not a socket; remove it, or listen somewhere else")]
    NotASocket(Dial),
    /// Plain TCP is allowed only on loopback.
    #[error(
        "not permitted: {dial} is {address}, and plain TCP is served on loopback only, such as tcp!127.0.0.1!564; \
         listen on tls!HOST!PORT, or use --insecure-listen for anonymous read-only access"
    )]
    NotLoopback {
        dial: Dial,
        /// The address that it resolved to.
        address: SocketAddr,
    },
    /// Only plain TCP can be insecure.
    #[error("invalid insecure listener {0}: it must be a tcp! dial string; the other kinds always authenticate")]
    NotInsecure(Dial),
    /// The TLS identity could not be loaded.
    #[error("cannot listen on {dial}: {source}")]
    Identity { dial: Dial, source: IdentityError },
    /// The host name resolves to no address.
    #[error("not found: {0} has no address")]
    NoAddress(Dial),
    /// A system call failed.
    #[error("cannot listen on {dial}: {source}")]
    Io { dial: Dial, source: io::Error },
}

/// A bound listening socket.
pub(super) enum Listener {
    /// Plain TCP on loopback. The kernel identifies the peer.
    Loopback(TcpListener),
    /// Plain TCP without authentication.
    Insecure(TcpListener),
    Tls(TcpListener, tls::Acceptor),
    Unix(UnixListener, SocketFile),
}

/// An accepted stream.
pub(super) enum Accepted {
    Loopback(TcpStream, SocketAddr),
    Insecure(TcpStream, SocketAddr),
    Tls(TcpStream, SocketAddr, tls::Acceptor),
    Unix(UnixStream),
}

impl Listener {
    /// Binds a listener. `acceptor` is called only for TLS.
    pub async fn bind(
        dial: &Dial,
        acceptor: impl FnOnce() -> Result<tls::Acceptor, IdentityError>,
    ) -> Result<Listener, ListenError> {
        match dial {
            Dial::Tcp { host, port } => {
                let addresses = resolve(dial, host, *port).await?;
                match addresses.iter().find(|address| !address.ip().is_loopback()) {
                    Some(address) => Err(ListenError::NotLoopback { dial: dial.clone(), address: *address }),
                    None => bind_tcp(dial, &addresses).await.map(Listener::Loopback),
                }
            }
            Dial::Tls { host, port } => {
                let acceptor = acceptor().map_err(|source| ListenError::Identity { dial: dial.clone(), source })?;
                let listener = bind_tcp(dial, &resolve(dial, host, *port).await?).await?;
                Ok(Listener::Tls(listener, acceptor))
            }
            Dial::Unix(path) => bind_unix(dial, path).await,
        }
    }

    /// Binds unauthenticated plain TCP on any address.
    pub async fn bind_insecure(dial: &Dial) -> Result<Listener, ListenError> {
        let Dial::Tcp { host, port } = dial else { return Err(ListenError::NotInsecure(dial.clone())) };
        bind_tcp(dial, &resolve(dial, host, *port).await?).await.map(Listener::Insecure)
    }

    /// The bound address, with port 0 resolved.
    pub fn dial(&self) -> io::Result<Dial> {
        let host_port = |listener: &TcpListener| listener.local_addr().map(|at| (at.ip().to_string(), at.port()));
        Ok(match self {
            Listener::Loopback(listener) | Listener::Insecure(listener) => {
                let (host, port) = host_port(listener)?;
                Dial::Tcp { host, port }
            }
            Listener::Tls(listener, _) => {
                let (host, port) = host_port(listener)?;
                Dial::Tls { host, port }
            }
            Listener::Unix(_, file) => Dial::Unix(file.path.clone()),
        })
    }

    pub async fn accept(&self) -> io::Result<Accepted> {
        Ok(match self {
            Listener::Loopback(listener) => {
                let (stream, peer) = listener.accept().await?;
                Accepted::Loopback(stream, peer)
            }
            Listener::Insecure(listener) => {
                let (stream, peer) = listener.accept().await?;
                Accepted::Insecure(stream, peer)
            }
            Listener::Tls(listener, acceptor) => {
                let (stream, peer) = listener.accept().await?;
                Accepted::Tls(stream, peer, acceptor.clone())
            }
            Listener::Unix(listener, _) => Accepted::Unix(listener.accept().await?.0),
        })
    }
}

/// Resolves a dial string. `*` means all local addresses, IPv6 and IPv4.
async fn resolve(dial: &Dial, host: &str, port: u16) -> Result<Vec<SocketAddr>, ListenError> {
    if host == ANY_HOST {
        return Ok(vec![(Ipv6Addr::UNSPECIFIED, port).into(), (Ipv4Addr::UNSPECIFIED, port).into()]);
    }
    let io_error = |source| ListenError::Io { dial: dial.clone(), source };
    let found: Vec<_> = tokio::net::lookup_host((host, port)).await.map_err(io_error)?.collect();
    if found.is_empty() { Err(ListenError::NoAddress(dial.clone())) } else { Ok(found) }
}

/// Binds the first of the addresses that works.
async fn bind_tcp(dial: &Dial, addresses: &[SocketAddr]) -> Result<TcpListener, ListenError> {
    TcpListener::bind(addresses).await.map_err(|source| match source.kind() {
        io::ErrorKind::AddrInUse => ListenError::InUse(dial.clone()),
        _ => ListenError::Io { dial: dial.clone(), source },
    })
}

async fn bind_unix(dial: &Dial, path: &Path) -> Result<Listener, ListenError> {
    let io_error = |source| ListenError::Io { dial: dial.clone(), source };
    clear_stale(dial, path).await?;
    if let Some(dir) = path.parent() {
        std::fs::create_dir_all(dir).map_err(io_error)?;
    }
    let listener = UnixListener::bind(path).map_err(|source| match source.kind() {
        io::ErrorKind::AddrInUse => ListenError::InUse(dial.clone()),
        _ => io_error(source),
    })?;
    let file = SocketFile::of(path).map_err(io_error)?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(SOCKET_MODE)).map_err(io_error)?;
    Ok(Listener::Unix(listener, file))
}

/// Removes a socket that has no listener, as left by a killed server.
async fn clear_stale(dial: &Dial, path: &Path) -> Result<(), ListenError> {
    let io_error = |source| ListenError::Io { dial: dial.clone(), source };
    match std::fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(io_error(error)),
        Ok(metadata) if !metadata.file_type().is_socket() => return Err(ListenError::NotASocket(dial.clone())),
        Ok(_) => {}
    }
    match tokio::time::timeout(PROBE_TIMEOUT, UnixStream::connect(path)).await {
        Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => {
            std::fs::remove_file(path).map_err(io_error)
        }
        Ok(Err(error)) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        // A timeout, a successful connect or a full backlog all mean that a server is alive.
        Err(_) | Ok(Ok(_)) => Err(ListenError::InUse(dial.clone())),
        Ok(Err(error)) if error.kind() == io::ErrorKind::WouldBlock => Err(ListenError::InUse(dial.clone())),
        Ok(Err(error)) => Err(io_error(error)),
    }
}

/// The file of a unix socket. It is removed on drop, unless another file has replaced it.
pub(super) struct SocketFile {
    path: PathBuf,
    /// Device and inode.
    file_id: (u64, u64),
}

impl SocketFile {
    fn of(path: &Path) -> io::Result<SocketFile> {
        Ok(SocketFile { path: path.to_owned(), file_id: file_id(path)? })
    }
}

fn file_id(path: &Path) -> io::Result<(u64, u64)> {
    std::fs::symlink_metadata(path).map(|metadata| (metadata.dev(), metadata.ino()))
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        if file_id(&self.path).is_ok_and(|now| now == self.file_id)
            && let Err(error) = std::fs::remove_file(&self.path)
        {
            blixard_util::warn!(path = %self.path.display(), %error, "the socket could not be removed");
        }
    }
}
