//! The [`Tree`] implementation: walk, stat, readdir, open and remove, all derived from the directory tables.

use super::handles::{CloneHandle, CtlHandle, GuardedHandle, OpenContext, ReplaceableHandle, TextHandle};
use super::on_close::OnCloseQueue;
use super::qid::{LINK, QidParts, ROOT};
use super::subdirectories::{self, Subdirectory};
use super::table::{FileContent, FileDef, KindTable, ObjectMeta, RequestContext};
use super::text_cache::TextCache;
use super::tree::{
    AUTH_BY_NODE, Caller, Completion, CreateKind, Credential, DirEntry, FileKind, Handle, OpenMode, OpenedFile,
    QidInfo, QidPath, Stat, Tree, gone,
};
use crate::engine::agent::ImageStore;
use crate::engine::state::{ANONYMOUS_USER, AccessTarget, LastChange, NodeId, Operation, Principal, State};
use crate::engine::{Engine, LocalHost};
use crate::fs::access::confinement;
use crate::fs::access::confinement::{access_target, check_visible, is_visible};
use crate::fs::access::open_quota::{OpenQuota, QuotaGuard};
use crate::fs::access::sessions::Sessions;
use crate::fs::errors::RecentErrors;
use crate::fs::forward;
use crate::fs::forward::peer_pool::PeerPool;
use crate::fs::jobs::explain::ExplainCache;
use crate::fs::root::{FILES as ROOT_FILES, KINDS};
use crate::fs::vms::exec::ExecSessions;
use crate::fs::vms::userdata::Drafts;
use crate::text::{Code, Refusal, attrs::shown};
use crate::util::clock::HybridTime;
use bytes::Bytes;
use std::hash::{DefaultHasher, Hasher};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

/// Linux's NAME_MAX.
const NAME_BYTES_MAX: usize = 255;

/// The tree over an engine and its host. Clones share the same state.
#[derive(Clone)]
pub struct Server(Arc<ServerShared>);

struct ServerShared {
    engine: Engine,
    host: Arc<dyn LocalHost>,
    node: NodeId,
    identity: PathBuf,
    errors: RecentErrors,
    explain_cache: ExplainCache,
    open_quota: OpenQuota,
    peer_pool: PeerPool,
    text_cache: TextCache,
    sessions: Arc<Sessions>,
    on_close: OnCloseQueue,
    image_store: OnceLock<Arc<ImageStore>>,
    exec_sessions: ExecSessions,
    userdata: Drafts,
}

/// Truncates a version to the 32 bits of a qid.
fn qid_version(of: u64) -> u32 {
    u32::try_from(of & u64::from(u32::MAX)).unwrap_or(0)
}

