//! Codecs for the fields of 9P messages: little-endian integers, strings, counted data, qids and lists.
//!
//! Decoding borrows from the received bytes, checks every bound and does not allocate. A field that exists only in some
//! dialects takes no bytes in the others.

use super::WALK_NAMES_MAX;
use super::dialect::Dialect;
use bytes::{BufMut, BytesMut};
use std::marker::PhantomData;

/// An error decoding or encoding a message.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Malformed {
    /// The message ends in the middle of a field, or a count exceeds the remaining bytes.
    #[error("invalid message: it ends {missing} bytes too early, or a count in it is wrong")]
    Truncated {
        /// The number of bytes that the field lacks.
        missing: usize,
    },
    /// Bytes follow the last field.
    #[error("invalid message: {0} bytes follow its last field")]
    Trailing(usize),
    /// A string is not UTF-8.
    #[error("invalid message: a string in it is not UTF-8")]
    NotUtf8,
    /// A walk has too many names or qids.
    #[error("invalid message: a walk has {0} names; the limit is 16")]
    TooManyNames(usize),
    /// A string exceeds 65,535 bytes, or data exceeds 4 GiB.
    #[error("invalid message: a field of {0} bytes is too long for its count")]
    TooLong(usize),
    /// The dialect has no message of this type in this direction.
    #[error("invalid message: there is no message type {kind} in {dialect}")]
    UnknownType { kind: u8, dialect: Dialect },
    /// The size field is smaller than a header or larger than the negotiated msize.
    #[error("invalid message: its size of {size} bytes is not between 7 and the negotiated {size_max}")]
    Size {
        size: u32,
        /// The negotiated msize.
        size_max: u32,
    },
}

/// The undecoded remainder of a message.
#[derive(Debug, Clone)]
pub struct Cursor<'a> {
    rest: &'a [u8],
}

impl<'a> Cursor<'a> {
    pub fn new(bytes: &'a [u8]) -> Self {
        Cursor { rest: bytes }
    }

    pub fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// Consumes the next `count` bytes, or fails with [`Malformed::Truncated`].
    pub fn take(&mut self, count: usize) -> Result<&'a [u8], Malformed> {
        let Some((taken, rest)) = self.rest.split_at_checked(count) else {
            return Err(Malformed::Truncated { missing: count.saturating_sub(self.rest.len()) });
        };
        self.rest = rest;
        Ok(taken)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], Malformed> {
        let Some((taken, rest)) = self.rest.split_first_chunk::<N>() else {
            return Err(Malformed::Truncated { missing: N.saturating_sub(self.rest.len()) });
        };
        self.rest = rest;
        Ok(*taken)
    }

    /// Fails with [`Malformed::Trailing`] if any bytes remain.
    pub fn finish(self) -> Result<(), Malformed> {
        if self.rest.is_empty() { Ok(()) } else { Err(Malformed::Trailing(self.rest.len())) }
    }
}

/// One field of a message.
pub trait Field<'a>: Sized {
    fn get(dialect: Dialect, from: &mut Cursor<'a>) -> Result<Self, Malformed>;

    /// Appends the field to `into`. Fails with [`Malformed::TooLong`] if its length overflows its count.
    fn put(&self, dialect: Dialect, into: &mut BytesMut) -> Result<(), Malformed>;
}

macro_rules! number {
    ($($type:ty: $put:ident),*) => {$(
        impl Field<'_> for $type {
            fn get(_: Dialect, from: &mut Cursor<'_>) -> Result<Self, Malformed> {
                from.array().map(<$type>::from_le_bytes)
            }
            fn put(&self, _: Dialect, into: &mut BytesMut) -> Result<(), Malformed> {
                into.$put(*self);
                Ok(())
            }
        }
    )*};
}
number!(u8: put_u8, u16: put_u16_le, u32: put_u32_le, u64: put_u64_le);

