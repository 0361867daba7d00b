//! What the tables of the directories are made of: a file is a line, a kind of object is a table.

use super::listing::Listing;
use super::server::Server;
use super::tree::{self, Caller, Handle, OpenMode};
use super::verbs::Verb;
use crate::engine::state::{Command, ObjectKind, Operation, State};
use crate::text::Refusal;
use crate::util::clock::HybridTime;
use std::sync::Arc;

/// A file of a directory: one line of its table.
pub(crate) struct FileDef {
    /// Its number in places; never changes, never used again.
    pub(crate) number: u8,
    /// Its name.
    pub(crate) name: &'static str,
    /// What it is made of.
    pub(crate) content: FileContent,
    /// For people: one line.
    pub(crate) help: &'static str,
}

impl FileDef {
    /// What it is to who opens it.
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

/// What a file is made of.
pub(crate) enum FileContent {
    /// Text of nothing but the objects that it is about: it changes when they do. Made when it is read.
    Text(RenderFn),
    /// The same of all objects of a kind, which may be millions.
    Listing(&'static Listing),
    /// Text of something else as well: of who asks, of this host, of other objects.
    Live(RenderFn),
    /// Text that only the node knows where the VM is. Elsewhere it is fetched from there as it is read, and has no size before that.
    NodeLocal(RenderFn),
    /// Verbs are written, their usage is read.
    Ctl(&'static [Verb]),
    /// A text that is read, and written as a whole or added to.
    Replaceable(&'static ReplaceableFile),
    /// A large, seekable file for those who may control the object. Nodes may read it.
    Blob(&'static BlobFile),
    /// A clone file: attributes are written, numbers are read.
    New(&'static CloneFile),
    /// Whatever blocks, answers, or never ends. The right that writing it needs, if it can be written.
    Stream(OpenFn, Option<Operation>),
    /// A stream that users who may control the object can read and write. Nodes can read it.
    Restricted(OpenFn),
    /// A stream for admins and nodes, which they can write, too, or not.
    AdminOnly(OpenFn, bool),
}

/// Makes a text.
pub(crate) type RenderFn = fn(&RequestContext<'_>) -> Result<String, Refusal>;

/// Opens a stream.
pub(crate) type OpenFn = fn(&RequestContext<'_>, OpenMode) -> Result<Arc<dyn Handle>, Refusal>;

/// What a text that is written as a whole needs.
pub(crate) struct ReplaceableFile {
    /// The right that writing it needs.
    pub(crate) right: Operation,
    /// The text.
    pub(crate) text: fn(&State) -> String,
    /// A write, in place of what is there, or behind it.
    pub(crate) command: fn(String, bool) -> Command,
}

/// The operations of a large, seekable file.
pub(crate) struct BlobFile {
    pub(crate) open: OpenFn,
    pub(crate) size: fn(&RequestContext<'_>) -> u64,
    /// Called for truncate(2) by a user who may write the file.
    pub(crate) truncate: fn(&RequestContext<'_>, u64),
}

/// What `new` needs to know of a kind.
pub(crate) struct CloneFile {
    /// The right that it needs.
    pub(crate) right: Operation,
    /// A line of attributes as a command. It knows how the file was opened: who reads the number back may have more to say.
    pub(crate) command: fn(&RequestContext<'_>, &[crate::text::Attr], OpenMode) -> Result<Command, Refusal>,
    /// What it takes, with defaults: what is read from it.
    pub(crate) usage: fn(&State) -> String,
}

/// Who asks, for which object, when the state was this.
pub(crate) struct RequestContext<'a> {
    pub(crate) server: &'a Server,
    pub(crate) state: &'a Arc<State>,
    pub(crate) caller: &'a Caller,
    /// The object's number; of the root and of a kind's own files 0.
    pub(crate) object: u64,
    /// The member of the object's subdirectory that an opened file belongs to; 0 for none.
    pub(crate) member: u64,
}

/// A directory of objects below the root.
pub(crate) struct KindTable {
    /// Its number in places; never changes.
    pub(crate) number: u8,
    /// Its name.
    pub(crate) name: &'static str,
    /// The number of the kind whose directory this one is in; None: the root.
    pub(crate) parent: Option<u8>,
    /// Its own files.
    pub(crate) files: &'static [FileDef],
    /// The files of each object.
    pub(crate) object_files: &'static [FileDef],
    /// Are its directories named by number, with a link for the name? Else they are named by name.
    pub(crate) numbered: bool,
    /// The object with this name.
    pub(crate) find: fn(&State, &str) -> Option<u64>,
    /// An object.
    pub(crate) object: fn(&State, u64) -> Option<ObjectMeta>,
    /// The objects with numbers greater than this, by number.
    pub(crate) after: fn(&State, u64) -> ObjectIter<'_>,
    /// Those of them that have a link for their name.
    pub(crate) linked_after: fn(&State, u64) -> ObjectIter<'_>,
    /// What its objects are to the state machine.
    pub(crate) entity: ObjectKind,
    /// What rmdir of an object is.
    pub(crate) delete: fn(&State, u64) -> Option<Command>,
}

/// Objects: their numbers and names.
pub(crate) type ObjectIter<'s> = Box<dyn Iterator<Item = (u64, Option<&'s str>)> + 's>;

/// What all objects have.
pub(crate) struct ObjectMeta {
    pub(crate) name: Option<String>,
    /// Whose it is; None: the cluster's.
    pub(crate) owner: Option<String>,
    /// When it last changed.
    pub(crate) changed: HybridTime,
    /// The entry that last changed it.
    pub(crate) changed_seq: u64,
}
