//! Encoding of replies, and message tracing.

use super::error::{RequestError, frontend_error};
use blixard_fs_tree::{FileKind, QidInfo};
use blixard_ninep::frame::FrameWriter;
use blixard_ninep::{Data, Dialect, Malformed, Qid, Reply, print};
use blixard_text::Code;
use bytes::Bytes;

/// The tracing target that logs each message on one line, in the format of plan9port's `9pserve -D`.
const TRACE: &str = "blixard::ninep::trace";

/// The message types of the two replies that carry data.
const RREAD: u8 = 117;
const RREADDIR: u8 = 41;

/// Sends the reply to one request.
pub(super) struct Responder<'a> {
    pub dialect: Dialect,
    pub tag: u16,
    pub output: &'a mut FrameWriter,
}

impl Responder<'_> {
    pub fn send(&mut self, reply: &Reply<'_>) -> Result<(), RequestError> {
        self.reply(reply).map_err(|e| frontend_error(Code::Fault, e.to_string()))
    }

    pub fn reply(&mut self, reply: &Reply<'_>) -> Result<(), Malformed> {
        if is_tracing() {
            trace(&print::reply(self.dialect, self.tag, reply));
        }
        self.output.reply(self.dialect, self.tag, reply)
    }

    /// Sends an Rread of at most `count` bytes. Large data is not copied.
    pub fn send_read(&mut self, data: Bytes, count: usize) -> Result<(), RequestError> {
        self.send_file_read(data, count, || true)
    }

    /// Like `send_read`, for data that may be confidential.
    pub fn send_file_read(
        &mut self,
        mut data: Bytes,
        count: usize,
        may_trace: impl FnOnce() -> bool,
    ) -> Result<(), RequestError> {
        data.truncate(count);
        if is_tracing() {
            match may_trace() {
                true => trace(&print::reply(self.dialect, self.tag, &Reply::Read { data: Data(&data) })),
                false => trace(&format_args!("Rread tag {} count {} (hidden)", self.tag, data.len())),
            }
        }
        self.output.data(RREAD, self.tag, data).map_err(|e| frontend_error(Code::Fault, e.to_string()))
    }

    /// Sends an Rreaddir.
    pub fn send_readdir(&mut self, data: Bytes) -> Result<(), RequestError> {
        if is_tracing() {
            trace(&print::reply(self.dialect, self.tag, &Reply::Readdir { data: Data(&data) }));
        }
        self.output.data(RREADDIR, self.tag, data).map_err(|e| frontend_error(Code::Fault, e.to_string()))
    }

    /// Sends an Rwrite.
    pub fn send_write(&mut self, count: usize) -> Result<(), RequestError> {
        self.send(&Reply::Write { count: u32::try_from(count).unwrap_or(u32::MAX) })
    }
}

/// Whether message tracing is enabled. Called once per message; costs one load when it is off.
pub(super) fn is_tracing() -> bool {
    tracing::enabled!(target: TRACE, tracing::Level::TRACE)
}

pub(super) fn trace(line: &dyn std::fmt::Display) {
    tracing::trace!(target: TRACE, "{line}");
}

pub(super) fn qid(identity: QidInfo) -> Qid {
    Qid { kind: qid_kind(identity.kind), version: identity.version, path: identity.qid_path.0 }
}

pub(super) fn qid_kind(kind: FileKind) -> u8 {
    match kind {
        FileKind::Directory => Qid::DIRECTORY,
        FileKind::Link => Qid::LINK,
        FileKind::File | FileKind::Stream => Qid::FILE,
    }
}
