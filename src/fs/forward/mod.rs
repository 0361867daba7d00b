//! Files that only the owner of an object knows, such as a console: asked of the owner over 9P, as the user who asks here.
//!
//! A question that came from another node is never passed on: two nodes that each believe in the other would pass it for ever.

pub(super) mod peer_pool;

use super::core::handles::Open;
use super::core::table::Asked;
use super::core::tree::{Answer, BY_A_NODE, Handle, OpenMode};
use crate::engine::state::{Image, Node, NodeId, VmId};
use crate::ninep::client::{ClientError, File};
use crate::ninep::linux::open as flags;
use crate::text::{Code, Refusal};
use bytes::Bytes;
use peer_pool::{Line, To};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::OnceCell;
use tokio::time::timeout;

/// How long the other node may take to answer a read; None: it may have nothing to say for as long as it likes.
pub(super) type Limit = Option<Duration>;

/// Of a file that has an end.
pub(super) const ANSWERS_WITHIN: Limit = Some(Duration::from_secs(10));

/// How long a node may take to answer at first that the others don't hear any more.
const LOST_ANSWERS_WITHIN: Duration = Duration::from_millis(500);

/// A file that is open on another node, from its first use on.
struct Forwarded {
    open: Open,
    /// Where it is, as `vms/7/console`.
    path: String,
    how: OpenMode,
    limit: Limit,
    node: Node,
    far: OnceCell<(Arc<Line>, File)>,
    /// How far it was read: whatever is passed on has one cursor.
    cursor: Mutex<u64>,
}

/// Is the VM on another node?
pub(super) fn is_elsewhere(asked: &Asked<'_>) -> bool {
    let vm = asked.state.vm(VmId(asked.object));
    vm.and_then(|vm| vm.node).is_some_and(|node| node != asked.server.node())
}

/// Opens the file of a VM on the node where the VM is, if that is another one.
pub(super) fn of_vm(
    asked: &Asked<'_>,
    file: &str,
    how: OpenMode,
    limit: Limit,
) -> Result<Option<Arc<dyn Handle>>, Refusal> {
    let vm = asked.state.vm(VmId(asked.object)).ok_or_else(super::core::tree::gone)?;
    let Some(node) = vm.node.filter(|node| *node != asked.server.node()) else { return Ok(None) };
    let Some(node) = asked.state.node(node) else { return Ok(None) };
    let moved = || format!("vm {} is on node '{}' by now; ask again", asked.object, node.name);
    open_at(asked, node, format!("vms/{}/{file}", asked.object), how, limit, moved).map(Some)
}

/// Opens the disk of a VM on the node that has it, if that is another one.
pub(super) fn of_disk(asked: &Asked<'_>, how: OpenMode) -> Result<Option<Arc<dyn Handle>>, Refusal> {
    let vm = asked.state.vm(VmId(asked.object)).ok_or_else(super::core::tree::gone)?;
    let Some(node) = vm.disk_at().filter(|node| *node != asked.server.node()) else { return Ok(None) };
    let gone = || Refusal::new(Code::HostDown, format!("node {node}, which has it, is not in this cluster any more"));
    let node = asked.state.node(node).ok_or_else(gone)?;
    let moved = || format!("the disk of vm {} is on node '{}' by now; ask again", asked.object, node.name);
    open_at(asked, node, format!("vms/{}/disk", asked.object), how, None, moved).map(Some)
}

/// Opens the file of an image on a node that has it.
pub(super) fn of_image(asked: &Asked<'_>, image: &Image, how: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    let holders = image.nodes.iter().filter_map(|id| asked.state.node(*id));
    let node = holders.max_by_key(|node| node.is_there()).ok_or_else(super::core::tree::gone)?;
    let absent = || format!("this node has no copy of image '{}'", image.name);
    let forwarded = forwarded(asked, node, format!("images/{}/data", image.name), how, ANSWERS_WITHIN, absent)?;
    Ok(Arc::new(Seekable(forwarded)))
}

/// Opens the file of a job on the node where its last attempt is.
pub(super) fn of_job(asked: &Asked<'_>, node: NodeId, file: &str, how: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    let path = format!("jobs/{}/{file}", asked.object);
    let gone = || Refusal::new(Code::HostDown, format!("node {node}, which had it, is not in this cluster any more"));
    let node = asked.state.node(node).ok_or_else(gone)?;
    let moved = || format!("job {} is on node '{}' by now; ask again", asked.object, node.name);
    open_at(asked, node, path, how, None, moved)
}

/// Opens the file of a node on that node, if it is another one.
pub(super) fn of_node(asked: &Asked<'_>, file: &str, how: OpenMode) -> Result<Option<Arc<dyn Handle>>, Refusal> {
    let node = asked.state.node(NodeId(asked.object)).ok_or_else(super::core::tree::gone)?;
    if node.id == asked.server.node() {
        return Ok(None);
    }
    let other = || format!("node '{}' is another one than was asked; ask again", node.name);
    open_at(asked, node, format!("nodes/{}/{file}", node.name), how, ANSWERS_WITHIN, other).map(Some)
}

