//! The pending requests of one 9P session. Each is a future keyed by its tag, and is cancelled by dropping it.

use super::error::RequestError;
use super::limits::{PENDING_REQUESTS_MAX, PENDING_WRITE_BYTES_MAX};
use super::responder::Responder;
use blixard_fs_tree::DirEntry;
use blixard_text::{Code, Refusal};
use bytes::Bytes;
use futures::future::{AbortHandle, Abortable, Aborted, BoxFuture};
use futures::stream::{FuturesUnordered, StreamExt};
use std::collections::HashMap;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

/// The result of a pending request.
pub(super) enum RequestResult {
    Read(Bytes),
    /// The number of bytes written.
    Wrote(usize),
    Removed,
    Reply(SendReply),
    /// The entries that another node has for this listing.
    RemoteEntries(Listing, Vec<DirEntry>),
}

/// A Treaddir, or a Tread of a directory.
#[derive(Clone, Copy)]
pub(super) struct Listing {
    pub fid: u32,
    pub offset: u64,
    pub count: u32,
}

pub(super) type SendReply = Box<dyn FnOnce(&mut Responder<'_>) -> Result<(), RequestError> + Send>;

pub(super) type RequestFuture = BoxFuture<'static, Result<RequestResult, Refusal>>;

/// The type of a pending request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RequestKind {
    Read {
        /// The number of bytes requested.
        count: usize,
    },
    Write {
        /// The length of the data.
        count: usize,
    },
    Remove,
    Unlinkat,
    Stat,
}

/// A request that has finished or was cancelled.
pub(super) struct CompletedRequest {
    pub tag: u16,
    pub kind: RequestKind,
    /// The request's fid, unless it was clunked meanwhile.
    pub fid: Option<u32>,
    pub result: Result<Result<RequestResult, Refusal>, Aborted>,
    /// The tags of the Tflushes for this request, in order. Their replies follow the request's reply, or replace it if
    /// the request was cancelled.
    pub flushes: Vec<u16>,
}

struct PendingRequest {
    kind: RequestKind,
    fid: Option<u32>,
    cancel: AbortHandle,
    flushes: Vec<u16>,
}

struct TaggedFuture {
    tag: u16,
    work: Abortable<RequestFuture>,
}

impl Future for TaggedFuture {
    type Output = (u16, Result<Result<RequestResult, Refusal>, Aborted>);

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let result = ready!(Pin::new(&mut self.work).poll(context));
        Poll::Ready((self.tag, result))
    }
}

#[derive(Default)]
pub(super) struct PendingRequests {
    tasks: FuturesUnordered<TaggedFuture>,
    requests: HashMap<u16, PendingRequest>,
    /// Maps the tag of each unanswered Tflush to the tag of its request.
    flushes: HashMap<u16, u16>,
    /// The total data of the pending writes.
    write_bytes: usize,
}

impl PendingRequests {
    /// Whether a pending request or Tflush has this tag.
    pub fn has(&self, tag: u16) -> bool {
        self.requests.contains_key(&tag) || self.flushes.contains_key(&tag)
    }

    pub fn len(&self) -> usize {
        self.requests.len()
    }

    /// Fails with EAGAIN if another request would exceed the limit on pending requests or on their data.
    pub fn check_capacity(&self, kind: RequestKind) -> Result<(), Refusal> {
        if self.requests.len() >= PENDING_REQUESTS_MAX {
            let message =
                format!("busy: this connection has reached the limit of {PENDING_REQUESTS_MAX} pending requests");
            return Err(Refusal::new(Code::Again, message));
        }
        match kind {
            RequestKind::Write { count } if self.write_bytes + count > PENDING_WRITE_BYTES_MAX => Err(Refusal::new(
                Code::Again,
                "busy: too much write data is pending on this connection; retry after the earlier writes",
            )),
            _ => Ok(()),
        }
    }

    /// Adds a request. The tag must be free.
    pub fn add(&mut self, tag: u16, kind: RequestKind, fid: Option<u32>, work: RequestFuture) {
        let (cancel, registration) = AbortHandle::new_pair();
        self.tasks.push(TaggedFuture { tag, work: Abortable::new(work, registration) });
        self.requests.insert(tag, PendingRequest { kind, fid, cancel, flushes: Vec::new() });
        if let RequestKind::Write { count } = kind {
            self.write_bytes += count;
        }
    }

    /// Attaches the Tflush `flush` to the request `old`, and cancels that request if it is a read. Returns false if
    /// there is no such request. A flush of a flush is answered after it.
    pub fn flush(&mut self, old: u16, flush: u16) -> bool {
        let target = self.flushes.get(&old).copied().unwrap_or(old);
        let Some(request) = self.requests.get_mut(&target) else { return false };
        if matches!(request.kind, RequestKind::Read { .. }) {
            request.cancel.abort();
        }
        request.flushes.push(flush);
        self.flushes.insert(flush, target);
        true
    }

    /// Cancels the reads of a clunked fid. Its writes continue.
    pub fn on_clunk(&mut self, fid: u32) {
        for request in self.requests.values_mut().filter(|r| r.fid == Some(fid)) {
            request.fid = None;
            if matches!(request.kind, RequestKind::Read { .. }) {
                request.cancel.abort();
            }
        }
    }

    /// The next request that has ended. Pending if there is none, also when no request is left.
    pub fn poll_completed(&mut self, context: &mut Context<'_>) -> Poll<CompletedRequest> {
        while let Some((tag, result)) = ready!(self.tasks.poll_next_unpin(context)) {
            let Some(PendingRequest { kind, fid, flushes, .. }) = self.requests.remove(&tag) else { continue };
            for flush in &flushes {
                self.flushes.remove(flush);
            }
            if let RequestKind::Write { count } = kind {
                self.write_bytes = self.write_bytes.saturating_sub(count);
            }
            return Poll::Ready(CompletedRequest { tag, kind, fid, result, flushes });
        }
        Poll::Pending
    }
}
