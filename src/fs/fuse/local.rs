//! Implements [`Mountable`] for the tree of this process. Inode numbers are the tree's qid paths.

use super::mountable::{Attributes, BLOCK_BYTES, LookupEntry, Mountable, ReaddirBuffer, StatFs};
use blixard_fs_tree::{
    Behaviour, Caller, Completion, CreateKind, Credential, DirEntry, FileKind, OpenMode, OpenedFile, QidPath, Sizing,
    Stat, Tree,
};
use blixard_text::Refusal;
use rustix::fs::FileType;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

/// `.` and `..` come before the tree's own entries.
const DOTS: u64 = 2;
const NAME_BYTES_MAX: u32 = 255;

/// A mountable in-process tree.
pub struct LocalTree(pub Arc<dyn Tree>);

fn type_bits(kind: FileKind) -> u32 {
    let kind = match kind {
        FileKind::Directory => FileType::Directory,
        FileKind::File | FileKind::Stream => FileType::RegularFile,
        FileKind::Link => FileType::Symlink,
    };
    kind.as_raw_mode()
}

fn attributes(stat: &Stat) -> Attributes {
    Attributes {
        inode: stat.qid_path.0,
        mode: type_bits(stat.kind) | stat.mode,
        links: stat.nlink,
        uid: stat.owner_uid,
        gid: stat.group_gid,
        size: stat.size,
        modified: Duration::from_millis(stat.mtime_ms),
    }
}

impl LocalTree {
    fn caller(&self, uid: u32) -> Caller {
        self.0.caller(&Credential::Uid(uid), "the uid of the process, by FUSE", "fuse")
    }

    fn stat(&self, caller: &Caller, inode: u64) -> Result<Attributes, Refusal> {
        self.0.stat(caller, QidPath(inode)).map(|stat| attributes(&stat))
    }
}

fn list_all(
    tree: &dyn Tree,
    caller: &Caller,
    dir: QidPath,
    offset: u64,
    remote: Vec<DirEntry>,
    listing: &mut ReaddirBuffer,
) -> Result<(), Refusal> {
    let parent = tree.walk(caller, dir, "..").unwrap_or(QidPath::ROOT);
    for (cookie, name, qid_path) in [(1, ".", dir), (DOTS, "..", parent)] {
        if offset < cookie && !listing.push(name, qid_path.0, type_bits(FileKind::Directory), cookie) {
            return Ok(());
        }
    }
    tree.readdir_with(caller, dir, offset.saturating_sub(DOTS), remote, &mut |entry| {
        listing.push(&entry.name, entry.qid_path.0, type_bits(entry.kind), entry.cookie + DOTS)
    })
}

impl Mountable for LocalTree {
    fn lookup(&self, uid: u32, directory: u64, name: &str) -> Completion<LookupEntry> {
        let caller = self.caller(uid);
        let stat = match self.0.walk(&caller, QidPath(directory), name) {
            Ok(qid_path) => self.0.exact_stat(&caller, qid_path),
            Err(refusal) => Completion::Now(Err(refusal)),
        };
        stat.map(|stat| LookupEntry { attributes: attributes(&stat), cacheable: stat.cacheable })
    }

    fn attributes(&self, uid: u32, inode: u64) -> Completion<Attributes> {
        self.0.exact_stat(&self.caller(uid), QidPath(inode)).map(|stat| attributes(&stat))
    }

    /// The kernel may open a directory without a lookup, and reads it only if the open succeeds, so access is checked
    /// here.
    fn open_directory(&self, uid: u32, inode: u64) -> Completion<u64> {
        Completion::Now(self.0.stat(&self.caller(uid), QidPath(inode)).map(|_| 0))
    }

    fn readdir(
        &self,
        uid: u32,
        inode: u64,
        _fh: u64,
        offset: u64,
        mut listing: ReaddirBuffer,
    ) -> Completion<ReaddirBuffer> {
        let (tree, caller, dir) = (self.0.clone(), self.caller(uid), QidPath(inode));
        let remote = tree.remote_entries(&caller, dir);
        remote.and_then(move |remote| list_all(&*tree, &caller, dir, offset, remote, &mut listing).map(|()| listing))
    }

    fn readlink(&self, uid: u32, inode: u64) -> Completion<String> {
        Completion::Now(self.0.readlink(&self.caller(uid), QidPath(inode)))
    }

    fn open(&self, uid: u32, inode: u64, mode: OpenMode) -> Completion<OpenedFile> {
        Completion::Now(self.0.open(&self.caller(uid), QidPath(inode), mode))
    }

    fn name(&self, uid: u32, inode: u64) -> Option<String> {
        self.0.name(&self.caller(uid), QidPath(inode)).ok()
    }

    fn behaviour(&self, uid: u32, inode: u64) -> Behaviour {
        self.0.behaviour(&self.caller(uid), QidPath(inode))
    }

    fn sizing(&self, uid: u32, inode: u64) -> Option<Sizing> {
        self.0.sizing(&self.caller(uid), QidPath(inode))
    }

    fn remove(&self, uid: u32, directory: u64, name: &str, is_directory: bool) -> Completion<()> {
        self.0.remove(&self.caller(uid), QidPath(directory), name, is_directory)
    }

    /// Truncation and time changes are accepted on writable files and ignored, so that `>`, touch and tee work.
    fn truncate(&self, uid: u32, inode: u64, size: Option<u64>) -> Completion<Attributes> {
        let caller = self.caller(uid);
        // touch(1) must not count as a truncation. For a read-only file, the tree has the refusal.
        if size.is_none()
            && let Ok(file) = self.stat(&caller, inode)
            && file.mode & 0o222 != 0
        {
            return Completion::Now(Ok(file));
        }
        let truncated = self.0.truncate(&caller, QidPath(inode), size.unwrap_or(0));
        Completion::Now(truncated.and_then(|()| self.stat(&caller, inode)))
    }

    fn refuse_create(&self, uid: u32, directory: u64, name: &str, creation: CreateKind) -> Completion<Infallible> {
        Completion::Now(Err(self.0.refuse_create(&self.caller(uid), QidPath(directory), name, creation)))
    }

    /// There is no backing disk, so all counts are zero.
    fn statfs(&self, _uid: u32) -> Completion<StatFs> {
        Completion::Now(Ok(StatFs {
            block_bytes: BLOCK_BYTES,
            blocks: 0,
            blocks_free: 0,
            blocks_available: 0,
            files: 0,
            files_free: 0,
            name_bytes_max: NAME_BYTES_MAX,
        }))
    }

    fn record_error(&self, uid: u32, refusal: &Refusal) {
        self.0.record_error(&self.caller(uid), refusal);
    }
}
