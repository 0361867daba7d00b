//! A directory of the guest as a 9P2000.L file system.
//!
//! A fid is a descriptor, so it follows its file through renames. No symbolic link is followed here, and so no fid
//! leaves the directory. Calls block, because the process serves one request at a time.

use async_trait::async_trait;
use parking_lot::Mutex;
use rs9p::error::errno::{EBADF, EBUSY, EINVAL, EOPNOTSUPP};
use rs9p::fcall::{
    Data, DirEntry, DirEntryData, FCall, GetAttrMask, P92000L, QId, SetAttr, SetAttrMask, StatFs, Time, VERSION_UNKNOWN,
};
use rs9p::srv::{FId, Filesystem};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, Timespec, Timestamps, UTIME_NOW, UTIME_OMIT};
use std::fs::{self, File, Metadata, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

const DATA_BYTES_MAX: u32 = 128 << 10;
/// The largest message.
pub(super) const MSIZE: u32 = DATA_BYTES_MAX + 24;

type Result<T = FCall> = std::result::Result<T, rs9p::error::Error>;
type Fid = FId<Handle>;

#[derive(Clone)]
pub(super) struct Directory {
    root: Arc<File>,
}

#[derive(Default)]
pub(super) struct Handle {
    /// Opened with `O_PATH`, until the client opens it.
    file: Mutex<Option<Arc<File>>>,
    /// The listing at the last read from the start, so that removing entries meanwhile skips none.
    entries: Mutex<Vec<DirEntry>>,
}

impl Handle {
    fn file(&self) -> Result<Arc<File>> {
        Ok(self.file.lock().clone().ok_or(EBADF)?)
    }

    fn set(&self, file: impl Into<Arc<File>>) -> Result<QId> {
        Ok(qid(&self.file.lock().insert(file.into()).metadata()?))
    }

    /// A path to this very file, even if that is a link.
    fn path(&self) -> Result<PathBuf> {
        Ok(format!("/proc/self/fd/{}", self.file()?.as_raw_fd()).into())
    }

    fn child(&self, name: &str) -> Result<PathBuf> {
        if name.contains('/') || matches!(name, "" | "." | "..") {
            return Err(EINVAL.into());
        }
        Ok(self.path()?.join(name))
    }
}

fn qid(metadata: &Metadata) -> QId {
    // Other file systems may be mounted in the directory.
    QId { typ: metadata.file_type().into(), version: 0, path: metadata.ino() ^ metadata.dev().reverse_bits() }
}

fn open(path: &Path, flags: OFlags, mode: u32) -> io::Result<File> {
    Ok(rustix::fs::open(path, flags | OFlags::CLOEXEC, Mode::from_raw_mode(mode))?.into())
}

/// 9P2000.L has the flags of Linux on x86. No open or read may wait, because that would hold up all requests.
fn open_flags(bits: u32) -> OFlags {
    let passed = OFlags::ACCMODE | OFlags::APPEND | OFlags::TRUNC | OFlags::EXCL | OFlags::SYNC;
    OFlags::from_bits_retain(bits) & passed | OFlags::NONBLOCK | OFlags::NOCTTY
}

fn list(directory: &Path) -> io::Result<Vec<DirEntry>> {
    let mut entries = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        // The client's stat reports an error, and finds out the type.
        let metadata = entry.metadata().ok();
        entries.push(DirEntry {
            qid: metadata.as_ref().map(qid).unwrap_or_default(),
            offset: entries.len() as u64 + 1,
            typ: metadata.and_then(|metadata| u8::try_from(metadata.mode() >> 12).ok()).unwrap_or_default(),
            name: entry.file_name().to_string_lossy().into_owned(),
        });
    }
    Ok(entries)
}

impl Directory {
    pub(super) fn open(path: &str) -> io::Result<Directory> {
        Ok(Directory { root: open(Path::new(path), OFlags::PATH | OFlags::DIRECTORY, 0)?.into() })
    }

    fn is_root(&self, at: &Handle) -> Result<bool> {
        Ok(qid(&at.file()?.metadata()?) == qid(&self.root.metadata()?))
    }

    fn step(&self, at: &Handle, name: &str) -> Result<QId> {
        let path = match name {
            ".." if !self.is_root(at)? => at.path()?.join(".."),
            "." | ".." => at.path()?.join("."),
            name => at.child(name)?,
        };
        at.set(open(&path, OFlags::PATH | OFlags::NOFOLLOW, 0)?)
    }

