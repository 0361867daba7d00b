//! The stored layout of the state, which is independent of its division into sub-states.
//!
//! The order of the fields is part of state format 22, and their names are part of format 23: never change either. A
//! new sub-state is appended whole, as one `added` field.

use super::hook::table::Hooks;
use super::idempotency::IdempotencyKeys;
use super::job::eviction::EvictedJobs;
use super::job::quota::{JobQuotaUsage, RetainedInputs};
use super::job::stored_input::StoredInput;
use super::node::votes::VoterRecord;
use super::queue::bulk::{BulkCursor, QueueBulkOp};
use super::queue::dispatch::ReadyQueues;
use super::scheduler::backfill::CapacityReservation;
use super::scheduler::reschedule::WaitingScan;
use super::secret::table::Secrets;
use super::tofu::table::Workspaces;
use super::vm::affinity::AffinityGroup;
use super::{
    AdapterRecord, Allocation, ClusterSettings, DirectoryTimes, Image, Invite, Job, JobId, JobInput, Node, NodeId,
    ObjectKind, QueueRecord, Routes, State, User, UserAccess, UserId, Vm, VmId,
};
use blixard_ipam::Ipam;
use blixard_util::added;
use blixard_util::clock::HybridTime;
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

#[derive(Default, Serialize, Deserialize)]
pub(super) struct StoredState {
    seq: u64,
    cluster: Option<String>,
    now: HybridTime,
    pub(super) vms: OrdMap<VmId, Arc<Vm>>,
    pub(super) vm_names: OrdMap<Arc<str>, VmId>,
    pub(super) nodes: OrdMap<NodeId, Node>,
    pub(super) images: OrdMap<String, Image>,
    pub(super) users: OrdMap<String, User>,
    pub(super) user_ids: OrdMap<UserId, String>,
    pub(super) user_uids: OrdMap<u32, String>,
    ipam: Ipam,
    pub(super) submitters: OrdMap<NodeId, (u64, u64)>,
    pub(super) stamps: OrdMap<NodeId, HybridTime>,
    keys: IdempotencyKeys,
    pub(super) promised: OrdMap<NodeId, Allocation>,
    pub(super) last_vm: u64,
    pub(super) last_image: u64,
    pub(super) last_user: u64,
    directories: OrdMap<ObjectKind, DirectoryTimes>,
    pub(super) access: OrdMap<String, UserAccess>,
    pub(super) invites: OrdMap<u64, Invite>,
    pub(super) last_invite: u64,
    pub(super) last_node: u64,
    pub(super) last_raft: u64,
    pub(super) placed: OrdSet<(NodeId, VmId)>,
    pub(super) disks_leaving: OrdSet<(NodeId, VmId)>,
    pub(super) waiting: OrdSet<(u8, VmId)>,
    pub(super) groups: OrdMap<AffinityGroup, OrdMap<NodeId, u64>>,
    pub(super) draining: OrdSet<NodeId>,
    pub(super) look: WaitingScan,
    pub(super) jobs: StoredJobs,
    routes: Routes,
    pub(super) votes: VoterRecord,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    rules: Option<u8>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    settings: ClusterSettings,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub(super) published_ports: OrdSet<(u16, VmId)>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    secrets: Secrets,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    hooks: Hooks,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    workspaces: Workspaces,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct StoredJobs {
    pub(super) all: OrdMap<JobId, Arc<Job>>,
    pub(super) last: u64,
    pub(super) inputs: OrdMap<JobId, JobInput>,
    pub(super) queue: ReadyQueues,
    pub(super) queues: OrdMap<u64, QueueRecord>,
    pub(super) last_queue: u64,
    pub(super) queue_numbers: OrdMap<Arc<str>, u64>,
    pub(super) adapters: OrdMap<u64, AdapterRecord>,
    pub(super) dead: OrdSet<(Arc<str>, JobId)>,
    pub(super) placed: OrdSet<(NodeId, JobId)>,
    pub(super) due: OrdSet<(u64, JobId)>,
    pub(super) scheduled: OrdSet<(u64, JobId)>,
    pub(super) awaited: OrdSet<(JobId, JobId)>,
    pub(super) telling: OrdSet<JobId>,
    pub(super) cpus: OrdMap<NodeId, u64>,
    pub(super) wait_until_ms: Option<u64>,
    pub(super) kept: Option<CapacityReservation>,
    pub(super) look_for_room_ms: u64,
    pub(super) sweeps: OrdMap<(Arc<str>, QueueBulkOp), BulkCursor>,
    pub(super) shares: OrdMap<Arc<str>, JobQuotaUsage>,
    pub(super) all_shares: JobQuotaUsage,
    pub(super) kept_inputs: RetainedInputs,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub(super) stored_inputs: OrdMap<JobId, StoredInput>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub(super) evicted: EvictedJobs,
}

/// Maps each field of a sub-state to its place in [`StoredState`]. It is invoked beside the sub-state, whose fields are
/// private, and does not compile if one is left out. A `derived` field is not stored: the function computes it from
/// the other fields.
macro_rules! stored_as {
    ($name:ident { $($field:ident: $($place:ident).+),+ $(,)? } $(derived { $($derived:ident: $derive:path),+ })?) => {
        impl $crate::stored::SubState for $name {
            fn take_from(stored: &mut $crate::stored::StoredState) -> $name {
                let loaded = $name {
                    $($field: std::mem::take(&mut stored.$($place).+),)+
                    $($($derived: Default::default(),)+)?
                };
                $(let loaded = $name { $($derived: $derive(&loaded),)+ ..loaded };)?
                loaded
            }

            fn move_into(self, stored: &mut $crate::stored::StoredState) {
                $(stored.$($place).+ = self.$field;)+
            }
        }
    };
}
pub(super) use stored_as;

/// A sub-state whose fields are spread over [`StoredState`].
pub(super) trait SubState {
    fn take_from(stored: &mut StoredState) -> Self;
    fn move_into(self, stored: &mut StoredState);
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
            settings: stored.settings,
            directories: stored.directories,
            ipam: stored.ipam,
            routes: stored.routes,
            secrets: stored.secrets,
            hooks: stored.hooks,
            workspaces: stored.workspaces,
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
            settings: state.settings,
            directories: state.directories,
            ipam: state.ipam,
            routes: state.routes,
            secrets: state.secrets,
            hooks: state.hooks,
            workspaces: state.workspaces,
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
