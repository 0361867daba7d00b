//! The lower half of the client: requests and answers by tag over one stream, cancelled with Tflush when nobody waits for
//! them any more.
//!
//! Who asks puts the request into the output under a short lock and sends as much as the stream takes at once; the driver, a
//! task, sends the rest and receives. An answer comes back over a channel of its own. A tag stays taken until its answer, or
//! the Rflush, is here.

use super::ClientError;
use crate::ninep::frame::{FrameReader, FrameWriter};
use crate::ninep::tls::describe_disconnect;
use crate::ninep::{Dialect, Header, Malformed, Reply, Request, print};
use bytes::Bytes;
use std::collections::HashMap;
use std::future::poll_fn;
use std::io::Write;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

/// Requests at a time. Whoever comes later waits for a tag.
const REQUESTS_MAX: u16 = 1024;
/// Of them, those that may wait for as long as they like: the others are for what is answered soon.
const UNTIMED_REQUESTS_MAX: usize = 960;
/// The Tflush of the request with tag T has the tag T + this.
const FLUSH_TAG_OFFSET: u16 = 0x4000;
/// The Tversion of the beginning.
const VERSION_TAG: u16 = crate::ninep::NOTAG;
/// The most fids for whose Tclunk there is no tag: a server that leaves so many requests without an answer is given up.
const CLUNKS_MAX: usize = 16 * 1024;

/// A reply that has arrived.
pub(super) struct RawReply {
    kind: u8,
    body: Bytes,
}

impl RawReply {
    /// The reply.
    pub fn reply(&self) -> Result<Reply<'_>, ClientError> {
        match Reply::decode(Dialect::L, self.kind, &self.body) {
            // A server that speaks no .L answers a Tversion which it refuses as 9P2000 has it.
            Err(Malformed::UnknownType { .. }) => Ok(Reply::decode(Dialect::Plain, self.kind, &self.body)?),
            decoded => Ok(decoded?),
        }
    }

    /// The part of the body that `data`, which was decoded from it, stands for.
    pub fn slice(&self, data: &[u8]) -> Bytes {
        self.body.slice_ref(data)
    }
}

/// One request's place.
enum TagSlot {
    /// Somebody waits, until then at most; the answer is None if it did not come in time.
    Waiting(oneshot::Sender<Option<RawReply>>, Option<Instant>),
    /// Nobody does any more: a Tflush was sent.
    Flushed,
    /// A Tclunk that nobody waits for.
    Clunk,
}

/// Where requests go.
type Sink = Box<dyn AsyncWrite + Send + Unpin>;

struct MuxState {
    sink: Sink,
    output: FrameWriter,
    slots: HashMap<u16, TagSlot>,
    free_tags: Vec<u16>,
    /// Fids that nobody uses any more, and for whose Tclunk there was no tag.
    to_clunk: Vec<u32>,
    driver: Option<Waker>,
    /// No requests any more: the client was dropped, or the stream has ended for this reason.
    closed: Option<String>,
    msize: u32,
    next_fid: u32,
    /// When the driver looks for requests whose time is over: not after the first deadline. One timer for all of them, which stays
    /// when its request is answered, so that a request costs none.
    timer_deadline: Option<Instant>,
}

/// The shared half of a connection.
pub(super) struct Connection {
    state: Mutex<MuxState>,
    /// One permit for each free tag.
    tags: Semaphore,
    /// For those that wait for as long as they like.
    untimed: Semaphore,
    disconnected: CancellationToken,
    /// Every message is printed to the standard error.
    print_messages: bool,
}

