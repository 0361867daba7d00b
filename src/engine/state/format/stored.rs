//! The stored layout of the state, which is independent of its division into sub-states.
//!
//! The order of the fields is part of state format 22, and their names are part of format 23: never change either. A
//! new sub-state is appended whole, as one `added` field.

use crate::hook::table::Hooks;
use crate::image::CatalogueEntry;
use crate::job::eviction::EvictedJobs;
use crate::job::quota::{JobQuotaUsage, RetainedInputs};
use crate::job::stored_input::StoredInput;
use crate::machine::idempotency::IdempotencyKeys;
use crate::node::votes::VoterRecord;
use crate::queue::bulk::{BulkCursor, QueueBulkOp};
use crate::queue::dispatch::ReadyQueues;
use crate::scheduler::backfill::CapacityReservation;
use crate::scheduler::reschedule::WaitingScan;
use crate::secret::table::Secrets;
use crate::support::sub_state::SubState;
use crate::tofu::table::Workspaces;
use crate::vm::affinity::AffinityGroup;
use crate::{
    AdapterRecord, Allocation, ClusterSettings, DeletedVolumes, DirectoryTimes, Image, Invite, Job, JobId, JobInput,
    NamedVolumes, Node, NodeId, ObjectKind, Operations, QueueRecord, Routes, State, User, UserAccess, UserId, Vm, VmId,
};
use blixard_ipam::Ipam;
use blixard_util::added;
use blixard_util::clock::HybridTime;
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct StoredState {
    seq: u64,
    cluster: Option<String>,
    now: HybridTime,
    pub(crate) vms: OrdMap<VmId, Arc<Vm>>,
    pub(crate) vm_names: OrdMap<Arc<str>, VmId>,
    pub(crate) nodes: OrdMap<NodeId, Node>,
    pub(crate) images: OrdMap<String, Image>,
    pub(crate) users: OrdMap<String, User>,
    pub(crate) user_ids: OrdMap<UserId, String>,
    pub(crate) user_uids: OrdMap<u32, String>,
    ipam: Ipam,
    pub(crate) submitters: OrdMap<NodeId, (u64, u64)>,
    pub(crate) stamps: OrdMap<NodeId, HybridTime>,
    keys: IdempotencyKeys,
    pub(crate) promised: OrdMap<NodeId, Allocation>,
    pub(crate) last_vm: u64,
    pub(crate) last_image: u64,
    pub(crate) last_user: u64,
    directories: OrdMap<ObjectKind, DirectoryTimes>,
    pub(crate) access: OrdMap<String, UserAccess>,
    pub(crate) invites: OrdMap<u64, Invite>,
    pub(crate) last_invite: u64,
    pub(crate) last_node: u64,
    pub(crate) last_raft: u64,
    pub(crate) placed: OrdSet<(NodeId, VmId)>,
    pub(crate) disks_leaving: OrdSet<(NodeId, VmId)>,
    pub(crate) waiting: OrdSet<(u8, VmId)>,
    pub(crate) groups: OrdMap<AffinityGroup, OrdMap<NodeId, u64>>,
    pub(crate) draining: OrdSet<NodeId>,
    pub(crate) look: WaitingScan,
    pub(crate) jobs: StoredJobs,
    routes: Routes,
    pub(crate) votes: VoterRecord,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    rules: Option<u8>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    settings: ClusterSettings,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub(crate) published_ports: OrdSet<(u16, VmId)>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    secrets: Secrets,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    hooks: Hooks,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    workspaces: Workspaces,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    operations: Operations,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    deleted_volumes: DeletedVolumes,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub(crate) catalogue: OrdMap<String, CatalogueEntry>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    sets: OrdMap<crate::Subject, Arc<str>>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    volumes: NamedVolumes,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    storages: crate::Storages,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    plans: crate::Plans,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    clocks: crate::clocks::Clocks,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    owner_changes: crate::backup::owners::OwnerChanges,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    families: crate::Families,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    ingress: crate::ingress::Ingress,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    calls: crate::Calls,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    hostdevs: crate::Hostdevs,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub(crate) locked_uids: OrdSet<u32>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub(crate) default_quota: crate::Quota,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    uploads: crate::Uploads,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    accepted_risks: crate::accepted_risks::AcceptedRisks,
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct StoredJobs {
    pub(crate) all: OrdMap<JobId, Arc<Job>>,
    pub(crate) last: u64,
    pub(crate) inputs: OrdMap<JobId, JobInput>,
    pub(crate) queue: ReadyQueues,
    pub(crate) queues: OrdMap<u64, QueueRecord>,
    pub(crate) last_queue: u64,
    pub(crate) queue_numbers: OrdMap<Arc<str>, u64>,
    pub(crate) adapters: OrdMap<u64, AdapterRecord>,
    pub(crate) dead: OrdSet<(Arc<str>, JobId)>,
    pub(crate) placed: OrdSet<(NodeId, JobId)>,
    pub(crate) due: OrdSet<(u64, JobId)>,
    pub(crate) scheduled: OrdSet<(u64, JobId)>,
    pub(crate) awaited: OrdSet<(JobId, JobId)>,
    pub(crate) telling: OrdSet<JobId>,
    pub(crate) cpus: OrdMap<NodeId, u64>,
    pub(crate) wait_until_ms: Option<u64>,
    pub(crate) kept: Option<CapacityReservation>,
    pub(crate) look_for_room_ms: u64,
    pub(crate) sweeps: OrdMap<(Arc<str>, QueueBulkOp), BulkCursor>,
    pub(crate) shares: OrdMap<Arc<str>, JobQuotaUsage>,
    pub(crate) all_shares: JobQuotaUsage,
    pub(crate) kept_inputs: RetainedInputs,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub(crate) stored_inputs: OrdMap<JobId, StoredInput>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub(crate) evicted: EvictedJobs,
}

impl From<StoredState> for State {
    fn from(mut stored: StoredState) -> State {
        State {
            vms: SubState::take_from(&mut stored),
            jobs: SubState::take_from(&mut stored),
            queues: SubState::take_from(&mut stored),
            adapters: SubState::take_from(&mut stored),
            nodes: SubState::take_from(&mut stored),
            images: SubState::take_from(&mut stored),
            users: SubState::take_from(&mut stored),
            scheduler: SubState::take_from(&mut stored),
            seq: stored.seq,
            cluster: stored.cluster,
            now: stored.now,
            rules: stored.rules,
            settings: stored.settings.into(),
            directories: stored.directories,
            ipam: stored.ipam,
            routes: stored.routes,
            secrets: stored.secrets,
            uploads: stored.uploads,
            accepted_risks: stored.accepted_risks,
            hooks: stored.hooks,
            sets: stored.sets,
            volumes: stored.volumes,
            storages: stored.storages,
            plans: stored.plans,
            clocks: stored.clocks,
            families: stored.families,
            ingress: stored.ingress,
            calls: stored.calls,
            hostdevs: stored.hostdevs,
            owner_changes: stored.owner_changes,
            workspaces: stored.workspaces,
            operations: stored.operations,
            deleted_volumes: stored.deleted_volumes,
            idempotency_keys: stored.keys,
        }
    }
}

impl From<State> for StoredState {
    fn from(state: State) -> StoredState {
        let mut stored = StoredState {
            seq: state.seq,
            cluster: state.cluster,
            now: state.now,
            rules: state.rules,
            settings: ClusterSettings::clone(&state.settings),
            directories: state.directories,
            ipam: state.ipam,
            routes: state.routes,
            secrets: state.secrets,
            uploads: state.uploads,
            accepted_risks: state.accepted_risks,
            hooks: state.hooks,
            sets: state.sets,
            volumes: state.volumes,
            storages: state.storages,
            plans: state.plans,
            clocks: state.clocks,
            families: state.families,
            ingress: state.ingress,
            calls: state.calls,
            hostdevs: state.hostdevs,
            owner_changes: state.owner_changes,
            workspaces: state.workspaces,
            operations: state.operations,
            deleted_volumes: state.deleted_volumes,
            keys: state.idempotency_keys,
            ..StoredState::default()
        };
        state.vms.move_into(&mut stored);
        state.jobs.move_into(&mut stored);
        state.queues.move_into(&mut stored);
        state.adapters.move_into(&mut stored);
        state.nodes.move_into(&mut stored);
        state.images.move_into(&mut stored);
        state.users.move_into(&mut stored);
        state.scheduler.move_into(&mut stored);
        stored
    }
}
