//! A client of 9P2000.L over unix sockets, TCP and TLS: many requests at a time, each given up when its future is dropped (a read is
//! cancelled then, a change may still be made), each but a read with a deadline.

//!
//! - `connection`: requests and answers by tag
//! - `fid`: what can be asked about one file; `file`: an open one
//! - `path`: from a path to a fid
//! - here: connecting, and what is done by path

mod connection;
mod fid;
mod file;
mod path;

pub use fid::{CreateOperation, Fid, GetattrReply, ListedEntry, StatfsReply};
pub use file::{ClientFile, OpenPrefetch};
pub use path::Follow;

use super::field::Malformed;
use super::identity::{Identity, IdentityError};
use super::linux::{Attributes, getattr, mode, open};
use super::tls::revoked_nodes::RevokedNodes;
use super::{MSIZE_MAX, MSIZE_MIN, NOFID, NumericId, Qid, Reply, Request, VERSION_L, sockets, tls};
use crate::text::Dial;
use connection::Connection;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;

/// The msize that is asked for, in bytes: what Linux asks for.
const MSIZE: u32 = 128 * 1024;
/// How long a connection and its Tversion and Tattach may take.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long any request but a read or a change may take: the server answers them at once.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a change may take. It waits for its commit, for which the server has a shorter deadline.
const MUTATION_TIMEOUT: Duration = Duration::from_secs(30);
/// The most bytes of a directory that [`Client::list`] takes.
const LIST_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The fid of the root.
const ROOT_FID: u32 = 0;
/// The longest text that [`Client::read_all`] takes, in bytes.
pub const TEXT_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Why something could not be done.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// Nobody answers there.
    #[error("no server answers at {dial}: {source}")]
    Unreachable {
        /// Where.
        dial: Dial,
        /// What the kernel says.
        source: io::Error,
    },
    /// TLS could not be agreed on.
    #[error("can't connect to {dial}: {reason}")]
    TlsHandshake {
        /// Where.
        dial: Dial,
        /// Why.
        reason: String,
    },
    /// Who we are is not known.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The connection has ended; the request was not sent.
    #[error("the connection to the server has ended: {0}")]
    Closed(String),
    /// The connection has ended before the answer; what was asked for may have been done.
    #[error("the connection to the server has ended without an answer: {0}")]
    Lost(String),
    /// The server refused.
    #[error("{}", errno_text(*.errno))]
    Refused {
        /// Linux's errno.
        errno: i32,
    },
    /// The server refused, and said why.
    #[error("{message}")]
    Explained {
        /// Linux's errno.
        errno: i32,
        /// Its sentence.
        message: String,
    },
    /// It took too long. What was asked for may have been done, or be done yet.
    #[error("the server gave no answer within {} s", .0.as_secs())]
    TimedOut(Duration),
    /// The server does not speak 9P2000.L.
    #[error("the server does not speak {VERSION_L}: it answered with the version '{0}'")]
    UnsupportedVersion(String),
    /// The server said what can't be.
    #[error("the server does not keep to the protocol: {0}")]
    Protocol(String),
    /// What was asked for does not fit into a message.
    #[error("invalid request: {0}")]
    TooLong(String),
}

impl From<Malformed> for ClientError {
    fn from(malformed: Malformed) -> Self {
        ClientError::Protocol(malformed.to_string())
    }
}

/// What strerror(3) says of it.
fn errno_text(errno: i32) -> String {
    let text = io::Error::from_raw_os_error(errno).to_string();
    text.split_once(" (os error").map_or(text.as_str(), |(text, _)| text).to_owned()
}

/// How to connect.
#[derive(Debug, Clone, Default)]
pub struct ClientOptions {
    /// What the server calls the part of the tree to attach to; empty: all of it.
    pub aname: String,
    /// Who we are over TLS; none: the usual identity.
    pub identity: Option<PathBuf>,
    /// Whom we ask for, of a server that takes our word for it, as nodes do of each other.
    pub uname: String,
    /// Print every message to the standard error, as fcall(3) has it.
    pub print_messages: bool,
    /// Nodes that are not taken for the server, over TLS.
    pub removed: RevokedNodes,
}

