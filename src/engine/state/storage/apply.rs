//! Creates, changes and deletes Ceph storages, and records what the nodes report about them.

use super::{BUILT_IN, CephChanges, CephSpec, CephStorage, PoolUsage};
use crate::scheduler::capacity::capacity_freed;
use crate::support::message::{EVENT_MESSAGE_BYTES_MAX, truncate_message};
use crate::transaction::Transaction;
use crate::volume::named::settle::store_volume;
use crate::{ActualState, EventKind, HealthState, ObjectKind, Reply, State, Subject, Vm, VmTransition};
use blixard_text::{Refusal, name};
use serde::{Deserialize, Serialize};
use std::fmt;

/// Every node probes each of them.
const STORAGES_MAX: usize = 16;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum StorageVerb {
    New(CephChanges),
    Set(CephChanges),
    Delete,
    /// Whether the submitting node can use the pool with the spec of this entry.
    Probed {
        spec_seq: u64,
        problem: Option<String>,
    },
    Measured(PoolUsage),
    /// Declares its disks missing, so that they can be restored elsewhere.
    Forget,
}

pub(crate) fn storage_verb(tx: &mut Transaction<'_>, name: &str, verb: &StorageVerb) -> Result<Reply, Refusal> {
    if BUILT_IN.contains(&name) {
        return Err(Refusal::invalid(format!(
            "invalid request: '{name}' is built in; the nodes' configuration sets it"
        )));
    }
    let mut storage = match verb {
        StorageVerb::New(_) => draft(tx, name)?,
        _ => tx.state.storages.existing(name)?.clone(),
    };
    let number = storage.number;
    let subject = Subject::Storage(storage.name.clone());
    let event = match verb {
        StorageVerb::New(changes) => set(tx, &mut storage, changes).map(|()| Some(EventKind::Created))?,
        StorageVerb::Set(changes) => set(tx, &mut storage, changes).map(|()| Some(EventKind::Set))?,
        StorageVerb::Delete => {
            check_unused(tx.state, &storage)?;
            tx.state.storages.all.remove(&number);
            tx.cx.event(subject, EventKind::Removed);
            return Ok(Reply::Done);
        }
        StorageVerb::Forget => forget(tx, &storage).map(|()| Some(EventKind::Set))?,
        StorageVerb::Probed { spec_seq, .. } if *spec_seq != storage.spec_seq => return Ok(Reply::Unchanged),
        StorageVerb::Probed { problem, .. } => probed(tx, &mut storage, problem.as_deref()),
        StorageVerb::Measured(usage) => {
            storage.usage = Some(*usage);
            None
        }
    };
    tx.state.storages.all.insert(number, CephStorage { changed: tx.cx.now, changed_seq: tx.cx.seq, ..storage }.into());
    match event {
        Some(event) => tx.cx.event(subject, event),
        None => tx.cx.touch(ObjectKind::Storage),
    }
    capacity_freed(tx);
    Ok(if matches!(verb, StorageVerb::New(_)) { Reply::Created(number) } else { Reply::Done })
}

fn draft(tx: &mut Transaction<'_>, name: &str) -> Result<CephStorage, Refusal> {
    name::check(name)?;
    let storages = &mut tx.state.storages;
    if storages.named(name).is_some() {
        return Err(Refusal::exists(format!("storage '{name}' already exists")));
    }
    if storages.all.len() >= STORAGES_MAX {
        return Err(Refusal::no_space(format!("no capacity: the limit of {STORAGES_MAX} storages is reached")));
    }
    storages.created += 1;
    Ok(CephStorage {
        number: BUILT_IN.len() as u64 + storages.created,
        name: name.into(),
        spec: CephSpec::default(),
        spec_seq: 0,
        probes: Default::default(),
        usage: None,
        changed: tx.cx.now,
        changed_seq: 0,
    })
}

fn set(tx: &Transaction<'_>, storage: &mut CephStorage, changes: &CephChanges) -> Result<(), Refusal> {
    if changes.pool.as_ref().is_some_and(|pool| *pool != storage.spec.pool)
        && !has_only_missing_disks(tx.state, storage)
    {
        check_unused(tx.state, storage)?;
    }
    CephSpec::ATTRIBUTES.apply(&mut storage.spec, changes);
    storage.spec.check()?;
    changes.secret.iter().try_for_each(|secret| tx.state.secret_for(tx.user(), secret).map(drop))?;
    storage.spec_seq = tx.cx.seq;
    storage.probes.clear();
    Ok(())
}