impl<'a> Field<'a> for &'a str {
    fn get(dialect: Dialect, from: &mut Cursor<'a>) -> Result<Self, Malformed> {
        let count = u16::get(dialect, from)?;
        std::str::from_utf8(from.take(count.into())?).map_err(|_| Malformed::NotUtf8)
    }
    fn put(&self, dialect: Dialect, into: &mut BytesMut) -> Result<(), Malformed> {
        u16::try_from(self.len()).map_err(|_| Malformed::TooLong(self.len()))?.put(dialect, into)?;
        into.put_slice(self.as_bytes());
        Ok(())
    }
}

/// Bytes with a 32-bit length prefix: the payload of Rread and Twrite.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Data<'a>(pub &'a [u8]);

impl<'a> Field<'a> for Data<'a> {
    fn get(dialect: Dialect, from: &mut Cursor<'a>) -> Result<Self, Malformed> {
        let count = usize::try_from(u32::get(dialect, from)?).map_err(|_| Malformed::TooLong(usize::MAX))?;
        from.take(count).map(Data)
    }
    fn put(&self, dialect: Dialect, into: &mut BytesMut) -> Result<(), Malformed> {
        u32::try_from(self.0.len()).map_err(|_| Malformed::TooLong(self.0.len()))?.put(dialect, into)?;
        into.put_slice(self.0);
        Ok(())
    }
}

/// A field that 9P2000 lacks. In that dialect it takes no bytes and decodes as the default.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Extended<T>(pub T);

impl<'a, T: Field<'a> + Default> Field<'a> for Extended<T> {
    fn get(dialect: Dialect, from: &mut Cursor<'a>) -> Result<Self, Malformed> {
        match dialect {
            Dialect::Plain => Ok(Extended::default()),
            Dialect::U | Dialect::L => T::get(dialect, from).map(Extended),
        }
    }
    fn put(&self, dialect: Dialect, into: &mut BytesMut) -> Result<(), Malformed> {
        match dialect {
            Dialect::Plain => Ok(()),
            Dialect::U | Dialect::L => self.0.put(dialect, into),
        }
    }
}

/// A trailing field that some clients omit. It then decodes as the default.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Tail<T>(pub T);

impl<'a, T: Field<'a> + Default> Field<'a> for Tail<T> {
    fn get(dialect: Dialect, from: &mut Cursor<'a>) -> Result<Self, Malformed> {
        if from.is_empty() { Ok(Tail::default()) } else { T::get(dialect, from).map(Tail) }
    }
    fn put(&self, dialect: Dialect, into: &mut BytesMut) -> Result<(), Malformed> {
        self.0.put(dialect, into)
    }
}

/// A numeric uid or gid. In 9P2000 it takes no bytes and decodes as [`NumericId::NONE`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NumericId(pub u32);

impl NumericId {
    /// No id: the name applies instead, if there is one.
    pub const NONE: NumericId = NumericId(u32::MAX);
}

impl Field<'_> for NumericId {
    fn get(dialect: Dialect, from: &mut Cursor<'_>) -> Result<Self, Malformed> {
        match dialect {
            Dialect::Plain => Ok(NumericId::NONE),
            Dialect::U | Dialect::L => u32::get(dialect, from).map(NumericId),
        }
    }
    fn put(&self, dialect: Dialect, into: &mut BytesMut) -> Result<(), Malformed> {
        match dialect {
            Dialect::Plain => Ok(()),
            Dialect::U | Dialect::L => self.0.put(dialect, into),
        }
    }
}

/// The server's unique identifier of a file: its type, version and path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Qid {
    /// [`Qid::DIRECTORY`], [`Qid::LINK`], or [`Qid::FILE`].
    pub kind: u8,
    /// Changes when the content does.
    pub version: u32,
    /// Unique to one file and never reused.
    pub path: u64,
}

impl Qid {
    /// The kind of a directory (QTDIR).
    pub const DIRECTORY: u8 = 0x80;
    /// The kind of a symbolic link (QTSYMLINK of .u and .L).
    pub const LINK: u8 = 0x02;
    /// The kind of a file (QTFILE).
    pub const FILE: u8 = 0;
}