impl Connection {
    /// A connection over this stream, whose driver runs until [`Connection::close`].
    pub fn start(
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        msize: u32,
        print_messages: bool,
    ) -> Arc<Connection> {
        let (source, sink) = tokio::io::split(stream);
        let state = MuxState {
            sink: Box::new(sink),
            output: FrameWriter::default(),
            slots: HashMap::new(),
            free_tags: (0..REQUESTS_MAX).rev().collect(),
            to_clunk: Vec::new(),
            driver: None,
            closed: None,
            msize,
            next_fid: 1,
            timer_deadline: None,
        };
        let (tags, untimed) = (Semaphore::new(REQUESTS_MAX.into()), Semaphore::new(UNTIMED_REQUESTS_MAX));
        let disconnected = CancellationToken::new();
        let connection = Arc::new(Connection { state: Mutex::new(state), tags, untimed, disconnected, print_messages });
        tokio::spawn(connection.clone().drive(source));
        connection
    }

    fn state(&self) -> MutexGuard<'_, MuxState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// What Rversion said.
    pub fn set_msize(&self, msize: u32) {
        self.state().msize = msize;
    }

    /// The most data in one message.
    pub fn data_max(&self) -> u32 {
        self.state().msize.saturating_sub(crate::ninep::IO_HEADER_BYTES)
    }

    /// A number that no fid has had.
    pub fn new_fid(&self) -> u32 {
        let mut state = self.state();
        let number = state.next_fid;
        state.next_fid = number.wrapping_add(1);
        number
    }

    /// Asks, and waits for the answer, as long as `limit` says if it is given. Dropping the future cancels the request.
    pub async fn call(
        self: &Arc<Self>,
        limit: Option<Duration>,
        request: &Request<'_>,
    ) -> Result<RawReply, ClientError> {
        let [response] = self.call_all(limit, [request]).await?;
        response
    }

