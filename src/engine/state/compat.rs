//! The queries of the sub-states under their former names, until their callers use the sub-states.

use super::{
    AccessTarget, AdapterRecord, Allocation, Change, Image, ImageId, Job, JobId, JobInput, Node, NodeId, PortForward,
    QueueRecord, RaftId, Routes, State, User, UserAccess, UserId, Vm, VmId,
};
use crate::ipam::Ipam;
use crate::text::Refusal;
use crate::util::clock::HybridTime;
use std::sync::Arc;

impl State {
    pub fn user(&self, id: UserId) -> Option<&User> {
        self.users.get(id)
    }

    pub fn user_named(&self, name: &str) -> Option<&User> {
        self.users.named(name)
    }

    pub fn user_with_uid(&self, uid: u32) -> Option<&User> {
        self.users.with_uid(uid)
    }

    pub fn users(&self) -> impl ExactSizeIterator<Item = &User> {
        self.users.iter()
    }

    pub fn users_after(&self, after: UserId) -> impl Iterator<Item = UserId> {
        self.users.ids_after(after)
    }

    pub fn access(&self, user: &str) -> Option<&UserAccess> {
        self.users.access(user)
    }

    pub fn confined_vms(&self, user: &str) -> Option<&[VmId]> {
        self.users.confined_vms(user)
    }

    pub fn confinement_allows(&self, user: &str, target: AccessTarget) -> bool {
        self.users.confinement_allows(user, target)
    }

    pub fn check_user_certificate(&self, name: &str, serial: &str, issued_ms: u64) -> Result<(), Refusal> {
        self.users.check_certificate(name, serial, issued_ms)
    }

    pub fn image(&self, id: ImageId) -> Option<&Image> {
        self.images.get(id)
    }

    pub fn image_named(&self, name: &str) -> Option<&Image> {
        self.images.named(name)
    }

    pub fn images(&self) -> impl ExactSizeIterator<Item = &Image> {
        self.images.iter()
    }

    pub fn missing_image(&self, vm: &Vm, node: NodeId) -> Option<&Image> {
        self.images.missing_on(vm, node)
    }

    pub fn node(&self, id: NodeId) -> Option<&Node> {
        self.nodes.get(id)
    }

    pub fn node_named(&self, name: &str) -> Option<&Node> {
        self.nodes.named(name)
    }

    pub fn node_by_raft_id(&self, raft: RaftId) -> Option<&Node> {
        self.nodes.by_raft_id(raft)
    }

    pub fn node_for_certificate(&self, name: &str, number: Option<u64>) -> Option<&Node> {
        self.nodes.for_certificate(name, number)
    }

    pub fn nodes(&self) -> impl ExactSizeIterator<Item = &Node> {
        self.nodes.iter()
    }

    pub fn voters(&self) -> impl Iterator<Item = &Node> {
        self.nodes.voters()
    }

    pub fn is_node_removed(&self, id: NodeId) -> bool {
        self.nodes.is_removed(id)
    }

    pub fn removed_node_ids(&self) -> impl Iterator<Item = u64> {
        self.nodes.removed_ids()
    }

    pub fn entry_format(&self) -> u8 {
        self.nodes.entry_format()
    }

    pub fn newest_timestamp(&self, node: NodeId) -> Option<HybridTime> {
        self.nodes.newest_timestamp(node)
    }

    pub fn last_entry_of(&self, node: NodeId) -> Option<(u64, u64)> {
        self.nodes.last_entry_of(node)
    }

    pub fn knows_token(&self, secret_sha256: &[u8; 32]) -> bool {
        self.nodes.knows_token(secret_sha256)
    }

    pub fn vm(&self, id: VmId) -> Option<&Arc<Vm>> {
        self.vms.get(id)
    }

    pub fn vm_named(&self, name: &str) -> Option<&Arc<Vm>> {
        self.vms.named(name)
    }

    pub fn vm_ever_existed(&self, id: VmId) -> bool {
        self.vms.ever_existed(id)
    }

    pub fn vms(&self) -> impl ExactSizeIterator<Item = &Arc<Vm>> + DoubleEndedIterator {
        self.vms.iter()
    }

    pub fn vms_after(&self, after: VmId) -> impl Iterator<Item = &Arc<Vm>> {
        self.vms.after(after)
    }

    pub fn named_vms_after(&self, after: VmId) -> impl Iterator<Item = &Arc<Vm>> {
        self.vms.named_after(after)
    }

    pub fn vms_changed_since<'a>(&'a self, older: &'a State) -> impl Iterator<Item = Change<'a, Arc<Vm>>> {
        self.vms.changed_since(&older.vms)
    }

    pub fn vms_on(&self, node: NodeId) -> impl Iterator<Item = &Arc<Vm>> {
        self.vms.on_node(node)
    }

    pub fn vm_count_on(&self, node: NodeId) -> usize {
        self.vms.count_on(node)
    }

    pub fn is_published(&self, forward: &PortForward) -> bool {
        self.vms.is_published(forward)
    }

    pub fn allocated(&self, node: NodeId) -> Allocation {
        self.scheduler.allocated(node)
    }

    pub fn job(&self, id: JobId) -> Option<&Arc<Job>> {
        self.jobs.get(id)
    }

    pub fn job_ever_existed(&self, id: JobId) -> bool {
        self.jobs.ever_existed(id)
    }

    pub fn jobs(&self) -> impl ExactSizeIterator<Item = &Arc<Job>> + DoubleEndedIterator {
        self.jobs.iter()
    }

    pub fn jobs_after(&self, after: JobId) -> impl Iterator<Item = &Arc<Job>> {
        self.jobs.after(after)
    }

    pub fn jobs_changed_since<'a>(&'a self, older: &'a State) -> impl Iterator<Item = Change<'a, Arc<Job>>> {
        self.jobs.changed_since(&older.jobs)
    }

    pub fn jobs_on(&self, node: NodeId) -> impl Iterator<Item = &Arc<Job>> {
        self.jobs.on_node(node)
    }

    pub fn job_input(&self, id: JobId) -> Option<&JobInput> {
        self.jobs.input(id)
    }

    pub fn dead_jobs(&self, name: &str) -> impl Iterator<Item = &Arc<Job>> {
        self.jobs.dead_letters(name)
    }

    pub fn attempts_running_with(&self, adapter: &str) -> usize {
        self.jobs.count_running_with(adapter)
    }

    pub fn scheduled(&self) -> impl Iterator<Item = (u64, JobId)> {
        self.jobs.scheduled()
    }

    pub fn next_due_job(&self) -> Option<JobId> {
        self.jobs.next_due()
    }

    pub fn adapter(&self, number: u64) -> Option<&AdapterRecord> {
        self.adapters.get(number)
    }

    pub fn adapter_named(&self, name: &str) -> Option<u64> {
        self.adapters.id_of(name)
    }

    pub fn adapters_after(&self, after: u64) -> impl Iterator<Item = (u64, &AdapterRecord)> {
        self.adapters.after(after)
    }

    pub fn queue(&self, number: u64) -> Option<&QueueRecord> {
        self.queues.get(number)
    }

    pub fn queue_named(&self, name: &str) -> Option<u64> {
        self.queues.id_of(name)
    }

    pub fn queues_after(&self, after: u64) -> impl Iterator<Item = (u64, &QueueRecord)> {
        self.queues.after(after)
    }

    pub fn queue_counts(&self, name: &str) -> (u64, u64) {
        self.queues.counts(name)
    }

    pub fn ipam(&self) -> &Ipam {
        &self.ipam
    }

    pub fn routes(&self) -> &Routes {
        &self.routes
    }
}
