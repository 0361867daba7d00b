//! The registry of 9P and HTTP connections. Each has an entry with its counters, which `/nodes/NAME/sessions` shows and
//! through which it can be terminated. Users and nodes have separate pools of slots, each under a fair-share limit.

use crate::Credential;
use crate::fair_slots::FairSlots;
use crate::logins::Logins;
use blixard_text::{Code, Refusal};
use blixard_util::clock::system_millis;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Concurrent connections of all users together.
pub const USERS_CONNECTIONS_MAX: usize = 2048;
/// Connections reserved for nodes: two per worker, spread over three members.
pub const NODES_CONNECTIONS_MAX: usize = 768;

/// The window over which the request rate is measured.
const RATE_WINDOW_MS: u64 = 10_000;

/// The identity of a connection's peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConnectionIdentity {
    /// The user that the credential maps to.
    pub user: String,
    pub credential: Credential,
    /// The authentication method.
    pub auth_method: &'static str,
    /// The peer's address or pid.
    pub from: String,
}

/// One connection's entry. Only the connection's own task writes its counters.
#[derive(Debug)]
pub struct SessionInfo {
    /// Increases with each connection since the server started.
    pub id: u64,
    pub identity: ConnectionIdentity,
    /// The connect time, in milliseconds since the epoch.
    pub since_ms: u64,
    started: Instant,
    dialect: Mutex<Option<&'static str>>,
    msize: AtomicU32,
    fids: AtomicUsize,
    pending: AtomicUsize,
    requests: AtomicU64,
    bytes_in: AtomicU64,
    bytes_out: AtomicU64,
    rate: RequestRate,
    close_reason: OnceLock<String>,
    close: CancellationToken,
}

/// A sliding-window rate: the request counts of the current and the previous window.
#[derive(Debug, Default)]
struct RequestRate {
    window: AtomicU64,
    current: AtomicU64,
    previous: AtomicU64,
}

impl RequestRate {
    /// Advances to a window.
    fn advance(&self, window: u64) {
        let last = self.window.load(Ordering::Relaxed);
        if last != window {
            let previous = if last + 1 == window { self.current.load(Ordering::Relaxed) } else { 0 };
            self.previous.store(previous, Ordering::Relaxed);
            self.current.store(0, Ordering::Relaxed);
            self.window.store(window, Ordering::Relaxed);
        }
    }

    fn count(&self, at_ms: u64) {
        self.advance(at_ms / RATE_WINDOW_MS);
        add(&self.current, 1);
    }

    /// The rate over the last [`RATE_WINDOW_MS`]. The previous window is weighted by its overlap with that span.
    fn per_second(&self, at_ms: u64) -> u64 {
        let (window, into_ms) = (at_ms / RATE_WINDOW_MS, at_ms % RATE_WINDOW_MS);
        let (now, before) = (self.current.load(Ordering::Relaxed), self.previous.load(Ordering::Relaxed));
        let (now, before) = match window.saturating_sub(self.window.load(Ordering::Relaxed)) {
            0 => (now, before),
            1 => (0, now),
            _ => (0, 0),
        };
        let weighted = now * RATE_WINDOW_MS + before * (RATE_WINDOW_MS - into_ms);
        // The connection may be younger than one window.
        let span_ms = at_ms.clamp(1, RATE_WINDOW_MS);
        weighted * 1000 / RATE_WINDOW_MS / span_ms
    }
}

/// Each counter has a single writer, so no atomic read-modify-write is needed.
fn add(counter: &AtomicU64, amount: u64) {
    counter.store(counter.load(Ordering::Relaxed).wrapping_add(amount), Ordering::Relaxed);
}

impl SessionInfo {
    fn age_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Records the result of version negotiation.
    pub fn record_version(&self, dialect: &'static str, msize: u32) {
        *self.dialect.lock() = Some(dialect);
        self.msize.store(msize, Ordering::Relaxed);
    }

    /// Counts a request, and records the current numbers of fids and pending requests.
    pub fn record_request(&self, fids: usize, pending: usize) {
        add(&self.requests, 1);
        self.rate.count(self.age_ms());
        self.fids.store(fids, Ordering::Relaxed);
        self.pending.store(pending, Ordering::Relaxed);
    }

    pub fn record_received(&self, bytes: usize) {
        add(&self.bytes_in, bytes as u64);
    }

    pub fn record_sent(&self, bytes: usize) {
        add(&self.bytes_out, bytes as u64);
    }

