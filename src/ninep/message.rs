//! The 9P messages, as one table of requests and one of replies. Each row gives the type number, the dialects, the name
//! and the fields in wire order. The encoder and decoder are generated from the rows.

use super::dialect::{Dialect, DialectSet};
use super::field::{Cursor, Data, Extended, Field, List, Malformed, NumericId, Qid, Tail};
use super::print::Show;
use super::stat::CountedStat;
use bytes::{BufMut, BytesMut};
use std::fmt::{self, Formatter};

/// The size of a message header: `size[4] type[1] tag[2]`.
pub const HEADER_BYTES: usize = 7;

/// The header of every message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    /// The length of the whole message, this field included.
    pub size: u32,
    /// The message's type number.
    pub kind: u8,
    /// Matches a reply to its request.
    pub tag: u16,
}

impl Header {
    /// Decodes the first 7 bytes, or fails with [`Malformed::Truncated`].
    pub fn decode(bytes: &[u8]) -> Result<Header, Malformed> {
        let (any, cursor) = (Dialect::Plain, &mut Cursor::new(bytes));
        Ok(Header { size: u32::get(any, cursor)?, kind: u8::get(any, cursor)?, tag: u16::get(any, cursor)? })
    }
}

/// Appends a header and the output of `fields`. On error the buffer is unchanged.
fn append(
    kind: u8,
    tag: u16,
    into: &mut BytesMut,
    fields: impl FnOnce(&mut BytesMut) -> Result<(), Malformed>,
) -> Result<(), Malformed> {
    let start = into.len();
    into.put_u32_le(0);
    into.put_u8(kind);
    into.put_u16_le(tag);
    let encoded_size = fields(into).and_then(|()| {
        let length = into.len().saturating_sub(start);
        u32::try_from(length).map_err(|_| Malformed::TooLong(length))
    });
    match (encoded_size, into.get_mut(start..).and_then(|message| message.first_chunk_mut::<4>())) {
        (Ok(size), Some(field)) => {
            *field = size.to_le_bytes();
            Ok(())
        }
        (Err(malformed), _) => {
            into.truncate(start);
            Err(malformed)
        }
        (Ok(_), None) => Err(Malformed::Truncated { missing: HEADER_BYTES }),
    }
}

