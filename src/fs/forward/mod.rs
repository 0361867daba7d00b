//! Files that only the owner of an object knows, such as a console: asked of the owner over 9P, as the user who asks here.
//!
//! A question that came from another node is never passed on: two nodes that each believe in the other would pass it for ever.

pub(super) mod peer_pool;

use super::core::handles::OpenContext;
use super::core::table::RequestContext;
use super::core::tree::{AUTH_BY_NODE, Completion, Handle, OpenMode};
use crate::engine::state::{Image, Node, NodeId, VmId};
use crate::ninep::client::{ClientError, ClientFile};
use crate::ninep::linux::open as flags;
use crate::text::{Code, Refusal};
use bytes::Bytes;
use peer_pool::{PeerConnection, PeerKey};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::OnceCell;
use tokio::time::timeout;

/// How long the other node may take to answer a read; None: it may have nothing to say for as long as it likes.
pub(super) type ReadTimeout = Option<Duration>;

/// Of a file that has an end.
pub(super) const READ_TIMEOUT: ReadTimeout = Some(Duration::from_secs(10));

/// How long a node may take to answer at first that the others don't hear any more.
const LOST_NODE_OPEN_TIMEOUT: Duration = Duration::from_millis(500);

/// A file that is open on another node, from its first use on.
struct ForwardedFile {
    open: OpenContext,
    /// Where it is, as `vms/7/console`.
    path: String,
    mode: OpenMode,
    read_timeout: ReadTimeout,
    node: Node,
    remote: OnceCell<(Arc<PeerConnection>, ClientFile)>,
    /// How far it was read: whatever is passed on has one cursor.
    cursor: Mutex<u64>,
}

/// Is the VM on another node?
pub(super) fn vm_is_remote(request: &RequestContext<'_>) -> bool {
    let vm = request.state.vm(VmId(request.object));
    vm.and_then(|vm| vm.node).is_some_and(|node| node != request.server.node())
}

/// Opens the file of a VM on the node where the VM is, if that is another one.
pub(super) fn open_vm_file(
    request: &RequestContext<'_>,
    file: &str,
    mode: OpenMode,
    read_timeout: ReadTimeout,
) -> Result<Option<Arc<dyn Handle>>, Refusal> {
    let vm = request.state.vm(VmId(request.object)).ok_or_else(super::core::tree::gone)?;
    let Some(node) = vm.node.filter(|node| *node != request.server.node()) else { return Ok(None) };
    let Some(node) = request.state.node(node) else { return Ok(None) };
    let moved = || format!("vm {} is on node '{}' by now; ask again", request.object, node.name);
    open_at(request, node, format!("vms/{}/{file}", request.object), mode, read_timeout, moved).map(Some)
}

/// Opens the disk of a VM on the node that has it, if that is another one.
pub(super) fn open_disk(request: &RequestContext<'_>, mode: OpenMode) -> Result<Option<Arc<dyn Handle>>, Refusal> {
    let vm = request.state.vm(VmId(request.object)).ok_or_else(super::core::tree::gone)?;
    let Some(node) = vm.disk_node().filter(|node| *node != request.server.node()) else { return Ok(None) };
    let gone = || Refusal::new(Code::HostDown, format!("node {node}, which has it, is not in this cluster any more"));
    let node = request.state.node(node).ok_or_else(gone)?;
    let moved = || format!("the disk of vm {} is on node '{}' by now; ask again", request.object, node.name);
    open_at(request, node, format!("vms/{}/disk", request.object), mode, None, moved).map(Some)
}

/// Opens the file of an image on a node that has it.
pub(super) fn open_image(
    request: &RequestContext<'_>,
    image: &Image,
    mode: OpenMode,
) -> Result<Arc<dyn Handle>, Refusal> {
    let holders = image.nodes.iter().filter_map(|id| request.state.node(*id));
    let node = holders.max_by_key(|node| node.is_live()).ok_or_else(super::core::tree::gone)?;
    let absent = || format!("this node has no copy of image '{}'", image.name);
    let forwarded = forwarded(request, node, format!("images/{}/data", image.name), mode, READ_TIMEOUT, absent)?;
    Ok(Arc::new(SeekableHandle(forwarded)))
}

/// Opens the file of a job on the node where its last attempt is.
pub(super) fn open_job_file(
    request: &RequestContext<'_>,
    node: NodeId,
    file: &str,
    mode: OpenMode,
) -> Result<Arc<dyn Handle>, Refusal> {
    let path = format!("jobs/{}/{file}", request.object);
    let gone = || Refusal::new(Code::HostDown, format!("node {node}, which had it, is not in this cluster any more"));
    let node = request.state.node(node).ok_or_else(gone)?;
    let moved = || format!("job {} is on node '{}' by now; ask again", request.object, node.name);
    open_at(request, node, path, mode, None, moved)
}

/// Opens the file of a node on that node, if it is another one.
pub(super) fn open_node_file(
    request: &RequestContext<'_>,
    file: &str,
    mode: OpenMode,
) -> Result<Option<Arc<dyn Handle>>, Refusal> {
    let node = request.state.node(NodeId(request.object)).ok_or_else(super::core::tree::gone)?;
    if node.id == request.server.node() {
        return Ok(None);
    }
    let other = || format!("node '{}' is another one than was asked; ask again", node.name);
    open_at(request, node, format!("nodes/{}/{file}", node.name), mode, READ_TIMEOUT, other).map(Some)
}