    /// Asks the connection to terminate.
    pub fn terminate(&self, reason: String) {
        // Only the first reason is reported.
        let _ = self.close_reason.set(reason);
        self.close.cancel();
    }

    /// Waits for a termination request and returns its reason.
    pub async fn terminated(&self) -> String {
        self.close.cancelled().await;
        self.close_reason.get().cloned().unwrap_or_default()
    }

    /// A snapshot of the counters.
    pub fn snapshot(&self) -> SessionStats {
        SessionStats {
            dialect: *self.dialect.lock(),
            msize: self.msize.load(Ordering::Relaxed),
            fids: self.fids.load(Ordering::Relaxed),
            pending: self.pending.load(Ordering::Relaxed),
            requests: self.requests.load(Ordering::Relaxed),
            bytes_in: self.bytes_in.load(Ordering::Relaxed),
            bytes_out: self.bytes_out.load(Ordering::Relaxed),
            requests_per_second: self.rate.per_second(self.age_ms()),
        }
    }
}

/// A snapshot of a connection's counters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionStats {
    /// `None` before version negotiation.
    pub dialect: Option<&'static str>,
    /// 0 before version negotiation.
    pub msize: u32,
    pub fids: usize,
    /// Pending requests.
    pub pending: usize,
    pub requests: u64,
    pub bytes_in: u64,
    pub bytes_out: u64,
    /// Averaged over about the last ten seconds.
    pub requests_per_second: u64,
}

/// Whose share a connection counts against. A node always uses its own, whichever user it acts for. Until it attaches
/// it is anonymous, but unauthenticated peers must not be able to take its slots.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum SlotOwner {
    User(String),
    Node(String),
}

impl SlotOwner {
    fn of(identity: &ConnectionIdentity) -> SlotOwner {
        match &identity.credential {
            Credential::Node { name, .. } => SlotOwner::Node(name.clone()),
            _ => SlotOwner::User(identity.user.clone()),
        }
    }
}

impl fmt::Display for SlotOwner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SlotOwner::User(name) => write!(f, "user '{name}'"),
            SlotOwner::Node(name) => write!(f, "node '{name}'"),
        }
    }
}

#[derive(Debug)]
struct SessionTable {
    last_id: u64,
    sessions: BTreeMap<u64, Arc<SessionInfo>>,
    user_slots: FairSlots<SlotOwner>,
    node_slots: FairSlots<SlotOwner>,
}

impl SessionTable {
    fn slots_for(&mut self, owner: &SlotOwner) -> &mut FairSlots<SlotOwner> {
        match owner {
            SlotOwner::User(_) => &mut self.user_slots,
            SlotOwner::Node(_) => &mut self.node_slots,
        }
    }
}

/// All connections of a server, and the browser logins, each of which spans many connections.
#[derive(Debug)]
pub struct Sessions {
    table: Mutex<SessionTable>,
    logins: Logins,
}

impl Default for Sessions {
    fn default() -> Sessions {
        let (user_slots, node_slots) = (FairSlots::new(USERS_CONNECTIONS_MAX), FairSlots::new(NODES_CONNECTIONS_MAX));
        let table = Mutex::new(SessionTable { last_id: 0, sessions: BTreeMap::new(), user_slots, node_slots });
        Sessions { table, logins: Logins::default() }
    }
}

impl Sessions {
    fn lock(&self) -> MutexGuard<'_, SessionTable> {
        self.table.lock()
    }

    pub fn logins(&self) -> &Logins {
        &self.logins
    }

    /// Registers a connection until the returned guard is dropped.
    ///
    /// # Errors
    /// EAGAIN: the peer has used up its fair share, or the system clock cannot be read.
    pub fn register(self: &Arc<Self>, identity: ConnectionIdentity) -> Result<SessionGuard, Refusal> {
        let since_ms = system_millis().map_err(|error| Refusal::again(error.to_string()))?;
        let mut table = self.lock();
        let owner = SlotOwner::of(&identity);
        table.slots_for(&owner).acquire(owner.clone()).map_err(|held| {
            let message = format!("busy: {owner} has {held} connections; the remaining slots are reserved for others");
            Refusal::new(Code::Again, message)
        })?;
        table.last_id += 1;
        let session = Arc::new(SessionInfo {
            id: table.last_id,
            identity,
            since_ms,
            started: Instant::now(),
            dialect: Mutex::default(),
            msize: AtomicU32::new(0),
            fids: AtomicUsize::new(0),
            pending: AtomicUsize::new(0),
            requests: AtomicU64::new(0),
            bytes_in: AtomicU64::new(0),
            bytes_out: AtomicU64::new(0),
            rate: RequestRate::default(),
            close_reason: OnceLock::new(),
            close: CancellationToken::new(),
        });
        table.sessions.insert(session.id, session.clone());
        Ok(SessionGuard { sessions: self.clone(), session })
    }

    /// All connections, oldest first.
    pub fn all(&self) -> Vec<Arc<SessionInfo>> {
        self.lock().sessions.values().cloned().collect()
    }

    /// Terminates each connection for which the callback returns a reason.
    pub fn terminate_matching(&self, reason: impl Fn(&SessionInfo) -> Option<String>) {
        for session in self.all() {
            if let Some(reason) = reason(&session) {
                session.terminate(reason);
            }
        }
    }
}

