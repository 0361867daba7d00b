//! The types of the static directory tables. A file is one row, and each kind of object has a table of files.

use super::facts::{KindFacts, attributes_in};
use super::listing::Listing;
use super::qid::{QidParts, ROOT};
use super::server::Server;
use super::verbs::Verb;
use crate::access::privacy::{Guests, Reader, Readers};
use blixard_engine_state::attr_table::AttributeDoc;
use blixard_engine_state::{Command, ObjectKind, Permission, State};
use blixard_fs_tree::{Behaviour, Caller, Handle, OpenMode, QidPath};
use blixard_text::Refusal;
use blixard_text::attrs::{Attr, AttrLine};
use blixard_util::clock::HybridTime;
use futures::future::BoxFuture;
use std::sync::Arc;

/// The tables of a whole tree.
pub(crate) struct Layout {
    /// The files of the root directory.
    pub(crate) files: &'static [FileDef],
    /// The kinds of object, in listing order.
    pub(crate) kinds: &'static [&'static KindTable],
}

impl Layout {
    pub(crate) fn kind(&self, number: u8) -> Option<&'static KindTable> {
        self.kinds.iter().copied().find(|kind| kind.number == number)
    }

    /// The kinds whose directories are in the directory of the kind `parent`, or with `None` in the root.
    pub(crate) fn kinds_in(&self, parent: Option<u8>) -> impl Iterator<Item = &'static KindTable> {
        self.kinds.iter().copied().filter(move |kind| kind.parent == parent)
    }

    /// The path of a kind's directory from the root.
    pub(crate) fn path_of(&self, kind: &KindTable) -> String {
        let parent = kind.parent.and_then(|parent| self.kind(parent));
        parent.map_or_else(|| kind.name.to_owned(), |parent| format!("{}/{}", parent.name, kind.name))
    }

    /// The row of a file, whether or not its object exists. `None` for a directory or a link.
    pub(crate) fn file(&self, parts: QidParts) -> Option<&'static FileDef> {
        let files = match self.kind(parts.kind) {
            _ if parts.kind == ROOT => self.files,
            None => return None,
            Some(kind) if parts.object == 0 => kind.files,
            Some(kind) => kind.subdirectory_at(parts).map_or(kind.object_files, |directory| directory.files_at(parts)),
        };
        files.iter().find(|file| file.number == parts.file)
    }

    /// The guests that have a file, or a subdirectory of an object.
    pub(crate) fn guests_of(&self, parts: QidParts) -> Guests {
        if let Some(file) = self.file(parts) {
            return file.readers.guests;
        }
        let directory = self.kind(parts.kind).and_then(|kind| kind.subdirectory_at(parts));
        directory.map_or(Guests::None, |directory| directory.guests)
    }

    /// Every directory, in listing order.
    pub(crate) fn directories(&self) -> Vec<Directory> {
        let mut all = vec![Directory { path: String::new(), owner: None, files: self.files }];
        for kind in self.kinds {
            let path = format!("/{}", self.path_of(kind));
            let object = format!("{path}/{}", if kind.numbered { "ID" } else { "NAME" });
            let owner = Some(kind.number);
            all.push(Directory { path, owner: None, files: kind.files });
            all.push(Directory { path: object.clone(), owner, files: kind.object_files });
            for subdirectory in kind.subdirectories {
                let path = format!("{object}/{}", subdirectory.name);
                let member = format!("{path}/{}", subdirectory.member_label);
                all.push(Directory { path, owner, files: subdirectory.files });
                all.push(Directory { path: member, owner, files: subdirectory.member_files });
            }
        }
        all
    }
}

/// A directory, as the documentation shows it.
pub(crate) struct Directory {
    /// The path with placeholders, such as `/vms/ID`. It is empty for the root.
    pub(crate) path: String,
    /// The kind of the object that the files belong to; `None` if they belong to the cluster.
    pub(crate) owner: Option<u8>,
    pub(crate) files: &'static [FileDef],
}

