//! The messages of a share. A frame is a 32-bit little-endian length and a value in postcard's encoding.
//!
//! The server answers each [`Request`] in order with one [`Message::Reply`], after the changes that it has caused.
//!
//! Running guests keep their agent through an upgrade, and users their client, so the protocol only grows: it
//! appends variants, and puts new fields after a message. This is its version 2 (`share=2` in `dial`).

use std::ffi::{OsStr, OsString};
use std::hash::{Hash, Hasher};
use std::io::{self, Read, Write};
use std::path::PathBuf;

use nix::libc;
use rustix::fs::FileType;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
pub use serde_bytes::ByteBuf;
use xxhash_rust::xxh3::Xxh3Default;

/// The data of one read or write.
pub const DATA_BYTES_MAX: u32 = 256 << 10;
/// The largest file that is fetched whole, before it is read.
pub const SMALL_FILE_BYTES: u64 = 128 << 10;
/// The entries or changes in one message. They fit into a frame even with the longest names and link targets.
pub(crate) const BATCH_MAX: usize = 200;
pub(crate) const NAME_BYTES_MAX: usize = 255;
const FRAME_BYTES_MAX: usize = 1 << 20;
/// The only reason in [`Request::Mounted`] that no longer holds after the guest's next boot.
pub const SHUTTING_DOWN: &str = "it is shutting down";

/// Identifies a file under all its names. Unlike an inode number, it is not reused.
pub type FileId = u64;
pub const ROOT: FileId = 1;
/// The guest's number for a file that the server holds open.
pub type Handle = u64;
/// The guest's number for a process or an open file that has byte-range locks.
pub type LockOwner = u64;

/// It is positive as a signed number too.
pub(crate) fn hashed_id(value: impl Hash) -> FileId {
    let mut hasher = Xxh3Default::new();
    value.hash(&mut hasher);
    (hasher.finish() >> 1).max(ROOT + 1)
}

/// A name in a directory that has been listed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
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
    /// `st_ino` on the client. [`send_message`] appends it to the message.
    #[serde(skip)]
    pub inode: u64,
    /// Likewise `st_dev`.
    #[serde(skip)]
    pub device: u64,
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

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LockMode {
    Unlocked,
    Shared,
    Exclusive,
}

impl LockMode {
    /// From the `l_type` of fcntl(2).
    pub(crate) fn from_raw(raw: i32) -> LockMode {
        match raw {
            libc::F_RDLCK => LockMode::Shared,
            libc::F_WRLCK => LockMode::Exclusive,
            _ => LockMode::Unlocked,
        }
    }

    pub(crate) fn as_raw(self) -> i32 {
        match self {
            LockMode::Unlocked => libc::F_UNLCK,
            LockMode::Shared => libc::F_RDLCK,
            LockMode::Exclusive => libc::F_WRLCK,
        }
    }
}

/// The offsets of the first and the last byte.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Range {
    pub first: u64,
    pub last: u64,
}

impl Range {
    pub const WHOLE: Range = Range { first: 0, last: i64::MAX as u64 };
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub enum LockKind {
    /// flock(2).
    File,
    /// fcntl(2).
    Bytes(LockOwner, Range),
}

/// True for the files that SQLite and LMDB map into all their processes. A mount that locks one has it to itself.
pub(crate) fn is_shared_memory(name: &OsStr) -> bool {
    let name = name.as_encoded_bytes();
    name.ends_with(b"-shm") || name == b"lock.mdb" || name.ends_with(b"mdb-lock")
}

/// What the user should know about a new mount.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Notice {
    /// This path in the guest takes no writes until another share returns there.
    Reserved(OsString),
    CoversOwnFiles,
    /// The covered files are those of the share that has the mount point.
    CoversOuterShare,
    /// The mount point could not be made immutable, for this reason.
    Unsealed(String),
    /// A service has started without this share.
    ServiceStartedBefore,
    /// The guest could not store that this share will return, for this reason.
    Unrecorded(String),
    /// The guest has kept the mount of a lost connection, and its programs go on using it.
    Resumed,
    /// This file of the share has lost a write, or a program's descriptor for it has ended. The path is empty for a
    /// deleted file. It follows [`Notice::Resumed`].
    Harmed(OsString),
    /// The mount of a lost share has given way to this one.
    NewMount,
    /// A share with `--keep` ends while programs use it. Unlike the others, it comes last.
    StillInUse,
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
    /// Asks for a directory's changes, without its listing.
    Watch(Target),
    /// Likewise, and for the [`Message::Found`] of a name if it exists. The server may send a listing instead.
    Lookup(Target, OsString),
    /// EAGAIN if another lock is in the way. The changes that its last holder has made arrive before the reply.
    Lock {
        handle: Handle,
        kind: LockKind,
        mode: LockMode,
        /// The file's directory, which is scanned at once if it has no events.
        dir: FileId,
    },
    /// Asks for a [`Reply::Conflict`].
    TestLock {
        handle: Handle,
        owner: LockOwner,
        range: Range,
        mode: LockMode,
    },
    ReleaseLocks(FileId, LockOwner),
    /// The answer to [`Message::CatchUp`].
    CaughtUp(u8),
    /// Opens whichever file has the name, for reading, and asks for [`Reply::Opened`].
    OpenName(Place, Handle),
    /// Comes before [`Request::Mounted`].
    Notice(Notice),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    Done,
    Data(ByteBuf),
    Space { block_bytes: u32, blocks: u64, free_blocks: u64, files: u64, free_files: u64 },
    Conflict(Option<(Range, LockMode)>),
    Opened(Attributes),
}

