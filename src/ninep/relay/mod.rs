//! A 9P relay between one local client, in any dialect, and the nodes of a cluster. It adds TLS and failover.
//!
//! Messages pass through unchanged, with the client's own tags and fids. When the node is lost, the requests in flight
//! and the open fids fail, so nothing is sent twice. The next request connects to another node and walks the remaining
//! fids again. A qid path is the same on every node, which shows whether a fid has reached the same file.
//!
//! - `session`: the client's fids and requests in flight
//! - `upstream`: the connection to a node
//! - this module: moving messages, and detecting a lost node

mod session;
mod upstream;

use super::client::{ClientOptions, ConnectError, NodeList};
use super::frame::{FrameReader, FrameWriter};
use super::watchdog::{LOSS_REASON, PROBE, PROBE_TAG, Verdict, Watchdog};
use super::{Dialect, Header, MSIZE_MIN, Malformed, Reply, Request};
use blixard_text::Dial;
use session::{Fault, Link, Route, Session};
use std::future::poll_fn;
use std::io;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use tokio::time::{Instant, timeout};
use upstream::Upstream;

/// While this much is unsent in one direction, the relay reads no more for it. One message may exceed it.
const UNSENT_BYTES_MAX: usize = 256 * 1024;
/// After a failure to reach any node, requests fail at once for this long.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The time allowed for the remaining replies after the client has closed its sending side.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
const TVERSION: u8 = 100;

/// The reason that the relay dropped its client.
#[derive(Debug, thiserror::Error)]
pub enum RelayError {
    #[error(transparent)]
    Malformed(#[from] Malformed),
    #[error("invalid session: message type {0} arrived before version negotiation")]
    NoVersion(u8),
    #[error("invalid message: tag {0} is in use by a pending request")]
    TagInUse(u16),
}

/// Relays the client's messages until it disconnects. With `local_user`, only that uid and root may attach.
pub async fn relay(
    client: UnixStream,
    nodes: &NodeList,
    options: &ClientOptions,
    local_user: Option<u32>,
) -> Result<(), RelayError> {
    let mut relay = Relay {
        nodes,
        options,
        local_user,
        client,
        input: FrameReader::default(),
        output: FrameWriter::default(),
        session: None,
        node: None,
        dial: None,
        failure: None,
        watchdog: Watchdog::new(),
    };
    loop {
        match poll_fn(|context| relay.poll_event(context)).await? {
            Event::Version { tag, msize, version } => relay.start_session(tag, msize, &version).await?,
            Event::NodeNeeded => relay.resume_session().await,
            Event::NodeLost(reason) => relay.drop_node(&reason)?,
            Event::ClientClosed => {
                let _best_effort = timeout(DRAIN_TIMEOUT, relay.drain()).await;
                return Ok(());
            }
        }
    }
}

/// A reason to interrupt the flow of messages.
enum Event {
    Version { tag: u16, msize: u32, version: String },
    NodeNeeded,
    NodeLost(String),
    ClientClosed,
}

/// The result of one step in one direction.
enum Step {
    Blocked,
    Progressed,
    Event(Event),
}

struct Relay<'a> {
    nodes: &'a NodeList,
    options: &'a ClientOptions,
    local_user: Option<u32>,
    client: UnixStream,
    input: FrameReader,
    output: FrameWriter,
    /// `None` until Tversion succeeds.
    session: Option<Session>,
    node: Option<Upstream>,
    /// The current node, or else the last one.
    dial: Option<Dial>,
    /// The time and the message of the last attempt to connect, if it failed.
    failure: Option<(Instant, String)>,
    watchdog: Watchdog,
}

