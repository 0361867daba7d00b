//! The 9P2000.L attribute messages: getattr, setattr, statfs and readlink.

use super::error::{RequestError, frontend_error, unchanged_attributes};
use super::responder::{Responder, qid};
use super::session::NinepSession;
use blixard_fs_tree::{Completion, CreateKind, FileKind, QidInfo, Stat};
use blixard_ninep::linux::{self, Attributes, getattr, setattr};
use blixard_ninep::{IO_HEADER_BYTES, Reply};
use blixard_text::Code;

/// The preferred I/O size: the longest text that one write may hold.
const BLOCK_BYTES: u32 = blixard_text::attrs::TEXT_BYTES_MAX as u32;

/// The bits of a mode that chmod sets.
const MODE_BITS: u32 = 0o7777;

impl NinepSession {
    pub(super) fn getattr(&mut self, fid: u32, mask: u64, responder: &mut Responder<'_>) -> Result<(), RequestError> {
        let fid = self.fids.get(fid)?;
        match self.tree.exact_stat(&fid.caller, fid.qid_path) {
            Completion::Now(stat) => {
                let stat = stat?;
                let is_measurable = stat.size == 0
                    && stat.kind != FileKind::Directory
                    && self.tree.sizing(&fid.caller, fid.qid_path).is_some();
                send_attributes(&stat, mask, is_measurable, responder)
            }
            Completion::Later(stat) => {
                self.defer_stat(responder.tag, stat, move |stat, to| send_attributes(stat, mask, false, to))
            }
        }
    }

    /// Passes a truncation, as done by `>`, to the tree and ignores the times sent with it. Rejects all other changes.
    pub(super) fn setattr(
        &mut self,
        fid: u32,
        valid: u32,
        size: u64,
        (mode, uid, gid): (u32, u32, u32),
        responder: &mut Responder<'_>,
    ) -> Result<(), RequestError> {
        use setattr::{ATIME, ATIME_SET, GID, MODE, MTIME, MTIME_SET, SIZE, UID};
        let fid = self.fids.get(fid)?;
        let truncates = valid & SIZE != 0;
        let refused = MODE | UID | GID | ATIME_SET | MTIME_SET | if truncates { 0 } else { ATIME | MTIME };
        if valid & refused != 0 {
            let now = self.tree.stat(&fid.caller, fid.qid_path)?;
            let fields = [(MODE, mode & MODE_BITS, now.mode), (UID, uid, now.owner_uid), (GID, gid, now.group_gid)];
            let unchanged = fields.iter().filter(|(_, new, old)| new == old).fold(0, |all, (bit, ..)| all | bit);
            if valid & refused & !unchanged == 0 && !truncates {
                return Err(unchanged_attributes());
            }
            return Err(self.refuse_change(fid, &self.name_of(fid)?, CreateKind::Attributes)?);
        }
        if truncates {
            self.tree.truncate(&fid.caller, fid.qid_path, size)?;
        }
        responder.send(&Reply::Setattr {})
    }

    /// The tree is synthetic, so all block and inode counts are zero.
    pub(super) fn statfs(&mut self, fid: u32, responder: &mut Responder<'_>) -> Result<(), RequestError> {
        self.fids.get(fid)?;
        responder.send(&Reply::Statfs {
            kind: linux::FILE_SYSTEM_MAGIC,
            bsize: BLOCK_BYTES,
            blocks: 0,
            bfree: 0,
            bavail: 0,
            files: 0,
            ffree: 0,
            fsid: 0,
            namelen: linux::NAME_MAX,
        })
    }

    pub(super) fn readlink(&mut self, fid: u32, responder: &mut Responder<'_>) -> Result<(), RequestError> {
        let fid = self.fids.get(fid)?;
        if fid.kind != FileKind::Link {
            return Err(frontend_error(Code::Invalid, "invalid readlink: it is not a symbolic link"));
        }
        let target = self.tree.readlink(&fid.caller, fid.qid_path)?;
        if target.len() > self.data_max() {
            return Err(frontend_error(
                Code::NameTooLong,
                format!("invalid link: its target is longer than msize - {IO_HEADER_BYTES}"),
            ));
        }
        responder.send(&Reply::Readlink { target: &target })
    }
}

fn send_attributes(stat: &Stat, mask: u64, is_measurable: bool, to: &mut Responder<'_>) -> Result<(), RequestError> {
    let mut known = getattr::BASIC | getattr::DATA_VERSION;
    if stat.kind == FileKind::Stream {
        known |= getattr::STREAM;
    }
    if is_measurable {
        known |= getattr::MEASURABLE;
    }
    if stat.cacheable {
        known |= getattr::STABLE_NAME;
    }
    to.send(&Reply::Getattr { valid: mask & known, qid: qid(QidInfo::of(stat)), attributes: attributes(stat) })
}

fn attributes(stat: &Stat) -> Attributes {
    let kind = match stat.kind {
        FileKind::Directory => linux::mode::DIRECTORY,
        FileKind::Link => linux::mode::LINK,
        FileKind::File | FileKind::Stream => linux::mode::FILE,
    };
    let (seconds, nanoseconds) = (stat.mtime_ms / 1000, stat.mtime_ms % 1000 * 1_000_000);
    Attributes {
        mode: kind | stat.mode,
        uid: stat.owner_uid,
        gid: stat.group_gid,
        nlink: stat.nlink.into(),
        size: stat.size,
        blksize: BLOCK_BYTES.into(),
        blocks: stat.size.div_ceil(512),
        atime_sec: seconds,
        atime_nsec: nanoseconds,
        mtime_sec: seconds,
        mtime_nsec: nanoseconds,
        ctime_sec: seconds,
        ctime_nsec: nanoseconds,
        data_version: stat.version.into(),
        ..Attributes::default()
    }
}
