//! One connection to a shim: what has come of a request, and what it waits for. Bounded: a line, and what is fed at once. Who asks waits for the
//! answer before asking again.

use super::protocol::{FEED_BYTES_MAX, LINE_BYTES_MAX, Reply, Request};
use crate::engine::adapters::Which;
use rustix::event::PollFlags;
use rustix::io::Errno;
use std::io::Write;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;

/// So much is taken from a connection before others are looked at, in bytes.
const PIECE_BYTES: usize = 16 << 10;

/// What an answer waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wants {
    /// The job's pipe is to take so many bytes, which are here, and belong there in its input.
    Feed { offset: u64, count: usize },
    /// The output is to be longer than that.
    More { which: Which, offset: u64 },
    /// The job's time is to begin.
    Begun,
}

#[derive(Debug)]
pub(crate) struct Talk {
    stream: UnixStream,
    /// What has come and is not done yet.
    heard: Vec<u8>,
    wants: Option<Wants>,
    over: bool,
}

impl Talk {
    /// None: it is gone already.
    pub(crate) fn new(stream: UnixStream) -> Option<Talk> {
        stream.set_nonblocking(true).ok()?;
        Some(Talk { stream, heard: Vec::new(), wants: None, over: false })
    }

    pub(super) fn stream(&self) -> &UnixStream {
        &self.stream
    }

    pub(super) fn goes_on(&self) -> bool {
        !self.over
    }

    pub(crate) fn waits(&self) -> bool {
        self.wants.is_some()
    }

    pub(crate) fn feeds(&self) -> bool {
        !self.over && matches!(self.wants, Some(Wants::Feed { .. }))
    }

    pub(crate) fn follows(&self) -> bool {
        matches!(self.wants, Some(Wants::More { .. }))
    }

    /// Whoever is at its other end is to say that the job's time begins.
    pub(crate) fn holds(&self) -> bool {
        matches!(self.wants, Some(Wants::Begun))
    }

    pub(super) fn want(&mut self, wants: Wants) {
        self.wants = Some(wants);
    }

    /// Takes what has come, by way of `piece`. What is not fed yet when its feeder goes is not fed: it is not counted as taken.
    pub(super) fn hear(&mut self, flags: PollFlags, piece: &mut [MaybeUninit<u8>]) {
        if self.waits() {
            self.over |= flags.intersects(PollFlags::HUP | PollFlags::ERR);
            return;
        }
        let room = (LINE_BYTES_MAX + FEED_BYTES_MAX).saturating_sub(self.heard.len()).min(PIECE_BYTES);
        let room = room.min(piece.len());
        match rustix::io::read(&self.stream, piece.get_mut(..room).unwrap_or_default()) {
            Ok((come, _rest)) if !come.is_empty() => self.heard.extend_from_slice(come),
            Err(Errno::AGAIN | Errno::INTR) => {}
            Ok(_) | Err(_) => self.over = true,
        }
    }

    /// The next request that is there as a whole; Some(None): it is not known.
    pub(crate) fn next(&mut self) -> Option<Option<Request>> {
        if self.over || self.waits() {
            return None;
        }
        let Some(end) = self.heard.iter().take(LINE_BYTES_MAX).position(|byte| *byte == b'\n') else {
            self.over |= self.heard.len() >= LINE_BYTES_MAX;
            return None;
        };
        let line = self.heard.get(..end).unwrap_or_default();
        let request = str::from_utf8(line).ok().and_then(Request::parse);
        let follows = match request {
            Some(Request::Feed { count, .. }) => count,
            _ => 0,
        };
        if self.heard.len() < end + 1 + follows {
            return None;
        }
        self.heard.drain(..=end);
        Some(request)
    }

    /// Gives the job's pipe what it takes of what is fed here; `taken` is what it has so far. Gives what it has then.
    pub(crate) fn feed(&mut self, pipe: &OwnedFd, taken: u64) -> Result<u64, Errno> {
        let Some(Wants::Feed { offset, count }) = self.wants else { return Ok(taken) };
        let known = usize::try_from(taken.saturating_sub(offset)).unwrap_or(usize::MAX).min(count);
        let rest = self.heard.get(known..count).unwrap_or_default();
        let written = if rest.is_empty() { 0 } else { rustix::io::write(pipe, rest)? };
        let now = taken.saturating_add(u64::try_from(written).unwrap_or(0));
        if written == rest.len() {
            self.answer(Reply::Taken(now));
        }
        Ok(now)
    }

    pub(super) fn tell_of_more(&mut self, which: Which, length: u64) {
        if let Some(Wants::More { which: wanted, offset }) = self.wants
            && wanted == which
            && length > offset
        {
            self.answer(Reply::More(length));
        }
    }

    /// Answers what was asked last. Who does not read answers is given up.
    pub(crate) fn answer(&mut self, reply: Reply) {
        if let Some(Wants::Feed { count, .. }) = self.wants.take() {
            self.heard.drain(..count.min(self.heard.len()));
        }
        let line = format!("{reply}\n");
        self.over |= !matches!(self.stream.write(line.as_bytes()), Ok(count) if count == line.len());
    }
}
