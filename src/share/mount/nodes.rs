//! FUSE's node ids. Two shares of one file system can have the same file, so a node is a file of one share.

use std::collections::HashMap;
use std::sync::Arc;

use fuser::{INodeNo, Notifier};
use parking_lot::Mutex;

use crate::protocol::{FileId, Place};

/// Identifies a share within its file system, and is not reused.
pub(super) type ShareNumber = u64;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Node {
    /// The root of the file system.
    Top,
    /// A directory so many levels above the root of a share.
    Above(ShareNumber, usize),
    File(ShareNumber, FileId),
}

/// The nodes that the kernel knows.
pub(super) struct Nodes {
    /// Each with the number of replies that have named it, which the kernel counts too.
    by_id: HashMap<INodeNo, (Node, u64)>,
    ids: HashMap<Node, INodeNo>,
    last_id: u64,
}

impl Nodes {
    pub(super) fn new() -> Nodes {
        let mut nodes = Nodes { by_id: HashMap::new(), ids: HashMap::new(), last_id: 0 };
        nodes.add_reference(Node::Top);
        nodes
    }

    pub(super) fn get(&self, id: INodeNo) -> Option<Node> {
        self.by_id.get(&id).map(|(node, _)| *node)
    }

    /// Returns the id for a reply that names the node.
    pub(super) fn add_reference(&mut self, node: Node) -> INodeNo {
        let id = *self.ids.entry(node).or_insert_with(|| {
            self.last_id += 1;
            INodeNo(self.last_id)
        });
        self.by_id.entry(id).or_insert((node, 0)).1 += 1;
        id
    }

    pub(super) fn forget(&mut self, id: INodeNo, count: u64) {
        let Some((node, references)) = self.by_id.get_mut(&id) else { return };
        *references = references.saturating_sub(count);
        if *references == 0 && id != INodeNo::ROOT {
            self.ids.remove(node);
            self.by_id.remove(&id);
        }
    }
}

/// What the kernel has cached of one share. An invalidation may wait for the answer to a FUSE request.
#[derive(Clone)]
pub(super) struct KernelCache {
    pub(super) nodes: Arc<Mutex<Nodes>>,
    pub(super) share: ShareNumber,
    pub(super) notifier: Notifier,
}

impl KernelCache {
    pub(super) fn add_reference(&self, file: FileId) -> INodeNo {
        self.nodes.lock().add_reference(Node::File(self.share, file))
    }

    pub(super) fn invalidate_name(&self, place: &Place) {
        if let Some(dir) = self.node_id(place.dir) {
            let _not_cached = self.notifier.inval_entry(dir, &place.name);
        }
    }

    pub(super) fn invalidate_attributes(&self, file: FileId) {
        if let Some(id) = self.node_id(file) {
            let _not_cached = self.notifier.inval_inode(id, -1, 0);
        }
    }

    pub(super) fn invalidate_data(&self, file: FileId) {
        if let Some(id) = self.node_id(file) {
            let _not_cached = self.notifier.inval_inode(id, 0, 0);
        }
    }

    fn node_id(&self, file: FileId) -> Option<INodeNo> {
        self.nodes.lock().ids.get(&Node::File(self.share, file)).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_lasts_until_the_kernel_has_forgotten_each_reply() {
        let mut nodes = Nodes::new();
        let [first, again, other] = [1, 1, 2].map(|share| nodes.add_reference(Node::File(share, 7)));
        assert!(first == again && first != other);
        nodes.forget(first, 1);
        assert!(nodes.get(first) == Some(Node::File(1, 7)));
        nodes.forget(first, 1);
        assert!(nodes.get(first).is_none());
        assert_ne!(nodes.add_reference(Node::File(1, 7)), first);
    }
}