/// One row of a directory's table. [`row`](super::row) has its constructors.
pub(crate) struct FileDef {
    /// The file's number in qid paths. It must never change or be reused.
    pub(crate) number: u8,
    pub(crate) name: &'static str,
    pub(crate) content: FileContent,
    /// What frontends and clients must know to read and write it.
    pub(crate) behaviour: Behaviour,
    /// Who may read it while the cluster is private, and which guests have it.
    pub(crate) readers: Readers,
    /// A one-line description for the README and the reference.
    pub(crate) help: &'static str,
}

impl FileDef {
    /// The file type that clients see.
    pub(crate) fn kind(&self) -> blixard_fs_tree::FileKind {
        match self.content {
            FileContent::Blob(_) => blixard_fs_tree::FileKind::File,
            FileContent::WriteOnly(_) => blixard_fs_tree::FileKind::Stream,
            FileContent::New(_)
            | FileContent::Call(_)
            | FileContent::Stream(..)
            | FileContent::AdminOnly(..)
            | FileContent::Restricted(_)
            | FileContent::Export(_) => blixard_fs_tree::FileKind::Stream,
            FileContent::Text(_)
            | FileContent::Listing(_)
            | FileContent::Live(_)
            | FileContent::NodeLocal(_)
            | FileContent::Ctl(_)
            | FileContent::LiveCtl(..)
            | FileContent::Replaceable(_) => blixard_fs_tree::FileKind::File,
        }
    }

    pub(crate) const fn behaves_as(self, behaviour: Behaviour) -> FileDef {
        FileDef { behaviour, ..self }
    }

    pub(crate) const fn read_by(self, readers: Readers) -> FileDef {
        FileDef { readers, ..self }
    }

    pub(crate) const fn and_guests(self) -> FileDef {
        FileDef { readers: self.readers.and_guests(), ..self }
    }

    /// The right needed to read the file even if the cluster is not private; `None` if it is enough to see it. Nodes
    /// may read all files.
    pub(crate) fn read_right(&self) -> Option<Permission> {
        match self.content {
            FileContent::AdminOnly(..) => Some(Permission::Administer),
            FileContent::Restricted(_) | FileContent::Export(_) | FileContent::Blob(_) => Some(Permission::Control),
            _ => None,
        }
    }

    /// The right needed to write the file; `None` if it is read-only.
    pub(crate) fn write_right(&self, in_object: bool) -> Option<Permission> {
        match &self.content {
            FileContent::Text(_) | FileContent::Listing(_) | FileContent::Live(_) | FileContent::NodeLocal(_) => None,
            FileContent::AdminOnly(_, false) | FileContent::Blob(BlobFile { truncate: None, .. }) => None,
            FileContent::Export(_) => None,
            FileContent::Restricted(_) => Some(Permission::Control),
            FileContent::AdminOnly(_, true) => Some(Permission::Administer),
            FileContent::Ctl(_) | FileContent::Call(_) if in_object => Some(Permission::Use),
            FileContent::Ctl(_) | FileContent::Call(_) => Some(Permission::Administer),
            FileContent::LiveCtl(..) => Some(Permission::Create),
            FileContent::Replaceable(file) => Some(file.right),
            FileContent::New(file) => Some(file.right),
            FileContent::Blob(_) | FileContent::WriteOnly(_) => Some(Permission::Control),
            FileContent::Stream(_, right) => *right,
        }
    }
}

pub(crate) struct CallFile {
    pub(crate) verbs: &'static [Verb],
    /// Completes a line where a default differs from that of `ctl`.
    pub(crate) add_defaults: fn(&mut Vec<Attr>),
    /// Some verbs have work that goes on after their commit, so the cluster must record each write's outcome.
    pub(crate) is_recorded: bool,
    /// Whether the reply to these lines repeats the risks that the object already had.
    pub(crate) repeats_risks: fn(&State, &[AttrLine]) -> bool,
}

impl CallFile {
    pub(crate) const fn of(verbs: &'static [Verb]) -> CallFile {
        CallFile { verbs, add_defaults: |_| (), is_recorded: true, repeats_risks: |_, _| false }
    }

