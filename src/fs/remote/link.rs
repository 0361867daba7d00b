//! The connection to one of the nodes, with automatic reconnection: immediately at first, then with exponential
//! backoff.

use super::{GetattrReply, RemoteError};
use blixard_fs_fuse::ROOT_INODE;
use blixard_fs_fuse::WRITE_BYTES_MAX;
use blixard_ninep::client::{Client, ClientError, ClientOptions, ConnectError, Fid, NodeList};
use blixard_ninep::linux::getattr;
use blixard_text::{Code, Dial, Refusal};
use blixard_util::task::{LinkedTask, TaskKind};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::UnixStream;
use tokio::sync::mpsc;
use tokio::sync::watch;

static RECONNECTOR: TaskKind = TaskKind::new("reconnector");

/// The delay before the second attempt. It doubles after each failure.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(50);
/// The longest delay, which bounds how long the mount takes to notice a restarted server.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(2);

/// How long a guest's requests wait for its host to connect, as after a fork or a migration.
const HOST_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(PartialEq)]
pub(super) enum Origin {
    Node(Dial),
    /// A guest's host, with its name for this start of the guest.
    Host {
        run: String,
    },
}

impl Origin {
    /// The number of the guest's VM. A host names a start `VM.GENERATION`.
    pub(super) fn vm(&self) -> Option<&str> {
        let Origin::Host { run } = self else { return None };
        run.split('.').next()
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Origin::Node(dial) => dial.fmt(f),
            Origin::Host { .. } => f.write_str("the host"),
        }
    }
}

/// One 9P connection.
pub(super) struct RemoteSession {
    pub(super) origin: Origin,
    client: Client,
    root: Arc<Fid>,
    /// Incremented at each reconnect.
    number: u64,
    root_path: u64,
    /// Whether the server supports Blixard's extra getattr bits.
    hints: bool,
}

/// A file's properties from Blixard's extra getattr bits.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct FileHints {
    /// The file ignores offsets.
    pub stream: bool,
    /// The stream answers requests for its size.
    pub measurable: bool,
    /// The name never refers to another file, so the entry may be cached.
    pub cacheable: bool,
}

impl RemoteSession {
    /// Connects to the first node that answers. The node of the `lost` session is tried last.
    async fn connect(
        nodes: &NodeList,
        options: &ClientOptions,
        lost: Option<&RemoteSession>,
    ) -> Result<RemoteSession, ConnectError> {
        let lost_dial =
            if let Some(RemoteSession { origin: Origin::Node(dial), .. }) = lost { Some(dial) } else { None };
        let number = lost.map_or(1, |lost| lost.number + 1);
        let attempt = |dial| RemoteSession::connect_to(dial, options, number);
        let (dial, session) = nodes.first_to_answer(lost_dial, attempt).await?;
        if lost_dial.is_some_and(|lost| *lost != dial) {
            session.client.catch_up().await;
        }
        Ok(session)
    }

    async fn connect_to(dial: &Dial, options: &ClientOptions, number: u64) -> Result<RemoteSession, ClientError> {
        let client = Client::connect_with(dial, options).await?;
        client.start_watchdog();
        RemoteSession::start(client, Origin::Node(dial.clone()), number).await
    }

    async fn start(client: Client, origin: Origin, number: u64) -> Result<RemoteSession, ClientError> {
        let root = Arc::new(client.root());
        let stat = root.getattr(super::GETATTR_MASK).await?;
        // A root is never a stream, so a server that sets this bit is echoing bits that it does not know.
        let hints = stat.valid & getattr::STREAM == 0;
        Ok(RemoteSession { origin, client, root, number, root_path: stat.qid.path, hints })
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
        FileHints {
            stream: has(getattr::STREAM),
            measurable: has(getattr::MEASURABLE),
            cacheable: has(getattr::STABLE_NAME),
        }
    }

    /// Maps a qid.path to an inode number. FUSE requires the root to be 1, so a different root path is swapped with 1.
    pub(super) fn inode(&self, path: u64) -> Result<u64, RemoteError> {
        match path {
            path if path == self.root_path => Ok(ROOT_INODE),
            ROOT_INODE => Ok(self.root_path),
            0 => Err(ClientError::Protocol("a file has qid.path 0, which is not a valid inode number".into()).into()),
            path => Ok(path),
        }
    }
}

#[derive(Clone)]
enum LinkState {
    Up(Arc<RemoteSession>),
    /// The connection was just lost, and the first reconnect attempt is in progress.
    Reconnecting,
    /// The last attempt failed with this error.
    Down(Arc<str>),
}

/// A self-reconnecting link to a server. Dropping it stops the reconnects.
pub struct ServerLink {
    state: watch::Receiver<LinkState>,
    data_bytes_max: u32,
    reconnector: Arc<LinkedTask>,
    has_other_nodes: bool,
}

