//! The tree itself: walk, stat, readdir, open and remove, all of them derived from the tables.

use super::handles::{CtlHandle, Guarded, NewHandle, Open, TextHandle, WholeHandle};
use super::on_close::Late;
use super::qid::{LINK, Parts, ROOT};
use super::subdirectories::{self, Subdirectory};
use super::table::{Asked, Content, File, Kind as ObjectKind, Object};
use super::text_cache::Texts;
use super::tree::{
    Answer, BY_A_NODE, Caller, Creation, Credential, DirEntry, Handle, Identity, Kind, OpenMode, Opened, Place, Stat,
    Tree, gone,
};
use crate::engine::agent::ImageStore;
use crate::engine::state::{About, By, NOBODY, NodeId, Operation, State, Touched};
use crate::engine::{Engine, LocalHost};
use crate::fs::access::confinement;
use crate::fs::access::confinement::{about, check_seen, sees};
use crate::fs::access::open_quota::{Counted, OpenFiles};
use crate::fs::access::sessions::Sessions;
use crate::fs::errors::Errors;
use crate::fs::forward;
use crate::fs::forward::peer_pool::Lines;
use crate::fs::jobs::explain::Explained;
use crate::fs::root::{FILES as ROOT_FILES, KINDS};
use crate::fs::vms::exec::ExecSessions;
use crate::fs::vms::userdata::Drafts;
use crate::text::{Code, Refusal, attrs::shown};
use crate::util::clock::HybridTime;
use bytes::Bytes;
use std::hash::{DefaultHasher, Hasher};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

/// The longest name on a path, in bytes, as Linux has it (NAME_MAX).
const NAME_BYTES_MAX: usize = 255;

/// The tree over an engine and the host that it runs on. A clone is the same one.
#[derive(Clone)]
pub struct Server(Arc<Shared>);

struct Shared {
    engine: Engine,
    host: Arc<dyn LocalHost>,
    node: NodeId,
    identity: PathBuf,
    errors: Errors,
    explained: Explained,
    open_files: OpenFiles,
    lines: Lines,
    texts: Texts,
    sessions: Arc<Sessions>,
    late: Late,
    image_store: OnceLock<Arc<ImageStore>>,
    exec_sessions: ExecSessions,
    userdata: Drafts,
}

/// A version of as many bits as a qid has for it.
fn version(of: u64) -> u32 {
    u32::try_from(of & u64::from(u32::MAX)).unwrap_or(0)
}

