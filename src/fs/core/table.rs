//! The types of the static directory tables. A file is one row, and each kind of object has a table of files.

use super::listing::Listing;
use super::server::Server;
use super::tree::{self, Caller, Handle, OpenMode};
use super::verbs::Verb;
use crate::engine::state::{Command, ObjectKind, Operation, State};
use crate::text::Refusal;
use crate::util::clock::HybridTime;
use std::sync::Arc;

/// One row of a directory's table.
pub(crate) struct FileDef {
    /// The file's number in qid paths. It must never change or be reused.
    pub(crate) number: u8,
    pub(crate) name: &'static str,
    pub(crate) content: FileContent,
    /// A one-line description for the README.
    pub(crate) help: &'static str,
}

impl FileDef {
    /// The file type that clients see.
    pub(crate) fn kind(&self) -> tree::FileKind {
        match self.content {
            FileContent::Blob(_) => tree::FileKind::File,
            FileContent::New(_) | FileContent::Stream(..) | FileContent::AdminOnly(..) | FileContent::Restricted(_) => {
                tree::FileKind::Stream
            }
            FileContent::Text(_)
            | FileContent::Listing(_)
            | FileContent::Live(_)
            | FileContent::NodeLocal(_)
            | FileContent::Ctl(_)
            | FileContent::Replaceable(_) => tree::FileKind::File,
        }
    }
}

/// How a file is read and written.
pub(crate) enum FileContent {
    /// A text that depends only on its object, so it changes only when the object does. Rendered on read.
    Text(RenderFn),
    /// Like `Text`, but for all objects of a kind, of which there may be millions.
    Listing(&'static Listing),
    /// A text that also depends on the caller, this host or other objects.
    Live(RenderFn),
    /// A text that only the VM's node has. Other nodes forward reads there and report size 0.
    NodeLocal(RenderFn),
    /// A ctl file: writes are verbs, reads return the usage.
    Ctl(&'static [Verb]),
    /// A text that can be read, replaced as a whole or appended to.
    Replaceable(&'static ReplaceableFile),
    /// A large, seekable file for users who may control the object. Nodes may read it.
    Blob(&'static BlobFile),
    /// A clone file: write attributes, read the new ids.
    New(&'static CloneFile),
    /// A file that blocks, replies to writes or never ends, with the right needed to write it (`None` if read-only).
    Stream(OpenFn, Option<Operation>),
    /// A stream that users who may control the object can read and write. Nodes can read it.
    Restricted(OpenFn),
    /// A stream for admins and nodes only. The flag makes it writable.
    AdminOnly(OpenFn, bool),
}

pub(crate) type RenderFn = fn(&RequestContext<'_>) -> Result<String, Refusal>;

pub(crate) type OpenFn = fn(&RequestContext<'_>, OpenMode) -> Result<Arc<dyn Handle>, Refusal>;

/// The definition of a text file that is replaced as a whole.
pub(crate) struct ReplaceableFile {
    /// The right needed to write it.
    pub(crate) right: Operation,
    pub(crate) text: fn(&State) -> String,
    /// Builds the command for a write. The flag is true for an append.
    pub(crate) command: fn(String, bool) -> Command,
}

/// The operations of a large, seekable file.
pub(crate) struct BlobFile {
    pub(crate) open: OpenFn,
    pub(crate) size: fn(&RequestContext<'_>) -> u64,
    /// Called for truncate(2) by a user who may write the file.
    pub(crate) truncate: fn(&RequestContext<'_>, u64),
}

/// The definition of a kind's `new` file.
pub(crate) struct CloneFile {
    /// The right needed to write it.
    pub(crate) right: Operation,
    /// Parses a line of attributes into a command. The open mode matters, because a client that reads the id back may
    /// go on to send input.
    pub(crate) command: fn(&RequestContext<'_>, &[crate::text::Attr], OpenMode) -> Result<Command, Refusal>,
    /// The usage text, with the attributes and their defaults.
    pub(crate) usage: fn(&State) -> String,
}

/// The context of a request: the caller, the object and a snapshot of the state.
pub(crate) struct RequestContext<'a> {
    pub(crate) server: &'a Server,
    pub(crate) state: &'a Arc<State>,
    pub(crate) caller: &'a Caller,
    /// The object's id; 0 for files of the root and of a kind's directory.
    pub(crate) object: u64,
    /// The member of the object's subdirectory that an opened file belongs to; 0 for none.
    pub(crate) member: u64,
}

/// The table of one kind of object, and of its directory.
pub(crate) struct KindTable {
    /// The kind's number in qid paths. It must never change.
    pub(crate) number: u8,
    pub(crate) name: &'static str,
    /// The number of the kind whose directory contains this one; `None` for the root.
    pub(crate) parent: Option<u8>,
    /// The files in the kind's directory.
    pub(crate) files: &'static [FileDef],
    /// The files of each object.
    pub(crate) object_files: &'static [FileDef],
    /// Whether object directories are named by id, with a link for the name. Otherwise they are named by name.
    pub(crate) numbered: bool,
    /// Looks up an object's id by name.
    pub(crate) find: fn(&State, &str) -> Option<u64>,
    /// Looks up an object by id.
    pub(crate) object: fn(&State, u64) -> Option<ObjectMeta>,
    /// The objects with an id above the given one, in id order.
    pub(crate) after: fn(&State, u64) -> ObjectIter<'_>,
    /// Like `after`, but only the objects that have a name link.
    pub(crate) linked_after: fn(&State, u64) -> ObjectIter<'_>,
    /// The corresponding kind in the state machine.
    pub(crate) entity: ObjectKind,
    /// The command that implements rmdir of an object; `None` if it is not supported.
    pub(crate) delete: fn(&State, u64) -> Option<Command>,
}

/// An iterator over object ids and names.
pub(crate) type ObjectIter<'s> = Box<dyn Iterator<Item = (u64, Option<&'s str>)> + 's>;

/// The metadata common to all objects.
pub(crate) struct ObjectMeta {
    pub(crate) name: Option<String>,
    /// `None` if it belongs to the cluster.
    pub(crate) owner: Option<String>,
    pub(crate) changed: HybridTime,
    /// The entry that last changed it.
    pub(crate) changed_seq: u64,
}