impl Relay<'_> {
    /// Moves messages in both directions until something else has to be done.
    fn poll_event(&mut self, context: &mut Context<'_>) -> Poll<Result<Event, RelayError>> {
        loop {
            if let Poll::Ready(Err(_)) = self.output.poll_send_all(&mut self.client, context) {
                return Poll::Ready(Ok(Event::ClientClosed));
            }
            if let Some(Poll::Ready(Err(reason))) = self.node.as_mut().map(|node| node.poll_send(context)) {
                return Poll::Ready(Ok(Event::NodeLost(reason)));
            }
            // Requests wait in the client's socket too, because the relay answers some of them itself.
            if self.output.len() >= UNSENT_BYTES_MAX {
                return Poll::Pending;
            }
            let mut is_blocked = true;
            // Replies come first, so that no request is sent to a node that has already closed the connection.
            for step in [Self::move_replies, Self::move_requests, Self::watch_node] {
                match step(self, context)? {
                    Step::Blocked => {}
                    Step::Progressed => is_blocked = false,
                    Step::Event(event) => return Poll::Ready(Ok(event)),
                }
            }
            if is_blocked {
                return Poll::Pending;
            }
        }
    }

    fn move_replies(&mut self, context: &mut Context<'_>) -> Result<Step, RelayError> {
        let (Some(node), Some(session)) = (&mut self.node, &mut self.session) else { return Ok(Step::Blocked) };
        match node.poll_fill(context) {
            Poll::Pending => return Ok(Step::Blocked),
            Poll::Ready(Err(reason)) => return Ok(Step::Event(Event::NodeLost(reason))),
            Poll::Ready(Ok(())) => self.watchdog.reset(),
        }
        loop {
            let (header, body) = match node.input.message(session.msize) {
                Ok(Some(message)) => message,
                Ok(None) => return Ok(Step::Progressed),
                Err(malformed) => return Ok(Step::Event(Event::NodeLost(malformed.to_string()))),
            };
            if self.watchdog.is_probing && header.tag == PROBE_TAG {
                self.watchdog.is_probing = false;
            } else {
                session.record_reply(header, body);
                self.output.message(header, body);
            }
            node.input.consume(header);
        }
    }

    fn move_requests(&mut self, context: &mut Context<'_>) -> Result<Step, RelayError> {
        if self.node.as_ref().is_some_and(|node| node.output.len() >= UNSENT_BYTES_MAX) {
            return Ok(Step::Blocked);
        }
        let msize = self.session.as_ref().map_or(MSIZE_MIN, |session| session.msize);
        let mut step = Step::Blocked;
        if self.input.message(msize)?.is_none() {
            match self.input.poll_fill(&mut self.client, context) {
                Poll::Pending => return Ok(Step::Blocked),
                Poll::Ready(Ok(0) | Err(_)) => return Ok(Step::Event(Event::ClientClosed)),
                Poll::Ready(Ok(_)) => step = Step::Progressed,
            }
        }
        let link = self.link();
        while let Some((header, body)) = self.input.message(msize)? {
            if header.kind == TVERSION
                && let Request::Version { msize, version } = Request::decode(Dialect::Plain, header.kind, body)?
            {
                let event = Event::Version { tag: header.tag, msize, version: version.to_owned() };
                self.input.consume(header);
                return Ok(Step::Event(event));
            }
            let session = self.session.as_mut().ok_or(RelayError::NoVersion(header.kind))?;
            if session.is_pending(header.tag) {
                return Err(RelayError::TagInUse(header.tag));
            }
            if self.watchdog.is_probing && header.tag == PROBE_TAG {
                break;
            }
            match (session.route((header, body), link, &mut self.output)?, &mut self.node) {
                (Route::Forward, Some(node)) => node.output.message(header, body),
                (Route::Answered, _) => {}
                (Route::Connect | Route::Forward, _) => return Ok(Step::Event(Event::NodeNeeded)),
            }
            self.input.consume(header);
            step = Step::Progressed;
        }
        Ok(step)
    }

    fn watch_node(&mut self, context: &mut Context<'_>) -> Result<Step, RelayError> {
        let (Some(node), Some(session)) = (&mut self.node, &self.session) else { return Ok(Step::Blocked) };
        let watchdog = &mut self.watchdog;
        if session.is_idle() && !watchdog.is_probing {
            return Ok(Step::Blocked);
        }
        match watchdog.poll(context) {
            Poll::Pending => return Ok(Step::Blocked),
            Poll::Ready(Verdict::Lost) => return Ok(Step::Event(Event::NodeLost(LOSS_REASON.to_owned()))),
            Poll::Ready(Verdict::Probe) if !session.is_pending(PROBE_TAG) => {
                node.output.request(session.dialect, PROBE_TAG, &PROBE)?;
                watchdog.is_probing = true;
            }
            Poll::Ready(Verdict::Probe | Verdict::Wait) => {}
        }
        Ok(Step::Progressed)
    }

    fn link(&self) -> Link {
        match (&self.node, &self.failure) {
            (Some(_), _) => Link::Up,
            (None, Some((at, _))) if at.elapsed() < RETRY_DELAY => Link::Failed,
            (None, _) => Link::Down,
        }
    }

    /// Starts a session on a new connection. The node negotiates it.
    async fn start_session(&mut self, tag: u16, msize: u32, version: &str) -> Result<(), Malformed> {
        (self.session, self.node) = (None, None);
        let (nodes, options) = (self.nodes, self.options);
        match nodes.first_to_answer(None, |dial| Upstream::open(dial, options, msize, version)).await {
            Ok((dial, (node, (header, body)))) => {
                self.output.message(Header { tag, ..header }, &body);
                if let Ok(Reply::Version { msize, version }) = Reply::decode(Dialect::Plain, header.kind, &body)
                    && let Some(dialect) = Dialect::negotiate(version)
                {
                    self.session = Some(Session::new(dialect, msize, self.local_user));
                    self.adopt_node(dial, node);
                }
                Ok(())
            }
            Err(error) => {
                self.record_failure(&error);
                let dialect = Dialect::negotiate(version).unwrap_or(Dialect::Plain);
                Fault::NoNode.reply(dialect, false, tag, &mut self.output)
            }
        }
    }

    async fn resume_session(&mut self) {
        let (nodes, options, Some(session)) = (self.nodes, self.options, &mut self.session) else { return };
        let resumed = {
            let session = &*session;
            nodes.first_to_answer(self.dial.as_ref(), |dial| Upstream::resume(dial, options, session)).await
        };
        match resumed {
            Ok((dial, (node, stale))) => {
                blixard_util::info!(node = %dial, "connected again");
                stale.into_iter().for_each(|fid| session.mark_stale(fid));
                self.adopt_node(dial, node);
            }
            Err(error) => self.record_failure(&error),
        }
    }

    fn adopt_node(&mut self, dial: Dial, node: Upstream) {
        (self.dial, self.node, self.failure) = (Some(dial), Some(node), None);
        self.watchdog = Watchdog::new();
    }

    fn record_failure(&mut self, error: &ConnectError) {
        let message = error.to_string();
        if self.failure.as_ref().is_none_or(|(_, logged)| *logged != message) {
            blixard_util::warn!("{message}");
        }
        self.failure = Some((Instant::now(), message));
    }

    fn drop_node(&mut self, reason: &str) -> Result<(), Malformed> {
        self.node = None;
        if let Some(dial) = &self.dial {
            blixard_util::warn!(node = %dial, reason, "lost the connection");
        }
        self.session.as_mut().map_or(Ok(()), |session| session.fail_all(&mut self.output))
    }

    /// Passes the client's end of file on to the node, and the node's remaining replies on to the client.
    async fn drain(&mut self) -> io::Result<()> {
        if let Some(node) = &mut self.node {
            poll_fn(|context| node.poll_send(context)).await.map_err(io::Error::other)?;
            node.stream.shutdown().await?;
        }
        loop {
            poll_fn(|context| self.output.poll_send_all(&mut self.client, context)).await?;
            let Some(node) = &mut self.node else { return Ok(()) };
            let (header, body) = node.receive().await.map_err(io::Error::other)?;
            if !(self.watchdog.is_probing && header.tag == PROBE_TAG) {
                self.output.message(header, &body);
            }
        }
    }
}
