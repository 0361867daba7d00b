//! The stat(5) record of 9P2000 and 9P2000.u, used in Rstat, Twstat and directory reads.

use super::dialect::Dialect;
use super::field::{Cursor, Extended, Field, Malformed, NumericId, Qid};
use bytes::{BufMut, BytesMut};

/// Bits of [`Stat::mode`] besides the permissions, and of Tcreate's `perm`.
pub mod mode {
    /// DMDIR: a directory.
    pub const DIRECTORY: u32 = 0x8000_0000;
    /// DMAPPEND: every write goes to the end.
    pub const APPEND: u32 = 0x4000_0000;
    /// DMEXCL: only one client may have the file open.
    pub const EXCLUSIVE: u32 = 0x2000_0000;
    /// DMSYMLINK of .u: a symbolic link.
    pub const LINK: u32 = 0x0200_0000;
    /// DMLINK of .u: a hard link.
    pub const HARD_LINK: u32 = 0x0100_0000;
    /// DMDEVICE, DMNAMEDPIPE and DMSOCKET of .u.
    pub const SPECIAL: u32 = 0x0080_0000 | 0x0020_0000 | 0x0010_0000;
    /// Read, write, execute, for owner, group and others.
    pub const PERMISSIONS: u32 = 0o777;
}

/// Bits of Topen's and Tcreate's `mode`: open(5).
pub mod open {
    /// The mask of the access mode.
    pub const ACCESS: u8 = 3;
    /// OREAD.
    pub const READ: u8 = 0;
    /// OWRITE.
    pub const WRITE: u8 = 1;
    /// ORDWR.
    pub const READ_WRITE: u8 = 2;
    /// OEXEC: like OREAD, but requires execute permission.
    pub const EXECUTE: u8 = 3;
    /// OTRUNC.
    pub const TRUNCATE: u8 = 0x10;
    /// OCEXEC: servers ignore it, according to the manual; Linux never sends it.
    pub const CLOSE_ON_EXEC: u8 = 0x20;
    /// ORCLOSE: remove the file when the fid is clunked.
    pub const REMOVE_ON_CLOSE: u8 = 0x40;
    /// OAPPEND of Linux's .u, which Linux sends for `>>`.
    pub const APPEND: u8 = 0x80;
}

/// The size of a 9P2000 record without its strings' contents, including the size field. 9P2000.u adds
/// `FIXED_BYTES_DOTU`.
const FIXED_BYTES: usize = 2 + 2 + 4 + 13 + 4 + 4 + 4 + 8 + 4 * 2;
const FIXED_BYTES_DOTU: usize = 2 + 3 * 4;

/// A file's attributes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stat<'a> {
    /// For kernel use: the server type.
    pub kind: u16,
    /// For kernel use: the server instance.
    pub dev: u32,
    pub qid: Qid,
    /// Permissions, and bits of [`mode`].
    pub mode: u32,
    /// The last access, in seconds since the epoch.
    pub atime: u32,
    /// The last modification, in seconds since the epoch.
    pub mtime: u32,
    /// The size in bytes; 0 for directories.
    pub length: u64,
    /// The name in the parent directory; `/` for the root.
    pub name: &'a str,
    /// The owner's name.
    pub uid: &'a str,
    /// The group's name.
    pub gid: &'a str,
    /// The name of the user who last modified the file.
    pub muid: &'a str,
    /// A link's target.
    pub extension: Extended<&'a str>,
    pub n_uid: NumericId,
    pub n_gid: NumericId,
    pub n_muid: NumericId,
}

impl Stat<'_> {
    /// The "don't touch" values of stat(5): a Twstat with this record changes nothing.
    pub const UNTOUCHED: Stat<'static> = Stat {
        kind: u16::MAX,
        dev: u32::MAX,
        qid: Qid { kind: u8::MAX, version: u32::MAX, path: u64::MAX },
        mode: u32::MAX,
        atime: u32::MAX,
        mtime: u32::MAX,
        length: u64::MAX,
        name: "",
        uid: "",
        gid: "",
        muid: "",
        extension: Extended(""),
        n_uid: NumericId::NONE,
        n_gid: NumericId::NONE,
        n_muid: NumericId::NONE,
    };

    /// The encoded size of the record, in bytes.
    pub fn size(&self, dialect: Dialect) -> usize {
        let dotu_bytes = if dialect == Dialect::Plain { 0 } else { FIXED_BYTES_DOTU + self.extension.0.len() };
        FIXED_BYTES + self.name.len() + self.uid.len() + self.gid.len() + self.muid.len() + dotu_bytes
    }
}

impl<'a> Field<'a> for Stat<'a> {
    fn get(dialect: Dialect, from: &mut Cursor<'a>) -> Result<Self, Malformed> {
        let size = u16::get(dialect, from)?;
        let mut record = Cursor::new(from.take(size.into())?);
        let from = &mut record;
        let stat = Stat {
            kind: Field::get(dialect, from)?,
            dev: Field::get(dialect, from)?,
            qid: Field::get(dialect, from)?,
            mode: Field::get(dialect, from)?,
            atime: Field::get(dialect, from)?,
            mtime: Field::get(dialect, from)?,
            length: Field::get(dialect, from)?,
            name: Field::get(dialect, from)?,
            uid: Field::get(dialect, from)?,
            gid: Field::get(dialect, from)?,
            muid: Field::get(dialect, from)?,
            extension: Field::get(dialect, from)?,
            n_uid: Field::get(dialect, from)?,
            n_gid: Field::get(dialect, from)?,
            n_muid: Field::get(dialect, from)?,
        };
        record.finish()?;
        Ok(stat)
    }

    fn put(&self, dialect: Dialect, into: &mut BytesMut) -> Result<(), Malformed> {
        let size = self.size(dialect);
        into.put_u16_le(u16::try_from(size.saturating_sub(2)).map_err(|_| Malformed::TooLong(size))?);
        self.kind.put(dialect, into)?;
        self.dev.put(dialect, into)?;
        self.qid.put(dialect, into)?;
        self.mode.put(dialect, into)?;
        self.atime.put(dialect, into)?;
        self.mtime.put(dialect, into)?;
        self.length.put(dialect, into)?;
        self.name.put(dialect, into)?;
        self.uid.put(dialect, into)?;
        self.gid.put(dialect, into)?;
        self.muid.put(dialect, into)?;
        self.extension.put(dialect, into)?;
        self.n_uid.put(dialect, into)?;
        self.n_gid.put(dialect, into)?;
        self.n_muid.put(dialect, into)
    }
}

/// A record with an extra length prefix, as in Rstat and Twstat; see stat(5).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CountedStat<'a>(pub Stat<'a>);

impl<'a> Field<'a> for CountedStat<'a> {
    fn get(dialect: Dialect, from: &mut Cursor<'a>) -> Result<Self, Malformed> {
        let count = u16::get(dialect, from)?;
        let mut record = Cursor::new(from.take(count.into())?);
        let stat = Stat::get(dialect, &mut record)?;
        record.finish()?;
        Ok(CountedStat(stat))
    }

    fn put(&self, dialect: Dialect, into: &mut BytesMut) -> Result<(), Malformed> {
        let size = self.0.size(dialect);
        into.put_u16_le(u16::try_from(size).map_err(|_| Malformed::TooLong(size))?);
        self.0.put(dialect, into)
    }
}