    /// For verbs that are done with their commit.
    pub(crate) const fn immediate(verbs: &'static [Verb]) -> CallFile {
        CallFile { is_recorded: false, ..CallFile::of(verbs) }
    }

    pub(crate) const fn numbered(&'static self, number: u8) -> FileDef {
        let help = "write a verb of ctl, then read its warnings and its outcome";
        let readers = Readers::ANYONE;
        FileDef { number, name: "call", content: FileContent::Call(self), behaviour: Behaviour::CALL, readers, help }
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
    /// Like `Live`, and operators may write verbs to it.
    LiveCtl(RenderFn, &'static [Verb]),
    /// Like `Ctl`, but reads after a write return its outcome.
    Call(&'static CallFile),
    /// A text that can be read, replaced as a whole or appended to.
    Replaceable(&'static ReplaceableFile),
    /// A seekable file with its own handle, for users who may control the object. Nodes may read it.
    Blob(&'static BlobFile),
    /// A clone file: write attributes, read the new ids.
    New(&'static CloneFile),
    /// A file that blocks, replies to writes or never ends, with the right needed to write it (`None` if read-only).
    Stream(OpenFn, Option<Permission>),
    /// A stream that users who may control the object can read and write. Nodes can read it.
    Restricted(OpenFn),
    /// Like `Restricted`, but read-only.
    Export(OpenFn),
    /// A stream for admins and nodes only. The flag makes it writable.
    AdminOnly(OpenFn, bool),
    /// A stream that users who may control the object can write, and that nobody can read.
    WriteOnly(OpenFn),
}

pub(crate) type RenderFn = fn(&RequestContext<'_>) -> Result<String, Refusal>;

pub(crate) type OpenFn = fn(&RequestContext<'_>, OpenMode) -> Result<Arc<dyn Handle>, Refusal>;

/// The definition of a text file that is replaced as a whole.
pub(crate) struct ReplaceableFile {
    /// The right needed to write it.
    pub(crate) right: Permission,
    /// Its path from the root, for messages.
    pub(crate) path: &'static str,
    pub(crate) text: fn(&State) -> String,
    /// Rewrites the text of a write to the form that the command stores, or refuses it.
    pub(crate) normalize: fn(&str) -> Result<String, Refusal>,
    /// Builds the command for a write. The flag is true for an append.
    pub(crate) command: fn(String, bool) -> Command,
}

/// The operations of a [`FileContent::Blob`].
pub(crate) struct BlobFile {
    pub(crate) open: OpenFn,
    pub(crate) size: fn(&RequestContext<'_>) -> u64,
    /// Called for truncate(2) by a user who may write the file. `None` makes the file read-only.
    pub(crate) truncate: Option<fn(&RequestContext<'_>, u64)>,
}

/// The definition of a kind's `new` file.
pub(crate) struct CloneFile {
    /// The right needed to write it.
    pub(crate) right: Permission,
    /// Parses a line of attributes into a command. The open mode matters, because a client that reads the id back may
    /// go on to send input.
    pub(crate) command: fn(&RequestContext<'_>, &[Attr], OpenMode) -> Result<Command, Refusal>,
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
    /// The file that the caller has named, for the record of an error.
    pub(crate) file: QidPath,
}

impl<'a> RequestContext<'a> {
    pub(super) fn new(server: &'a Server, state: &'a Arc<State>, caller: &'a Caller, parts: QidParts) -> Self {
        let object = if parts.is_in_object() { parts.object } else { 0 };
        RequestContext { server, state, caller, object, member: parts.member, file: parts.pack() }
    }

    pub(crate) fn reader(&self) -> Reader<'a> {
        Reader::of(self.state, self.caller)
    }
}

/// The table of one kind of object, and of its directory.
pub(crate) struct KindTable {
    /// The kind's number in qid paths, from [`kind`](super::qid::kind).
    pub(crate) number: u8,
    pub(crate) name: &'static str,
    pub(crate) facts: KindFacts,
    /// The number of the kind whose directory contains this one; `None` for the root.
    pub(crate) parent: Option<u8>,
    /// The files in the kind's directory.
    pub(crate) files: &'static [FileDef],
    /// The files of each object.
    pub(crate) object_files: &'static [FileDef],
    /// The directories inside each object, ordered by number.
    pub(crate) subdirectories: &'static [&'static Subdirectory],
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

impl KindTable {
    /// A directory in the root that has only files. They count as changed whenever an object of `entity` changes.
    pub(crate) const fn without_objects(
        number: u8,
        name: &'static str,
        files: &'static [FileDef],
        entity: ObjectKind,
    ) -> KindTable {
        KindTable {
            number,
            name,
            facts: KindFacts::of(name),
            parent: None,
            files,
            object_files: &[],
            subdirectories: &[],
            numbered: false,
            find: |_, _| None,
            object: |_, _| None,
            after: |_, _| Box::new(std::iter::empty()),
            linked_after: |_, _| Box::new(std::iter::empty()),
            entity,
            delete: |_, _| None,
        }
    }

    /// The attributes of its clone file.
    pub(crate) fn attributes(&self) -> Vec<AttributeDoc> {
        if let Some(attributes) = self.facts.attributes {
            return attributes();
        }
        self.clone_file().map(|new| attributes_in(&(new.usage)(&State::new()))).unwrap_or_default()
    }

    pub(crate) fn clone_file(&self) -> Option<&'static CloneFile> {
        self.files.iter().find_map(|file| if let FileContent::New(new) = file.content { Some(new) } else { None })
    }

    /// The verbs of an object's ctl file.
    pub(crate) fn verbs(&self) -> impl Iterator<Item = &'static Verb> {
        self.object_files.iter().flat_map(|file| match file.content {
            FileContent::Ctl(verbs) => verbs,
            _ => &[],
        })
    }

    /// The subdirectory that a qid path of this kind refers to or lies in.
    pub(super) fn subdirectory_at(&self, parts: QidParts) -> Option<&'static Subdirectory> {
        self.subdirectories.iter().copied().filter(|_| parts.object != 0).find(|directory| {
            let mut files = directory.files.iter().chain(directory.member_files);
            directory.number == parts.file || files.any(|file| file.number == parts.file)
        })
    }
}

/// The table of a directory inside an object, such as `vms/ID/exec`. It has fixed files and a changing set of members.
/// A member is a directory with fixed files of its own. All these files share one range of numbers with the files of
/// the object.
pub(crate) struct Subdirectory {
    /// Its file number, which its members' directories have too.
    pub(crate) number: u8,
    pub(crate) name: &'static str,
    pub(crate) guests: Guests,
    pub(crate) files: &'static [FileDef],
    /// The placeholder for a member's name in the README.
    pub(crate) member_label: &'static str,
    pub(crate) member_files: &'static [FileDef],
    /// The numbers and names of the members that the caller sees, ordered by number.
    pub(crate) members: fn(&MemberScope<'_>) -> Vec<(u64, String)>,
    /// Asks another node for the same, if only that one knows the members. `find` then takes any name on trust.
    pub(crate) remote_members: fn(&RequestContext<'_>) -> Option<RemoteMembers>,
    /// The number of the member with this name.
    pub(crate) find: fn(&MemberScope<'_>, &str) -> Option<u64>,
    /// The name of the member with this number, if the caller sees it.
    pub(crate) member_name: fn(&MemberScope<'_>, u64) -> Option<String>,
    /// Builds the command for rmdir of a member, from the object's id and the member's name.
    pub(crate) delete: Option<fn(u64, String) -> Command>,
}

pub(crate) type RemoteMembers = BoxFuture<'static, Result<Vec<(u64, String)>, Refusal>>;

impl Subdirectory {
    /// The files of the subdirectory or of a member, whichever `parts` lies in.
    pub(super) fn files_at(&self, parts: QidParts) -> &'static [FileDef] {
        if parts.member == 0 { self.files } else { self.member_files }
    }
}

/// The context of a member lookup.
pub(crate) struct MemberScope<'a> {
    pub(crate) server: &'a Server,
    pub(crate) state: &'a State,
    pub(crate) caller: &'a Caller,
    pub(crate) object: u64,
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
