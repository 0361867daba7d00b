//! What the tables of the directories are made of: a file is a line, a kind of object is a table.

use super::listing::Listing;
use super::server::Server;
use super::tree::{self, Caller, Handle, OpenMode};
use super::verbs::Verb;
use crate::engine::state::{Command, Kind as Entity, Operation, State};
use crate::text::Refusal;
use crate::util::clock::HybridTime;
use std::sync::Arc;

/// A file of a directory: one line of its table.
pub(crate) struct File {
    /// Its number in places; never changes, never used again.
    pub(crate) number: u8,
    /// Its name.
    pub(crate) name: &'static str,
    /// What it is made of.
    pub(crate) content: Content,
    /// For people: one line.
    pub(crate) help: &'static str,
}

impl File {
    /// What it is to who opens it.
    pub(crate) fn kind(&self) -> tree::Kind {
        match self.content {
            Content::Blob(_) => tree::Kind::File,
            Content::New(_) | Content::Stream(..) | Content::Private(..) | Content::Kept(_) => tree::Kind::Stream,
            Content::Text(_)
            | Content::All(_)
            | Content::Live(_)
            | Content::Owned(_)
            | Content::Ctl(_)
            | Content::Whole(_) => tree::Kind::File,
        }
    }
}

/// What a file is made of.
pub(crate) enum Content {
    /// Text of nothing but the objects that it is about: it changes when they do. Made when it is read.
    Text(MakeText),
    /// The same of all objects of a kind, which may be millions.
    All(&'static Listing),
    /// Text of something else as well: of who asks, of this host, of other objects.
    Live(MakeText),
    /// Text that only the node knows where the VM is. Elsewhere it is fetched from there as it is read, and has no size before that.
    Owned(MakeText),
    /// Verbs are written, their usage is read.
    Ctl(&'static [Verb]),
    /// A text that is read, and written as a whole or added to.
    Whole(&'static Whole),
    /// A large, seekable file for those who may control the object. Nodes may read it.
    Blob(&'static Blob),
    /// A clone file: attributes are written, numbers are read.
    New(&'static Maker),
    /// Whatever blocks, answers, or never ends. The right that writing it needs, if it can be written.
    Stream(OpenStream, Option<Operation>),
    /// A stream that users who may control the object can read and write. Nodes can read it.
    Kept(OpenStream),
    /// A stream for admins and nodes, which they can write, too, or not.
    Private(OpenStream, bool),
}

/// Makes a text.
pub(crate) type MakeText = fn(&Asked<'_>) -> Result<String, Refusal>;

/// Opens a stream.
pub(crate) type OpenStream = fn(&Asked<'_>, OpenMode) -> Result<Arc<dyn Handle>, Refusal>;

/// What a text that is written as a whole needs.
pub(crate) struct Whole {
    /// The right that writing it needs.
    pub(crate) right: Operation,
    /// The text.
    pub(crate) text: fn(&State) -> String,
    /// A write, in place of what is there, or behind it.
    pub(crate) command: fn(String, bool) -> Command,
}

/// The operations of a large, seekable file.
pub(crate) struct Blob {
    pub(crate) open: OpenStream,
    pub(crate) size: fn(&Asked<'_>) -> u64,
    /// Called for truncate(2) by a user who may write the file.
    pub(crate) truncate: fn(&Asked<'_>, u64),
}

/// What `new` needs to know of a kind.
pub(crate) struct Maker {
    /// The right that it needs.
    pub(crate) right: Operation,
    /// A line of attributes as a command. It knows how the file was opened: who reads the number back may have more to say.
    pub(crate) command: fn(&Asked<'_>, &[crate::text::Attr], OpenMode) -> Result<Command, Refusal>,
    /// What it takes, with defaults: what is read from it.
    pub(crate) usage: fn(&State) -> String,
}

/// Who asks, for which object, when the state was this.
pub(crate) struct Asked<'a> {
    pub(crate) server: &'a Server,
    pub(crate) state: &'a Arc<State>,
    pub(crate) who: &'a Caller,
    /// The object's number; of the root and of a kind's own files 0.
    pub(crate) object: u64,
    /// The member of the object's subdirectory that an opened file belongs to; 0 for none.
    pub(crate) member: u64,
}

/// A directory of objects below the root.
pub(crate) struct Kind {
    /// Its number in places; never changes.
    pub(crate) number: u8,
    /// Its name.
    pub(crate) name: &'static str,
    /// The number of the kind whose directory this one is in; None: the root.
    pub(crate) within: Option<u8>,
    /// Its own files.
    pub(crate) files: &'static [File],
    /// The files of each object.
    pub(crate) object_files: &'static [File],
    /// Are its directories named by number, with a link for the name? Else they are named by name.
    pub(crate) numbered: bool,
    /// The object with this name.
    pub(crate) find: fn(&State, &str) -> Option<u64>,
    /// An object.
    pub(crate) object: fn(&State, u64) -> Option<Object>,
    /// The objects with numbers greater than this, by number.
    pub(crate) after: fn(&State, u64) -> Numbered<'_>,
    /// Those of them that have a link for their name.
    pub(crate) linked_after: fn(&State, u64) -> Numbered<'_>,
    /// What its objects are to the state machine.
    pub(crate) entity: Entity,
    /// What rmdir of an object is.
    pub(crate) delete: fn(&State, u64) -> Option<Command>,
}

/// Objects: their numbers and names.
pub(crate) type Numbered<'s> = Box<dyn Iterator<Item = (u64, Option<&'s str>)> + 's>;

/// What all objects have.
pub(crate) struct Object {
    pub(crate) name: Option<String>,
    /// Whose it is; None: the cluster's.
    pub(crate) owner: Option<String>,
    /// When it last changed.
    pub(crate) changed: HybridTime,
    /// The entry that last changed it.
    pub(crate) changed_seq: u64,
}
