//! What a file has besides its contents: its owner, mode, time and extended attributes.

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use rustix::fs::{
    AtFlags, CWD, Timespec, Timestamps, XattrFlags, lgetxattr, llistxattr, llistxattr_query, lsetxattr, utimensat,
};
use rustix::io::Errno;
use rustix::time::{ClockId, clock_gettime};
use std::fs::{self, Metadata, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown};
use std::path::Path;
use tar::Entry;

/// The mode bits without setuid, setgid and sticky.
pub const PERMISSION_BITS: u32 = 0o777;
/// The mode bits that a guest may choose in a plain copy: it cannot make a file writable for other users.
pub const DOWNLOAD_BITS: u32 = 0o755;
const ALL_MODE_BITS: u32 = 0o7777;
const OWNER_BITS: u32 = 0o700;
/// Linux's limit on a value, and on the list of names.
const XATTR_BYTES_MAX: usize = 64 << 10;
/// The PAX keys of extended attributes. The tar crate cannot read a value with a newline, so that goes in base64.
const RAW_XATTR: &str = "SCHILY.xattr.";
const BASE64_XATTR: &str = "LIBARCHIVE.xattr.";

/// Which attributes a copy gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Attributes {
    /// The present time, and the mode of a file that it replaces. A new file has its mode within [`DOWNLOAD_BITS`].
    OfTarget,
    /// The source's time, and its mode within [`DOWNLOAD_BITS`].
    OfSource,
    /// The source's time and [`PERMISSION_BITS`].
    Ordinary { has_owners: bool },
    /// Everything, including setuid bits and devices. Only for a target in a guest.
    All,
}

impl Attributes {
    /// True if a directory that exists already takes the source's attributes too.
    pub(super) fn is_exact(self) -> bool {
        matches!(self, Attributes::Ordinary { .. } | Attributes::All)
    }

    fn mode_bits(self) -> u32 {
        match self {
            Attributes::OfTarget | Attributes::OfSource => DOWNLOAD_BITS,
            Attributes::Ordinary { .. } => PERMISSION_BITS,
            Attributes::All => ALL_MODE_BITS,
        }
    }

    fn has_owners(self) -> bool {
        matches!(self, Attributes::Ordinary { has_owners: true } | Attributes::All)
    }
}

/// The attributes of one file.
pub(super) struct Saved {
    mode: u32,
    uid: u32,
    gid: u32,
    seconds: i64,
    /// None if the archive has only whole seconds.
    nanoseconds: Option<i64>,
    xattrs: Vec<(String, Vec<u8>)>,
}

impl Saved {
    pub(super) fn of_file(path: &Path, metadata: &Metadata) -> io::Result<Saved> {
        Ok(Saved {
            mode: metadata.mode(),
            uid: metadata.uid(),
            gid: metadata.gid(),
            seconds: metadata.mtime(),
            nanoseconds: Some(metadata.mtime_nsec()),
            xattrs: read_xattrs(path)?,
        })
    }

    pub(super) fn of_entry(entry: &mut Entry<'_, impl Read>) -> io::Result<Saved> {
        let header = entry.header();
        // The highest id would tell chown(2) to change nothing.
        let id = |id: io::Result<u64>| id.ok().and_then(|id| u32::try_from(id).ok()).unwrap_or_default();
        let mut saved = Saved {
            mode: header.mode()?,
            uid: id(header.uid()),
            gid: id(header.gid()),
            seconds: header.mtime().unwrap_or_default().cast_signed(),
            nanoseconds: None,
            xattrs: Vec::new(),
        };
        // Another program's record with a newline cannot be parsed, and is skipped.
        for record in entry.pax_extensions()?.into_iter().flatten().flatten() {
            saved.add_record(record.key().unwrap_or_default(), record.value_bytes());
        }
        Ok(saved)
    }

    fn add_record(&mut self, key: &str, value: &[u8]) {
        if let Some(name) = key.strip_prefix(RAW_XATTR) {
            self.xattrs.push((name.to_owned(), value.to_vec()));
        } else if let Some(name) = key.strip_prefix(BASE64_XATTR) {
            self.xattrs.extend(STANDARD_NO_PAD.decode(value).ok().map(|value| (name.to_owned(), value)));
        } else if key == "mtime"
            && let Some((seconds, fraction)) = String::from_utf8_lossy(value).split_once('.')
            && let (Ok(seconds), Ok(nanoseconds)) = (seconds.parse(), format!("{fraction:0<9.9}").parse::<u32>())
        {
            self.seconds = seconds;
            self.nanoseconds = Some(nanoseconds.into());
        }
    }