impl Field<'_> for Qid {
    fn get(dialect: Dialect, from: &mut Cursor<'_>) -> Result<Self, Malformed> {
        Ok(Qid { kind: u8::get(dialect, from)?, version: u32::get(dialect, from)?, path: u64::get(dialect, from)? })
    }
    fn put(&self, dialect: Dialect, into: &mut BytesMut) -> Result<(), Malformed> {
        self.kind.put(dialect, into)?;
        self.version.put(dialect, into)?;
        self.path.put(dialect, into)
    }
}

/// Names and qids are encoded the same way in every dialect.
const ANY_DIALECT: Dialect = Dialect::Plain;

/// The names of a Twalk or the qids of an Rwalk, at most 16. They are validated on decoding, and decoded again on
/// iteration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct List<'a, T> {
    count: u16,
    raw: &'a [u8],
    of: PhantomData<T>,
}

impl<'a, T: Field<'a>> List<'a, T> {
    /// Encodes `items` into `scratch`. Fails for more than 16 items or an overlong name.
    pub fn of(items: &[T], scratch: &'a mut BytesMut) -> Result<Self, Malformed> {
        let count = u16::try_from(items.len()).map_err(|_| Malformed::TooManyNames(items.len()))?;
        if items.len() > WALK_NAMES_MAX {
            return Err(Malformed::TooManyNames(items.len()));
        }
        scratch.clear();
        items.iter().try_for_each(|item| item.put(ANY_DIALECT, scratch))?;
        Ok(List { count, raw: scratch, of: PhantomData })
    }

    pub fn len(&self) -> usize {
        self.count.into()
    }

    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    pub fn iter(&self) -> impl Iterator<Item = T> + use<'a, T> {
        let mut cursor = Cursor::new(self.raw);
        (0..self.count).map_while(move |_| T::get(ANY_DIALECT, &mut cursor).ok())
    }
}

impl<'a, T: Field<'a>> Field<'a> for List<'a, T> {
    fn get(dialect: Dialect, from: &mut Cursor<'a>) -> Result<Self, Malformed> {
        let count = u16::get(dialect, from)?;
        if usize::from(count) > WALK_NAMES_MAX {
            return Err(Malformed::TooManyNames(count.into()));
        }
        let before = from.rest;
        for _ in 0..count {
            T::get(dialect, from)?;
        }
        let length = before.len().saturating_sub(from.rest.len());
        Ok(List { count, raw: before.get(..length).unwrap_or_default(), of: PhantomData })
    }
    fn put(&self, dialect: Dialect, into: &mut BytesMut) -> Result<(), Malformed> {
        self.count.put(dialect, into)?;
        into.put_slice(self.raw);
        Ok(())
    }
}

/// One record in the data of an Rreaddir.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DirEntry<'a> {
    pub qid: Qid,
    /// The Treaddir offset at which to continue after this entry.
    pub offset: u64,
    /// The `d_type` of readdir(3).
    pub kind: u8,
    pub name: &'a str,
}

impl DirEntry<'_> {
    /// The size of a record without its name.
    const FIXED_BYTES: usize = 13 + 8 + 1 + 2;

    /// The encoded size in an Rreaddir, in bytes.
    pub fn size(&self) -> usize {
        DirEntry::FIXED_BYTES + self.name.len()
    }
}

impl<'a> Field<'a> for DirEntry<'a> {
    fn get(dialect: Dialect, from: &mut Cursor<'a>) -> Result<Self, Malformed> {
        Ok(DirEntry {
            qid: Qid::get(dialect, from)?,
            offset: u64::get(dialect, from)?,
            kind: u8::get(dialect, from)?,
            name: <&str>::get(dialect, from)?,
        })
    }
    fn put(&self, dialect: Dialect, into: &mut BytesMut) -> Result<(), Malformed> {
        self.qid.put(dialect, into)?;
        self.offset.put(dialect, into)?;
        self.kind.put(dialect, into)?;
        self.name.put(dialect, into)
    }
}