impl ServerLink {
    /// Connects, and spawns the task that reconnects. Fails if the first attempt does.
    pub async fn connect(nodes: NodeList, options: ClientOptions) -> Result<ServerLink, ConnectError> {
        let session = Arc::new(RemoteSession::connect(&nodes, &options, None).await?);
        let data_bytes_max = session.data_bytes_max();
        let (sender, state) = watch::channel(LinkState::Up(session.clone()));
        let has_other_nodes = nodes.dials().len() > 1;
        let reconnector = Reconnector { nodes, options, state: sender };
        let reconnector = Arc::new(RECONNECTOR.link(reconnector.run(session)));
        Ok(ServerLink { state, data_bytes_max, reconnector, has_other_nodes })
    }

    /// The link of a guest. Its host makes the connections, and names the guest's current start with each.
    pub fn to_host(connections: mpsc::Receiver<(UnixStream, String)>) -> ServerLink {
        let (sender, state) = watch::channel(LinkState::Reconnecting);
        let reconnector = Arc::new(RECONNECTOR.link(follow_host(connections, sender)));
        ServerLink { state, data_bytes_max: WRITE_BYTES_MAX, reconnector, has_other_nodes: false }
    }

    /// Resolves with the reason if the link can no longer reconnect.
    pub fn failed(&self) -> impl Future<Output = String> + use<> {
        let reconnector = self.reconnector.clone();
        async move { reconnector.failed().await }
    }

    /// The largest payload of a message on the first connection.
    pub(super) fn data_bytes_max(&self) -> u32 {
        self.data_bytes_max
    }

    /// The current connection. After a loss, it waits only for the first reconnect attempt.
    pub(super) async fn session(&self) -> Result<Arc<RemoteSession>, Refusal> {
        if let LinkState::Up(session) = &*self.state.borrow() {
            return Ok(session.clone());
        }
        self.wait_for_session(|_| true).await
    }

    /// Whether a request has failed because its connection is lost.
    pub(super) async fn is_lost(&self, session: &RemoteSession, error: &RemoteError) -> bool {
        // A request times out before the watchdog gives up. Its verdict is worth the wait if another node can answer.
        if self.has_other_nodes && matches!(error, RemoteError::Client(ClientError::TimedOut(_))) {
            return session.client.probe().await.is_err();
        }
        error.is_connection_loss()
    }

    /// The connection that replaces a lost one.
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
            Ok(LinkState::Reconnecting) | Err(_) => Err(down("the mount is shutting down")),
        }
    }
}

async fn follow_host(
    mut connections: mpsc::Receiver<(UnixStream, String)>,
    state: watch::Sender<LinkState>,
) -> Result<(), String> {
    for number in 1.. {
        let (stream, run) = match tokio::time::timeout(HOST_TIMEOUT, connections.recv()).await {
            Ok(Some(connection)) => connection,
            Ok(None) => break,
            Err(_elapsed) => {
                state.send_replace(LinkState::Down("the host has not connected".into()));
                continue;
            }
        };
        let Ok(client) = Client::from_stream(stream, 2 * WRITE_BYTES_MAX).await else { continue };
        let Ok(session) = RemoteSession::start(client, Origin::Host { run }, number).await.map(Arc::new) else {
            continue;
        };
        state.send_replace(LinkState::Up(session.clone()));
        session.client.closed().await;
        state.send_replace(LinkState::Reconnecting);
    }
    Ok(())
}

struct Reconnector {
    nodes: NodeList,
    options: ClientOptions,
    state: watch::Sender<LinkState>,
}

impl Reconnector {
    async fn run(self, mut session: Arc<RemoteSession>) -> Result<(), String> {
        loop {
            session.client.closed().await;
            blixard_util::warn!(server = %session.origin, "lost the connection");
            self.state.send_replace(LinkState::Reconnecting);
            session = self.connect(&session).await;
            blixard_util::info!(server = %session.origin, "connected again");
            self.state.send_replace(LinkState::Up(session.clone()));
        }
    }

    async fn connect(&self, lost: &RemoteSession) -> Arc<RemoteSession> {
        let (mut delay, mut last_logged) = (RETRY_DELAY_MIN, None);
        loop {
            match RemoteSession::connect(&self.nodes, &self.options, Some(lost)).await {
                Ok(session) => return Arc::new(session),
                Err(error) => {
                    let why: Arc<str> = error.to_string().into();
                    if last_logged.replace(why.clone()).as_ref() != Some(&why) {
                        blixard_util::warn!(server = %self.nodes, %why, "cannot connect; retrying");
                    }
                    self.state.send_replace(LinkState::Down(why));
                }
            }
            tokio::time::sleep(delay).await;
            delay = (delay * 2).min(RETRY_DELAY_MAX);
        }
    }
}
