//! Replicas of imported images: which nodes have a copy, which need one, and the effect of removing a node.

use super::ImportStatus;
use crate::transaction::context::Context;
use crate::vm::boot::{needs_image, wanted_images};
use crate::{
    CONTAINER_KERNEL, EventKind, Image, Images, Isolation, JobSpec, Node, NodeId, NodeScheduleState, State, Vm,
};
use blixard_text::Refusal;
use blixard_util::clock::HybridTime;
use imbl::OrdMap;

const NO_COPY: &str = "no node has a copy any more; import the same file again under this name";

impl Image {
    /// Forgets the nodes for which `is_gone` holds, with their copies and the import that one of them was doing.
    pub(super) fn without_copies(&self, is_gone: impl Fn(NodeId) -> bool) -> Image {
        let nodes = self.nodes.iter().copied().filter(|node| !is_gone(*node)).collect();
        let damaged = self.damaged.iter().copied().filter(|node| !is_gone(*node)).collect();
        let mut image = Image { nodes, damaged, ..self.clone() };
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

impl Images {
    /// Refuses to remove a node that has the only copy of an imported image.
    pub(crate) fn check_no_last_copy(&self, node: &Node) -> Result<(), Refusal> {
        let is_last = |image: &&Image| image.disk.is_some() && image.nodes.iter().eq([&node.id]);
        match self.all.values().find(is_last) {
            None => Ok(()),
            Some(image) => Err(Refusal::busy(format!(
                "node '{}' is busy: it has the only copy of image '{}'; drain it or delete the image, or use \
                 'forget' if the node is gone for good",
                node.name, image.name
            ))),
        }
    }

    /// Gives up the copies and imports of a node that leaves the cluster.
    pub(crate) fn lose_copies_on(&mut self, cx: &mut Context, gone: NodeId) {
        let imported = self.all.values().filter(|image| image.import.is_some());
        let changed = |image: &Image| Some(image.without_copies(|node| node == gone)).filter(|after| after != image);
        for image in imported.filter_map(changed).collect::<Vec<_>>() {
            let event = image.failure().map_or(EventKind::Set, EventKind::failed);
            self.store(cx, image, event);
        }
    }

    /// Removes a node that leaves the cluster from all images.
    pub(crate) fn remove_node(&mut self, cx: &mut Context, node: NodeId) {
        self.lose_copies_on(cx, node);
        let held: Vec<Image> = self.all.values().filter(|image| image.nodes.contains(&node)).cloned().collect();
        for image in held {
            self.store(cx, image.without_node(node), EventKind::Set);
        }
    }

    /// Forgets all copies, because they are on the nodes of the cluster that was backed up.
    pub(crate) fn restore(&mut self, seq: u64, now: HybridTime) {
        let without_old_copies = |image: &Image| Image {
            mismatched: OrdMap::new(),
            changed: now,
            changed_seq: seq,
            ..image.without_copies(|_| true)
        };
        self.all = self.all.iter().map(|(name, image)| (name.clone(), without_old_copies(image))).collect();
        self.by_owner = self.count_usage();
    }
}

impl State {
    /// The container image of a job, which any node can fetch.
    pub fn container_of(&self, spec: &JobSpec) -> Option<&Image> {
        self.images.named(spec.image.as_deref()?).filter(|image| image.is_container())
    }

    /// The kernel image that a job boots.
    pub fn kernel_of<'s>(&self, spec: &'s JobSpec) -> Option<&'s str> {
        let image = spec.image.as_deref().filter(|_| spec.isolation != Isolation::Process)?;
        Some(self.container_of(spec).map_or(image, |_| CONTAINER_KERNEL))
    }

    /// An imported image that the node must fetch before it launches the VM.
    pub fn image_missing_on(&self, vm: &Vm, node: NodeId) -> Option<&Image> {
        let can_fetch = |image: &Image| image.nodes.iter().filter_map(|id| self.nodes.get(*id)).any(Node::is_live);
        let wanted = wanted_images(vm).filter_map(|name| self.images.named(name));
        let mut missing = wanted.filter(|image| image.disk.is_some() && !image.nodes.contains(&node));
        missing.find(|image| needs_image(vm, &image.name) || can_fetch(image))
    }

    pub fn is_fetching_image(&self, vm: &Vm, node: NodeId) -> bool {
        self.image_missing_on(vm, node).is_some_and(|image| image.failure().is_none())
    }

    /// The node that must fetch the image, so that two nodes that stay have it.
    pub fn image_handover_target(&self, image: &Image) -> Option<NodeId> {
        self.first_copy_target(image).or_else(|| self.second_copy_target(image))
    }

    fn second_copy_target(&self, image: &Image) -> Option<NodeId> {
        let holders = image.nodes.iter().filter_map(|node| self.nodes.get(*node));
        if image.disk.is_none() || holders.filter(|node| is_staying(node)).count() != 1 {
            return None;
        }
        self.nodes
            .iter()
            .filter(|node| node.is_live() && node.schedule == NodeScheduleState::Open && !node.address.is_empty())
            .filter(|node| !image.nodes.contains(&node.id) && self.may_hold_disks(node))
            .min_by_key(|node| !node.problems.is_empty())
            .map(|node| node.id)
    }

    /// The node that must fetch the image because every node that has it is being drained or is down.
    fn first_copy_target(&self, image: &Image) -> Option<NodeId> {
        let holders = || image.nodes.iter().filter_map(|node| self.nodes.get(*node));
        if image.disk.is_none() || holders().any(is_staying) || !holders().any(Node::is_live) {
            return None;
        }
        let can_serve = |node: &&Node| is_staying(node) && !node.address.is_empty();
        self.nodes
            .iter()
            .filter(can_serve)
            .min_by_key(|node| (!self.may_hold_disks(node), node.schedule != NodeScheduleState::Open))
            .map(|node| node.id)
    }

    /// An image of this node that another node must fetch before the drain can finish.
    pub fn image_to_hand_over(&self, node: NodeId) -> Option<&Image> {
        self.images.iter().find(|image| image.nodes.contains(&node) && self.first_copy_target(image).is_some())
    }
}