    /// The current name of a fid's file, for the requests that give no directory.
    fn name_of(&self, at: &Handle) -> Result<PathBuf> {
        if self.is_root(at)? { Err(EBUSY.into()) } else { Ok(at.path()?.read_link()?) }
    }
}

#[async_trait]
impl Filesystem for Directory {
    type FId = Handle;

    async fn rversion(&self, msize: u32, version: &str) -> Result {
        let version = if version == P92000L { P92000L } else { VERSION_UNKNOWN };
        Ok(FCall::RVersion { msize: msize.min(MSIZE), version: version.to_owned() })
    }

    async fn rattach(&self, fid: &Fid, _auth: Option<&Fid>, _user: &str, _tree: &str, _uid: u32) -> Result {
        Ok(FCall::RAttach { qid: fid.aux.set(self.root.clone())? })
    }

    async fn rflush(&self, _request: Option<&FCall>) -> Result {
        Ok(FCall::RFlush)
    }

    async fn rwalk(&self, fid: &Fid, new: &Fid, names: &[String]) -> Result {
        new.aux.set(fid.aux.file()?)?;
        // A walk fails as a whole, because rs9p would keep the new fid after a partial one.
        Ok(FCall::RWalk { wqids: names.iter().map(|name| self.step(&new.aux, name)).collect::<Result<_>>()? })
    }

    async fn rclunk(&self, _fid: &Fid) -> Result {
        Ok(FCall::RClunk)
    }

    async fn rlopen(&self, fid: &Fid, flags: u32) -> Result {
        let metadata = fid.aux.file()?.metadata()?;
        if !metadata.is_file() && !metadata.is_dir() {
            return Err(EOPNOTSUPP.into());
        }
        Ok(FCall::RlOpen { qid: fid.aux.set(open(&fid.aux.path()?, open_flags(flags), 0)?)?, iounit: 0 })
    }

    async fn rlcreate(&self, fid: &Fid, name: &str, flags: u32, mode: u32, _gid: u32) -> Result {
        let file = open(&fid.aux.child(name)?, open_flags(flags) | OFlags::CREATE | OFlags::NOFOLLOW, mode)?;
        Ok(FCall::RlCreate { qid: fid.aux.set(file)?, iounit: 0 })
    }

    async fn rread(&self, fid: &Fid, offset: u64, count: u32) -> Result {
        let mut data = vec![0; count.min(DATA_BYTES_MAX) as usize];
        let read = fid.aux.file()?.read_at(&mut data, offset)?;
        data.truncate(read);
        Ok(FCall::RRead { data: Data(data) })
    }

    async fn rwrite(&self, fid: &Fid, offset: u64, data: &Data) -> Result {
        Ok(FCall::RWrite { count: fid.aux.file()?.write_at(&data.0, offset)?.try_into().map_err(|_| EINVAL)? })
    }

    async fn rfsync(&self, fid: &Fid) -> Result {
        fid.aux.file()?.sync_all()?;
        Ok(FCall::RFSync)
    }

    async fn rreaddir(&self, fid: &Fid, offset: u64, count: u32) -> Result {
        let mut entries = fid.aux.entries.lock();
        if offset == 0 {
            *entries = list(&fid.aux.path()?)?;
        }
        let rest = entries.iter().skip(usize::try_from(offset).unwrap_or(usize::MAX));
        let fitting = rest.scan(count.min(DATA_BYTES_MAX), |room, entry| {
            *room = room.checked_sub(entry.size())?;
            Some(entry.clone())
        });
        Ok(FCall::RReadDir { data: DirEntryData::with(fitting.collect()) })
    }

    async fn rgetattr(&self, fid: &Fid, _wanted: GetAttrMask) -> Result {
        let metadata = fid.aux.file()?.metadata()?;
        Ok(FCall::RGetAttr { valid: GetAttrMask::BASIC, qid: qid(&metadata), stat: metadata.into() })
    }

