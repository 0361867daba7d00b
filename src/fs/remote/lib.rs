//! A FUSE-to-9P2000.L proxy, which mounts the tree of a remote server.
//!
//! An inode number is a qid.path. After a reconnect, fids are recovered by walking their paths.
//!
//! - Read-only requests are retried on the new connection.
//! - Requests with side effects are not: they fail with ETIMEDOUT, because their outcome is unknown.
//! - While the server is unreachable, every request fails immediately with EHOSTDOWN.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod directories;
mod files;
mod inodes;
mod link;

pub use link::ServerLink;

use blixard_fs_fuse::{
    Attributes, LookupEntry, Mountable, PAGE_BYTES, ROOT_INODE, ReaddirBuffer, StatFs, WRITE_BYTES_MAX,
};
use blixard_fs_tree::{Behaviour, Completion, CreateKind, OpenMode, OpenedFile, Sizing};
use blixard_ninep::client::{ClientError, CreateOperation, Fid, GetattrReply};
use blixard_ninep::linux::getattr;
use blixard_ninep::{Qid, WALK_NAMES_MAX};
use blixard_text::{Code, Refusal};
use directories::OpenDirectories;
use inodes::Inodes;
use link::RemoteSession;
use parking_lot::{Mutex, MutexGuard};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The getattr mask used for every file.
const GETATTR_MASK: u64 = getattr::BASIC | getattr::STREAM | getattr::MEASURABLE | getattr::STABLE_NAME;

/// How long the attributes fetched with an open may serve a stat(2). Long enough for a program's fstat after its open,
/// but shorter than a commit, so that a completed write is always visible.
const OPEN_ATTRIBUTES_TTL: Duration = Duration::from_micros(200);

/// A mountable remote tree.
#[derive(Clone)]
pub struct RemoteTree(Arc<RemoteShared>);

struct RemoteShared {
    link: ServerLink,
    inodes: Inodes,
    directories: OpenDirectories,
    /// The attributes fetched with the last open.
    open_attributes: Mutex<Option<OpenAttributes>>,
}

/// Attributes cached at an open, for the fstat(2) that most programs call next.
#[derive(Clone, Copy)]
struct OpenAttributes {
    attributes: Attributes,
    at: Instant,
}

#[derive(Debug, thiserror::Error)]
enum RemoteError {
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error(transparent)]
    Refusal(#[from] Refusal),
}

/// Whether a request has side effects, which determines the errno when its outcome is unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RequestEffect {
    ReadOnly,
    Mutating,
}

impl RemoteError {
    /// Whether the connection ended during the request.
    fn is_connection_loss(&self) -> bool {
        matches!(self, RemoteError::Client(ClientError::Closed(_) | ClientError::Lost(_)))
    }

    fn into_refusal(self, effect: RequestEffect) -> Refusal {
        let error = match self {
            RemoteError::Refusal(refusal) => return refusal,
            RemoteError::Client(error) => error,
        };
        let code = match (&error, effect) {
            (ClientError::Refused { errno }, _) => Code::from_errno(*errno).unwrap_or(Code::Fault),
            (ClientError::Lost(_) | ClientError::TimedOut(_), RequestEffect::Mutating) => Code::TimedOut,
            (ClientError::TooLong(_), _) => Code::TooLong,
            (ClientError::Lost(_) | ClientError::Protocol(_), _) => Code::Fault,
            _ => Code::HostDown,
        };
        Refusal::new(code, error.to_string())
    }
}

fn gone() -> RemoteError {
    blixard_fs_tree::gone().into()
}

fn attributes(inode: u64, stat: &GetattrReply) -> Attributes {
    let source = &stat.attributes;
    let nanoseconds = u32::try_from(source.mtime_nsec).unwrap_or(0).min(999_999_999);
    Attributes {
        inode,
        mode: source.mode,
        links: u32::try_from(source.nlink).unwrap_or(u32::MAX),
        uid: source.uid,
        gid: source.gid,
        size: source.size,
        modified: Duration::new(source.mtime_sec, nanoseconds),
    }
}

impl RemoteShared {
    /// The fid of an inode on this connection, walking to it if necessary.
    async fn fid(&self, session: &RemoteSession, inode: u64) -> Result<Arc<Fid>, RemoteError> {
        if inode == ROOT_INODE {
            return Ok(session.root());
        }
        if let Some(fid) = self.inodes.fid(inode, session.number()) {
            return Ok(fid);
        }
        let names = self.inodes.path(inode).ok_or_else(gone)?;
        let (mut fid, mut qid) = (session.root(), None);
        for chunk in names.chunks(WALK_NAMES_MAX) {
            let chunk: Vec<&str> = chunk.iter().map(AsRef::as_ref).collect();
            let (next, last) = fid.walk(&chunk).await?;
            (fid, qid) = (Arc::new(next), last);
        }
        // The name may refer to a different file by now.
        let Some(Qid { path, .. }) = qid else { return Err(gone()) };
        if session.inode(path)? != inode {
            return Err(gone());
        }
        self.inodes.cache_fid(inode, session.number(), fid.clone());
        Ok(fid)
    }