/// A connection's registration and slot, released on drop.
#[derive(Debug)]
pub struct SessionGuard {
    sessions: Arc<Sessions>,
    session: Arc<SessionInfo>,
}

impl SessionGuard {
    pub fn session(&self) -> &Arc<SessionInfo> {
        &self.session
    }
}

impl Drop for SessionGuard {
    fn drop(&mut self) {
        let mut table = self.sessions.lock();
        table.sessions.remove(&self.session.id);
        let owner = SlotOwner::of(&self.session.identity);
        table.slots_for(&owner).release(&owner);
    }
}

#[cfg(test)]
mod tests {
    use crate::sessions::*;

    fn anonymous_identity(user: &str) -> ConnectionIdentity {
        ConnectionIdentity {
            user: user.into(),
            credential: Credential::Unknown,
            auth_method: "test",
            from: "here".into(),
        }
    }

    #[test]
    fn a_user_is_limited_to_a_fair_share_of_connections() {
        let sessions = Arc::new(Sessions::default());
        let mut guards: Vec<_> = std::iter::from_fn(|| sessions.register(anonymous_identity("ann")).ok()).collect();
        assert_eq!(guards.len(), USERS_CONNECTIONS_MAX / 2);
        assert_eq!(sessions.register(anonymous_identity("ann")).unwrap_err().code, Code::Again);
        assert!(sessions.register(anonymous_identity("bob")).is_ok(), "other users can connect");
        guards.pop();
        assert!(sessions.register(anonymous_identity("ann")).is_ok());
        drop(guards);
        assert!(sessions.all().is_empty(), "closed connections leave no entry");
    }

    #[test]
    fn anonymous_peers_cannot_take_the_slots_of_nodes() {
        let sessions = Arc::new(Sessions::default());
        let _anonymous: Vec<_> = std::iter::from_fn(|| sessions.register(anonymous_identity("none")).ok()).collect();
        let node = |name: &str| {
            let credential = Credential::Node { name: name.into(), number: Some(2), user: String::new() };
            ConnectionIdentity { credential, ..anonymous_identity("none") }
        };
        let _beta: Vec<_> = std::iter::from_fn(|| sessions.register(node("beta")).ok()).collect();
        let refusal = sessions.register(node("beta")).unwrap_err();
        assert!(refusal.message.contains("node 'beta'"), "{refusal}");
        assert!(sessions.register(node("gamma")).is_ok(), "other nodes can connect");
    }

    #[tokio::test]
    async fn termination_reports_the_first_reason() {
        let sessions = Arc::new(Sessions::default());
        let (ann, bob) = (
            sessions.register(anonymous_identity("ann")).unwrap(),
            sessions.register(anonymous_identity("bob")).unwrap(),
        );
        sessions.terminate_matching(|session| (session.identity.user == "ann").then(|| "revoked".to_owned()));
        sessions.terminate_matching(|session| (session.identity.user == "ann").then(|| "again".to_owned()));
        assert_eq!(ann.session().terminated().await, "revoked");
        assert!(futures::FutureExt::now_or_never(bob.session().terminated()).is_none());
    }

    #[test]
    fn the_request_rate_uses_a_sliding_window() {
        let rate = RequestRate::default();
        (0..1000).for_each(|_| rate.count(500));
        assert_eq!(rate.per_second(500), 2000, "averaged over the first half second");
        assert_eq!(rate.per_second(10_000), 100);
        assert_eq!(rate.per_second(15_000), 50);
        assert_eq!(rate.per_second(20_000), 0);
        (0..1000).for_each(|_| rate.count(12_000));
        assert_eq!(rate.per_second(12_000), 180);
        assert_eq!(rate.per_second(31_000), 0, "both windows have expired");
    }
}