/// Where and how the guest mounts the directory.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountSpec {
    pub path: OsString,
    /// In a mount namespace of its own.
    pub is_private: bool,
    pub is_read_only: bool,
    /// The `USER[:GROUP]` to whom the files appear to belong; root if it is empty.
    pub user: String,
    /// The directories that the guest replaces with its own. Those outside `path` are absolute.
    pub local: Vec<PathBuf>,
    /// [`send_message`] appends them to the message.
    #[serde(skip)]
    pub extras: MountExtras,
}

/// The fields of a [`MountSpec`] that follow its message.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountExtras {
    /// The server's machine and directory, which the server fills in.
    pub origin: Option<String>,
    /// The client mounts the directory again after a reboot.
    pub is_kept: bool,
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
    Found(Place, Attributes),
    /// Asks the guest to return this token once its programs see all earlier changes.
    CatchUp(u8),
}

impl Message {
    fn all_attributes(&mut self) -> Vec<&mut Attributes> {
        match self {
            Message::Start(_, attributes)
            | Message::Found(_, attributes)
            | Message::Reply(Ok(Reply::Opened(attributes))) => vec![attributes],
            Message::Listing { entries, .. } => entries.iter_mut().map(|(_, attributes)| attributes).collect(),
            Message::Changes(changes) => changes.iter_mut().filter_map(|(change, _)| change.attributes()).collect(),
            _ => Vec::new(),
        }
    }
}

impl Change {
    fn attributes(&mut self) -> Option<&mut Attributes> {
        match self {
            Change::Entry(_, attributes) => attributes.as_mut(),
            Change::File(attributes) => Some(attributes),
        }
    }
}

/// The contents of [`Message::Start`].
#[derive(Debug, Clone)]
pub struct Start {
    pub spec: MountSpec,
    pub root: Attributes,
}

impl Start {
    /// Reads nothing beyond the message.
    pub fn receive(input: &mut impl Read) -> io::Result<Start> {
        match receive_message(input)? {
            Message::Start(spec, root) => Ok(Start { spec, root }),
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    }

    /// True if both mount the same directory in the same way.
    pub(crate) fn is_same_share(&self, other: &Start) -> bool {
        self.spec == other.spec && (self.root.device, self.root.inode) == (other.root.device, other.root.inode)
    }

    /// Sends it as a server would.
    pub fn send(&self, output: &mut impl Write) -> io::Result<()> {
        send_message(output, Message::Start(self.spec.clone(), self.root.clone()))
    }
}

pub fn send(output: &mut impl Write, value: &impl Serialize) -> io::Result<()> {
    let body = postcard::to_stdvec(value).map_err(io::Error::other)?;
    output.write_all(&u32::try_from(body.len()).map_err(io::Error::other)?.to_le_bytes())?;
    output.write_all(&body)
}

pub fn receive<T: DeserializeOwned>(input: &mut impl Read) -> io::Result<T> {
    postcard::from_bytes(&read_frame(input)?).map_err(malformed)
}

pub(crate) fn send_message(output: &mut impl Write, mut message: Message) -> io::Result<()> {
    let inodes =
        Vec::from_iter(message.all_attributes().iter().map(|attributes| (attributes.device, attributes.inode)));
    match &message {
        // The agent of 0.7.0 sends all notices only if `true` follows.
        Message::Start(spec, _) => send(output, &(&message, inodes, &spec.extras, true)),
        _ => send(output, &(&message, inodes)),
    }
}

pub(crate) fn receive_message(input: &mut impl Read) -> io::Result<Message> {
    let frame = read_frame(input)?;
    let ((mut message, inodes), rest) =
        postcard::take_from_bytes::<(Message, Vec<(u64, u64)>)>(&frame).map_err(malformed)?;
    if let Message::Start(spec, _) = &mut message {
        (spec.extras, _) = postcard::take_from_bytes(rest).map_err(malformed)?;
    }
    for (attributes, inode) in message.all_attributes().into_iter().zip(inodes) {
        (attributes.device, attributes.inode) = inode;
    }
    Ok(message)
}

fn read_frame(input: &mut impl Read) -> io::Result<Vec<u8>> {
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
    Ok(body)
}

fn malformed(_: postcard::Error) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "a message is malformed")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A change of the file with id 7 and inode 42, as 0.7.0 encodes it.
    const RELEASED: [u8; 23] = [19, 0, 0, 0, 2, 1, 1, 7, 0, 1, 5, 0, 0, 0, 0, 0, 0, 0, 0, 1, 1, 0, 42];

    #[test]
    fn a_released_message_keeps_its_encoding() {
        let mut message = receive_message(&mut &RELEASED[..]).unwrap();
        assert_eq!(message.all_attributes()[0].inode, 42);
        let mut frame = Vec::new();
        send_message(&mut frame, message).unwrap();
        assert_eq!(frame, RELEASED);
    }
}