    /// Asks for several things at once, which the server does in this order, and waits for all answers.
    pub async fn call_all<const N: usize>(
        self: &Arc<Self>,
        limit: Option<Duration>,
        requests: [&Request<'_>; N],
    ) -> Result<[Result<RawReply, ClientError>; N], ClientError> {
        let count = u32::try_from(N).unwrap_or(u32::MAX);
        let _untimed_permits = match limit {
            None => Some(self.untimed.acquire_many(count).await.map_err(|_| self.closed_error())?),
            Some(_) => None,
        };
        // The permits come back with the tags.
        match (self.tags.try_acquire_many(count), limit) {
            (Ok(permits), _) => permits.forget(),
            (Err(_), None) => self.tags.acquire_many(count).await.map_err(|_| self.closed_error())?.forget(),
            (Err(_), Some(limit)) => timeout(limit, self.tags.acquire_many(count))
                .await
                .map_err(|_elapsed| ClientError::TimedOut(limit))?
                .map_err(|_| self.closed_error())?
                .forget(),
        }
        let in_flight = self.send(limit, requests)?;
        let mut responses = in_flight.map(Err);
        for entry in &mut responses {
            if let Err(in_flight) = entry {
                let response = in_flight.wait(limit).await;
                *entry = Ok(response);
            }
        }
        Ok(responses.map(|entry| entry.unwrap_or_else(|_| Err(self.closed_error()))))
    }

    /// Resolves when the connection has ended.
    pub async fn disconnected(&self) {
        self.disconnected.cancelled().await;
    }

    /// Why it has ended.
    fn close_reason(&self) -> String {
        self.state().closed.clone().unwrap_or_default()
    }

    fn closed_error(&self) -> ClientError {
        ClientError::Closed(self.close_reason())
    }

    fn send<const N: usize>(
        self: &Arc<Self>,
        limit: Option<Duration>,
        requests: [&Request<'_>; N],
    ) -> Result<[InFlightRequest; N], ClientError> {
        let deadline = limit.map(|limit| Instant::now() + limit);
        let mut state = self.state();
        if let Some(reason) = &state.closed {
            return Err(ClientError::Closed(reason.clone()));
        }
        let in_flight = requests.map(|request| {
            let (sender, receiver) = oneshot::channel();
            let tag = self.enqueue(&mut state, request, TagSlot::Waiting(sender, deadline));
            InFlightRequest { connection: self.clone(), tag, completed: false, receiver }
        });
        state.send();
        state.arm_timer(deadline);
        Ok(in_flight)
    }

    /// Puts a request into the output, under a tag for which there is a permit.
    fn enqueue(&self, state: &mut MuxState, request: &Request<'_>, slot: TagSlot) -> Result<u16, Malformed> {
        let tag = match request {
            Request::Version { .. } => VERSION_TAG,
            // There are as many permits as free tags.
            _ => state.free_tags.pop().ok_or(Malformed::TooLong(REQUESTS_MAX.into()))?,
        };
        if let Err(malformed) = state.output.request(Dialect::L, tag, request) {
            self.free_tag(state, tag);
            return Err(malformed);
        }
        self.print(&print::request(Dialect::L, tag, request));
        state.slots.insert(tag, slot);
        Ok(tag)
    }

    fn print(&self, line: &dyn std::fmt::Display) {
        if self.print_messages {
            // If that can't be written, there is nobody who reads it.
            let _ = writeln!(std::io::stderr(), "{line}");
        }
    }

    fn free_tag(&self, state: &mut MuxState, tag: u16) {
        if tag < REQUESTS_MAX {
            state.free_tags.push(tag);
        }
        self.tags.add_permits(1);
        while let Some(fid) = state.to_clunk.pop() {
            if !self.try_clunk(state, fid) {
                state.to_clunk.push(fid);
                break;
            }
        }
    }

    /// Forgets a fid, without waiting for the answer.
    pub fn clunk_later(&self, fid: u32) {
        self.clunk(fid, MuxState::send);
    }

    /// The same for one whose close means nothing to anybody: it goes with what its task asks next, if that is at once.
    pub fn clunk_with_next(&self, fid: u32) {
        self.clunk(fid, |state| state.driver.iter().for_each(Waker::wake_by_ref));
    }

    fn clunk(&self, fid: u32, send: fn(&mut MuxState)) {
        let mut state = self.state();
        if state.closed.is_none() && !self.try_clunk(&mut state, fid) {
            state.to_clunk.push(fid);
        }
        if state.to_clunk.len() > CLUNKS_MAX {
            self.close_locked(state, "the server answers nothing any more");
        } else {
            send(&mut state);
        }
    }

    fn try_clunk(&self, state: &mut MuxState, fid: u32) -> bool {
        let Ok(permit) = self.tags.try_acquire() else { return false };
        permit.forget();
        // A Tclunk is too short to fail.
        self.enqueue(state, &Request::Clunk { fid }, TagSlot::Clunk).is_ok()
    }

    /// Nobody waits for this request any more.
    fn cancel(&self, tag: u16) {
        let mut state = self.state();
        // It may have been answered a moment ago, and its tag may be another's by now, who does wait.
        if !matches!(state.slots.get(&tag), Some(TagSlot::Waiting(sender, _)) if sender.is_closed())
            || tag == VERSION_TAG
        {
            return;
        }
        self.flush(&mut state, tag);
        state.send();
    }

    fn flush(&self, state: &mut MuxState, tag: u16) {
        state.slots.insert(tag, TagSlot::Flushed);
        let (tag, flush) = (tag + FLUSH_TAG_OFFSET, Request::Flush { oldtag: tag });
        // A Tflush is too short to fail.
        let _ = state.output.request(Dialect::L, tag, &flush);
        self.print(&print::request(Dialect::L, tag, &flush));
    }

    /// Ends what has waited for too long.
    fn expire_overdue(&self, now: Instant) {
        let mut state = self.state();
        let (mut overdue, mut next) = (Vec::new(), None);
        for (tag, slot) in &state.slots {
            match slot {
                TagSlot::Waiting(_, Some(deadline)) if *deadline <= now => overdue.push(*tag),
                TagSlot::Waiting(_, Some(deadline)) => {
                    next = Some(next.map_or(*deadline, |next: Instant| next.min(*deadline)))
                }
                _ => {}
            }
        }
        for tag in overdue {
            if let Some(TagSlot::Waiting(sender, _)) = state.slots.remove(&tag) {
                // Nobody receives it if its request was dropped a moment ago.
                let _ = sender.send(None);
                self.flush(&mut state, tag);
            }
        }
        state.timer_deadline = next;
        state.send();
    }

    /// Ends the connection.
    pub fn close(&self) {
        self.close_with("it was closed here");
    }

    fn close_with(&self, reason: &str) {
        self.close_locked(self.state(), reason);
    }

    fn close_locked(&self, mut state: MutexGuard<'_, MuxState>, reason: &str) {
        state.closed.get_or_insert_with(|| reason.to_owned());
        state.to_clunk = Vec::new();
        if let Some(driver) = state.driver.take() {
            driver.wake();
        }
        // Dropping the senders tells everybody who waits, outside the lock.
        let slots = std::mem::take(&mut state.slots);
        // Files that are still open keep their half of it, but not the socket.
        state.sink = Box::new(tokio::io::sink());
        drop(state);
        drop(slots);
        self.tags.close();
        self.untimed.close();
        self.disconnected.cancel();
    }

    async fn drive(self: Arc<Self>, mut source: impl AsyncRead + Unpin) {
        let mut input = FrameReader::default();
        let mut timer = pin!(sleep_until(Instant::now()));
        let driven = poll_fn(|context| {
            while let Some(at) = self.timer_deadline() {
                if timer.deadline() != at {
                    timer.as_mut().reset(at);
                }
                match timer.as_mut().poll(context) {
                    Poll::Ready(()) => self.expire_overdue(Instant::now()),
                    Poll::Pending => break,
                }
            }
            self.poll_drive(&mut source, &mut input, context)
        });
        let reason = driven.await;
        self.close_with(&reason);
    }

    fn timer_deadline(&self) -> Option<Instant> {
        self.state().timer_deadline
    }

    /// Sends and receives until the stream ends; says why it did.
    fn poll_drive(
        &self,
        source: &mut (impl AsyncRead + Unpin),
        input: &mut FrameReader,
        context: &mut Context<'_>,
    ) -> Poll<String> {
        if let Poll::Ready(reason) = self.state().poll_send_all(context) {
            return Poll::Ready(reason);
        }
        loop {
            match input.poll_fill(source, context) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Ok(0)) => return Poll::Ready("the server closed it".into()),
                Poll::Ready(Ok(_)) => {}
                Poll::Ready(Err(error)) => return Poll::Ready(describe_disconnect(&error)),
            }
            if let Err(reason) = self.dispatch_replies(input) {
                return Poll::Ready(reason.to_string());
            }
        }
    }

