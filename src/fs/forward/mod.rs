//! Request forwarding: a file that only the object's node can serve, such as a console, is opened on that node over 9P
//! as the calling user.
//!
//! A request from another node is never forwarded again: two nodes that each consider the other the owner would loop
//! forever.

pub(super) mod members;
pub(super) mod peer_pool;

use super::core::handles::OpenContext;
use super::core::table::RequestContext;
use blixard_api::document::CONFIRM_OFFSET;
use blixard_engine_state::{DiskKey, Image, Node, NodeId, NodeRole, VmId, VolumeId};
use blixard_fs_tree::{ABORT_OFFSET, AUTH_BY_NODE, Completion, Handle, OpenMode, StreamRequest};
use blixard_ninep::client::{ClientError, ClientFile};
use blixard_ninep::linux::open as flags;
use blixard_text::{Code, Refusal, message};
use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use peer_pool::{PeerConnection, PeerKey};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OnceCell;
use tokio::time::timeout;

/// The timeout of a forwarded read. `None` for streams that may stay idle indefinitely.
pub(super) type ReadTimeout = Option<Duration>;

/// The read timeout for finite files.
pub(super) const READ_TIMEOUT: ReadTimeout = Some(Duration::from_secs(10));

/// The timeout for opening a file on a node that is marked lost.
const LOST_NODE_OPEN_TIMEOUT: Duration = Duration::from_millis(500);

/// One reply of this size lists the most sessions that a VM can have.
const LISTING_BYTES: u32 = 32 << 10;

/// A file on another node, opened at its first use.
struct ForwardedFile {
    open: OpenContext,
    /// The path in the tree, such as `vms/7/console`.
    path: String,
    mode: OpenMode,
    read_timeout: ReadTimeout,
    node: Node,
    remote: OnceCell<(Arc<PeerConnection>, ClientFile)>,
    /// The read offset. A forwarded stream has a single cursor.
    cursor: Mutex<u64>,
}

/// Whether the VM is on another node.
pub(super) fn vm_is_remote(request: &RequestContext<'_>) -> bool {
    let vm = request.state.vms.get(VmId(request.object));
    vm.and_then(|vm| vm.power.node()).is_some_and(|node| node != request.server.node())
}

/// Opens a VM's file on the VM's node. Returns `None` if it needs no forwarding.
pub(super) fn open_vm_file(
    request: &RequestContext<'_>,
    file: &str,
    mode: OpenMode,
    read_timeout: ReadTimeout,
) -> Result<Option<Arc<dyn Handle>>, Refusal> {
    let vm = request.state.vms.get(VmId(request.object)).ok_or_else(blixard_fs_tree::gone)?;
    let Some(node) = vm.power.node().filter(|node| *node != request.server.node()) else { return Ok(None) };
    let Some(node) = request.state.nodes.get(node) else { return Ok(None) };
    let moved = || format!("vm {} has moved to node '{}'; try again", request.object, node.name);
    open_at(request, node, format!("vms/{}/{file}", request.object), mode, read_timeout, moved).map(Some)
}

/// Opens a VM's `disk` or a volume's `data` on the node that has it. None if that is this node, or there is none.
pub(super) fn open_disk(
    request: &RequestContext<'_>,
    disk: DiskKey,
    mode: OpenMode,
) -> Result<Option<Arc<dyn Handle>>, Refusal> {
    match disk {
        DiskKey::Root(_) => open_at_disk(request, "disk", mode),
        DiskKey::Named(id) => open_at_volume(request, id, "data", mode),
    }
}

/// Like [`open_disk`], for any file of a volume.
pub(super) fn open_at_volume(
    request: &RequestContext<'_>,
    id: VolumeId,
    file: &str,
    mode: OpenMode,
) -> Result<Option<Arc<dyn Handle>>, Refusal> {
    let volume = request.state.volumes.existing(id)?;
    let Some(node) = volume.node.filter(|node| *node != request.server.node()) else { return Ok(None) };
    let Some(node) = request.state.nodes.get(node) else { return Ok(None) };
    let moved = || format!("volume '{}' has moved to another node; try again", volume.name);
    open_at(request, node, format!("volumes/{}/{file}", volume.name), mode, None, moved).map(Some)
}