macro_rules! messages {
    (
        $(#[$about:meta])*
        $table:ident<$life:lifetime> {
            $( $(#[doc = $doc:literal])* $number:literal $spoken:ident $name:ident { $($field:ident: $type:ty),* } )*
        }
    ) => {
        $(#[$about])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum $table<$life> {
            $(
                $(#[doc = $doc])*
                $name {
                    $(
                        #[doc = concat!("`", stringify!($field), "` of the protocol.")]
                        $field: $type,
                    )*
                },
            )*
        }

        impl<$life> $table<$life> {
            /// Decodes a message of type `kind`. Its fields must take up all of `body`.
            pub fn decode(dialect: Dialect, kind: u8, body: &$life [u8]) -> Result<Self, Malformed> {
                #[allow(unused_mut, reason = "a message without fields does not advance the cursor")]
                let mut cursor = Cursor::new(body);
                let message = match kind {
                    $( $number if DialectSet::$spoken.includes(dialect) => {
                        $table::$name { $($field: <$type as Field>::get(dialect, &mut cursor)?),* }
                    } )*
                    _ => return Err(Malformed::UnknownType { kind, dialect }),
                };
                cursor.finish()?;
                Ok(message)
            }

            /// Appends the whole message to `into`. On error the buffer is unchanged.
            ///
            /// # Errors
            /// [`Malformed::TooLong`] if a field's length overflows its count. [`Malformed::UnknownType`] if the
            /// dialect lacks the message.
            pub fn encode(&self, dialect: Dialect, tag: u16, into: &mut BytesMut) -> Result<(), Malformed> {
                if !self.is_in(dialect) {
                    return Err(Malformed::UnknownType { kind: self.kind(), dialect });
                }
                append(self.kind(), tag, into, |into| match self {
                    $( $table::$name { $($field),* } => {
                        $( Field::put($field, dialect, into)?; )*
                        let _ = into;
                        Ok(())
                    } )*
                })
            }

            /// Whether the dialect has this message.
            pub fn is_in(&self, dialect: Dialect) -> bool {
                match self {
                    $( $table::$name { .. } => DialectSet::$spoken.includes(dialect), )*
                }
            }

            /// The message's type number.
            pub fn kind(&self) -> u8 {
                match self {
                    $( $table::$name { .. } => $number, )*
                }
            }

            /// Prints each field after its name.
            pub(super) fn show_fields(&self, dialect: Dialect, to: &mut Formatter<'_>) -> fmt::Result {
                match self {
                    $( $table::$name { $($field),* } => {
                        $( $field.show(dialect, stringify!($field), to)?; )*
                        let _ = (dialect, to);
                        Ok(())
                    } )*
                }
            }

            /// The message's name, without the T or R.
            pub fn name(&self) -> &'static str {
                match self {
                    $( $table::$name { .. } => stringify!($name), )*
                }
            }
        }
    };
}

messages! {
    /// A request from the client: a T-message.
    Request<'a> {
        /// statfs(2).
        8 InL Statfs { fid: u32 }
        /// Opens a fid with Linux's flags.
        12 InL Lopen { fid: u32, flags: u32 }
        /// Creates a file in the fid's directory. The fid then refers to the open file.
        14 InL Lcreate { fid: u32, name: &'a str, flags: u32, mode: u32, gid: u32 }
        /// Creates a symbolic link.
        16 InL Symlink { fid: u32, name: &'a str, target: &'a str, gid: u32 }
        /// Creates a special file.
        18 InL Mknod { dfid: u32, name: &'a str, mode: u32, major: u32, minor: u32, gid: u32 }
        /// Moves a file to another directory and name.
        20 InL Rename { fid: u32, dfid: u32, name: &'a str }
        /// Reads a symbolic link.
        22 InL Readlink { fid: u32 }
        /// stat(2).
        24 InL Getattr { fid: u32, request_mask: u64 }
        /// chmod(2), chown(2), truncate(2), utimes(2).
        26 InL Setattr {
            fid: u32, valid: u32, mode: u32, uid: u32, gid: u32, size: u64,
            atime_sec: u64, atime_nsec: u64, mtime_sec: u64, mtime_nsec: u64
        }
        /// Binds `newfid` to an extended attribute, or to the list of them.
        30 InL Xattrwalk { fid: u32, newfid: u32, name: &'a str }
        /// Binds a fid to an extended attribute for writing.
        32 InL Xattrcreate { fid: u32, name: &'a str, attr_size: u64, flags: u32 }
        /// Reads an opened directory.
        40 InL Readdir { fid: u32, offset: u64, count: u32 }
        /// fsync(2). Clients that follow the first draft of .L, such as rs9p and hugelgupf/p9, send no `datasync`.
        50 InL Fsync { fid: u32, datasync: Tail<u32> }
        /// Acquires or releases a lock.
        52 InL Lock { fid: u32, kind: u8, flags: u32, start: u64, length: u64, proc_id: u32, client_id: &'a str }
        /// Tests whether a lock could be acquired.
        54 InL Getlock { fid: u32, kind: u8, start: u64, length: u64, proc_id: u32, client_id: &'a str }
        /// Creates a hard link.
        70 InL Link { dfid: u32, fid: u32, name: &'a str }
        /// Creates a directory.
        72 InL Mkdir { dfid: u32, name: &'a str, mode: u32, gid: u32 }
        /// Moves a name to another directory and name.
        74 InL Renameat { olddirfid: u32, oldname: &'a str, newdirfid: u32, newname: &'a str }
        /// Removes a name.
        76 InL Unlinkat { dirfid: u32, name: &'a str, flags: u32 }
        /// Starts a session and negotiates the dialect and the maximum message size.
        100 Everywhere Version { msize: u32, version: &'a str }
        /// Starts authentication.
        102 Everywhere Auth { afid: u32, uname: &'a str, aname: &'a str, n_uname: NumericId }
        /// Binds a fid to the root, or to the subtree `aname`.
        104 Everywhere Attach { fid: u32, afid: u32, uname: &'a str, aname: &'a str, n_uname: NumericId }
        /// Cancels a request.
        108 Everywhere Flush { oldtag: u16 }
        /// Binds `newfid` to the file that `names` lead to from `fid`.
        110 Everywhere Walk { fid: u32, newfid: u32, names: List<'a, &'a str> }
        /// Opens a fid.
        112 NotInL Open { fid: u32, mode: u8 }
        /// Creates a file or directory in the fid's directory. The fid then refers to the new, open file.
        114 NotInL Create { fid: u32, name: &'a str, perm: u32, mode: u8, extension: Extended<&'a str> }
        /// Reads an opened file, or in 9P2000 and .u an opened directory.
        116 Everywhere Read { fid: u32, offset: u64, count: u32 }
        /// Writes an opened file.
        118 Everywhere Write { fid: u32, offset: u64, data: Data<'a> }
        /// Releases a fid.
        120 Everywhere Clunk { fid: u32 }
        /// Removes the fid's file and releases the fid.
        122 Everywhere Remove { fid: u32 }
        /// Reads a file's attributes.
        124 NotInL Stat { fid: u32 }
        /// Changes a file's attributes.
        126 NotInL Wstat { fid: u32, stat: CountedStat<'a> }
    }
}

messages! {
    /// A reply from the server: an R-message.
    Reply<'a> {
        /// An error, as a Linux errno.
        7 InL Lerror { ecode: u32 }
        9 InL Statfs {
            kind: u32, bsize: u32, blocks: u64, bfree: u64, bavail: u64, files: u64, ffree: u64, fsid: u64, namelen: u32
        }
        13 InL Lopen { qid: Qid, iounit: u32 }
        15 InL Lcreate { qid: Qid, iounit: u32 }
        17 InL Symlink { qid: Qid }
        19 InL Mknod { qid: Qid }
        21 InL Rename { }
        23 InL Readlink { target: &'a str }
        25 InL Getattr { valid: u64, qid: Qid, attributes: super::linux::Attributes }
        27 InL Setattr { }
        31 InL Xattrwalk { size: u64 }
        33 InL Xattrcreate { }
        /// Holds only whole directory entries.
        41 InL Readdir { data: Data<'a> }
        51 InL Fsync { }
        53 InL Lock { status: u8 }
        55 InL Getlock { kind: u8, start: u64, length: u64, proc_id: u32, client_id: &'a str }
        71 InL Link { }
        73 InL Mkdir { qid: Qid }
        75 InL Renameat { }
        77 InL Unlinkat { }
        101 Everywhere Version { msize: u32, version: &'a str }
        103 Everywhere Auth { aqid: Qid }
        105 Everywhere Attach { qid: Qid }
        /// An error message, in .u with a Linux errno.
        107 NotInL Error { ename: &'a str, errno: Extended<u32> }
        109 Everywhere Flush { }
        /// One qid for each name that was walked.
        111 Everywhere Walk { qids: List<'a, Qid> }
        113 NotInL Open { qid: Qid, iounit: u32 }
        115 NotInL Create { qid: Qid, iounit: u32 }
        117 Everywhere Read { data: Data<'a> }
        119 Everywhere Write { count: u32 }
        121 Everywhere Clunk { }
        123 Everywhere Remove { }
        125 NotInL Stat { stat: CountedStat<'a> }
        127 NotInL Wstat { }
    }
}

/// Appends only the header of an Rread or Rreaddir (`kind`), so that its `count` bytes of data can be sent without a
/// copy. Fails with [`Malformed::TooLong`] if the size overflows.
pub fn append_data_header(kind: u8, tag: u16, count: usize, into: &mut BytesMut) -> Result<(), Malformed> {
    let size = u32::try_from(HEADER_BYTES + 4 + count).map_err(|_| Malformed::TooLong(count))?;
    into.put_u32_le(size);
    into.put_u8(kind);
    into.put_u16_le(tag);
    into.put_u32_le(size.saturating_sub(HEADER_BYTES as u32 + 4));
    Ok(())
}