    fn dispatch_replies(&self, input: &mut FrameReader) -> Result<(), ProtocolViolation> {
        let mut state = self.state();
        while let Some((header, body)) = input.message(state.msize)? {
            if self.print_messages {
                self.print_reply(header, body);
            }
            // The answer to a Tflush frees the tag of what it cancelled.
            let flushed = header.tag.checked_sub(FLUSH_TAG_OFFSET).filter(|tag| *tag < REQUESTS_MAX);
            let tag = flushed.unwrap_or(header.tag);
            let was_flush = flushed.is_some();
            match state.slots.remove(&tag) {
                // It was answered before the Tflush came to the server.
                Some(TagSlot::Flushed) if !was_flush => {
                    state.slots.insert(tag, TagSlot::Flushed);
                }
                Some(TagSlot::Flushed) => self.free_tag(&mut state, tag),
                Some(_) | None if was_flush => return Err(ProtocolViolation::UnknownTag(header.tag)),
                Some(TagSlot::Waiting(sender, _)) => {
                    // Nobody receives it if its request was dropped a moment ago; `cancel` then finds no slot.
                    let _ = sender.send(Some(RawReply { kind: header.kind, body: Bytes::copy_from_slice(body) }));
                    self.free_tag(&mut state, tag);
                }
                Some(TagSlot::Clunk) => self.free_tag(&mut state, tag),
                None => return Err(ProtocolViolation::UnknownTag(header.tag)),
            }
            input.consume(header);
        }
        state.send();
        Ok(())
    }