    /// The PAX records for what a tar header has no room for.
    pub(super) fn records(&self) -> Vec<(String, Vec<u8>)> {
        let mut records = Vec::new();
        if let Some(nanoseconds @ 1..) = self.nanoseconds {
            records.push(("mtime".to_owned(), format!("{}.{nanoseconds:09}", self.seconds).into_bytes()));
        }
        for (name, value) in &self.xattrs {
            if value.contains(&b'\n') {
                records.push((format!("{BASE64_XATTR}{name}"), STANDARD_NO_PAD.encode(value).into_bytes()));
            } else {
                records.push((format!("{RAW_XATTR}{name}"), value.clone()));
            }
        }
        records
    }

    /// Gives a file the permitted attributes. Returns a description of what the user may miss.
    pub(super) fn apply(&self, path: &Path, attributes: Attributes) -> io::Result<Vec<String>> {
        let file_type = fs::symlink_metadata(path)?.file_type();
        let mut left_out = Vec::new();
        // The owner comes first, because its change clears setuid bits and capabilities.
        if attributes.has_owners() {
            lchown(path, Some(self.uid), Some(self.gid))?;
        }
        if !file_type.is_symlink() {
            let mut mode = self.mode & attributes.mode_bits();
            if attributes.is_exact() && mode != self.mode & ALL_MODE_BITS {
                left_out.push("a setuid, setgid or sticky bit".to_owned());
            }
            // Its owner must be able to move a directory, and to remove it after a failure.
            if file_type.is_dir() && !(attributes.is_exact() && rustix::process::geteuid().is_root()) {
                mode |= OWNER_BITS;
            }
            fs::set_permissions(path, Permissions::from_mode(mode))?;
        }
        for (name, value) in self.xattrs.iter().filter(|_| attributes.is_exact()) {
            if attributes != Attributes::All || lsetxattr(path, name, value, XattrFlags::empty()).is_err() {
                left_out.push(format!("the extended attribute {name:?}"));
            }
        }
        if let Some(time) = self.modified(attributes) {
            let times = Timestamps { last_access: time, last_modification: time };
            utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?;
        }
        Ok(left_out)
    }

    fn modified(&self, attributes: Attributes) -> Option<Timespec> {
        let tv_sec = self.seconds;
        match (attributes, self.nanoseconds) {
            (Attributes::OfTarget, _) => None,
            // This takes the end of the second, or make(1) would find a file older than a target that was built just
            // before it.
            (Attributes::OfSource, None) => {
                let now = clock_gettime(ClockId::Realtime);
                Some(if tv_sec == now.tv_sec { now } else { Timespec { tv_sec, tv_nsec: 999_999_999 } })
            }
            (_, nanoseconds) => Some(Timespec { tv_sec, tv_nsec: nanoseconds.unwrap_or_default() }),
        }
    }
}

fn read_xattrs(path: &Path) -> io::Result<Vec<(String, Vec<u8>)>> {
    // Most files have none, and asking for the size saves the buffer.
    let mut names = match llistxattr_query(path) {
        Ok(0) | Err(Errno::NOTSUP) => return Ok(Vec::new()),
        size => size.map(|_| vec![0_u8; XATTR_BYTES_MAX])?,
    };
    let length = llistxattr(path, &mut names[..])?;
    names.truncate(length);
    let mut xattrs = Vec::new();
    // macOS marks every file, and no other system could use that.
    for name in String::from_utf8_lossy(&names).split_terminator('\0').filter(|name| !name.starts_with("com.apple.")) {
        let mut value = vec![0_u8; XATTR_BYTES_MAX];
        match lgetxattr(path, name, &mut value[..]) {
            Ok(length) => value.truncate(length),
            Err(Errno::NODATA) => continue,
            Err(error) => return Err(error.into()),
        }
        xattrs.push((name.to_owned(), value));
    }
    Ok(xattrs)
}
