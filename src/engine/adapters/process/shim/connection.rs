//! The shim's side of one connection: its receive buffer and its pending request. The buffer holds at most one line and
//! one chunk of input. A client waits for each reply before sending the next request.

use super::protocol::{FEED_BYTES_MAX, LINE_BYTES_MAX, ShimReply, ShimRequest};
use crate::OutputStream;
use rustix::event::PollFlags;
use rustix::io::Errno;
use std::io::Write;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;

/// The most that is read from one connection before the others get a turn.
const READ_BYTES_MAX: usize = 16 << 10;

/// The condition that a deferred reply waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DeferredReply {
    /// The job's pipe accepts the `count` buffered bytes, which belong at `offset` of its input.
    Feed { offset: u64, count: usize },
    /// The output grows beyond `offset`.
    More { which: OutputStream, offset: u64 },
    /// The job's clock starts.
    ClockStart,
}

#[derive(Debug)]
pub(crate) struct ShimConnection {
    stream: UnixStream,
    /// Bytes received and not yet consumed.
    buffer: Vec<u8>,
    pending: Option<DeferredReply>,
    closed: bool,
}

impl ShimConnection {
    /// `None` if the connection is already unusable.
    pub(crate) fn new(stream: UnixStream) -> Option<ShimConnection> {
        stream.set_nonblocking(true).ok()?;
        Some(ShimConnection { stream, buffer: Vec::new(), pending: None, closed: false })
    }

    pub(super) fn stream(&self) -> &UnixStream {
        &self.stream
    }

    pub(super) fn is_open(&self) -> bool {
        !self.closed
    }

    pub(crate) fn has_pending(&self) -> bool {
        self.pending.is_some()
    }

    pub(crate) fn is_feeding(&self) -> bool {
        !self.closed && matches!(self.pending, Some(DeferredReply::Feed { .. }))
    }

    pub(crate) fn is_following(&self) -> bool {
        matches!(self.pending, Some(DeferredReply::More { .. }))
    }

    /// True if the client holds this shim until a `begin` request arrives.
    pub(crate) fn is_holding(&self) -> bool {
        matches!(self.pending, Some(DeferredReply::ClockStart))
    }

    pub(super) fn defer(&mut self, pending: DeferredReply) {
        self.pending = Some(pending);
    }

    /// Reads available bytes through `scratch`. If a client hangs up, its unwritten input is dropped and not counted as
    /// accepted.
    pub(super) fn receive(&mut self, flags: PollFlags, scratch: &mut [MaybeUninit<u8>]) {
        if self.has_pending() {
            self.closed |= flags.intersects(PollFlags::HUP | PollFlags::ERR);
            return;
        }
        let capacity = (LINE_BYTES_MAX + FEED_BYTES_MAX).saturating_sub(self.buffer.len()).min(READ_BYTES_MAX);
        let capacity = capacity.min(scratch.len());
        match rustix::io::read(&self.stream, scratch.get_mut(..capacity).unwrap_or_default()) {
            Ok((received, _rest)) if !received.is_empty() => self.buffer.extend_from_slice(received),
            Err(Errno::AGAIN | Errno::INTR) => {}
            Ok(_) | Err(_) => self.closed = true,
        }
    }

    /// The next complete request; `Some(None)` if it is unknown.
    pub(crate) fn next_request(&mut self) -> Option<Option<ShimRequest>> {
        if self.closed || self.has_pending() {
            return None;
        }
        let Some(end) = self.buffer.iter().take(LINE_BYTES_MAX).position(|byte| *byte == b'\n') else {
            self.closed |= self.buffer.len() >= LINE_BYTES_MAX;
            return None;
        };
        let line = self.buffer.get(..end).unwrap_or_default();
        let request = str::from_utf8(line).ok().and_then(ShimRequest::parse);
        let payload_bytes = match request {
            Some(ShimRequest::Feed { count, .. }) => count,
            _ => 0,
        };
        if self.buffer.len() < end + 1 + payload_bytes {
            return None;
        }
        self.buffer.drain(..=end);
        Some(request)
    }

    /// Writes as much buffered input as the pipe accepts. `accepted` is the job's total so far; returns the new total.
    pub(crate) fn feed(&mut self, pipe: &OwnedFd, accepted: u64) -> Result<u64, Errno> {
        let Some(DeferredReply::Feed { offset, count }) = self.pending else { return Ok(accepted) };
        let already_written = usize::try_from(accepted.saturating_sub(offset)).unwrap_or(usize::MAX).min(count);
        let rest = self.buffer.get(already_written..count).unwrap_or_default();
        let written = if rest.is_empty() { 0 } else { rustix::io::write(pipe, rest)? };
        let total = accepted.saturating_add(u64::try_from(written).unwrap_or(0));
        if written == rest.len() {
            self.send_reply(ShimReply::Taken(total));
        }
        Ok(total)
    }

    pub(super) fn notify_output(&mut self, which: OutputStream, length: u64) {
        if let Some(DeferredReply::More { which: wanted, offset }) = self.pending
            && wanted == which
            && length > offset
        {
            self.send_reply(ShimReply::More(length));
        }
    }

    /// Replies to the last request. A client that does not read its replies is disconnected.
    pub(crate) fn send_reply(&mut self, reply: ShimReply) {
        if let Some(DeferredReply::Feed { count, .. }) = self.pending.take() {
            self.buffer.drain(..count.min(self.buffer.len()));
        }
        let line = format!("{reply}\n");
        self.closed |= !matches!(self.stream.write(line.as_bytes()), Ok(count) if count == line.len());
    }
}