    fn print_reply(&self, header: Header, body: &[u8]) {
        match Reply::decode(Dialect::L, header.kind, body) {
            Ok(reply) => self.print(&print::reply(Dialect::L, header.tag, &reply)),
            Err(malformed) => self.print(&format_args!("type {} tag {}: {malformed}", header.kind, header.tag)),
        }
    }
}

/// What the server must not send.
#[derive(Debug, thiserror::Error)]
enum ProtocolViolation {
    #[error("the server does not keep to the protocol: {0}")]
    Malformed(#[from] Malformed),
    #[error("the server does not keep to the protocol: it answers what nobody has asked, with the tag {0}")]
    UnknownTag(u16),
}

impl MuxState {
    /// Sends what the stream takes at once. The driver hears when it takes more.
    fn send(&mut self) {
        // Before its first turn there is nobody to be told.
        let Some(driver) = self.driver.clone() else { return };
        if self.poll_send_all(&mut Context::from_waker(&driver)).is_ready() {
            // The driver meets the same, and ends.
            driver.wake();
        }
    }

    /// The driver is to look for what is overdue by then.
    fn arm_timer(&mut self, deadline: Option<Instant>) {
        let Some(deadline) = deadline else { return };
        if self.timer_deadline.is_none_or(|at| deadline < at) {
            self.timer_deadline = Some(deadline);
            if let Some(driver) = &self.driver {
                driver.wake_by_ref();
            }
        }
    }

    /// Sends until nothing is left; ready with the reason if that can't be done any more.
    fn poll_send_all(&mut self, context: &mut Context<'_>) -> Poll<String> {
        if let Some(reason) = &self.closed {
            return Poll::Ready(reason.clone());
        }
        if self.driver.as_ref().is_none_or(|driver| !driver.will_wake(context.waker())) {
            self.driver = Some(context.waker().clone());
        }
        match self.output.poll_send_all(&mut self.sink, context) {
            Poll::Ready(Err(error)) => Poll::Ready(error.to_string()),
            Poll::Ready(Ok(())) | Poll::Pending => Poll::Pending,
        }
    }
}

/// A request that somebody waits for; dropped before it is answered, it is cancelled.
struct InFlightRequest {
    connection: Arc<Connection>,
    /// Its tag, if it could be sent.
    tag: Result<u16, Malformed>,
    completed: bool,
    receiver: oneshot::Receiver<Option<RawReply>>,
}

impl InFlightRequest {
    async fn wait(&mut self, limit: Option<Duration>) -> Result<RawReply, ClientError> {
        if let Err(malformed) = &self.tag {
            return Err(ClientError::TooLong(malformed.to_string()));
        }
        let response = (&mut self.receiver).await;
        self.completed = true;
        let response = response.map_err(|_| ClientError::Lost(self.connection.close_reason()))?;
        let response = response.ok_or_else(|| ClientError::TimedOut(limit.unwrap_or_default()))?;
        match response.reply()? {
            Reply::Lerror { ecode } => Err(ClientError::Refused { errno: i32::try_from(ecode).unwrap_or(i32::MAX) }),
            Reply::Error { ename, .. } => Err(ClientError::Protocol(format!("the server said: {ename}"))),
            _ => Ok(response),
        }
    }
}

impl Drop for InFlightRequest {
    fn drop(&mut self) {
        if let (Ok(tag), false) = (&self.tag, self.completed) {
            let tag = *tag;
            self.receiver.close();
            self.connection.cancel(tag);
        }
    }
}