/// What is known of a place without looking into it: of a file also which one it is, and of which object.
type Outside = (Stat, Option<(&'static File, u64)>);

/// What is at a place.
pub(crate) enum At {
    Root,
    /// A kind's directory.
    Folder(&'static ObjectKind),
    /// An object's directory.
    Object(&'static ObjectKind, Object),
    /// A subdirectory of an object; with a name, the directory of one of its members.
    Subdirectory(&'static Subdirectory, Object, Option<String>),
    /// The link with an object's name.
    Link(Object),
    /// A file of a kind's directory.
    Own(&'static ObjectKind, &'static File),
    /// A file of the root, or of the object with this number.
    File(&'static File, u64, Option<Object>),
}

impl Server {
    /// The tree that this node serves.
    ///
    /// `identity` is the node's, with which other nodes are asked for what they alone know.
    pub fn new(engine: Engine, host: Arc<dyn LocalHost>, node: NodeId, identity: PathBuf) -> Server {
        Server(Arc::new(Shared {
            engine,
            identity,
            host,
            node,
            errors: Errors::default(),
            explained: Explained::default(),
            open_files: OpenFiles::default(),
            lines: Lines::default(),
            texts: Texts::default(),
            sessions: Arc::default(),
            late: Late::default(),
            image_store: OnceLock::new(),
            exec_sessions: ExecSessions::new(),
            userdata: Drafts::default(),
        }))
    }

    /// Connects `images/NAME/data` to this node's store. Only the first call has an effect.
    pub fn set_image_store(&self, store: Arc<ImageStore>) {
        self.0.image_store.get_or_init(|| store);
    }

    pub(crate) fn image_store(&self) -> Option<&Arc<ImageStore>> {
        self.0.image_store.get()
    }

    /// True once open files are dropped because the node stops, not because their users closed them.
    pub(crate) fn is_shutting_down(&self) -> bool {
        self.0.late.has_ended()
    }

    /// The connections to other nodes.
    pub(crate) fn lines(&self) -> &Lines {
        &self.0.lines
    }

    /// The exec sessions of the VMs on this node.
    pub(crate) fn exec_sessions(&self) -> &ExecSessions {
        &self.0.exec_sessions
    }

    /// The file of the node's identity.
    pub(crate) fn identity(&self) -> &Path {
        &self.0.identity
    }

    pub(crate) fn engine(&self) -> &Engine {
        &self.0.engine
    }

    pub(crate) fn host(&self) -> &dyn LocalHost {
        &*self.0.host
    }

    /// Who is connected; the 9P server is told of it.
    pub fn sessions(&self) -> &Arc<Sessions> {
        &self.0.sessions
    }

    /// Carries out what follows from closes, until `stop`.
    pub async fn run_late(&self, stop: tokio_util::sync::CancellationToken) {
        tokio::join!(self.0.late.run(&self.0.engine, stop.clone()), self.0.userdata.run(self, stop));
    }

    /// The node goes down: that what is open is let go from here on is nobody's close.
    pub fn end_late(&self) {
        self.0.late.end();
    }

    pub(crate) fn userdata(&self) -> &Drafts {
        &self.0.userdata
    }

    /// Submits what follows from a close, as soon as that can be.
    pub(crate) fn submit_later(&self, by: By, command: crate::engine::state::Command) {
        self.0.late.push(by, command);
    }

    pub(crate) fn node(&self) -> NodeId {
        self.0.node
    }

    pub(crate) fn state(&self) -> Arc<State> {
        self.0.engine.state()
    }

    /// The time by which `in an hour` is meant: while nothing is written the state's own stands still.
    pub(crate) fn now(&self) -> Result<HybridTime, Refusal> {
        let now = self.engine().time().map_err(|error| Refusal::again(error.to_string()))?;
        // By the cluster's time, if this machine's clock is behind it.
        Ok(now.max(self.state().now()))
    }

    /// A user is no more.
    pub(crate) fn forget_errors(&self, user: &str) {
        self.0.errors.forget(user);
        self.0.explained.forget(user);
    }

    /// The texts last made.
    pub(crate) fn texts(&self) -> &Texts {
        &self.0.texts
    }

    /// What each user was answered last in `jobs/ctl`.
    pub(crate) fn explained(&self) -> &Explained {
        &self.0.explained
    }

    pub(crate) fn errors_of(&self, who: &Caller) -> String {
        self.0.errors.of(who)
    }

    pub(crate) fn note_for(&self, who: &Caller, refusal: &Refusal) {
        let now =
            self.engine().time().inspect_err(|error| tracing::warn!(%error, "a refusal is kept without its time"));
        self.0.errors.note(who, refusal, now.ok().map(|now| now.millis()));
    }

    /// What is at a place, for this caller.
    pub(crate) fn at(&self, state: &State, who: &Caller, place: Place) -> Result<At, Refusal> {
        check_seen(state, who, place)?;
        let parts = Parts::of(place);
        let file_of = |files: &'static [File]| files.iter().find(|f| f.number == parts.file).ok_or_else(gone);
        if parts.kind == ROOT {
            return match parts.file {
                0 => Ok(At::Root),
                _ => Ok(At::File(file_of(ROOT_FILES)?, 0, None)),
            };
        }
        let kind = *KINDS.iter().find(|k| k.number == parts.kind).ok_or_else(gone)?;
        if parts.object == 0 {
            return match parts.file {
                0 => Ok(At::Folder(kind)),
                _ => Ok(At::Own(kind, file_of(kind.files)?)),
            };
        }
        let object = (kind.object)(state, parts.object).ok_or_else(gone)?;
        if let Some(directory) = subdirectories::containing(parts) {
            return directory.at(self, state, who, parts, object);
        }
        match parts.file {
            0 => Ok(At::Object(kind, object)),
            LINK if kind.numbered && object.name.is_some() => Ok(At::Link(object)),
            LINK => Err(gone()),
            _ => Ok(At::File(file_of(kind.object_files)?, parts.object, Some(object))),
        }
    }

    fn asked<'a>(&'a self, state: &'a Arc<State>, who: &'a Caller, object: u64) -> Asked<'a> {
        Asked { server: self, state, who, object, member: 0 }
    }

    /// The right that writing a file needs; None: nobody can.
    fn write_right(file: &File, in_object: bool) -> Option<Operation> {
        match &file.content {
            Content::Text(_) | Content::All(_) | Content::Live(_) | Content::Owned(_) => None,
            Content::Private(_, false) => None,
            Content::Kept(_) => Some(Operation::Control),
            Content::Private(_, true) => Some(Operation::Administer),
            Content::Ctl(_) if in_object => Some(Operation::Control),
            Content::Ctl(_) => Some(Operation::Administer),
            Content::Whole(whole) => Some(whole.right),
            Content::New(maker) => Some(maker.right),
            Content::Blob(_) => Some(Operation::Control),
            Content::Stream(_, right) => *right,
        }
    }

    /// May the caller write the file at this place? What has no owner is the cluster's: only admins change it.
    fn may_write(&self, state: &State, who: &Caller, file: &File, place: Place) -> bool {
        let in_object = !matches!(Parts::of(place), Parts { kind: ROOT, .. } | Parts { object: 0, .. });
        if matches!(file.content, Content::Private(_, true)) {
            return Server::may_read(state, who, file, place);
        }
        Server::write_right(file, in_object).is_some_and(|right| state.may(&who.user, about(place), right))
    }

    /// May the caller read it? Who sees a file may, unless it is for fewer, and nodes.
    fn may_read(state: &State, who: &Caller, file: &File, place: Place) -> bool {
        let right = match file.content {
            Content::Private(..) => Operation::Administer,
            Content::Kept(_) => Operation::Control,
            Content::Blob(_) => Operation::Control,
            _ => return true,
        };
        is_node(who) || state.may(&who.user, about(place), right)
    }

    /// What the caller may do with a file.
    fn mode(&self, state: &State, who: &Caller, file: &File, place: Place) -> u32 {
        let read = if Server::may_read(state, who, file, place) { 0o444 } else { 0 };
        read | if self.may_write(state, who, file, place) { 0o222 } else { 0 }
    }

    fn uid_of(state: &State, user: Option<&str>) -> u32 {
        // The cluster's own objects are shown as root's.
        user.and_then(|name| state.user_named(name)).and_then(|u| u.uid).unwrap_or(0)
    }

    /// What stat tells of a place but for what is in it.
    fn outside(&self, state: &State, who: &Caller, place: Place) -> Result<Outside, Refusal> {
        let base = Stat {
            place,
            kind: Kind::Directory,
            mode: 0o555,
            size: 0,
            version: version(state.seq()),
            mtime_ms: state.now().millis(),
            owner: "root".to_owned(),
            owner_uid: 0,
            group_gid: 0,
            nlink: 2,
            lasting: true,
        };
        let touched =
            |last: Touched, base: Stat| Stat { version: version(last.seq), mtime_ms: last.at.millis(), ..base };
        let of = |object: &Object, base: Stat| Stat {
            version: version(object.changed_seq),
            mtime_ms: object.changed.millis(),
            owner: object.owner.clone().unwrap_or_else(|| "root".to_owned()),
            owner_uid: Server::uid_of(state, object.owner.as_deref()),
            ..base
        };
        Ok(match self.at(state, who, place)? {
            At::Root => {
                let below = KINDS.iter().filter(|kind| kind.within.is_none());
                let kinds = below.filter(|k| sees(state, &who.user, Parts::new(k.number, 0, 0).pack())).count();
                (Stat { nlink: 2 + u32::try_from(kinds).unwrap_or(0), ..base }, None)
            }
            At::Folder(kind) => {
                let seen = state.within(&who.user).map(|within| confinement::touched(state, within));
                (touched(seen.unwrap_or(state.directory(kind.entity).members), base), None)
            }
            At::Own(kind, file) => {
                let mode = self.mode(state, who, file, place);
                (touched(state.directory(kind.entity).objects, Stat { mode, ..base }), Some((file, 0)))
            }
            // Numbers are never used again, names are.
            At::Object(kind, object) => {
                let nlink = 2 + u32::try_from(subdirectories::of_kind(kind.number).count()).unwrap_or(0);
                (Stat { lasting: kind.numbered, nlink, ..of(&object, base) }, None)
            }
            At::Subdirectory(_, object, member) => (Stat { lasting: member.is_none(), ..of(&object, base) }, None),
            At::Link(object) => {
                let size = Parts::of(place).object.to_string().len() as u64;
                (Stat { kind: Kind::Link, mode: 0o777, size, nlink: 1, lasting: false, ..of(&object, base) }, None)
            }
            At::File(file, id, object) => {
                let mode = self.mode(state, who, file, place);
                // It is asked of another node, or a text of this one, as the object moves.
                let lasting = !matches!(file.content, Content::Owned(_));
                let stat = Stat { mode, lasting, ..base };
                let dated = match &object {
                    Some(object) => of(object, stat),
                    None => stat,
                };
                (dated, Some((file, id)))
            }
        })
    }

    /// What stat tells of a file from its content. What nothing dates has the content's hash for its version.
    fn file_stat(&self, asked: &Asked<'_>, place: Place, file: &'static File, dated: Stat) -> Result<Stat, Refusal> {
        let finite = |text: &Bytes| (Kind::File, text.len() as u64);
        let ((kind, size), version) = match &file.content {
            Content::New(_) | Content::Stream(..) | Content::Private(..) | Content::Kept(_) => {
                ((Kind::Stream, 0), dated.version)
            }
            Content::Blob(blob) => ((Kind::File, (blob.size)(asked)), dated.version),
            Content::Owned(_) if forward::is_elsewhere(asked) => ((Kind::Stream, 0), dated.version),
            // `ls -l` is not to wait until a hundred thousand objects are written out, and then thrown away.
            Content::All(listing) if listing.is_long(asked.state) => ((Kind::File, 0), dated.version),
            Content::Text(_) | Content::All(_) | Content::Ctl(_) => {
                (finite(&self.text_of(asked, place, file)?), dated.version)
            }
            Content::Live(_) | Content::Owned(_) | Content::Whole(_) => {
                let text = self.text_of(asked, place, file)?;
                let mut hasher = DefaultHasher::new();
                hasher.write(&text);
                (finite(&text), version(hasher.finish()))
            }
        };
        Ok(Stat { kind, size, version, nlink: 1, ..dated })
    }
}

impl Server {
    fn open_file(
        &self,
        asked: &Asked<'_>,
        place: Place,
        file: &'static File,
        how: OpenMode,
    ) -> Result<Opened, Refusal> {
        let (open, counted) = (Open::of(asked), self.count_open(asked)?.map(Arc::new));
        if let Content::Owned(_) = file.content
            && let Some(handle) = forward::of_vm(asked, file.name, how, forward::ANSWERS_WITHIN)?
        {
            let handle =
                Arc::new(Guarded { handle, open, file, place, how, _counted: counted, refused: Arc::default() });
            return Ok(Opened { handle, stream: true, commands: false });
        }
        let text = || TextHandle::new(open.clone(), place, file, asked.state.clone(), counted.clone());
        let handle: Arc<dyn Handle> = match &file.content {
            Content::Text(_) | Content::All(_) | Content::Live(_) | Content::Owned(_) => Arc::new(text()),
            Content::Blob(blob) => (blob.open)(asked, how)?,
            Content::Ctl(verbs) => Arc::new(CtlHandle::new(text(), verbs)),
            Content::Whole(whole) => Arc::new(WholeHandle::new(text(), whole, how)),
            Content::New(maker) => Arc::new(NewHandle::new(open.clone(), maker, how)),
            Content::Stream(stream, _) | Content::Private(stream, _) | Content::Kept(stream) => stream(asked, how)?,
        };
        // cp(1) seeks over the holes of a sparse file.
        let stream = file.kind() == Kind::Stream && !(how.write && matches!(file.content, Content::Kept(_)));
        let commands = matches!(file.content, Content::New(_) | Content::Ctl(_) | Content::Whole(_));
        let handle = Arc::new(Guarded { handle, open, file, place, how, _counted: counted, refused: Arc::default() });
        Ok(Opened { handle, stream, commands })
    }

    /// Admins are not counted.
    fn count_open(&self, asked: &Asked<'_>) -> Result<Option<Counted>, Refusal> {
        if asked.state.may(&asked.who.user, About::Cluster, Operation::Administer) {
            return Ok(None);
        }
        let counted = self.0.open_files.count(asked.who);
        counted.map(Some).inspect_err(|refusal| self.note_for(asked.who, refusal))
    }

    /// May the caller write what is there now?
    pub(super) fn check_right(&self, who: &Caller, place: Place) -> Result<(), Refusal> {
        let state = self.state();
        let checked = match self.at(&state, who, place) {
            Ok(At::Own(_, file) | At::File(file, ..)) => return self.check_write(&state, who, file, place),
            Ok(_) => Err(Refusal::new(Code::IsDirectory, "invalid write: this is a directory")),
            Err(refusal) => Err(refusal),
        };
        checked.inspect_err(|refusal| self.note_for(who, refusal))
    }

    /// Is what was opened still there for the caller, and may they still read it?
    pub(super) fn check_sight(&self, who: &Caller, file: &File, place: Place) -> Result<(), Refusal> {
        let state = self.state();
        check_seen(&state, who, place)?;
        self.check_read(&state, who, file, place)
    }

    fn check_open(&self, state: &State, who: &Caller, file: &File, place: Place, how: OpenMode) -> Result<(), Refusal> {
        if how.read {
            self.check_read(state, who, file, place)?;
        }
        if how.write { self.check_write(state, who, file, place) } else { Ok(()) }
    }

    fn check_read(&self, state: &State, who: &Caller, file: &File, place: Place) -> Result<(), Refusal> {
        if Server::may_read(state, who, file, place) {
            return Ok(());
        }
        let sentence = match file.content {
            Content::Kept(_) | Content::Blob(_) => format!(
                "no permission to read '{}': it is for whoever may control this, and user '{}' may not (see /me)",
                file.name, who.user
            ),
            _ => format!(
                "no permission to read '{}': it is for admins and nodes, and user '{}' is none (see /me)",
                file.name, who.user
            ),
        };
        let refusal = Refusal::denied(sentence);
        self.note_for(who, &refusal);
        Err(refusal)
    }

    fn check_write(&self, state: &State, who: &Caller, file: &File, place: Place) -> Result<(), Refusal> {
        if self.may_write(state, who, file, place) {
            return Ok(());
        }
        let sentence = match &file.content {
            Content::Text(_)
            | Content::All(_)
            | Content::Live(_)
            | Content::Owned(_)
            | Content::Private(_, false)
            | Content::Stream(_, None) => {
                format!("no permission: '{}' is only read", file.name)
            }
            _ => format!("no permission to write '{}': user '{}' has no right to (see /me)", file.name, who.user),
        };
        let refusal = Refusal::denied(sentence);
        self.note_for(who, &refusal);
        Err(refusal)
    }
}

/// Is it another node that asks for itself?
pub(crate) fn is_node(who: &Caller) -> bool {
    who.authenticated_by == BY_A_NODE && who.user == NOBODY
}

impl Tree for Server {
    fn caller(&self, credential: &Credential, authenticated_by: &'static str, dialect: &'static str) -> Caller {
        let state = self.state();
        let (uid, user) = match credential {
            Credential::Uid(uid) => (Some(*uid), state.user_with_uid(*uid)),
            Credential::Certificate { name, serial, issued_ms } => {
                let admitted = state.admits(name, serial, *issued_ms).is_ok();
                (None, state.user_named(name).filter(|_| admitted))
            }
            // A member's word for who is asking there: nodes trust each other with everything.
            Credential::Node { name, number, user } => {
                (None, state.user_named(user).filter(|_| state.node_certified(name, *number).is_some()))
            }
            Credential::Unknown => (None, None),
        };
        let user = user.map_or(NOBODY, |u| u.name.as_str()).to_owned();
        Caller { uid, user, authenticated_by, dialect, from: String::new() }
    }

    fn admit(&self, credential: &Credential) -> Result<(), Refusal> {
        match credential {
            Credential::Certificate { name, serial, issued_ms } => self.state().admits(name, serial, *issued_ms),
            Credential::Node { name, number, .. } if self.state().node_certified(name, *number).is_none() => {
                Err(Refusal::denied(format!("no permission: node '{name}' is not in this cluster, or not any more")))
            }
            Credential::Uid(_) | Credential::Node { .. } | Credential::Unknown => Ok(()),
        }
    }

    fn walk(&self, who: &Caller, dir: Place, name: &str) -> Result<Place, Refusal> {
        let (state, parts) = (self.state(), Parts::of(dir));
        if name == ".." {
            return Ok(Server::parent(parts));
        }
        if name.len() > NAME_BYTES_MAX {
            return Err(Refusal::new(
                Code::NameTooLong,
                format!("the name '{}' is too long: {NAME_BYTES_MAX} bytes are the most", shown(name)),
            ));
        }
        let at = self.at(&state, who, dir)?;
        let found = self.walk_in(&state, who, &at, parts, name)?;
        if sees(&state, &who.user, found) { Ok(found) } else { Err(Server::not_found(name, &[])) }
    }

    fn name(&self, who: &Caller, place: Place) -> Result<String, Refusal> {
        let state = self.state();
        Ok(match self.at(&state, who, place)? {
            At::Root => "/".to_owned(),
            At::Folder(kind) => kind.name.to_owned(),
            At::Own(_, file) | At::File(file, ..) => file.name.to_owned(),
            At::Subdirectory(directory, _, member) => member.unwrap_or_else(|| directory.name.to_owned()),
            At::Object(kind, _) if kind.numbered => Parts::of(place).object.to_string(),
            At::Object(_, object) | At::Link(object) => object.name.ok_or_else(gone)?,
        })
    }

    fn stat(&self, who: &Caller, place: Place) -> Result<Stat, Refusal> {
        let state = self.state();
        match self.outside(&state, who, place)? {
            (stat, None) => Ok(stat),
            (stat, Some((file, object))) => self.file_stat(&self.asked(&state, who, object), place, file, stat),
        }
    }

    fn identity(&self, who: &Caller, place: Place) -> Result<Identity, Refusal> {
        let state = self.state();
        match self.outside(&state, who, place)? {
            (stat, Some((file, object)))
                if matches!(file.content, Content::Live(_) | Content::Owned(_) | Content::Whole(_)) =>
            {
                let stat = self.file_stat(&self.asked(&state, who, object), place, file, stat)?;
                Ok(Identity::of(&stat))
            }
            (stat, Some((file, _))) => Ok(Identity { kind: file.kind(), ..Identity::of(&stat) }),
            (stat, None) => Ok(Identity::of(&stat)),
        }
    }

    fn readdir(
        &self,
        who: &Caller,
        dir: Place,
        after: u64,
        visit: &mut dyn FnMut(DirEntry) -> bool,
    ) -> Result<(), Refusal> {
        let state = self.state();
        match self.at(&state, who, dir)? {
            At::Root => {
                let seen = |entry: &DirEntry| sees(&state, &who.user, entry.place);
                Server::visit_root(after, &mut |entry| !seen(&entry) || visit(entry));
            }
            At::Folder(kind) => match state.within(&who.user) {
                Some(within) => confinement::visit_vms(&state, within, after, visit),
                None => Server::visit_folder(&state, kind, after, visit),
            },
            At::Object(kind, _) => {
                if Server::visit_files(kind.object_files, Parts::of(dir), after, visit) {
                    subdirectories::visit_all(Parts::of(dir), after, visit);
                }
            }
            At::Subdirectory(directory, ..) => directory.visit(self, &state, who, Parts::of(dir), after, visit),
            At::Link(_) | At::File(..) | At::Own(..) => {
                return Err(Refusal::new(Code::NotDirectory, "invalid path: this is not a directory"));
            }
        }
        Ok(())
    }

    fn readlink(&self, who: &Caller, place: Place) -> Result<String, Refusal> {
        match self.at(&self.state(), who, place)? {
            At::Link(_) => Ok(Parts::of(place).object.to_string()),
            _ => Err(Refusal::invalid("invalid path: this is not a link")),
        }
    }

    fn open(&self, who: &Caller, place: Place, how: OpenMode) -> Result<Opened, Refusal> {
        let state = self.state();
        match self.at(&state, who, place)? {
            At::Own(_, file) => {
                self.check_open(&state, who, file, place, how)?;
                self.open_file(&self.asked(&state, who, 0), place, file, how)
            }
            At::File(file, object_id, _) => {
                self.check_open(&state, who, file, place, how)?;
                let asked = Asked { member: Parts::of(place).member, ..self.asked(&state, who, object_id) };
                self.open_file(&asked, place, file, how)
            }
            At::Link(_) => Err(Refusal::invalid("invalid path: this is a link")),
            _ => Err(Refusal::new(Code::IsDirectory, "invalid open: this is a directory")),
        }
    }

    fn remove(&self, who: &Caller, dir: Place, name: &str, directory: bool) -> Answer<()> {
        let (server, who) = (self.clone(), who.clone());
        match self.removal(&who, dir, name, directory) {
            Err(refusal) => {
                self.note_for(&who, &refusal);
                Answer::Now(Err(refusal))
            }
            Ok(command) => Answer::Later(Box::pin(async move {
                let done = server.engine().submit(By::User(who.user.clone()), vec![command]).await;
                done.map(drop).inspect_err(|refusal| server.note_for(&who, refusal))
            })),
        }
    }

    fn truncate(&self, who: &Caller, place: Place, size: u64) -> Result<(), Refusal> {
        let state = self.state();
        match self.at(&state, who, place)? {
            At::File(file @ File { content: Content::Blob(blob), .. }, object, _) => {
                self.check_write(&state, who, file, place)?;
                (blob.truncate)(&self.asked(&state, who, object), size);
                Ok(())
            }
            At::Own(_, file) | At::File(file, ..) => self.check_write(&state, who, file, place),
            _ => Err(Refusal::new(Code::IsDirectory, "invalid truncation: this is a directory")),
        }
    }

    fn refuse_create(&self, who: &Caller, dir: Place, name: &str, what: Creation) -> Refusal {
        let refusal = self.creation_refused(who, dir, name, what);
        self.note_for(who, &refusal);
        refusal
    }

    fn note(&self, who: &Caller, refusal: &Refusal) {
        self.note_for(who, refusal);
    }
}
