//! The messages of a share. A frame is a 32-bit little-endian length and a value in postcard's encoding.
//!
//! The server answers each [`Request`] in order with one [`Message::Reply`], after the changes that it has caused.
//! Running guests keep their agent through an upgrade, so a change here needs a new value of `share=` in `dial`.

use std::ffi::OsString;
use std::io::{self, Read, Write};
use std::path::PathBuf;

use rustix::fs::FileType;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
pub use serde_bytes::ByteBuf;

/// The data of one read or write.
pub const DATA_BYTES_MAX: u32 = 256 << 10;
/// The largest file that is fetched whole, before it is read.
pub const SMALL_FILE_BYTES: u64 = 128 << 10;
/// The entries or changes in one message. They fit into a frame even with the longest names and link targets.
pub(crate) const BATCH_MAX: usize = 200;
const FRAME_BYTES_MAX: usize = 1 << 20;

/// Identifies a file under all its names, and is its inode number in the guest.
pub type FileId = u64;
pub const ROOT: FileId = 1;
/// The guest's number for a file that the server holds open.
pub type Handle = u64;

/// A name in a directory that has been listed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Place {
    pub dir: FileId,
    pub name: OsString,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Target {
    Root,
    /// ESTALE if the name has passed to another file.
    Named(Place, FileId),
    Open(Handle),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Time {
    pub seconds: i64,
    pub nanoseconds: u32,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub enum NewTime {
    Unchanged,
    Now,
    At(Time),
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Attributes {
    pub id: FileId,
    /// The type and the permissions, as in `st_mode`.
    pub mode: u32,
    pub links: u32,
    pub size: u64,
    pub accessed: Time,
    pub modified: Time,
    pub changed: Time,
    /// Empty unless it is a symbolic link.
    pub link_target: OsString,
}

impl Attributes {
    pub fn kind(&self) -> FileType {
        FileType::from_raw_mode(self.mode)
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum NewFile {
    Open {
        mode: u32,
        handle: Handle,
    },
    Directory {
        mode: u32,
    },
    /// An empty file, a FIFO or a socket.
    Node {
        mode: u32,
    },
    SymbolicLink(OsString),
    HardLink(Target),
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Request {
    /// The outcome of [`Message::Start`].
    Mounted(Result<(), String>),
    /// Asks for a [`Message::Listing`], and for the directory's changes from then on.
    List(Target),
    Stat(Target),
    /// Asks for the [`Message::Contents`] of a small file.
    Fetch(Target),
    Open {
        target: Target,
        handle: Handle,
        writes: bool,
    },
    Close(Handle),
    Read {
        target: Target,
        offset: u64,
        count: u32,
    },
    Write {
        handle: Handle,
        offset: u64,
        appends: bool,
        data: ByteBuf,
    },
    Sync(Target),
    Set {
        target: Target,
        mode: Option<u32>,
        size: Option<u64>,
        accessed: NewTime,
        modified: NewTime,
    },
    Create(Place, NewFile),
    Remove {
        place: Place,
        is_directory: bool,
    },
    /// `flags` are those of renameat2(2).
    Rename {
        from: Place,
        to: Place,
        flags: u32,
    },
    Space,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    Done,
    Data(ByteBuf),
    Space { block_bytes: u32, blocks: u64, free_blocks: u64, files: u64, free_files: u64 },
}

/// Where and how the guest mounts the directory.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct MountSpec {
    pub path: OsString,
    /// In a mount namespace of its own.
    pub is_private: bool,
    pub is_read_only: bool,
    /// The `USER[:GROUP]` to whom the files appear to belong; root if it is empty.
    pub user: String,
    /// The directories below `path` that the guest replaces with its own.
    pub local: Vec<PathBuf>,
}

/// Tells the guest what its kernel has to forget.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Cause {
    /// Nothing: it has asked for the change.
    Guest,
    /// Whatever differs.
    Host,
    /// Also the data. Timestamps are too coarse to show every write.
    HostWrite,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Change {
    /// None if the name is gone.
    Entry(Place, Option<Attributes>),
    File(Attributes),
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Message {
    /// The first message, with the attributes of the root.
    Start(MountSpec, Attributes),
    Listing {
        dir: FileId,
        entries: Vec<(OsString, Attributes)>,
        is_last: bool,
    },
    Changes(Vec<(Change, Cause)>),
    Contents(FileId, ByteBuf),
    /// An error is an errno of Linux.
    Reply(Result<Reply, i32>),
    /// Asks the guest to finish its writes and to unmount.
    End,
}

pub fn send(output: &mut impl Write, value: &impl Serialize) -> io::Result<()> {
    let body = postcard::to_stdvec(value).map_err(io::Error::other)?;
    output.write_all(&u32::try_from(body.len()).map_err(io::Error::other)?.to_le_bytes())?;
    output.write_all(&body)
}

pub fn receive<T: DeserializeOwned>(input: &mut impl Read) -> io::Result<T> {
    let mut header = [0; 4];
    input.read_exact(&mut header)?;
    let length = u32::from_le_bytes(header) as usize;
    if length > FRAME_BYTES_MAX {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "a message exceeds the limit of 1 MiB"));
    }
    let mut body = Vec::with_capacity(length);
    if input.take(length as u64).read_to_end(&mut body)? < length {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    postcard::from_bytes(&body).map_err(|_| io::Error::new(io::ErrorKind::InvalidData, "a message is malformed"))
}
