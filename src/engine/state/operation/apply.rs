//! The requests and verbs of operations, and what expiry and the loss of a node do to them.

use super::admit::check_cancellable;
use super::{SavedVm, backup, disk_job, migration, restore, update};
use crate::support::keyword_enum::words;
use crate::transaction::Transaction;
use crate::volume::named;
use crate::{
    DiskWriteStatus, EventKind, NodeId, ObjectKind, Operation, OperationId, OperationKind, Permission, Reply, State,
    VmDraft, VmId, VmSpec, VmTransition, Work, recovery,
};
use blixard_text::{Message, Refusal, message};
use serde::{Deserialize, Serialize};

/// An operation whose data a client moves.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum OperationRequest {
    Backup {
        vm: VmId,
        /// The plan that keeps the snapshot for its next backup.
        #[serde(default)]
        plan: Option<crate::PlanId>,
    },
    /// Restores the disk of the VM that was saved. Without `replace`, that disk must be missing.
    RestoreDisk { saved: SavedVm, disk_bytes: u64, replace: bool },
    /// Restores a backup as a new VM.
    RestoreVm { saved: SavedVm, spec: Box<VmSpec> },
}

words!(
    OperationVerb: "verb" {
        Cancel = "cancel",
        /// Its client is still working.
        Renew = "renew",
        /// Its client has moved all data.
        Finish = "finish",
        /// Its client is gone.
        Abandon = "abandon",
    }
);

pub(crate) fn create_operation(tx: &mut Transaction<'_>, request: &OperationRequest) -> Result<Reply, Refusal> {
    let (vm, kind) = match request {
        OperationRequest::Backup { vm, plan } => {
            (tx.edit_vm(*vm, |tx, vm| backup::begin(tx, vm, *plan)).map(|_| *vm)?, OperationKind::Backup)
        }
        OperationRequest::RestoreDisk { saved, disk_bytes, replace } => {
            (restore::begin_in_place(tx, saved, *disk_bytes, *replace)?, OperationKind::Restore)
        }
        OperationRequest::RestoreVm { saved, spec } => (restore::begin_new(tx, saved, spec)?, OperationKind::Restore),
    };
    let id = tx.state.vms.get(vm).and_then(|vm| vm.operations.get(kind)?.id);
    let id = id.ok_or_else(|| Refusal::fault(format!("the {kind} of vm {vm} has no number")))?;
    tx.state.operations.renew(id, tx.cx);
    Ok(Reply::Created(id.0))
}

pub(crate) fn operation_verb(tx: &mut Transaction<'_>, id: OperationId, verb: OperationVerb) -> Result<Reply, Refusal> {
    let record = tx.state.operations.get(id);
    let record = record.ok_or_else(|| {
        Refusal::not_found(message!("operation {id} was not found: see ", Message::read("operations/list")))
    })?;
    tx.check_permission(record.subject(), Permission::Control, format_args!("operation {id}"))?;
    if let Some(volume) = record.busy_volume(tx.state).cloned() {
        if verb != OperationVerb::Cancel {
            return Err(needs_client(verb));
        }
        return named::operation::cancel(tx, volume);
    }
    let Some((vm, operation)) = running(tx.state, id) else {
        return match (verb, &record.error) {
            (OperationVerb::Cancel | OperationVerb::Abandon, Some(_)) | (OperationVerb::Finish, None) => {
                Ok(Reply::Unchanged)
            }
            (_, Some(error)) => Err(Refusal::busy(format!("operation {id} has failed: {error}"))),
            (_, None) => Err(Refusal::busy(format!("operation {id} is done already"))),
        };
    };
    if let (OperationVerb::Renew, Work::Backup(_) | Work::Restore(_)) = (verb, &operation.work) {
        tx.state.operations.renew(id, tx.cx);
        return Ok(Reply::Done);
    }
    tx.edit_vm(vm, |tx, vm| match (verb, &operation.work) {
        (OperationVerb::Cancel, work) => {
            check_cancellable(tx.state, vm, &operation)?;
            Ok(fail(tx, vm, work, "it was cancelled"))
        }
        (OperationVerb::Finish, Work::Backup(_)) => Ok(backup::end(vm, Ok(()))),
        (OperationVerb::Finish, Work::Restore(restore)) => restore::finish(tx, vm, restore),
        (OperationVerb::Abandon, work @ (Work::Backup(_) | Work::Restore(_))) => {
            Ok(fail(tx, vm, work, "its client did not finish it"))
        }
        (OperationVerb::Renew | OperationVerb::Finish | OperationVerb::Abandon, _) => Err(needs_client(verb)),
    })
}