/// A connection to a server, attached to its root. When it is dropped, everything that was opened over it is closed.
pub struct Client {
    connection: Arc<Connection>,
}

impl Drop for Client {
    fn drop(&mut self) {
        self.connection.close();
    }
}

async fn connect_tcp(host: &str, port: u16) -> io::Result<TcpStream> {
    let stream = sockets::connect(host, port).await?;
    sockets::configure(&stream)?;
    Ok(stream)
}

impl Client {
    /// Connects and attaches.
    ///
    /// # Errors
    /// Nobody answers, or not as a 9P2000.L server does.
    pub async fn connect(dial: &Dial) -> Result<Client, ClientError> {
        Client::connect_to(dial, "").await
    }

    /// Connects and attaches to the part of the tree that the server calls so.
    ///
    /// # Errors
    /// As [`Client::connect`].
    pub async fn connect_to(dial: &Dial, aname: &str) -> Result<Client, ClientError> {
        Client::connect_with(dial, &ClientOptions { aname: aname.to_owned(), ..ClientOptions::default() }).await
    }

    /// The same, over TLS as this identity; none: the usual one.
    ///
    /// # Errors
    /// As [`Client::connect_with`].
    pub async fn connect_as(dial: &Dial, aname: &str, identity: Option<&Path>) -> Result<Client, ClientError> {
        let identity = identity.map(Path::to_owned);
        Client::connect_with(dial, &ClientOptions { aname: aname.to_owned(), identity, ..ClientOptions::default() })
            .await
    }

    /// Connects and attaches in this way.
    ///
    /// # Errors
    /// As [`Client::connect`], and what is wrong with the identity or with the server's.
    pub async fn connect_with(dial: &Dial, options: &ClientOptions) -> Result<Client, ClientError> {
        with_timeout(CONNECT_TIMEOUT, async {
            let unreachable = |source| ClientError::Unreachable { dial: dial.clone(), source };
            let connection = match dial {
                Dial::Unix(path) => {
                    let stream = UnixStream::connect(path).await.map_err(unreachable)?;
                    Connection::start(stream, MSIZE, options.print_messages)
                }
                Dial::Tcp { host, port } => {
                    let stream = connect_tcp(host, *port).await.map_err(unreachable)?;
                    Connection::start(stream, MSIZE, options.print_messages)
                }
                Dial::Tls { host, port } => {
                    let identity = options.identity.clone().unwrap_or_else(Identity::default_path);
                    let identity = Identity::read(&identity)?.with_revoked_nodes(options.removed.clone());
                    let stream = connect_tcp(host, *port).await.map_err(unreachable)?;
                    let tls_error = |reason| ClientError::TlsHandshake { dial: dial.clone(), reason };
                    let stream = tls::connect(&identity, host, stream).await.map_err(tls_error)?;
                    Connection::start(stream, MSIZE, options.print_messages)
                }
            };
            let client = Client { connection };
            client.negotiate_and_attach(MSIZE, &options.uname, &options.aname).await?;
            Ok(client)
        })
        .await
    }

    /// Attaches over a stream that is there, with messages of at most `msize` bytes.
    ///
    /// # Errors
    /// At its other end is no 9P2000.L server.
    pub async fn from_stream(
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        msize: u32,
    ) -> Result<Client, ClientError> {
        let client = Client { connection: Connection::start(stream, msize, false) };
        with_timeout(CONNECT_TIMEOUT, client.negotiate_and_attach(msize, "", "")).await?;
        Ok(client)
    }

    /// Resolves when the connection has ended.
    pub async fn closed(&self) {
        self.connection.disconnected().await;
    }

    /// The most data that one message holds.
    pub fn data_bytes_max(&self) -> u32 {
        self.connection.data_max()
    }

    /// The root.
    pub fn root(&self) -> Fid {
        Fid { connection: self.connection.clone(), number: ROOT_FID, needs_clunk: false }
    }