/// Opens a path on another node. `misrouted`: what to say to a node that takes this one for the other.
fn open_at(
    request: &RequestContext<'_>,
    node: &Node,
    path: String,
    mode: OpenMode,
    read_timeout: ReadTimeout,
    misrouted: impl FnOnce() -> String,
) -> Result<Arc<dyn Handle>, Refusal> {
    Ok(Arc::new(ForwardedStream(forwarded(request, node, path, mode, read_timeout, misrouted)?)))
}

fn forwarded(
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
    let (node, remote, cursor) = (node.clone(), OnceCell::new(), Mutex::new(0));
    let forwarded = ForwardedFile { open: OpenContext::of(request), path, mode, read_timeout, node, remote, cursor };
    Ok(Arc::new(forwarded))
}

impl ForwardedFile {
    async fn remote(&self) -> Result<&ClientFile, Refusal> {
        let connect = || async {
            let node = &self.node;
            if node.address.is_empty() {
                return Err(Refusal::new(Code::HostDown, format!("node '{}' has no address for others", node.name)));
            }
            let dial = format!("tls!{}", node.address).parse()?;
            let server = &self.open.server;
            let removed = server.engine().state().removed_node_ids().collect();
            let target = PeerKey { dial, user: self.open.caller.user.clone(), removed };
            let flags = match self.mode {
                OpenMode { read: true, write: true, .. } => flags::READ_WRITE,
                OpenMode { write: true, .. } => flags::WRITE_ONLY,
                _ => flags::READ_ONLY,
            };
            let nonblock = if self.mode.nonblock { flags::NONBLOCK } else { 0 };
            let opened = server.peer_pool().open(&target, server.identity(), &self.path, flags | nonblock);
            let opened = match node.is_live() {
                true => opened.await,
                // Perhaps it is the others alone who don't hear it.
                false => match timeout(LOST_NODE_OPEN_TIMEOUT, opened).await {
                    Ok(opened) => opened,
                    Err(_elapsed) => {
                        server.peer_pool().forget(&target);
                        let message = format!("node '{}', which has it, is lost, or down", node.name);
                        return Err(Refusal::new(Code::HostDown, message));
                    }
                },
            };
            opened.map_err(|error| self.refusal(&error))
        };
        self.remote.get_or_try_init(connect).await.map(|(_, file)| file)
    }

    fn refusal(&self, error: &ClientError) -> Refusal {
        let message = format!("node '{}', which has it, says: {error}", self.node.name);
        match error {
            ClientError::Refused { errno } | ClientError::Explained { errno, .. } => {
                Refusal::new(Code::from_errno(*errno).unwrap_or(Code::Fault), message)
            }
            _ => Refusal::new(
                Code::HostDown,
                format!("node '{}', which has it, can't be asked: {error}", self.node.name),
            ),
        }
    }

    async fn read(&self, count: usize) -> Result<Bytes, Refusal> {
        let file = self.remote().await?;
        let from = *self.cursor.lock().unwrap_or_else(PoisonError::into_inner);
        let count = u32::try_from(count).unwrap_or(u32::MAX);
        let data = file.read_stream(from, count, self.read_timeout).await.map_err(|error| self.refusal(&error))?;
        *self.cursor.lock().unwrap_or_else(PoisonError::into_inner) = from + data.len() as u64;
        Ok(data)
    }

    async fn write(&self, data: Bytes) -> Result<usize, Refusal> {
        self.remote().await?.write(0, &data).await.map_err(|error| self.refusal(&error))?;
        Ok(data.len())
    }
}

/// A forwarded file that is read at offsets.
struct SeekableHandle(Arc<ForwardedFile>);

impl Handle for SeekableHandle {
    fn read(&self, offset: u64, count: usize) -> Completion<Bytes> {
        let (forwarded, count) = (self.0.clone(), u32::try_from(count).unwrap_or(u32::MAX));
        Completion::Later(Box::pin(async move {
            let read = async {
                let read = forwarded.remote().await?.read_some(offset, count, forwarded.read_timeout).await;
                read.map_err(|error| forwarded.refusal(&error))
            };
            forwarded.open.record_error(read.await)
        }))
    }

    fn write(&self, _offset: u64, _data: Bytes) -> Completion<usize> {
        Completion::Now(Err(super::core::handles::not_open_for("writing")))
    }
}

struct ForwardedStream(Arc<ForwardedFile>);

impl Handle for ForwardedStream {
    fn read(&self, _offset: u64, count: usize) -> Completion<Bytes> {
        let forwarded = self.0.clone();
        Completion::Later(Box::pin(async move {
            let read = forwarded.read(count).await;
            forwarded.open.record_error(read)
        }))
    }

    fn write(&self, _offset: u64, data: Bytes) -> Completion<usize> {
        let forwarded = self.0.clone();
        Completion::Later(Box::pin(async move {
            let written = forwarded.write(data).await;
            forwarded.open.record_error(written)
        }))
    }
}