    fn open_attributes(&self) -> MutexGuard<'_, Option<OpenAttributes>> {
        self.open_attributes.lock()
    }

    /// Takes the attributes cached by an open of this inode, if they are fresh. They are used only once.
    fn take_open_attributes(&self, inode: u64) -> Option<Attributes> {
        let opened = self.open_attributes().take_if(|opened| opened.attributes.inode == inode)?;
        (opened.at.elapsed() < OPEN_ATTRIBUTES_TTL).then_some(opened.attributes)
    }

    /// Runs a read-only request, retrying once if the connection is lost.
    async fn with_retry<T, F>(&self, act: impl Fn(Arc<RemoteSession>) -> F) -> Result<T, Refusal>
    where
        F: Future<Output = Result<T, RemoteError>>,
    {
        let session = self.link.session().await?;
        let error = match act(session.clone()).await {
            Ok(value) => return Ok(value),
            Err(error) => error,
        };
        if !self.link.is_lost(&session, &error).await {
            return Err(error.into_refusal(RequestEffect::ReadOnly));
        }
        blixard_util::debug!(%error, "retrying on the next connection");
        let session = self.link.next_session(&session).await?;
        act(session).await.map_err(|error| error.into_refusal(RequestEffect::ReadOnly))
    }

    /// Runs a request with side effects, without retrying.
    async fn without_retry<T, F>(&self, act: impl FnOnce(Arc<RemoteSession>) -> F) -> Result<T, Refusal>
    where
        F: Future<Output = Result<T, RemoteError>>,
    {
        *self.open_attributes() = None;
        act(self.link.session().await?).await.map_err(|error| error.into_refusal(RequestEffect::Mutating))
    }

    async fn lookup(
        &self,
        session: Arc<RemoteSession>,
        directory: u64,
        name: &str,
    ) -> Result<LookupEntry, RemoteError> {
        let parent = self.fid(&session, directory).await?;
        let (fid, stat) = parent.walk_and_getattr(name, GETATTR_MASK).await?;
        let inode = session.inode(stat.qid.path)?;
        let hints = session.hints(&stat);
        // No await after this point: the lookup is counted, so it must not be cancelled.
        self.inodes.record_lookup(inode, (directory, name), (session.number(), Arc::new(fid)), hints);
        Ok(LookupEntry { attributes: attributes(inode, &stat), cacheable: hints.cacheable })
    }

    async fn readlink(&self, session: Arc<RemoteSession>, inode: u64) -> Result<String, RemoteError> {
        Ok(self.fid(&session, inode).await?.readlink().await?)
    }

    async fn remove(
        &self,
        session: Arc<RemoteSession>,
        entry: (u64, &str),
        is_directory: bool,
    ) -> Result<(), RemoteError> {
        let (directory, name) = entry;
        Ok(self.fid(&session, directory).await?.remove(name, is_directory).await?)
    }

    async fn set_size(&self, session: Arc<RemoteSession>, inode: u64, size: u64) -> Result<(), RemoteError> {
        Ok(self.fid(&session, inode).await?.truncate(size).await?)
    }

    async fn create(
        &self,
        session: Arc<RemoteSession>,
        entry: (u64, &str),
        creation: CreateOperation,
    ) -> Result<(), RemoteError> {
        let (directory, name) = entry;
        Ok(self.fid(&session, directory).await?.try_create(name, creation).await?)
    }

    async fn attributes(&self, session: Arc<RemoteSession>, inode: u64) -> Result<Attributes, RemoteError> {
        let stat = self.fid(&session, inode).await?.getattr(GETATTR_MASK).await?;
        Ok(attributes(inode, &stat))
    }
}

impl RemoteTree {
    pub fn new(link: ServerLink) -> RemoteTree {
        let (inodes, directories, open_attributes) = (Inodes::default(), OpenDirectories::default(), Mutex::default());
        RemoteTree(Arc::new(RemoteShared { link, inodes, directories, open_attributes }))
    }

    /// The size at which the kernel should split writes: the same as for a local mount, or such that a write too large
    /// for one message arrives at least one byte too long and is rejected as a whole.
    pub fn write_bytes_max(&self) -> u32 {
        let data_max = self.0.link.data_bytes_max();
        (data_max.next_multiple_of(PAGE_BYTES) + PAGE_BYTES).min(WRITE_BYTES_MAX)
    }

