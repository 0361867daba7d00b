//! The numbered operations of the cluster: those that are running, and the outcomes of the last ones.

use crate::support::keyword_enum::words;
use crate::transaction::Moment;
use crate::transaction::context::Context;
use crate::{AccessTarget, NamedVolume, NodeId, OperationId, OperationKind, State, VmDraft, VmId, VolumeId};
use blixard_util::added;
use blixard_util::clock::HybridTime;
use imbl::{OrdMap, Vector};
use serde::{Deserialize, Serialize};
use std::ops::Bound;
use std::sync::Arc;

/// A backup or a restore fails unless its client renews it this often.
pub const CLIENT_TIMEOUT_MS: u64 = 60_000;
/// The ended operations that are kept, so that a client can read the outcome.
const ENDED_MAX: usize = 1_000;
/// The same for routine operations, which are kept apart so that they displace no others.
const ENDED_ROUTINE_MAX: usize = 16;

words!(
    OperationState: "operation state" {
        Running = "running",
        Done = "done",
        Failed = "failed",
    }
);

/// What the tree shows of an operation, also after its VM is gone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperationRecord {
    pub id: OperationId,
    pub kind: OperationKind,
    /// 0 for the operation of a volume.
    pub vm: VmId,
    /// The VM's node when it started.
    pub node: Option<NodeId>,
    pub description: Arc<str>,
    pub started: HybridTime,
    pub ended: Option<HybridTime>,
    pub error: Option<Arc<str>>,
    /// The entry that started or ended it.
    pub changed_seq: u64,
    /// The detached volume, with its name.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub volume: Option<(VolumeId, Arc<str>)>,
    /// It is a step of a plan's save, and has not failed. See [`crate::operation::routine`].
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub is_routine: bool,
}

impl OperationRecord {
    /// The object that it works on.
    pub(crate) fn subject(&self) -> AccessTarget {
        match self.volume {
            Some((id, _)) => AccessTarget::Volume(id),
            None => AccessTarget::Vm(self.vm),
        }
    }

