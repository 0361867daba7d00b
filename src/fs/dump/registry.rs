//! This node's readers, their limits, and `operations/readers`.

use super::reader::{Lease, Reader};
use super::version::Found;
use crate::core::handles::OpenContext;
use crate::core::server::{Extension, Server};
use crate::core::streams::{StreamChunk, StreamHandle, StreamPosition};
use crate::core::table::RequestContext;
use crate::forward::PeerText;
use blixard_engine_state::{AccessTarget, Permission};
use blixard_fs_tree::{AUTH_BY_NODE, Handle, OpenMode};
use blixard_text::columns::Table;
use blixard_text::time::rfc3339;
use blixard_text::{Code, Refusal};
use futures::StreamExt;
use futures::future::{BoxFuture, join_all};
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

/// The scheduler does not account for readers, so their memory comes out of the host's reserve. A comparison takes two.
const PER_USER_MAX: usize = 3;
const PER_NODE_MAX: usize = 6;
/// A reader that has been idle for less is between two requests of one program, and keeps its place.
const PAUSE_MAX: Duration = Duration::from_millis(500);
/// How long a request waits for a place.
const WAIT_MAX: Duration = Duration::from_secs(600);
const COLUMNS: [&str; 5] = ["version", "user", "node", "state", "started"];

pub(crate) struct Readers {
    all: Mutex<Vec<Arc<Reader>>>,
    to_start: mpsc::Sender<Arc<Reader>>,
    queue: tokio::sync::Mutex<mpsc::Receiver<Arc<Reader>>>,
    freed: Arc<Notify>,
}

/// Why a new reader has no place now.
struct Shortage {
    refusal: Refusal,
    /// When an idle reader can make room.
    ends: Option<Instant>,
}

impl Readers {
    pub(crate) fn new() -> Readers {
        let (to_start, queue) = mpsc::channel(PER_NODE_MAX);
        Readers { all: Mutex::default(), to_start, queue: queue.into(), freed: Arc::default() }
    }

    /// The user's reader of this version. At a limit, a new one waits until it can take the place of an idle one.
    pub(super) async fn lease(&self, open: &OpenContext, found: &Found) -> Result<Lease, Refusal> {
        let deadline = Instant::now() + WAIT_MAX;
        loop {
            let freed = self.freed.notified();
            match self.try_lease(open, found) {
                Ok(lease) => return Ok(lease),
                Err(shortage) if Instant::now() >= deadline => return Err(shortage.refusal),
                Err(shortage) => drop(timeout_at(shortage.ends.unwrap_or(deadline), freed).await),
            }
        }
    }

    fn try_lease(&self, open: &OpenContext, found: &Found) -> Result<Lease, Shortage> {
        let user = &open.caller.user;
        let mut all = self.all.lock();
        all.retain(|reader| !reader.has_ended());
        if let Some(reader) = all.iter().find(|reader| reader.user() == user && reader.found == *found) {
            return Ok(Lease::new(reader));
        }
        let own = Vec::from_iter(all.iter().filter(|reader| reader.user() == user).cloned());
        if own.len() >= PER_USER_MAX {
            let message = format!("over quota: you are reading {PER_USER_MAX} versions already; wait for one of them");
            end_oldest_idle(&own).map_err(|ends| Shortage { refusal: Refusal::new(Code::OverQuota, message), ends })?;
        } else if all.len() >= PER_NODE_MAX {
            let message = format!("no capacity: {PER_NODE_MAX} versions are being read on this node; try again");
            end_oldest_idle(&all).map_err(|ends| Shortage { refusal: Refusal::no_space(message), ends })?;
        }
        let reader = Arc::new(Reader::new(open.clone(), found.clone(), self.freed.clone()));
        let lease = Lease::new(&reader);
        all.push(reader.clone());
        if self.to_start.try_send(reader.clone()).is_err() {
            reader.end(&Refusal::again("this node cannot start a reader now; try again"));
        }
        Ok(lease)
    }

    fn end_where(&self, reason: &str, is_meant: impl Fn(&Reader) -> bool) {
        for reader in self.all.lock().iter().filter(|reader| is_meant(reader)) {
            reader.end(&Refusal::again(reason.to_owned()));
        }
    }
}

/// The error has the time from which one can be ended, unless all have requests.
fn end_oldest_idle(readers: &[Arc<Reader>]) -> Result<(), Option<Instant>> {
    let idle = readers.iter().filter_map(|reader| Some((reader.idle_since()?, reader)));
    let Some((since, oldest)) = idle.min_by_key(|(since, _)| *since) else { return Err(None) };
    if since.elapsed() < PAUSE_MAX {
        return Err(Some(since + PAUSE_MAX));
    }
    oldest.end(&Refusal::again("its reader has made room for another; try again"));
    Ok(())
}

impl Extension for Readers {
    fn run<'a>(&'a self, _server: &'a Server, stop: CancellationToken) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            // After a restart of this task, nothing drives the earlier ones.
            self.end_where("its reader has failed; try again", |_| true);
            let mut queue = self.queue.lock().await;
            let mut running = FuturesUnordered::new();
            loop {
                tokio::select! {
                    () = stop.cancelled() => break,
                    // Those that are ending have their memory still.
                    Some(reader) = queue.recv(), if running.len() < PER_NODE_MAX => running.push(reader.run()),
                    Some(()) = running.next() => self.all.lock().retain(|reader| !reader.has_ended()),
                }
            }
            self.end_where("the node of its reader is shutting down", |_| true);
            running.count().await;
            // Each has a reference to the server.
            queue.close();
            while queue.try_recv().is_ok() {}
            self.all.lock().clear();
        })
    }

    fn forget_user(&self, user: &str) {
        self.end_where("its user has been deleted", |reader| reader.user() == user);
    }
}

pub(crate) fn open_readers(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    let (server, state, user) = (request.server, request.state, &request.caller.user);
    let is_admin = state.may(user, AccessTarget::Cluster, Permission::Administer);
    let node_name = state.nodes.get(server.node()).map(|node| node.name.to_string()).unwrap_or_default();
    let mut own_rows = Vec::new();
    for reader in server.extension::<Readers>()?.all.lock().iter() {
        if !reader.has_ended() && (is_admin || reader.user() == user) {
            let activity = if reader.idle_since().is_some() { "idle" } else { "reading" };
            let started = rfc3339(reader.started_ms);
            own_rows.push([reader.found.name.as_str(), reader.user(), &node_name, activity, &started].join(" "));
        }
    }
    // The node that the user has asked gathers the rows.
    let mut peers = Vec::new();
    if request.caller.authenticated_by != AUTH_BY_NODE {
        for node in state.nodes.iter().filter(|node| node.id != server.node() && node.is_live()) {
            peers.push(PeerText::new(request, node, "operations/readers".to_owned(), mode)?);
        }
    }
    let source = Box::new(move |range: StreamPosition| -> BoxFuture<'static, _> {
        let (own_rows, gathering) = (own_rows.clone(), join_all(peers.iter().cloned().map(PeerText::read)));
        Box::pin(async move {
            // A node that does not answer has no readers that anyone could use.
            let others = Vec::from_iter(gathering.await.into_iter().flatten());
            let mut table = Table::new(&COLUMNS);
            for row in own_rows.iter().map(String::as_str).chain(others.iter().flat_map(|text| text.lines().skip(1))) {
                table.row(row.split_whitespace().map(str::to_owned));
            }
            Ok(StreamChunk { text: table.print().into(), upto: range.after, part: 0, end: true })
        })
    });
    Ok(Arc::new(StreamHandle::new(request, mode, 0, source)))
}