fn needs_client(verb: OperationVerb) -> Refusal {
    Refusal::invalid(format!("invalid verb: only a backup or a restore takes '{verb}'"))
}

fn running(state: &State, id: OperationId) -> Option<(VmId, Operation)> {
    let vm = state.vms.get(state.operations.get(id)?.vm)?;
    Some((vm.id, vm.operations.numbered(id)?.clone()))
}

/// Ends an operation without its node, and undoes its records.
fn fail(tx: &mut Transaction<'_>, vm: &mut VmDraft, work: &Work, reason: &str) -> VmTransition {
    match work {
        Work::Disk(job) => disk_job::abort(tx, vm, *job, reason),
        Work::WriteDisk => {
            vm.operations.fail_write(reason);
            VmTransition::Changed(EventKind::DiskWrite(DiskWriteStatus::Failed))
        }
        Work::MoveDisk(_) => vm.abort_disk_move(reason),
        Work::MoveStorage(_) => super::storage_move::fail(vm, reason),
        Work::Migrate(_) => VmTransition::Changed(migration::fail(vm, reason)),
        Work::Backup(_) => backup::end(vm, Err(reason)),
        Work::Restore(restore) => restore::fail(tx, vm, restore, reason),
        Work::Recover(_) => recovery::apply::cancel(tx, vm, reason),
        Work::Update(_) => {
            update::abort(vm, reason);
            VmTransition::Observed
        }
        // It can only be finished.
        Work::UndoRecovery(_) => VmTransition::Unchanged,
        // They end with the VM's process.
        Work::GrowDisk | Work::Relocate(_) | Work::Devices => VmTransition::Unchanged,
    }
}

fn fail_each(tx: &mut Transaction<'_>, ids: Vec<OperationId>, reason: &str) -> Result<(), Refusal> {
    for id in ids {
        if let Some((vm, operation)) = running(tx.state, id) {
            tx.edit_vm(vm, |tx, vm| Ok(fail(tx, vm, &operation.work, reason)))?;
        }
    }
    Ok(())
}

/// Ends the backups and restores whose clients are gone.
pub(crate) fn expire_operations(tx: &mut Transaction<'_>) -> Result<(), Refusal> {
    fail_each(tx, tx.state.operations.expired(tx.cx.now), "its client stopped renewing it")
}

/// Ends those whose clients were connected to the previous run of the submitting node's daemon.
pub(crate) fn node_restarted(tx: &mut Transaction<'_>) -> Result<(), Refusal> {
    update::step::renew_deadlines(tx, tx.cx.node);
    fail_each(tx, tx.state.operations.driven_through(tx.cx.node), "the node that served its client was restarted")
}

/// Fails the operations on a lost node that must not take effect at some later time. The VM's next node finishes the
/// others, or this one when it returns.
pub(crate) fn node_lost(tx: &mut Transaction<'_>, node: NodeId) -> Result<(), Refusal> {
    use OperationKind::{Backup, MoveStorage, Restore, Revert, Snapshot, WriteDisk};
    let fails = |operation: &&Operation| {
        !operation.is_irreversible
            && matches!(operation.work.kind(), Snapshot | Revert | WriteDisk | Backup | Restore | MoveStorage)
    };
    let operations = tx.state.vms.on_node(node).flat_map(|vm| vm.operations.iter());
    let ids = operations.filter(fails).filter_map(|operation| operation.id).collect();
    fail_each(tx, ids, "its node was lost")
}

/// The node has made every check, and asks to take the first step that cannot be undone.
pub(crate) fn make_irreversible(
    tx: &mut Transaction<'_>,
    vm: &mut VmDraft,
    id: OperationId,
) -> Result<VmTransition, Refusal> {
    let is_holder = vm.disk_node() == Some(tx.cx.node);
    let Some(operation) = vm.operations.running.iter_mut().find(|operation| is_holder && operation.id == Some(id))
    else {
        return Err(Refusal::stale(format!("operation {id} has ended, or has moved to another node")));
    };
    if std::mem::replace(&mut operation.is_irreversible, true) {
        return Ok(VmTransition::Unchanged);
    }
    match operation.work.kind() {
        OperationKind::Revert if vm.power.is_active() => {
            vm.power.kill_for_revert();
            return Ok(VmTransition::Changed(EventKind::Stopping));
        }
        OperationKind::WriteDisk => restore::commit(vm),
        _ => {}
    }
    tx.cx.touch(ObjectKind::Operation);
    Ok(VmTransition::Observed)
}