/// Opens a path on another node. `wrong`: what to say to a node that takes this one for the other.
fn open_at(
    asked: &Asked<'_>,
    node: &Node,
    path: String,
    how: OpenMode,
    limit: Limit,
    wrong: impl FnOnce() -> String,
) -> Result<Arc<dyn Handle>, Refusal> {
    Ok(Arc::new(Shared(forwarded(asked, node, path, how, limit, wrong)?)))
}

fn forwarded(
    asked: &Asked<'_>,
    node: &Node,
    path: String,
    how: OpenMode,
    limit: Limit,
    wrong: impl FnOnce() -> String,
) -> Result<Arc<Forwarded>, Refusal> {
    if asked.who.authenticated_by == BY_A_NODE {
        return Err(Refusal::new(Code::HostDown, wrong()));
    }
    let (node, far, cursor) = (node.clone(), OnceCell::new(), Mutex::new(0));
    let forwarded = Forwarded { open: Open::of(asked), path, how, limit, node, far, cursor };
    Ok(Arc::new(forwarded))
}

impl Forwarded {
    async fn far(&self) -> Result<&File, Refusal> {
        let connect = || async {
            let node = &self.node;
            if node.address.is_empty() {
                return Err(Refusal::new(Code::HostDown, format!("node '{}' has no address for others", node.name)));
            }
            let dial = format!("tls!{}", node.address).parse()?;
            let server = &self.open.server;
            let removed = server.engine().state().nodes_gone().collect();
            let to = To { dial, user: self.open.who.user.clone(), removed };
            let flags = match self.how {
                OpenMode { read: true, write: true, .. } => flags::READ_WRITE,
                OpenMode { write: true, .. } => flags::WRITE_ONLY,
                _ => flags::READ_ONLY,
            };
            let nonblock = if self.how.nonblock { flags::NONBLOCK } else { 0 };
            let opened = server.lines().open(&to, server.identity(), &self.path, flags | nonblock);
            let opened = match node.is_there() {
                true => opened.await,
                // Perhaps it is the others alone who don't hear it.
                false => match timeout(LOST_ANSWERS_WITHIN, opened).await {
                    Ok(opened) => opened,
                    Err(_elapsed) => {
                        server.lines().forget(&to);
                        let sentence = format!("node '{}', which has it, is lost, or down", node.name);
                        return Err(Refusal::new(Code::HostDown, sentence));
                    }
                },
            };
            opened.map_err(|error| self.refusal(&error))
        };
        self.far.get_or_try_init(connect).await.map(|(_, file)| file)
    }

    fn refusal(&self, error: &ClientError) -> Refusal {
        let sentence = format!("node '{}', which has it, says: {error}", self.node.name);
        match error {
            ClientError::Refused { errno } | ClientError::Explained { errno, .. } => {
                Refusal::new(Code::of_errno(*errno).unwrap_or(Code::Fault), sentence)
            }
            _ => Refusal::new(
                Code::HostDown,
                format!("node '{}', which has it, can't be asked: {error}", self.node.name),
            ),
        }
    }

    async fn read(&self, count: usize) -> Result<Bytes, Refusal> {
        let file = self.far().await?;
        let from = *self.cursor.lock().unwrap_or_else(PoisonError::into_inner);
        let count = u32::try_from(count).unwrap_or(u32::MAX);
        let data = file.read_on(from, count, self.limit).await.map_err(|error| self.refusal(&error))?;
        *self.cursor.lock().unwrap_or_else(PoisonError::into_inner) = from + data.len() as u64;
        Ok(data)
    }

    async fn write(&self, data: Bytes) -> Result<usize, Refusal> {
        self.far().await?.write(0, &data).await.map_err(|error| self.refusal(&error))?;
        Ok(data.len())
    }
}

/// A forwarded file that is read at offsets.
struct Seekable(Arc<Forwarded>);

impl Handle for Seekable {
    fn read(&self, offset: u64, count: usize) -> Answer<Bytes> {
        let (forwarded, count) = (self.0.clone(), u32::try_from(count).unwrap_or(u32::MAX));
        Answer::Later(Box::pin(async move {
            let read = async {
                let read = forwarded.far().await?.read_some(offset, count, forwarded.limit).await;
                read.map_err(|error| forwarded.refusal(&error))
            };
            forwarded.open.noted(read.await)
        }))
    }

    fn write(&self, _offset: u64, _data: Bytes) -> Answer<usize> {
        Answer::Now(Err(super::core::handles::not_for("writing")))
    }
}

struct Shared(Arc<Forwarded>);

impl Handle for Shared {
    fn read(&self, _offset: u64, count: usize) -> Answer<Bytes> {
        let forwarded = self.0.clone();
        Answer::Later(Box::pin(async move {
            let read = forwarded.read(count).await;
            forwarded.open.noted(read)
        }))
    }

    fn write(&self, _offset: u64, data: Bytes) -> Answer<usize> {
        let forwarded = self.0.clone();
        Answer::Later(Box::pin(async move {
            let written = forwarded.write(data).await;
            forwarded.open.noted(written)
        }))
    }
}
