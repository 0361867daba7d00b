//! The messages specific to 9P2000 and 9P2000.u: Topen, Tcreate, Tstat, Twstat, and Tread of a directory.

use super::error::{RequestError, frontend_error, unchanged_attributes};
use super::fids::{DirCursor, Fid, OpenFid};
use super::responder::{Responder, qid};
use super::session::NinepSession;
use super::walk::check_name;
use blixard_fs_tree::{Completion, CreateKind, DirEntry, FileKind, OpenMode, QidInfo, QidPath, Tree};
use blixard_ninep::field::Field;
use blixard_ninep::stat::{CountedStat, mode, open};
use blixard_ninep::{Dialect, Extended, NumericId, Reply, Stat};
use blixard_text::{Code, Refusal};
use bytes::{Bytes, BytesMut};

/// The name of the attach point; see stat(5).
const ROOT_NAME: &str = "/";

impl NinepSession {
    pub(super) fn open(&mut self, number: u32, mode: u8, responder: &mut Responder<'_>) -> Result<(), RequestError> {
        let how = open_mode(responder.dialect, mode)?;
        let (qid, iounit) = self.open_fid(number, how, false)?;
        responder.send(&Reply::Open { qid, iounit })
    }

    /// Always fails, with an error that depends on the file type in `perm`. The fid is unchanged.
    pub(super) fn create(&mut self, number: u32, name: &str, perm: u32) -> Result<(), RequestError> {
        let fid = self.fids.get(number)?;
        if fid.open.is_some() {
            return Err(frontend_error(Code::Busy, format!("invalid create: fid {number} is open already")));
        }
        check_name(name)?;
        let has = |bits| perm & bits != 0;
        let creation = if has(mode::DIRECTORY) {
            CreateKind::Directory
        } else if has(mode::LINK | mode::HARD_LINK) {
            CreateKind::Link
        } else if has(mode::SPECIAL) {
            CreateKind::Special
        } else {
            CreateKind::File
        };
        self.refuse_create(number, name, creation)
    }

    pub(super) fn stat(&mut self, number: u32, responder: &mut Responder<'_>) -> Result<(), RequestError> {
        let fid = self.fids.get(number)?;
        let name = self.name_of(fid)?;
        let stat = match self.tree.exact_stat(&fid.caller, fid.qid_path) {
            Completion::Now(stat) => stat?,
            Completion::Later(stat) => {
                return self.defer_stat(responder.tag, stat, move |stat, responder| {
                    responder.send(&Reply::Stat { stat: CountedStat(stat_record(stat, &name, "")) })
                });
            }
        };
        let target = link_target(&*self.tree, fid, &stat)?;
        responder.send(&Reply::Stat { stat: CountedStat(stat_record(&stat, &name, &target)) })
    }

    /// The name of a fid's file in its directory.
    pub(super) fn name_of(&self, fid: &Fid) -> Result<String, Refusal> {
        if fid.qid_path == fid.root { Ok(ROOT_NAME.to_owned()) } else { self.tree.name(&fid.caller, fid.qid_path) }
    }

    /// The directory that contains a fid's file. The root is its own parent.
    pub(super) fn parent_of(&self, fid: &Fid) -> Result<QidPath, Refusal> {
        if fid.qid_path == fid.root { Ok(fid.qid_path) } else { self.tree.walk(&fid.caller, fid.qid_path, "..") }
    }

    /// Passes a truncation, as done by `>`, to the tree and ignores the times that Linux sends with it. A record that
    /// changes nothing is an fsync. Any other change is rejected without effect.
    pub(super) fn wstat(
        &mut self,
        number: u32,
        wanted: &Stat<'_>,
        responder: &mut Responder<'_>,
    ) -> Result<(), RequestError> {
        let fid = self.fids.get(number)?;
        let truncates = wanted.length != Stat::UNTOUCHED.length;
        let mut rest = Stat { length: Stat::UNTOUCHED.length, ..*wanted };
        if truncates {
            (rest.atime, rest.mtime) = (Stat::UNTOUCHED.atime, Stat::UNTOUCHED.mtime);
        }
        let renames = !rest.name.is_empty() && rest.name != self.name_of(fid)?;
        if renames {
            check_name(rest.name)?;
            return Err(self.refuse_change(fid, rest.name, CreateKind::Rename)?);
        }
        rest.name = "";
        if rest != Stat::UNTOUCHED {
            if !truncates && changes_nothing(rest, &self.tree.stat(&fid.caller, fid.qid_path)?) {
                return Err(unchanged_attributes());
            }
            return Err(self.refuse_change(fid, &self.name_of(fid)?, CreateKind::Attributes)?);
        }
        if truncates {
            self.tree.truncate(&fid.caller, fid.qid_path, wanted.length)?;
            return responder.send(&Reply::Wstat {});
        }
        self.sync_fid(number, Reply::Wstat {}, responder)
    }

    pub(super) fn refuse_change(&self, fid: &Fid, name: &str, creation: CreateKind) -> Result<RequestError, Refusal> {
        let dir = self.parent_of(fid)?;
        Ok(self.tree.refuse_create(&fid.caller, dir, name, creation).into())
    }