/// A stat that ignores the contents and, for a file, its table row and object id.
type BaseStat = (Stat, Option<(&'static FileDef, u64)>);

/// The entry that a qid path resolves to.
pub(crate) enum Resolved {
    Root,
    /// A kind's directory.
    KindDir(&'static KindTable),
    /// An object's directory.
    Object(&'static KindTable, ObjectMeta),
    /// A subdirectory of an object; with a name, the directory of one of its members.
    Subdirectory(&'static Subdirectory, ObjectMeta, Option<String>),
    /// The link with an object's name.
    Link(ObjectMeta),
    /// A file in a kind's directory.
    KindFile(&'static KindTable, &'static FileDef),
    /// A file of the root, or of the object with this id.
    File(&'static FileDef, u64, Option<ObjectMeta>),
}

impl Server {
    /// Creates the tree that this node serves.
    ///
    /// `identity` is the path of the node's TLS identity, used to forward requests to other nodes.
    pub fn new(engine: Engine, host: Arc<dyn LocalHost>, node: NodeId, identity: PathBuf) -> Server {
        Server(Arc::new(ServerShared {
            engine,
            identity,
            host,
            node,
            errors: RecentErrors::default(),
            explain_cache: ExplainCache::default(),
            open_quota: OpenQuota::default(),
            peer_pool: PeerPool::default(),
            text_cache: TextCache::default(),
            sessions: Arc::default(),
            on_close: OnCloseQueue::default(),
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
        self.0.on_close.is_shutting_down()
    }

    /// The pool of connections to other nodes.
    pub(crate) fn peer_pool(&self) -> &PeerPool {
        &self.0.peer_pool
    }

    /// The exec sessions of the VMs on this node.
    pub(crate) fn exec_sessions(&self) -> &ExecSessions {
        &self.0.exec_sessions
    }

    /// The path of the node's TLS identity.
    pub(crate) fn identity(&self) -> &Path {
        &self.0.identity
    }

    pub(crate) fn engine(&self) -> &Engine {
        &self.0.engine
    }

    pub(crate) fn host(&self) -> &dyn LocalHost {
        &*self.0.host
    }

    /// The registry of connections, shared with the 9P server.
    pub fn sessions(&self) -> &Arc<Sessions> {
        &self.0.sessions
    }

    /// Runs the background work triggered by closing files, until `stop`.
    pub async fn run_on_close(&self, stop: tokio_util::sync::CancellationToken) {
        tokio::join!(self.0.on_close.run(&self.0.engine, stop.clone()), self.0.userdata.run(self, stop));
    }

    /// Call at shutdown: handles dropped from now on do not count as closed by their users.
    pub fn shut_down_on_close(&self) {
        self.0.on_close.shut_down();
    }

    pub(crate) fn userdata(&self) -> &Drafts {
        &self.0.userdata
    }

    /// Queues a command triggered by a close.
    pub(crate) fn submit_on_close(&self, by: Principal, command: crate::engine::state::Command) {
        self.0.on_close.push(by, command);
    }

    pub(crate) fn node(&self) -> NodeId {
        self.0.node
    }

    pub(crate) fn state(&self) -> Arc<State> {
        self.0.engine.state()
    }

    /// The current time, for resolving relative times. The state's own time does not advance while nothing is written.
    pub(crate) fn now(&self) -> Result<HybridTime, Refusal> {
        let now = self.engine().time().map_err(|error| Refusal::again(error.to_string()))?;
        // Use the cluster's time if this host's clock is behind it.
        Ok(now.max(self.state().now()))
    }

    /// Drops the errors and the explain reply of a deleted user.
    pub(crate) fn forget_errors(&self, user: &str) {
        self.0.errors.forget(user);
        self.0.explain_cache.forget(user);
    }

    /// The cache of rendered texts.
    pub(crate) fn text_cache(&self) -> &TextCache {
        &self.0.text_cache
    }

    /// Each user's last reply from `jobs/ctl`.
    pub(crate) fn explain_cache(&self) -> &ExplainCache {
        &self.0.explain_cache
    }

    pub(crate) fn errors_of(&self, caller: &Caller) -> String {
        self.0.errors.text_for(caller)
    }

    pub(crate) fn record_error_for(&self, caller: &Caller, refusal: &Refusal) {
        let now =
            self.engine().time().inspect_err(|error| tracing::warn!(%error, "recording an error without a timestamp"));
        self.0.errors.record(caller, refusal, now.ok().map(|now| now.millis()));
    }

    /// Resolves a qid path, as seen by this caller.
    pub(crate) fn resolve(&self, state: &State, caller: &Caller, qid_path: QidPath) -> Result<Resolved, Refusal> {
        check_visible(state, caller, qid_path)?;
        let parts = QidParts::unpack(qid_path);
        let file_of = |files: &'static [FileDef]| files.iter().find(|f| f.number == parts.file).ok_or_else(gone);
        if parts.kind == ROOT {
            return match parts.file {
                0 => Ok(Resolved::Root),
                _ => Ok(Resolved::File(file_of(ROOT_FILES)?, 0, None)),
            };
        }
        let kind = *KINDS.iter().find(|k| k.number == parts.kind).ok_or_else(gone)?;
        if parts.object == 0 {
            return match parts.file {
                0 => Ok(Resolved::KindDir(kind)),
                _ => Ok(Resolved::KindFile(kind, file_of(kind.files)?)),
            };
        }
        let object = (kind.object)(state, parts.object).ok_or_else(gone)?;
        if let Some(directory) = subdirectories::containing(parts) {
            return directory.resolve(self, state, caller, parts, object);
        }
        match parts.file {
            0 => Ok(Resolved::Object(kind, object)),
            LINK if kind.numbered && object.name.is_some() => Ok(Resolved::Link(object)),
            LINK => Err(gone()),
            _ => Ok(Resolved::File(file_of(kind.object_files)?, parts.object, Some(object))),
        }
    }

    fn request<'a>(&'a self, state: &'a Arc<State>, caller: &'a Caller, object: u64) -> RequestContext<'a> {
        RequestContext { server: self, state, caller, object, member: 0 }
    }

    /// The right needed to write a file; `None` if it is read-only.
    fn write_right(file: &FileDef, in_object: bool) -> Option<Operation> {
        match &file.content {
            FileContent::Text(_) | FileContent::Listing(_) | FileContent::Live(_) | FileContent::NodeLocal(_) => None,
            FileContent::AdminOnly(_, false) => None,
            FileContent::Restricted(_) => Some(Operation::Control),
            FileContent::AdminOnly(_, true) => Some(Operation::Administer),
            FileContent::Ctl(_) if in_object => Some(Operation::Control),
            FileContent::Ctl(_) => Some(Operation::Administer),
            FileContent::Replaceable(whole) => Some(whole.right),
            FileContent::New(clone_file) => Some(clone_file.right),
            FileContent::Blob(_) => Some(Operation::Control),
            FileContent::Stream(_, right) => *right,
        }
    }

    /// Whether the caller may write the file. Files without an owner belong to the cluster, and only admins may change
    /// them.
    fn may_write(&self, state: &State, caller: &Caller, file: &FileDef, qid_path: QidPath) -> bool {
        let in_object = !matches!(QidParts::unpack(qid_path), QidParts { kind: ROOT, .. } | QidParts { object: 0, .. });
        if matches!(file.content, FileContent::AdminOnly(_, true)) {
            return Server::may_read(state, caller, file, qid_path);
        }
        Server::write_right(file, in_object)
            .is_some_and(|right| state.may(&caller.user, access_target(qid_path), right))
    }

    /// Whether the caller may read a visible file. Restricted files need a right, except that nodes may read them all.
    fn may_read(state: &State, caller: &Caller, file: &FileDef, qid_path: QidPath) -> bool {
        let right = match file.content {
            FileContent::AdminOnly(..) => Operation::Administer,
            FileContent::Restricted(_) => Operation::Control,
            FileContent::Blob(_) => Operation::Control,
            _ => return true,
        };
        is_node(caller) || state.may(&caller.user, access_target(qid_path), right)
    }

    /// The permission bits that reflect the caller's access to a file.
    fn mode(&self, state: &State, caller: &Caller, file: &FileDef, qid_path: QidPath) -> u32 {
        let read = if Server::may_read(state, caller, file, qid_path) { 0o444 } else { 0 };
        read | if self.may_write(state, caller, file, qid_path) { 0o222 } else { 0 }
    }

    fn uid_of(state: &State, user: Option<&str>) -> u32 {
        // The cluster's own objects are shown as root's.
        user.and_then(|name| state.user_named(name)).and_then(|u| u.uid).unwrap_or(0)
    }

    /// The part of a stat that does not depend on the file's contents.
    fn base_stat(&self, state: &State, caller: &Caller, qid_path: QidPath) -> Result<BaseStat, Refusal> {
        let base = Stat {
            qid_path,
            kind: FileKind::Directory,
            mode: 0o555,
            size: 0,
            version: qid_version(state.seq()),
            mtime_ms: state.now().millis(),
            owner: "root".to_owned(),
            owner_uid: 0,
            group_gid: 0,
            nlink: 2,
            cacheable: true,
        };
        let touched =
            |last: LastChange, base: Stat| Stat { version: qid_version(last.seq), mtime_ms: last.at.millis(), ..base };
        let of = |object: &ObjectMeta, base: Stat| Stat {
            version: qid_version(object.changed_seq),
            mtime_ms: object.changed.millis(),
            owner: object.owner.clone().unwrap_or_else(|| "root".to_owned()),
            owner_uid: Server::uid_of(state, object.owner.as_deref()),
            ..base
        };
        Ok(match self.resolve(state, caller, qid_path)? {
            Resolved::Root => {
                let top_level = KINDS.iter().filter(|kind| kind.parent.is_none());
                let kinds =
                    top_level.filter(|k| is_visible(state, &caller.user, QidParts::new(k.number, 0, 0).pack())).count();
                (Stat { nlink: 2 + u32::try_from(kinds).unwrap_or(0), ..base }, None)
            }
            Resolved::KindDir(kind) => {
                let visible =
                    state.confined_vms(&caller.user).map(|within| confinement::last_visible_change(state, within));
                (touched(visible.unwrap_or(state.directory(kind.entity).members), base), None)
            }
            Resolved::KindFile(kind, file) => {
                let mode = self.mode(state, caller, file, qid_path);
                (touched(state.directory(kind.entity).objects, Stat { mode, ..base }), Some((file, 0)))
            }
            // Ids are never reused, but names are.
            Resolved::Object(kind, object) => {
                let nlink = 2 + u32::try_from(subdirectories::of_kind(kind.number).count()).unwrap_or(0);
                (Stat { cacheable: kind.numbered, nlink, ..of(&object, base) }, None)
            }
            Resolved::Subdirectory(_, object, member) => {
                (Stat { cacheable: member.is_none(), ..of(&object, base) }, None)
            }
            Resolved::Link(object) => {
                let size = QidParts::unpack(qid_path).object.to_string().len() as u64;
                (
                    Stat { kind: FileKind::Link, mode: 0o777, size, nlink: 1, cacheable: false, ..of(&object, base) },
                    None,
                )
            }
            Resolved::File(file, id, object) => {
                let mode = self.mode(state, caller, file, qid_path);
                // The file changes between a forwarded stream and a local text when the VM moves.
                let cacheable = !matches!(file.content, FileContent::NodeLocal(_));
                let stat = Stat { mode, cacheable, ..base };
                let versioned = match &object {
                    Some(object) => of(object, stat),
                    None => stat,
                };
                (versioned, Some((file, id)))
            }
        })
    }

    /// Completes a file's stat from its contents. A text without a sequence number uses its hash as the version.
    fn file_stat(
        &self,
        request: &RequestContext<'_>,
        qid_path: QidPath,
        file: &'static FileDef,
        versioned: Stat,
    ) -> Result<Stat, Refusal> {
        let finite = |text: &Bytes| (FileKind::File, text.len() as u64);
        let ((kind, size), version) = match &file.content {
            FileContent::New(_) | FileContent::Stream(..) | FileContent::AdminOnly(..) | FileContent::Restricted(_) => {
                ((FileKind::Stream, 0), versioned.version)
            }
            FileContent::Blob(blob) => ((FileKind::File, (blob.size)(request)), versioned.version),
            FileContent::NodeLocal(_) if forward::vm_is_remote(request) => ((FileKind::Stream, 0), versioned.version),
            // `ls -l` must not wait for a hundred thousand objects to be rendered and then discarded.
            FileContent::Listing(listing) if listing.is_long(request.state) => ((FileKind::File, 0), versioned.version),
            FileContent::Text(_) | FileContent::Listing(_) | FileContent::Ctl(_) => {
                (finite(&self.text_of(request, qid_path, file)?), versioned.version)
            }
            FileContent::Live(_) | FileContent::NodeLocal(_) | FileContent::Replaceable(_) => {
                let text = self.text_of(request, qid_path, file)?;
                let mut hasher = DefaultHasher::new();
                hasher.write(&text);
                (finite(&text), qid_version(hasher.finish()))
            }
        };
        Ok(Stat { kind, size, version, nlink: 1, ..versioned })
    }
}

impl Server {
    fn open_file(
        &self,
        request: &RequestContext<'_>,
        qid_path: QidPath,
        file: &'static FileDef,
        open_mode: OpenMode,
    ) -> Result<OpenedFile, Refusal> {
        let (open, quota) = (OpenContext::of(request), self.acquire_quota(request)?.map(Arc::new));
        if let FileContent::NodeLocal(_) = file.content
            && let Some(handle) = forward::open_vm_file(request, file.name, open_mode, forward::READ_TIMEOUT)?
        {
            let handle = Arc::new(GuardedHandle {
                handle,
                open,
                file,
                qid_path,
                mode: open_mode,
                _quota: quota,
                error_replay: Arc::default(),
            });
            return Ok(OpenedFile { handle, stream: true, commands: false });
        }
        let text = || TextHandle::new(open.clone(), qid_path, file, request.state.clone(), quota.clone());
        let handle: Arc<dyn Handle> = match &file.content {
            FileContent::Text(_) | FileContent::Listing(_) | FileContent::Live(_) | FileContent::NodeLocal(_) => {
                Arc::new(text())
            }
            FileContent::Blob(blob) => (blob.open)(request, open_mode)?,
            FileContent::Ctl(verbs) => Arc::new(CtlHandle::new(text(), verbs)),
            FileContent::Replaceable(whole) => Arc::new(ReplaceableHandle::new(text(), whole, open_mode)),
            FileContent::New(clone_file) => Arc::new(CloneHandle::new(open.clone(), clone_file, open_mode)),
            FileContent::Stream(stream, _) | FileContent::AdminOnly(stream, _) | FileContent::Restricted(stream) => {
                stream(request, open_mode)?
            }
        };
        // cp(1) seeks over the holes of a sparse file.
        let stream =
            file.kind() == FileKind::Stream && !(open_mode.write && matches!(file.content, FileContent::Restricted(_)));
        let commands = matches!(file.content, FileContent::New(_) | FileContent::Ctl(_) | FileContent::Replaceable(_));
        let handle = Arc::new(GuardedHandle {
            handle,
            open,
            file,
            qid_path,
            mode: open_mode,
            _quota: quota,
            error_replay: Arc::default(),
        });
        Ok(OpenedFile { handle, stream, commands })
    }

    /// Charges an open to the user's quota. Admins are exempt.
    fn acquire_quota(&self, request: &RequestContext<'_>) -> Result<Option<QuotaGuard>, Refusal> {
        if request.state.may(&request.caller.user, AccessTarget::Cluster, Operation::Administer) {
            return Ok(None);
        }
        let quota = self.0.open_quota.acquire(request.caller);
        quota.map(Some).inspect_err(|refusal| self.record_error_for(request.caller, refusal))
    }

    /// Checks against the current state that the caller may write the file.
    pub(super) fn recheck_write(&self, caller: &Caller, qid_path: QidPath) -> Result<(), Refusal> {
        let state = self.state();
        let checked = match self.resolve(&state, caller, qid_path) {
            Ok(Resolved::KindFile(_, file) | Resolved::File(file, ..)) => {
                return self.check_write(&state, caller, file, qid_path);
            }
            Ok(_) => Err(Refusal::new(Code::IsDirectory, "invalid write: this is a directory")),
            Err(refusal) => Err(refusal),
        };
        checked.inspect_err(|refusal| self.record_error_for(caller, refusal))
    }

    /// Checks that an open file is still visible to and readable by the caller.
    pub(super) fn recheck_read(&self, caller: &Caller, file: &FileDef, qid_path: QidPath) -> Result<(), Refusal> {
        let state = self.state();
        check_visible(&state, caller, qid_path)?;
        self.check_read(&state, caller, file, qid_path)
    }

    fn check_open(
        &self,
        state: &State,
        caller: &Caller,
        file: &FileDef,
        qid_path: QidPath,
        open_mode: OpenMode,
    ) -> Result<(), Refusal> {
        if open_mode.read {
            self.check_read(state, caller, file, qid_path)?;
        }
        if open_mode.write { self.check_write(state, caller, file, qid_path) } else { Ok(()) }
    }

    fn check_read(&self, state: &State, caller: &Caller, file: &FileDef, qid_path: QidPath) -> Result<(), Refusal> {
        if Server::may_read(state, caller, file, qid_path) {
            return Ok(());
        }
        let message = match file.content {
            FileContent::Restricted(_) | FileContent::Blob(_) => format!(
                "no permission to read '{}': it needs the right to control the object, which user '{}' lacks (see /me)",
                file.name, caller.user
            ),
            _ => format!(
                "no permission to read '{}': it is for admins and nodes, and user '{}' is neither (see /me)",
                file.name, caller.user
            ),
        };
        let refusal = Refusal::denied(message);
        self.record_error_for(caller, &refusal);
        Err(refusal)
    }

    fn check_write(&self, state: &State, caller: &Caller, file: &FileDef, qid_path: QidPath) -> Result<(), Refusal> {
        if self.may_write(state, caller, file, qid_path) {
            return Ok(());
        }
        let message = match &file.content {
            FileContent::Text(_)
            | FileContent::Listing(_)
            | FileContent::Live(_)
            | FileContent::NodeLocal(_)
            | FileContent::AdminOnly(_, false)
            | FileContent::Stream(_, None) => {
                format!("no permission: '{}' is read-only", file.name)
            }
            _ => format!("no permission to write '{}': user '{}' lacks the right (see /me)", file.name, caller.user),
        };
        let refusal = Refusal::denied(message);
        self.record_error_for(caller, &refusal);
        Err(refusal)
    }
}

/// Whether the caller is another node acting on its own behalf.
pub(crate) fn is_node(caller: &Caller) -> bool {
    caller.authenticated_by == AUTH_BY_NODE && caller.user == ANONYMOUS_USER
}

impl Tree for Server {
    fn caller(&self, credential: &Credential, authenticated_by: &'static str, dialect: &'static str) -> Caller {
        let state = self.state();
        let (uid, user) = match credential {
            Credential::Uid(uid) => (Some(*uid), state.user_with_uid(*uid)),
            Credential::Certificate { name, serial, issued_ms } => {
                let admitted = state.check_user_certificate(name, serial, *issued_ms).is_ok();
                (None, state.user_named(name).filter(|_| admitted))
            }
            // A member node vouches for the user: nodes trust each other fully.
            Credential::Node { name, number, user } => {
                (None, state.user_named(user).filter(|_| state.node_for_certificate(name, *number).is_some()))
            }
            Credential::Unknown => (None, None),
        };
        let user = user.map_or(ANONYMOUS_USER, |u| u.name.as_str()).to_owned();
        Caller { uid, user, authenticated_by, dialect, from: String::new() }
    }

    fn admit(&self, credential: &Credential) -> Result<(), Refusal> {
        match credential {
            Credential::Certificate { name, serial, issued_ms } => {
                self.state().check_user_certificate(name, serial, *issued_ms)
            }
            Credential::Node { name, number, .. } if self.state().node_for_certificate(name, *number).is_none() => {
                Err(Refusal::denied(format!("no permission: node '{name}' is not a member of this cluster")))
            }
            Credential::Uid(_) | Credential::Node { .. } | Credential::Unknown => Ok(()),
        }
    }

    fn walk(&self, caller: &Caller, dir: QidPath, name: &str) -> Result<QidPath, Refusal> {
        let (state, parts) = (self.state(), QidParts::unpack(dir));
        if name == ".." {
            return Ok(Server::parent(parts));
        }
        if name.len() > NAME_BYTES_MAX {
            return Err(Refusal::new(
                Code::NameTooLong,
                format!("the name '{}' is too long: the limit is {NAME_BYTES_MAX} bytes", shown(name)),
            ));
        }
        let resolved = self.resolve(&state, caller, dir)?;
        let found = self.walk_in(&state, caller, &resolved, parts, name)?;
        if is_visible(&state, &caller.user, found) { Ok(found) } else { Err(Server::not_found(name, &[])) }
    }

    fn name(&self, caller: &Caller, qid_path: QidPath) -> Result<String, Refusal> {
        let state = self.state();
        Ok(match self.resolve(&state, caller, qid_path)? {
            Resolved::Root => "/".to_owned(),
            Resolved::KindDir(kind) => kind.name.to_owned(),
            Resolved::KindFile(_, file) | Resolved::File(file, ..) => file.name.to_owned(),
            Resolved::Subdirectory(directory, _, member) => member.unwrap_or_else(|| directory.name.to_owned()),
            Resolved::Object(kind, _) if kind.numbered => QidParts::unpack(qid_path).object.to_string(),
            Resolved::Object(_, object) | Resolved::Link(object) => object.name.ok_or_else(gone)?,
        })
    }

    fn stat(&self, caller: &Caller, qid_path: QidPath) -> Result<Stat, Refusal> {
        let state = self.state();
        match self.base_stat(&state, caller, qid_path)? {
            (stat, None) => Ok(stat),
            (stat, Some((file, object))) => self.file_stat(&self.request(&state, caller, object), qid_path, file, stat),
        }
    }

    fn qid_info(&self, caller: &Caller, qid_path: QidPath) -> Result<QidInfo, Refusal> {
        let state = self.state();
        match self.base_stat(&state, caller, qid_path)? {
            (stat, Some((file, object)))
                if matches!(
                    file.content,
                    FileContent::Live(_) | FileContent::NodeLocal(_) | FileContent::Replaceable(_)
                ) =>
            {
                let stat = self.file_stat(&self.request(&state, caller, object), qid_path, file, stat)?;
                Ok(QidInfo::of(&stat))
            }
            (stat, Some((file, _))) => Ok(QidInfo { kind: file.kind(), ..QidInfo::of(&stat) }),
            (stat, None) => Ok(QidInfo::of(&stat)),
        }
    }

    fn readdir(
        &self,
        caller: &Caller,
        dir: QidPath,
        after: u64,
        visit: &mut dyn FnMut(DirEntry) -> bool,
    ) -> Result<(), Refusal> {
        let state = self.state();
        match self.resolve(&state, caller, dir)? {
            Resolved::Root => {
                let visible = |entry: &DirEntry| is_visible(&state, &caller.user, entry.qid_path);
                Server::visit_root(after, &mut |entry| !visible(&entry) || visit(entry));
            }
            Resolved::KindDir(kind) => match state.confined_vms(&caller.user) {
                Some(within) => confinement::visit_vms(&state, within, after, visit),
                None => Server::visit_kind_dir(&state, kind, after, visit),
            },
            Resolved::Object(kind, _) => {
                if Server::visit_files(kind.object_files, QidParts::unpack(dir), after, visit) {
                    subdirectories::visit_all(QidParts::unpack(dir), after, visit);
                }
            }
            Resolved::Subdirectory(directory, ..) => {
                directory.visit(self, &state, caller, QidParts::unpack(dir), after, visit)
            }
            Resolved::Link(_) | Resolved::File(..) | Resolved::KindFile(..) => {
                return Err(Refusal::new(Code::NotDirectory, "invalid path: this is not a directory"));
            }
        }
        Ok(())
    }

    fn readlink(&self, caller: &Caller, qid_path: QidPath) -> Result<String, Refusal> {
        match self.resolve(&self.state(), caller, qid_path)? {
            Resolved::Link(_) => Ok(QidParts::unpack(qid_path).object.to_string()),
            _ => Err(Refusal::invalid("invalid path: this is not a link")),
        }
    }

    fn open(&self, caller: &Caller, qid_path: QidPath, open_mode: OpenMode) -> Result<OpenedFile, Refusal> {
        let state = self.state();
        match self.resolve(&state, caller, qid_path)? {
            Resolved::KindFile(_, file) => {
                self.check_open(&state, caller, file, qid_path, open_mode)?;
                self.open_file(&self.request(&state, caller, 0), qid_path, file, open_mode)
            }
            Resolved::File(file, object_id, _) => {
                self.check_open(&state, caller, file, qid_path, open_mode)?;
                let request = RequestContext {
                    member: QidParts::unpack(qid_path).member,
                    ..self.request(&state, caller, object_id)
                };
                self.open_file(&request, qid_path, file, open_mode)
            }
            Resolved::Link(_) => Err(Refusal::invalid("invalid path: this is a link")),
            _ => Err(Refusal::new(Code::IsDirectory, "invalid open: this is a directory")),
        }
    }

    fn remove(&self, caller: &Caller, dir: QidPath, name: &str, directory: bool) -> Completion<()> {
        let (server, caller) = (self.clone(), caller.clone());
        match self.removal_command(&caller, dir, name, directory) {
            Err(refusal) => {
                self.record_error_for(&caller, &refusal);
                Completion::Now(Err(refusal))
            }
            Ok(command) => Completion::Later(Box::pin(async move {
                let done = server.engine().submit(Principal::User(caller.user.clone()), vec![command]).await;
                done.map(drop).inspect_err(|refusal| server.record_error_for(&caller, refusal))
            })),
        }
    }

    fn truncate(&self, caller: &Caller, qid_path: QidPath, size: u64) -> Result<(), Refusal> {
        let state = self.state();
        match self.resolve(&state, caller, qid_path)? {
            Resolved::File(file @ FileDef { content: FileContent::Blob(blob), .. }, object, _) => {
                self.check_write(&state, caller, file, qid_path)?;
                (blob.truncate)(&self.request(&state, caller, object), size);
                Ok(())
            }
            Resolved::KindFile(_, file) | Resolved::File(file, ..) => self.check_write(&state, caller, file, qid_path),
            _ => Err(Refusal::new(Code::IsDirectory, "invalid truncation: this is a directory")),
        }
    }

    fn refuse_create(&self, caller: &Caller, dir: QidPath, name: &str, creation: CreateKind) -> Refusal {
        let refusal = self.creation_error(caller, dir, name, creation);
        self.record_error_for(caller, &refusal);
        refusal
    }

    fn record_error(&self, caller: &Caller, refusal: &Refusal) {
        self.record_error_for(caller, refusal);
    }
}