    /// Its volume, while it is running.
    pub fn busy_volume<'s>(&self, state: &'s State) -> Option<&'s NamedVolume> {
        let (id, _) = self.volume.as_ref()?;
        state.volumes.get(*id).filter(|volume| volume.operation() == Some(self.id))
    }

    pub fn state(&self) -> OperationState {
        match (self.ended, &self.error) {
            (None, _) => OperationState::Running,
            (Some(_), None) => OperationState::Done,
            (Some(_), Some(_)) => OperationState::Failed,
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operations {
    all: OrdMap<OperationId, Arc<OperationRecord>>,
    last_id: u64,
    /// In the order of their ends.
    ended: Vector<OperationId>,
    /// For each operation that a client drives, the node that serves the client and the expiry in cluster time.
    deadlines: OrdMap<OperationId, (NodeId, u64)>,
    /// Like `ended`, for routine operations.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    ended_routine: Vector<OperationId>,
}

impl Operations {
    pub fn get(&self, id: OperationId) -> Option<&OperationRecord> {
        self.all.get(&id).map(AsRef::as_ref)
    }

    pub fn iter(&self) -> impl ExactSizeIterator<Item = &OperationRecord> {
        self.all.values().map(AsRef::as_ref)
    }

    /// Those with an id greater than `after`, in id order.
    pub fn after(&self, after: OperationId) -> impl Iterator<Item = &OperationRecord> {
        self.all.range((Bound::Excluded(after), Bound::Unbounded)).map(|(_, record)| &**record)
    }

    pub(super) fn driven_through(&self, node: NodeId) -> Vec<OperationId> {
        self.deadlines.iter().filter(|(_, (server, _))| *server == node).map(|(id, _)| *id).collect()
    }

    pub(super) fn expired(&self, now: HybridTime) -> Vec<OperationId> {
        self.deadlines.iter().filter(|(_, (_, due_ms))| *due_ms <= now.millis()).map(|(id, _)| *id).collect()
    }

    pub(crate) fn postpone_deadlines(&mut self, by_ms: u64) {
        for (id, (node, due_ms)) in self.deadlines.clone() {
            self.deadlines.insert(id, (node, due_ms.saturating_add(by_ms)));
        }
    }

    pub(super) fn renew(&mut self, id: OperationId, cx: &Context) {
        self.deadlines.insert(id, (cx.node, cx.now.millis().saturating_add(CLIENT_TIMEOUT_MS)));
    }

    /// Numbers the VM's new operations, and records the outcomes of its ended ones. Returns true if there were any.
    /// `routine` has the kinds of its operations that are routine at this moment.
    pub(crate) fn follow(&mut self, vm: &mut VmDraft, routine: &[OperationKind], at: Moment) -> bool {
        let ended = std::mem::take(&mut vm.operations.ended);
        let is_changed = !ended.is_empty() || vm.operations.iter().any(|operation| operation.id.is_none());
        for (id, error) in ended {
            self.record_end(id, error, at);
        }
        // A user's change of devices joins the operation of a merge that is under way.
        let unusual = vm.operations.iter().filter(|operation| !routine.contains(&operation.work.kind()));
        for id in unusual.filter_map(|operation| operation.id) {
            if self.get(id).is_some_and(|record| record.is_routine)
                && let Some(record) = self.all.get_mut(&id)
            {
                Arc::make_mut(record).is_routine = false;
            }
        }
        let mut running = std::mem::take(&mut vm.operations.running);
        for operation in running.iter_mut().filter(|operation| operation.id.is_none()) {
            self.last_id += 1;
            let id = *operation.id.insert(OperationId(self.last_id));
            let kind = operation.work.kind();
            // The request itself is their first step: the spec or the disks have changed, or the guest is stopping.
            operation.is_irreversible |=
                matches!(kind, OperationKind::GrowDisk | OperationKind::Relocate | OperationKind::UndoRecovery);
            let description = operation.work.describe(vm).into();
            let record = OperationRecord {
                id,
                kind,
                vm: vm.id,
                node: vm.power.node,
                description,
                started: at.now,
                ended: None,
                error: None,
                changed_seq: at.seq,
                volume: None,
                is_routine: routine.contains(&kind),
            };
            self.all.insert(id, Arc::new(record));
        }
        vm.operations.running = running;
        is_changed
    }

    pub(crate) fn begin_for_volume(&mut self, kind: OperationKind, volume: &NamedVolume, at: Moment) -> OperationId {
        self.last_id += 1;
        let id = OperationId(self.last_id);
        let record = OperationRecord {
            id,
            kind,
            vm: VmId(0),
            node: volume.node,
            description: format!("{} volume {}", volume.state(), volume.name).into(),
            started: at.now,
            ended: None,
            error: None,
            changed_seq: at.seq,
            volume: Some((volume.id, volume.name.clone())),
            is_routine: false,
        };
        self.all.insert(id, Arc::new(record));
        id
    }

    pub(crate) fn record_end(&mut self, id: OperationId, error: Option<Arc<str>>, at: Moment) {
        let Some(record) = self.all.get_mut(&id).map(Arc::make_mut) else { return };
        record.ended = Some(at.now);
        record.is_routine &= error.is_none();
        record.error = error;
        record.changed_seq = at.seq;
        self.deadlines.remove(&id);
        let (ended, limit) =
            if record.is_routine { (&mut self.ended_routine, ENDED_ROUTINE_MAX) } else { (&mut self.ended, ENDED_MAX) };
        ended.push_back(id);
        if ended.len() > limit
            && let Some(oldest) = ended.pop_front()
        {
            self.all.remove(&oldest);
        }
    }

    pub(crate) fn skip_ids(&mut self, count: u64) {
        self.last_id += count;
    }
}
