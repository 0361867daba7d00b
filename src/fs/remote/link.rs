//! The connection to the server, made anew when it is lost: at once, and then after pauses that grow.

use super::{GetattrReply, RemoteError};
use crate::fs::fuse::ROOT_INODE;
use crate::ninep::client::{Client, ClientError, ClientOptions, Fid};
use crate::ninep::linux::getattr;
use crate::text::{Code, Dial, Refusal};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

/// The pause before the second attempt; each further one is twice as long.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(50);
/// The longest pause: whoever starts the server again does not wait for longer.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(2);

/// One connection.
pub(super) struct RemoteSession {
    client: Client,
    root: Arc<Fid>,
    /// Counts the connections.
    number: u64,
    root_path: u64,
    /// The server knows our own bits of getattr.
    hints: bool,
}

/// What the server tells of a file to who asks for it.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct FileHints {
    /// Offsets mean nothing.
    pub stream: bool,
    /// Its name never means another file.
    pub cacheable: bool,
}

impl RemoteSession {
    async fn connect(dial: &Dial, options: &ClientOptions, number: u64) -> Result<RemoteSession, ClientError> {
        let client = Client::connect_with(dial, options).await?;
        let root = Arc::new(client.root());
        let stat = root.getattr(super::GETATTR_MASK).await?;
        // A root is no stream: who says so repeats what it does not know.
        let hints = stat.valid & getattr::STREAM == 0;
        Ok(RemoteSession { client, root, number, root_path: stat.qid.path, hints })
    }

    pub(super) fn root(&self) -> Arc<Fid> {
        self.root.clone()
    }

    pub(super) fn number(&self) -> u64 {
        self.number
    }

    pub(super) fn data_bytes_max(&self) -> u32 {
        self.client.data_bytes_max()
    }

    pub(super) fn hints(&self, stat: &GetattrReply) -> FileHints {
        let has = |bit| self.hints && stat.valid & bit != 0;
        FileHints { stream: has(getattr::STREAM), cacheable: has(getattr::STABLE_NAME) }
    }

    /// The inode of a qid.path. The kernel wants the root to be 1; another server's may be something else, and changes places.
    pub(super) fn inode(&self, path: u64) -> Result<u64, RemoteError> {
        match path {
            path if path == self.root_path => Ok(ROOT_INODE),
            ROOT_INODE => Ok(self.root_path),
            0 => Err(ClientError::Protocol("a file has the qid.path 0, which no inode may have".into()).into()),
            path => Ok(path),
        }
    }
}

#[derive(Clone)]
enum LinkState {
    /// Connected.
    Up(Arc<RemoteSession>),
    /// The connection was lost a moment ago, and the first attempt at the next one is under way.
    Reconnecting,
    /// It failed, for this reason.
    Down(Arc<str>),
}

/// The way to a server. Dropped, it is given up.
pub struct ServerLink {
    state: watch::Receiver<LinkState>,
    data_bytes_max: u32,
    _reconnector: DropGuard,
}

impl ServerLink {
    /// Connects, and stays connected.
    ///
    /// # Errors
    /// The server can't be used.
    pub async fn connect(dial: Dial, options: ClientOptions) -> Result<ServerLink, ClientError> {
        let session = Arc::new(RemoteSession::connect(&dial, &options, 1).await?);
        let data_bytes_max = session.data_bytes_max();
        let (sender, state) = watch::channel(LinkState::Up(session.clone()));
        let stop = CancellationToken::new();
        let reconnector = Reconnector { dial, options, state: sender };
        tokio::spawn(stop.clone().run_until_cancelled_owned(reconnector.run(session)));
        Ok(ServerLink { state, data_bytes_max, _reconnector: stop.drop_guard() })
    }

    /// The most data that a message of the first connection held.
    pub(super) fn data_bytes_max(&self) -> u32 {
        self.data_bytes_max
    }

    /// The connection; that it is made is waited for only while the first attempt lasts.
    pub(super) async fn session(&self) -> Result<Arc<RemoteSession>, Refusal> {
        if let LinkState::Up(session) = &*self.state.borrow() {
            return Ok(session.clone());
        }
        self.wait_for_session(|_| true).await
    }

    /// The connection after this one, which was lost.
    pub(super) async fn next_session(&self, lost: &RemoteSession) -> Result<Arc<RemoteSession>, Refusal> {
        self.wait_for_session(|session| session.number != lost.number).await
    }

    async fn wait_for_session(&self, wanted: impl Fn(&RemoteSession) -> bool) -> Result<Arc<RemoteSession>, Refusal> {
        let mut state = self.state.clone();
        let settled = state.wait_for(|state| match state {
            LinkState::Up(session) => wanted(session),
            LinkState::Reconnecting => false,
            LinkState::Down(_) => true,
        });
        let down = |why: &str| Refusal::new(Code::HostDown, format!("no server: {why}"));
        match settled.await.map(|state| state.clone()) {
            Ok(LinkState::Up(session)) => Ok(session),
            Ok(LinkState::Down(why)) => Err(down(&why)),
            Ok(LinkState::Reconnecting) | Err(_) => Err(down("the mount ends")),
        }
    }
}

struct Reconnector {
    dial: Dial,
    options: ClientOptions,
    state: watch::Sender<LinkState>,
}

impl Reconnector {
    async fn run(self, mut session: Arc<RemoteSession>) {
        loop {
            session.client.closed().await;
            tracing::warn!(server = %self.dial, "the connection is lost");
            self.state.send_replace(LinkState::Reconnecting);
            session = self.connect(session.number + 1).await;
            tracing::info!(server = %self.dial, "connected again");
            self.state.send_replace(LinkState::Up(session.clone()));
        }
    }

    async fn connect(&self, number: u64) -> Arc<RemoteSession> {
        let (mut delay, mut last_logged) = (RETRY_DELAY_MIN, None);
        loop {
            match RemoteSession::connect(&self.dial, &self.options, number).await {
                Ok(session) => return Arc::new(session),
                Err(error) => {
                    let why: Arc<str> = error.to_string().into();
                    if last_logged.replace(why.clone()).as_ref() != Some(&why) {
                        tracing::warn!(server = %self.dial, %why, "no connection; it is tried again");
                    }
                    self.state.send_replace(LinkState::Down(why));
                }
            }
            tokio::time::sleep(delay).await;
            delay = (delay * 2).min(RETRY_DELAY_MAX);
        }
    }
}