/// Only the first node with a problem causes an event, and the last one to recover.
fn probed(tx: &mut Transaction<'_>, storage: &mut CephStorage, problem: Option<&str>) -> Option<EventKind> {
    let had_problem = storage.problems(tx.state).next().is_some();
    storage.probes.insert(tx.cx.node, problem.map(|problem| truncate_message(problem, EVENT_MESSAGE_BYTES_MAX)));
    tx.cx
        .unsettled_volumes
        .extend(tx.state.volumes.iter().filter(|volume| volume.node.is_none()).map(|volume| volume.id));
    (storage.problems(tx.state).next().is_some() != had_problem)
        .then(|| EventKind::trouble(problem.unwrap_or_default()))
}

/// No data is deleted, and a search finds the disks again if the pool comes back.
fn forget(tx: &mut Transaction<'_>, storage: &CephStorage) -> Result<(), Refusal> {
    let id = Some(storage.id());
    let busy = |reason: &str| Err(Refusal::busy(format!("storage '{}' is busy: {reason}", storage.name)));
    if storage.health(tx.state) != HealthState::Unhealthy {
        return busy("some node can still use it");
    }
    let is_on_it = |vm: &Vm| !vm.spec.is_diskless() && vm.volume.shared_storage == id;
    let volumes = Vec::from_iter(tx.state.volumes.iter().filter(|volume| volume.shared_storage == id).cloned());
    let is_user = |vm: &Vm| is_on_it(vm) || volumes.iter().any(|volume| volume.vm == Some(vm.id));
    if let Some(vm) = tx.state.vms.iter().find(|vm| vm.power.is_active() && is_user(vm)) {
        return busy(&format!("{} uses it; kill that first", vm.display_name()));
    }
    let cause = format!("storage '{}' was forgotten", storage.name);
    for mut volume in volumes {
        let event = volume.mark_missing(&cause, tx.moment());
        store_volume(tx, volume, Some(event));
    }
    for id in tx.state.vms.ids_where(is_on_it) {
        tx.update_vm(id, |tx, vm| {
            vm.abandon_operations(&cause);
            if vm.power.actual == ActualState::Deleting {
                return VmTransition::Remove;
            }
            vm.mark_missing(vm.power.actual == ActualState::Defined, tx.moment());
            VmTransition::Changed(EventKind::trouble(&cause))
        });
    }
    Ok(())
}

fn has_only_missing_disks(state: &State, storage: &CephStorage) -> bool {
    let id = Some(storage.id());
    state.vms.iter().all(|vm| {
        (vm.spec.is_diskless() || vm.volume.shared_storage != id || vm.volume.is_missing())
            && vm.operations.storage_move().is_none()
    }) && state.volumes.iter().all(|volume| volume.shared_storage != id || volume.contents.search().is_some())
}

fn check_unused(state: &State, storage: &CephStorage) -> Result<(), Refusal> {
    let id = Some(storage.id());
    let moves = state.vms.iter().filter_map(|vm| vm.operations.storage_move());
    match state.disks_on(&storage.name).count() + moves.filter(|disk| disk.from == id || disk.to == id).count() {
        0 => Ok(()),
        count => Err(Refusal::busy(format!(
            "storage '{}' is busy: it has {count} disks; move or delete them first",
            storage.name
        ))),
    }
}

impl fmt::Display for StorageVerb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            StorageVerb::New(changes) => {
                f.write_str("new").and_then(|()| CephSpec::ATTRIBUTES.print_changes(changes, f))
            }
            StorageVerb::Set(changes) => {
                f.write_str("set").and_then(|()| CephSpec::ATTRIBUTES.print_changes(changes, f))
            }
            StorageVerb::Forget => f.write_str("forget"),
            StorageVerb::Delete => f.write_str("delete"),
            StorageVerb::Probed { problem, .. } => f.write_str(if problem.is_some() { "unusable" } else { "usable" }),
            StorageVerb::Measured(usage) => write!(f, "measured used={} free={}", usage.used_bytes, usage.free_bytes),
        }
    }
}