    /// Wraps an async operation as a deferred result.
    fn deferred<T, F>(&self, act: impl FnOnce(Arc<RemoteShared>) -> F) -> Completion<T>
    where
        F: Future<Output = Result<T, Refusal>> + Send + 'static,
    {
        Completion::Later(Box::pin(act(self.0.clone())))
    }
}

impl Mountable for RemoteTree {
    fn lookup(&self, _uid: u32, directory: u64, name: &str) -> Completion<LookupEntry> {
        let name = name.to_owned();
        self.deferred(move |shared| async move {
            shared.with_retry(|session| shared.lookup(session, directory, &name)).await
        })
    }

    fn forget(&self, inode: u64, lookups: u64) {
        self.0.inodes.forget(inode, lookups);
    }

    fn attributes(&self, _uid: u32, inode: u64) -> Completion<Attributes> {
        if let Some(attributes) = self.0.take_open_attributes(inode) {
            return Completion::Now(Ok(attributes));
        }
        self.deferred(move |shared| async move { shared.with_retry(|session| shared.attributes(session, inode)).await })
    }

    fn open_directory(&self, _uid: u32, inode: u64) -> Completion<u64> {
        self.deferred(move |shared| async move {
            let file = shared.with_retry(|session| shared.open_for_listing(session, inode)).await?;
            shared.directories.insert(file)
        })
    }

    fn readdir(
        &self,
        _uid: u32,
        inode: u64,
        fh: u64,
        offset: u64,
        listing: ReaddirBuffer,
    ) -> Completion<ReaddirBuffer> {
        self.deferred(move |shared| async move { shared.list(inode, fh, offset, listing).await })
    }

    fn close_directory(&self, fh: u64) {
        self.0.directories.close(fh);
    }

    fn readlink(&self, _uid: u32, inode: u64) -> Completion<String> {
        self.deferred(move |shared| async move { shared.with_retry(|session| shared.readlink(session, inode)).await })
    }

    fn open(&self, _uid: u32, inode: u64, mode: OpenMode) -> Completion<OpenedFile> {
        self.deferred(move |shared| async move { files::open(shared, inode, mode).await })
    }

    fn name(&self, _uid: u32, inode: u64) -> Option<String> {
        self.0.inodes.name(inode)
    }

    fn behaviour(&self, _uid: u32, inode: u64) -> Behaviour {
        self.0.inodes.behaviour(inode)
    }

    fn sizing(&self, _uid: u32, inode: u64) -> Option<Sizing> {
        self.0.inodes.sizing(inode)
    }

    fn remove(&self, _uid: u32, directory: u64, name: &str, is_directory: bool) -> Completion<()> {
        let name = name.to_owned();
        self.deferred(move |shared| async move {
            shared.without_retry(|session| shared.remove(session, (directory, &name), is_directory)).await
        })
    }

    /// A time-only change is accepted on writable files and ignored, as on a local mount.
    fn truncate(&self, _uid: u32, inode: u64, size: Option<u64>) -> Completion<Attributes> {
        self.deferred(move |shared| async move {
            if let Some(size) = size {
                shared.without_retry(|session| shared.set_size(session, inode, size)).await?;
            }
            let stat = shared.with_retry(|session| shared.attributes(session, inode)).await?;
            let denied = size.is_none() && stat.mode & 0o222 == 0;
            if denied { Err(Refusal::denied("permission denied: it cannot be written")) } else { Ok(stat) }
        })
    }

    fn refuse_create(&self, _uid: u32, directory: u64, name: &str, creation: CreateKind) -> Completion<Infallible> {
        let name = name.to_owned();
        let made = match creation {
            CreateKind::File => CreateOperation::File,
            CreateKind::Directory => CreateOperation::Directory,
            CreateKind::Link => CreateOperation::Link,
            CreateKind::Special => CreateOperation::Special,
            CreateKind::Rename => CreateOperation::Rename,
            CreateKind::Attributes => CreateOperation::Chmod,
        };
        self.deferred(move |shared| async move {
            shared.without_retry(|session| shared.create(session, (directory, &name), made)).await?;
            Err(Refusal::not_permitted("not permitted: the server accepted an operation that a Blixard tree rejects"))
        })
    }

    fn statfs(&self, _uid: u32) -> Completion<StatFs> {
        self.deferred(move |shared| async move {
            let found = shared.with_retry(|session| async move { Ok(session.root().statfs().await?) }).await?;
            Ok(StatFs {
                block_bytes: found.block_bytes,
                blocks: found.blocks,
                blocks_free: found.blocks_free,
                blocks_available: found.blocks_available,
                files: found.files,
                files_free: found.files_free,
                name_bytes_max: found.name_bytes_max,
            })
        })
    }

    /// This frontend's own errors are logged locally, not sent to the server's `/err`.
    fn record_error(&self, _uid: u32, refusal: &Refusal) {
        blixard_util::warn!(%refusal, "the mount rejected a request");
    }
}