    async fn rsetattr(&self, fid: &Fid, valid: SetAttrMask, new: &SetAttr) -> Result {
        let path = fid.aux.path()?;
        if valid.contains(SetAttrMask::SIZE) {
            open(&path, OFlags::WRONLY | OFlags::NONBLOCK, 0)?.set_len(new.size)?;
        }
        if valid.intersects(SetAttrMask::UID | SetAttrMask::GID) {
            let given = |field, id| valid.contains(field).then_some(id);
            std::os::unix::fs::chown(&path, given(SetAttrMask::UID, new.uid), given(SetAttrMask::GID, new.gid))?;
        }
        if valid.contains(SetAttrMask::MODE) {
            fs::set_permissions(&path, Permissions::from_mode(new.mode))?;
        }
        let time = |changed, explicit, time: Time| match (valid.contains(changed), valid.contains(explicit)) {
            (false, _) => Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT },
            (true, false) => Timespec { tv_sec: 0, tv_nsec: UTIME_NOW },
            (true, true) => Timespec { tv_sec: time.sec.cast_signed(), tv_nsec: time.nsec.cast_signed() },
        };
        let times = Timestamps {
            last_access: time(SetAttrMask::ATIME, SetAttrMask::ATIME_SET, new.atime),
            last_modification: time(SetAttrMask::MTIME, SetAttrMask::MTIME_SET, new.mtime),
        };
        rustix::fs::utimensat(CWD, &path, &times, AtFlags::empty()).map_err(io::Error::from)?;
        Ok(FCall::RSetAttr)
    }

    async fn rmkdir(&self, parent: &Fid, name: &str, mode: u32, _gid: u32) -> Result {
        let path = parent.aux.child(name)?;
        fs::DirBuilder::new().mode(mode).create(&path)?;
        Ok(FCall::RMkDir { qid: qid(&path.symlink_metadata()?) })
    }

    async fn rsymlink(&self, parent: &Fid, name: &str, target: &str, _gid: u32) -> Result {
        let path = parent.aux.child(name)?;
        std::os::unix::fs::symlink(target, &path)?;
        Ok(FCall::RSymlink { qid: qid(&path.symlink_metadata()?) })
    }

    async fn rreadlink(&self, fid: &Fid) -> Result {
        let target = rustix::fs::readlinkat(fid.aux.file()?, "", Vec::new()).map_err(io::Error::from)?;
        Ok(FCall::RReadLink { target: target.into_string().map_err(|_| EINVAL)? })
    }

    async fn rlink(&self, parent: &Fid, fid: &Fid, name: &str) -> Result {
        let linked = rustix::fs::linkat(CWD, fid.aux.path()?, CWD, parent.aux.child(name)?, AtFlags::SYMLINK_FOLLOW);
        linked.map_err(io::Error::from)?;
        Ok(FCall::RLink)
    }

    async fn rrenameat(&self, from: &Fid, old_name: &str, to: &Fid, new_name: &str) -> Result {
        fs::rename(from.aux.child(old_name)?, to.aux.child(new_name)?)?;
        Ok(FCall::RRenameAt)
    }

    async fn rrename(&self, fid: &Fid, to: &Fid, name: &str) -> Result {
        fs::rename(self.name_of(&fid.aux)?, to.aux.child(name)?)?;
        Ok(FCall::RRename)
    }

    async fn runlinkat(&self, parent: &Fid, name: &str, flags: u32) -> Result {
        rustix::fs::unlinkat(CWD, parent.aux.child(name)?, AtFlags::from_bits_retain(flags))
            .map_err(io::Error::from)?;
        Ok(FCall::RUnlinkAt)
    }

    async fn rremove(&self, fid: &Fid) -> Result {
        let path = self.name_of(&fid.aux)?;
        // rs9p keeps the fid.
        let file = fid.aux.file.lock().take().ok_or(EBADF)?;
        if file.metadata()?.is_dir() { fs::remove_dir(path) } else { fs::remove_file(path) }?;
        Ok(FCall::RRemove)
    }

    async fn rstatfs(&self, fid: &Fid) -> Result {
        let stats = rustix::fs::fstatvfs(fid.aux.file()?).map_err(io::Error::from)?;
        let statfs = StatFs {
            typ: 0,
            bsize: stats.f_frsize.try_into().unwrap_or_default(),
            blocks: stats.f_blocks,
            bfree: stats.f_bfree,
            bavail: stats.f_bavail,
            files: stats.f_files,
            ffree: stats.f_ffree,
            fsid: stats.f_fsid,
            namelen: stats.f_namemax.try_into().unwrap_or_default(),
        };
        Ok(FCall::RStatFs { statfs })
    }
}