    /// Returns only whole records. As read(5) requires, a read starts at 0 or continues from the previous one, so one
    /// cursor suffices. Objects created or deleted meanwhile do not shift it.
    pub(super) fn read_directory(
        &mut self,
        number: u32,
        offset: u64,
        count: u32,
        remote: Vec<DirEntry>,
        responder: &mut Responder<'_>,
    ) -> Result<(), RequestError> {
        let capacity = usize::try_from(count).unwrap_or(usize::MAX).min(self.data_max());
        if capacity == 0 {
            return responder.send_read(Bytes::new(), 0);
        }
        let mut bytes = std::mem::take(&mut self.scratch);
        bytes.clear();
        let cursor = self.list_stats(number, offset, capacity, remote, responder.dialect, &mut bytes);
        let data = bytes.split().freeze();
        self.scratch = bytes;
        let after = cursor?;
        if let Some(OpenFid::Directory(cursor)) = &mut self.fids.get_mut(number)?.open {
            *cursor = DirCursor { offset: offset.saturating_add(data.len() as u64), after };
        }
        responder.send_read(data, capacity)
    }

    /// Appends the records from `offset` that fit, and returns the cookie of the last one.
    fn list_stats(
        &self,
        number: u32,
        offset: u64,
        capacity: usize,
        remote: Vec<DirEntry>,
        dialect: Dialect,
        bytes: &mut BytesMut,
    ) -> Result<u64, RequestError> {
        let fid = self.fids.get(number)?.directory()?;
        let mut after = match &fid.open {
            _ if offset == 0 => 0,
            Some(OpenFid::Directory(cursor)) if cursor.offset == offset => cursor.after,
            _ => {
                let message = format!(
                    "invalid offset {offset}: a directory read must start at 0 or continue from the previous read"
                );
                return Err(frontend_error(Code::Invalid, message));
            }
        };
        let mut full = false;
        self.tree.readdir_with(&fid.caller, fid.qid_path, after, remote, &mut |entry| {
            // Skip entries that were removed after the listing started.
            if (entry.kind != FileKind::Link || dialect != Dialect::Plain)
                && let Ok(stat) = self.tree.stat(&fid.caller, entry.qid_path)
                && let Ok(target) = link_target(&*self.tree, fid, &stat)
            {
                let record = stat_record(&stat, &entry.name, &target);
                full = bytes.len() + record.size(dialect) > capacity || record.put(dialect, bytes).is_err();
            }
            if !full {
                after = entry.cookie;
            }
            !full
        })?;
        if full && bytes.is_empty() {
            return Err(frontend_error(
                Code::Invalid,
                format!("invalid count {capacity}: too small for the next record"),
            ));
        }
        Ok(after)
    }
}

/// Whether a Twstat only sets the mode, owner and group to their current values.
fn changes_nothing(mut wanted: Stat<'_>, current: &blixard_fs_tree::Stat) -> bool {
    let current = stat_record(current, "", "");
    if wanted.mode == current.mode {
        wanted.mode = Stat::UNTOUCHED.mode;
    }
    if wanted.n_uid == current.n_uid {
        wanted.n_uid = NumericId::NONE;
    }
    if wanted.n_gid == current.n_gid {
        wanted.n_gid = NumericId::NONE;
    }
    wanted == Stat::UNTOUCHED
}

/// A link's target; empty for other files.
fn link_target(tree: &dyn Tree, fid: &Fid, stat: &blixard_fs_tree::Stat) -> Result<String, Refusal> {
    match stat.kind {
        FileKind::Link => tree.readlink(&fid.caller, stat.qid_path),
        FileKind::Directory | FileKind::File | FileKind::Stream => Ok(String::new()),
    }
}

/// The record of stat(5).
fn stat_record<'a>(stat: &'a blixard_fs_tree::Stat, name: &'a str, target: &'a str) -> Stat<'a> {
    let (kind, length) = match stat.kind {
        FileKind::Directory => (mode::DIRECTORY, 0),
        FileKind::Link => (mode::LINK, stat.size),
        FileKind::File | FileKind::Stream => (0, stat.size),
    };
    let seconds = u32::try_from(stat.mtime_ms / 1000).unwrap_or(u32::MAX);
    Stat {
        kind: 0,
        dev: 0,
        qid: qid(QidInfo::of(stat)),
        mode: kind | stat.mode & mode::PERMISSIONS,
        atime: seconds,
        mtime: seconds,
        length,
        name,
        uid: &stat.owner,
        gid: &stat.owner,
        muid: "",
        extension: Extended(target),
        n_uid: NumericId(stat.owner_uid),
        n_gid: NumericId(stat.group_gid),
        n_muid: NumericId::NONE,
    }
}

fn open_mode(dialect: Dialect, mode: u8) -> Result<OpenMode, RequestError> {
    let known = open::ACCESS | open::TRUNCATE | open::CLOSE_ON_EXEC | open::REMOVE_ON_CLOSE;
    let known = if dialect == Dialect::U { known | open::APPEND } else { known };
    if mode & !known != 0 {
        return Err(frontend_error(Code::Invalid, format!("invalid mode {mode:#x}: it has unknown bits")));
    }
    if mode & open::REMOVE_ON_CLOSE != 0 {
        return Err(frontend_error(Code::NotPermitted, "no permission: remove-on-close is not supported"));
    }
    let (read, write) = match mode & open::ACCESS {
        open::READ => (true, false),
        open::WRITE => (false, true),
        open::READ_WRITE => (true, true),
        _ => return Err(frontend_error(Code::Denied, "permission denied: nothing here can be executed")),
    };
    let has = |bit| mode & bit != 0;
    Ok(OpenMode { read, write, truncate: has(open::TRUNCATE), append: has(open::APPEND), nonblock: false })
}
