//! Replicas of imported images: which nodes have a copy, which need one, and the effect of removing a node.

use super::{Image, ImportStatus};
use crate::engine::state::apply::Transaction;
use crate::engine::state::{EventKind, Node, NodeId, NodeScheduleState, Reply, State, Vm};
use crate::text::Refusal;

const NO_COPY: &str = "no node has a copy any more; import the same file again under this name";

impl Image {
    /// Forgets the nodes for which `is_gone` holds, with their copies and the import that one of them was doing.
    pub(in crate::engine::state) fn without_copies(&self, is_gone: impl Fn(NodeId) -> bool) -> Image {
        let nodes = self.nodes.iter().copied().filter(|node| !is_gone(*node)).collect();
        let mut image = Image { nodes, ..self.clone() };
        match &self.import {
            Some(import) if import.is_active() && is_gone(import.node) => {
                image.fail("the node that was importing it is no longer in the cluster; import it again");
            }
            Some(import) if import.status == ImportStatus::Ready && image.nodes.is_empty() => image.fail(NO_COPY),
            _ => {}
        }
        image
    }
}

/// True if the node is up and is not being emptied.
fn is_staying(node: &Node) -> bool {
    node.is_live() && matches!(node.schedule, NodeScheduleState::Open | NodeScheduleState::Cordoned)
}

impl State {
    /// An imported image that the VM needs and the node does not have.
    pub fn missing_image(&self, vm: &Vm, node: NodeId) -> Option<&Image> {
        let mut images = vm.images().filter_map(|name| self.images.get(name));
        images.find(|image| image.disk.is_some() && !image.nodes.contains(&node))
    }

    /// The node that must fetch the image because every node that has it is being drained or is down.
    pub fn image_handover_target(&self, image: &Image) -> Option<NodeId> {
        let holders = || image.nodes.iter().filter_map(|node| self.nodes.get(node));
        if image.disk.is_none() || holders().any(is_staying) || !holders().any(Node::is_live) {
            return None;
        }
        let can_serve = |node: &&Node| is_staying(node) && !node.address.is_empty();
        self.nodes
            .values()
            .filter(can_serve)
            .min_by_key(|node| node.schedule != NodeScheduleState::Open)
            .map(|node| node.id)
    }

    /// An image of this node that another node must fetch before the drain can finish.
    pub fn image_to_hand_over(&self, node: NodeId) -> Option<&Image> {
        self.images.values().find(|image| image.nodes.contains(&node) && self.image_handover_target(image).is_some())
    }

    /// Refuses to remove a node that has the only copy of an imported image.
    pub(in crate::engine::state) fn check_no_last_copy(&self, node: &Node) -> Result<(), Refusal> {
        let is_last = |image: &&Image| image.disk.is_some() && image.nodes.iter().eq([&node.id]);
        match self.images.values().find(is_last) {
            None => Ok(()),
            Some(image) => Err(Refusal::busy(format!(
                "node '{}' is busy: it has the only copy of image '{}'; drain it or delete the image, or use \
                 'forget' if the node is gone for good",
                node.name, image.name
            ))),
        }
    }
}

impl Transaction<'_> {
    /// The submitting node has gained or lost its copy of an image.
    pub(in crate::engine::state) fn image_copy(
        &mut self,
        image_name: &str,
        sha256: &str,
        present: bool,
    ) -> Result<Reply, Refusal> {
        let mut image = self.existing_image(image_name)?;
        if image.disk.as_ref().is_none_or(|disk| disk.sha256 != sha256) {
            return Err(Refusal::stale(format!("image '{image_name}' has been replaced")));
        }
        if image.nodes.contains(&self.node) == present {
            return Ok(Reply::Unchanged);
        }
        if present {
            image.nodes.insert(self.node);
            image.set_status(ImportStatus::Ready);
        } else {
            image = image.without_copies(|node| node == self.node);
        }
        self.put_image(image, EventKind::Set);
        self.capacity_freed();
        Ok(Reply::Done)
    }

    /// Gives up the copies and imports of a node that leaves the cluster.
    pub(in crate::engine::state) fn lose_image_copies(&mut self, gone: NodeId) {
        let imported = self.state.images.values().filter(|image| image.import.is_some());
        let changed = |image: &Image| Some(image.without_copies(|node| node == gone)).filter(|after| after != image);
        for image in imported.filter_map(changed).collect::<Vec<_>>() {
            let event = image.failure().map_or(EventKind::Set, EventKind::failed);
            self.put_image(image, event);
        }
    }
}