/// Like [`open_disk`], for any file of the VM that is made from its disk.
pub(super) fn open_at_disk(
    request: &RequestContext<'_>,
    file: &str,
    mode: OpenMode,
) -> Result<Option<Arc<dyn Handle>>, Refusal> {
    let vm = request.state.vms.get(VmId(request.object)).ok_or_else(blixard_fs_tree::gone)?;
    let Some(node) = vm.disk_node().filter(|node| *node != request.server.node()) else { return Ok(None) };
    let gone =
        || Refusal::new(Code::HostDown, format!("the file is on node {node}, which is no longer in this cluster"));
    let node = request.state.nodes.get(node).ok_or_else(gone)?;
    let moved = || format!("the disk of vm {} has moved to node '{}'; try again", request.object, node.name);
    open_at(request, node, format!("vms/{}/{file}", request.object), mode, None, moved).map(Some)
}

/// Opens an image's data on a node that has a copy.
pub(super) fn open_image(
    request: &RequestContext<'_>,
    image: &Image,
    mode: OpenMode,
) -> Result<Arc<dyn Handle>, Refusal> {
    let holders = image.nodes.iter().filter_map(|id| request.state.nodes.get(*id));
    let node = holders.max_by_key(|node| node.is_live()).ok_or_else(blixard_fs_tree::gone)?;
    let absent = || format!("this node has no copy of image '{}'", image.name);
    let forwarded = forwarded_file(request, node, format!("images/{}/data", image.name), mode, READ_TIMEOUT, absent)?;
    Ok(Arc::new(SeekableHandle(forwarded)))
}

/// Opens a job's file on the node of an attempt.
pub(super) fn open_job_file(
    request: &RequestContext<'_>,
    node: NodeId,
    file: &str,
    mode: OpenMode,
) -> Result<Arc<dyn Handle>, Refusal> {
    let path = format!("jobs/{}/{file}", request.object);
    let gone =
        || Refusal::new(Code::HostDown, format!("the file was on node {node}, which is no longer in this cluster"));
    let node = request.state.nodes.get(node).ok_or_else(gone)?;
    let moved = || format!("job {} has moved to node '{}'; try again", request.object, node.name);
    open_at(request, node, path, mode, None, moved)
}

/// Opens a node's file on that node. Returns `None` for the local node.
pub(super) fn open_node_file(
    request: &RequestContext<'_>,
    file: &str,
    mode: OpenMode,
) -> Result<Option<Arc<dyn Handle>>, Refusal> {
    open_slow_node_file(request, file, mode, READ_TIMEOUT)
}

/// Like [`open_node_file`], for a file whose reads need another timeout.
pub(super) fn open_slow_node_file(
    request: &RequestContext<'_>,
    file: &str,
    mode: OpenMode,
    read_timeout: ReadTimeout,
) -> Result<Option<Arc<dyn Handle>>, Refusal> {
    let node = request.state.nodes.get(NodeId(request.object)).ok_or_else(blixard_fs_tree::gone)?;
    if node.id == request.server.node() {
        return Ok(None);
    }
    let other = || format!("the request for node '{}' reached a different node; try again", node.name);
    open_at(request, node, format!("nodes/{}/{file}", node.name), mode, read_timeout, other).map(Some)
}

/// Opens a path on a member, for a worker, which has no history database. A live and healthy member is preferred.
pub(super) fn open_on_member(
    request: &RequestContext<'_>,
    path: String,
    mode: OpenMode,
    read_timeout: ReadTimeout,
) -> Result<Arc<dyn Handle>, Refusal> {
    let members = request.state.nodes.iter().filter(|node| node.role != NodeRole::Worker);
    let member = members.max_by_key(|node| (node.is_live(), node.problems.is_empty()));
    let member = member.ok_or_else(|| Refusal::new(Code::HostDown, "no member of the cluster is known"))?;
    open_at(request, member, path, mode, read_timeout, || "the request was forwarded to a worker; try again".to_owned())
}

/// Opens a path on another node. `misrouted` builds the error for a request that was already forwarded to this node.
pub(super) fn open_at(
    request: &RequestContext<'_>,
    node: &Node,
    path: String,
    mode: OpenMode,
    read_timeout: ReadTimeout,
    misrouted: impl FnOnce() -> String,
) -> Result<Arc<dyn Handle>, Refusal> {
    Ok(Arc::new(ForwardedStream(forwarded_file(request, node, path, mode, read_timeout, misrouted)?)))
}