    async fn negotiate_and_attach(&self, msize_max: u32, uname: &str, aname: &str) -> Result<(), ClientError> {
        let response = self.connection.call(None, &Request::Version { msize: msize_max, version: VERSION_L }).await?;
        match response.reply()? {
            Reply::Version { msize, version: VERSION_L } if (MSIZE_MIN..=msize_max.min(MSIZE_MAX)).contains(&msize) => {
                self.connection.set_msize(msize);
            }
            Reply::Version { version: VERSION_L, msize } => {
                return Err(ClientError::Protocol(format!("its msize is {msize}")));
            }
            Reply::Version { version, .. } => return Err(ClientError::UnsupportedVersion(version.to_owned())),
            other => return Err(unexpected(&other)),
        }
        // Who we are by the kernel counts, where the server can ask it; other servers believe this.
        let n_uname = NumericId(rustix::process::geteuid().as_raw());
        let attach = Request::Attach { fid: ROOT_FID, afid: NOFID, uname, aname, n_uname };
        let response = self.connection.call(None, &attach).await?;
        match response.reply()? {
            Reply::Attach { .. } => Ok(()),
            other => Err(unexpected(&other)),
        }
    }

    /// What stat(2) says of a path.
    ///
    /// # Errors
    /// As for every request.
    pub async fn stat(&self, path: &str, follow: Follow) -> Result<Attributes, ClientError> {
        let resolved = self.walk(path, follow).await?;
        Ok(resolved.fid.getattr(getattr::BASIC).await?.attributes)
    }

    /// Opens a file with the flags of [`open`], following links.
    ///
    /// # Errors
    /// As for every request.
    pub async fn open(&self, path: &str, flags: u32) -> Result<ClientFile, ClientError> {
        self.walk(path, Follow::Last).await?.fid.into_file(flags).await
    }

    /// The entries of a directory but `.` and `..`, in the server's order.
    ///
    /// # Errors
    /// As for every request; a directory without end.
    pub async fn list(&self, path: &str) -> Result<Vec<ListedEntry>, ClientError> {
        let directory = self.open(path, open::READ_ONLY | open::DIRECTORY).await?;
        let (mut entries, mut offset, mut bytes) = (Vec::new(), 0, 0);
        loop {
            let batch = directory.list(offset, self.data_bytes_max()).await?;
            let Some(last) = batch.last() else { return Ok(entries) };
            offset = last.offset;
            bytes += batch.iter().map(ListedEntry::memory_bytes).sum::<usize>();
            if bytes > LIST_BYTES_MAX {
                return Err(ClientError::TooLong(format!("the directory has more than {LIST_BYTES_MAX} bytes")));
            }
            entries.extend(batch.into_iter().filter(|entry| !matches!(entry.name.as_str(), "." | "..")));
        }
    }

    /// The whole of a file that has an end.
    ///
    /// # Errors
    /// As for every request; a file of more than [`TEXT_BYTES_MAX`] bytes.
    pub async fn read_all(&self, path: &str) -> Result<Vec<u8>, ClientError> {
        self.open(path, open::READ_ONLY).await?.read_all().await
    }

    /// Removes a path: a directory as rmdir(2), everything else as unlink(2). A link stands for what it leads to.
    ///
    /// # Errors
    /// As for every request.
    pub async fn remove(&self, path: &str) -> Result<(), ClientError> {
        let resolved = self.walk(path, Follow::Last).await?;
        let Some((name, parent)) = resolved.names.split_last() else {
            return Err(ClientError::TooLong("the root can't be removed".into()));
        };
        let directory = self.walk_names(parent).await?;
        directory.fid.remove(name, resolved.qid.kind == Qid::DIRECTORY).await
    }

    /// The target of a link.
    ///
    /// # Errors
    /// As for every request.
    pub async fn readlink(&self, path: &str) -> Result<String, ClientError> {
        self.walk(path, Follow::NotLast).await?.fid.readlink().await
    }
}

/// Is it a directory, by its mode?
pub fn is_directory(attributes: &Attributes) -> bool {
    attributes.mode & mode::TYPE == mode::DIRECTORY
}

fn unexpected(reply: &Reply<'_>) -> ClientError {
    ClientError::Protocol(format!("R{} is not the answer to what was asked", reply.name().to_lowercase()))
}

async fn with_timeout<T>(
    limit: Duration,
    future: impl Future<Output = Result<T, ClientError>>,
) -> Result<T, ClientError> {
    timeout(limit, future).await.unwrap_or(Err(ClientError::TimedOut(limit)))
}