/// The names in a short directory of another node.
pub(super) fn list_at(
    request: &RequestContext<'_>,
    node: &Node,
    path: String,
) -> BoxFuture<'static, Result<Vec<String>, Refusal>> {
    let moved = || format!("the directory has moved to node '{}'; try again", node.name);
    let mode = OpenMode { read: true, ..OpenMode::default() };
    let directory = forwarded_file(request, node, path, mode, READ_TIMEOUT, moved);
    Box::pin(async move {
        let directory = directory?;
        directory.open.record_error(directory.list().await)
    })
}

fn forwarded_file(
    request: &RequestContext<'_>,
    node: &Node,
    path: String,
    mode: OpenMode,
    read_timeout: ReadTimeout,
    misrouted: impl FnOnce() -> String,
) -> Result<Arc<ForwardedFile>, Refusal> {
    if request.caller.authenticated_by == AUTH_BY_NODE {
        return Err(Refusal::new(Code::HostDown, misrouted()));
    }
    Ok(Arc::new(ForwardedFile {
        open: OpenContext::of(request),
        path,
        mode,
        read_timeout,
        node: node.clone(),
        remote: OnceCell::new(),
        cursor: Mutex::new(0),
    }))
}

impl ForwardedFile {
    /// The file on the other node, which the first call opens.
    async fn remote(&self) -> Result<&(Arc<PeerConnection>, ClientFile), Refusal> {
        self.remote.get_or_try_init(|| self.open_remote()).await
    }

    async fn open_remote(&self) -> Result<(Arc<PeerConnection>, ClientFile), Refusal> {
        let (node, server) = (&self.node, &self.open.server);
        if node.address.is_empty() {
            return Err(Refusal::new(Code::HostDown, format!("node '{}' has no peer address", node.name)));
        }
        let dial = format!("tls!{}", node.address).parse()?;
        let removed = server.engine().state().nodes.removed_ids().collect();
        let target = PeerKey { dial, user: self.open.caller.user.clone(), removed };
        let opening = server.peer_pool().open(&target, server.identity(), &self.path, open_flags(self.mode));

        if node.is_live() {
            // The other node may not have applied the entry that created the file yet.
            let seq = server.state().seq();
            server.peer_pool().catch_up(&target, server.identity(), seq).await;
            return opening.await.map_err(|error| self.to_refusal(&error));
        }
        // A lost node may still be reachable from here, so it gets a brief attempt.
        let Ok(opened) = timeout(LOST_NODE_OPEN_TIMEOUT, opening).await else {
            server.peer_pool().forget(&target);
            let message = format!("the file is on node '{}', which is lost or down", node.name);
            return Err(Refusal::new(Code::HostDown, message));
        };
        opened.map_err(|error| self.to_refusal(&error))
    }

    /// A refusal by the other node keeps its errno. Any other error means that the node cannot be reached.
    fn to_refusal(&self, error: &ClientError) -> Refusal {
        let node = &self.node.name;
        let (ClientError::Refused { errno } | ClientError::Explained { errno, .. }) = error else {
            let message = format!("node '{node}', which has the file, cannot be reached: {error}");
            return Refusal::new(Code::HostDown, message);
        };
        let parts = match error {
            ClientError::Explained { record: Some(record), .. } => record.parts.clone(),
            _ => None,
        };
        let cause = parts.unwrap_or_else(|| error.to_string().into());
        let code = Code::from_errno(*errno).unwrap_or(Code::Fault);
        Refusal::new(code, message!("node '{node}', which has the file, reports: ", cause))
    }

    async fn read(&self, count: usize) -> Result<Bytes, Refusal> {
        let (peer, file) = self.remote().await?;
        let from = *self.cursor.lock();
        let count = u32::try_from(count).unwrap_or(u32::MAX);
        let read = file.read_stream(from, count, self.read_timeout).await;
        let data = peer.explained(&self.path, read).await.map_err(|error| self.to_refusal(&error))?;
        *self.cursor.lock() = from + data.len() as u64;
        Ok(data)
    }

    async fn list(&self) -> Result<Vec<String>, Refusal> {
        let (_, directory) = self.remote().await?;
        let entries = directory.list(0, LISTING_BYTES).await.map_err(|error| self.to_refusal(&error))?;
        Ok(entries.into_iter().map(|entry| entry.name).collect())
    }

    /// Passes on a request that does not use the cursor.
    async fn query(&self, request: StreamRequest, count: usize) -> Result<Bytes, Refusal> {
        if request == StreamRequest::SizeEstimate && !self.node.is_live() {
            return Err(Refusal::new(Code::HostDown, format!("node '{}' is lost or down", self.node.name)));
        }
        let count = u32::try_from(count).unwrap_or(u32::MAX);
        let (_, file) = self.remote().await?;
        let data = file.read_some(request.encode(), count, self.read_timeout).await;
        data.map_err(|error| self.to_refusal(&error))
    }

    async fn write(&self, offset: u64, data: Bytes) -> Result<usize, Refusal> {
        // A stream has no offsets, except for the two that are signals.
        let offset = if matches!(offset, ABORT_OFFSET | CONFIRM_OFFSET) { offset } else { 0 };
        let (peer, file) = self.remote().await?;
        let written = file.write(offset, &data).await;
        peer.explained(&self.path, written).await.map_err(|error| self.to_refusal(&error))?;
        Ok(data.len())
    }
}

fn open_flags(mode: OpenMode) -> u32 {
    let access = match (mode.read, mode.write) {
        (true, true) => flags::READ_WRITE,
        (false, true) => flags::WRITE_ONLY,
        (_, false) => flags::READ_ONLY,
    };
    if mode.nonblock { access | flags::NONBLOCK } else { access }
}

/// A short text file on another node, for a file that gathers those of several.
#[derive(Clone)]
pub(super) struct PeerText(Arc<ForwardedFile>);

impl PeerText {
    const BYTES_MAX: usize = 1 << 20;

    pub(super) fn new(
        request: &RequestContext<'_>,
        node: &Node,
        path: String,
        mode: OpenMode,
    ) -> Result<PeerText, Refusal> {
        forwarded_file(request, node, path, mode, READ_TIMEOUT, || "only a user can ask for this".to_owned())
            .map(PeerText)
    }

    pub(super) async fn read(self) -> Result<String, Refusal> {
        let mut text = Vec::new();
        while text.len() < PeerText::BYTES_MAX {
            let data = self.0.read(PeerText::BYTES_MAX).await?;
            if data.is_empty() {
                return Ok(String::from_utf8_lossy(&text).into_owned());
            }
            text.extend(data);
        }
        Err(Refusal::fault(format!("the text of node '{}' is too long", self.0.node.name)))
    }
}

/// A forwarded file that is read at offsets.
struct SeekableHandle(Arc<ForwardedFile>);

impl Handle for SeekableHandle {
    fn read(&self, offset: u64, count: usize) -> Completion<Bytes> {
        let (forwarded, count) = (self.0.clone(), u32::try_from(count).unwrap_or(u32::MAX));
        Completion::Later(Box::pin(async move {
            let read = async {
                let (peer, file) = forwarded.remote().await?;
                let read = file.read_some(offset, count, forwarded.read_timeout).await;
                peer.explained(&forwarded.path, read).await.map_err(|error| forwarded.to_refusal(&error))
            };
            forwarded.open.record_error(read.await)
        }))
    }

    fn write(&self, _offset: u64, _data: Bytes) -> Completion<usize> {
        Completion::Now(Err(super::core::handles::not_open_for("writing")))
    }
}

/// A forwarded file that is read at its cursor.
struct ForwardedStream(Arc<ForwardedFile>);

impl Handle for ForwardedStream {
    fn read(&self, offset: u64, count: usize) -> Completion<Bytes> {
        let (forwarded, request) = (self.0.clone(), StreamRequest::decode(offset));
        Completion::Later(Box::pin(async move {
            let read = match request {
                StreamRequest::Next => forwarded.read(count).await,
                _ => forwarded.query(request, count).await,
            };
            forwarded.open.record_read_error(request, read)
        }))
    }

    fn write(&self, offset: u64, data: Bytes) -> Completion<usize> {
        let forwarded = self.0.clone();
        Completion::Later(Box::pin(async move {
            let written = forwarded.write(offset, data).await;
            forwarded.open.record_error(written)
        }))
    }
}
