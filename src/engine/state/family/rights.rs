//! The commands and attributes that a guest may use. Whatever is not listed here is refused.

use super::{Guest, TreeAccess};
use crate::transaction::Transaction;
use crate::{
    Command, JobId, JobSpec, JobVerb, Reply, SnapshotId, SnapshotOrigin, SpecChanges, State, VmId, VmSpec, VmVerb,
};
use blixard_text::Refusal;

/// Besides `name=`, `fork=` and `id=`.
const VM_ATTRIBUTES: &[&str] = &[
    "image",
    "cpus",
    "memory",
    "disk",
    "restart",
    "grace",
    "note",
    "egress",
    "expires",
    "tree",
    "env",
    "cmd",
    "argv",
    "entrypoint",
    "user",
    "workdir",
];
const SET_ATTRIBUTES: &[&str] = &["expires", "note"];
const JOB_ATTRIBUTES: &[&str] = &[
    "cmd",
    "argv",
    "env",
    "image",
    "isolation",
    "cpus",
    "memory",
    "disk",
    "in",
    "timeout",
    "grace",
    "deadline",
    "retries",
    "backoff",
    "on-lost",
    "keep",
    "tree",
    "entrypoint",
    "user",
    "workdir",
];

/// The generations below a guest that a user has created.
const DEPTH_MAX: usize = 4;
/// The VMs and unfinished jobs below such a guest.
const LIVE_DESCENDANTS_MAX: usize = 64;
/// With finished jobs.
const DESCENDANTS_MAX: usize = 1_024;
/// The rest of a disk's chain is left to its owner and to backups.
const OWN_SNAPSHOTS_MAX: usize = 8;

/// The handler then checks the owner's rights, as for any command.
pub(crate) fn authorize(state: &State, guest: Guest, command: &Command) -> Result<(), Refusal> {
    match command {
        Command::VmNew { spec, .. } => {
            check_listed(VmSpec::ATTRIBUTES.names_set_in(spec), VM_ATTRIBUTES)?;
            check_room_for_child(state, guest)
        }
        Command::JobNew { request, .. } => {
            check_listed(JobSpec::ATTRIBUTES.names_set_in(&request.spec), JOB_ATTRIBUTES)?;
            check_listed(JobSpec::ATTRIBUTES.names_given_in(request), JOB_ATTRIBUTES)?;
            check_room_for_child(state, guest)
        }
        Command::Vm { verb: VmVerb::Fork { changes, .. }, .. } => {
            check_changes(changes, VM_ATTRIBUTES)?;
            check_room_for_child(state, guest)
        }
        Command::Vm { vm, verb, .. } if guest == Guest::Vm(*vm) => authorize_on_itself(state, *vm, verb),
        Command::Vm { verb, .. } => authorize_on_descendant(verb),
        Command::Job { verb: JobVerb::Go | JobVerb::Cancel | JobVerb::Delete, .. }
        | Command::JobInput { .. }
        | Command::JobInputStore { .. }
        | Command::VmSession { .. } => Ok(()),
        _ => Err(denied("may not do this; ask its owner")),
    }
}

fn authorize_on_itself(state: &State, vm: VmId, verb: &VmVerb) -> Result<(), Refusal> {
    let own = own_snapshots(state, vm);
    match verb {
        VmVerb::Stop { .. } | VmVerb::ShutDown { .. } | VmVerb::Kill => Ok(()),
        _ if takes_snapshot(verb) && own.len() < OWN_SNAPSHOTS_MAX => Ok(()),
        _ if takes_snapshot(verb) => Err(Refusal::no_space(format!(
            "no capacity: a guest may keep {OWN_SNAPSHOTS_MAX} snapshots of itself; use remove-snapshot"
        ))),
        VmVerb::RemoveSnapshot { name } => match state.vms.existing(vm)?.snapshot_named(name) {
            Ok(snapshot) if !own.contains(&snapshot.id) => Err(denied("may remove only the snapshots that it took")),
            _ => Ok(()),
        },
        _ => Err(denied("may use only snapshot, remove-snapshot, stop and kill on itself")),
    }
}

fn authorize_on_descendant(verb: &VmVerb) -> Result<(), Refusal> {
    match verb {
        VmVerb::Start
        | VmVerb::Stop { .. }
        | VmVerb::Kill
        | VmVerb::Restart
        | VmVerb::Pause
        | VmVerb::Resume
        | VmVerb::Suspend
        | VmVerb::Delete
        | VmVerb::ShutDown { .. }
        | VmVerb::ForceDelete { with_volumes: false }
        | VmVerb::Revert { with_image: false, .. }
        | VmVerb::RemoveSnapshot { .. }
        | VmVerb::Userdata { .. } => Ok(()),
        VmVerb::Set { name: None, changes } => check_changes(changes, SET_ATTRIBUTES),
        _ if takes_snapshot(verb) => Ok(()),
        _ => Err(denied("may not do this to its children; ask its owner")),
    }
}

fn takes_snapshot(verb: &VmVerb) -> bool {
    matches!(verb, VmVerb::Snapshot { origin: SnapshotOrigin::User, .. } | VmVerb::SnapshotMemory { .. })
}

fn own_snapshots(state: &State, id: VmId) -> Vec<SnapshotId> {
    let mut taken = state.families.snapshots.get(&id).cloned().unwrap_or_default();
    taken.retain(|snapshot| state.vms.get(id).is_some_and(|vm| vm.volume.snapshot(*snapshot).is_some()));
    taken
}

fn check_changes(changes: &SpecChanges, allowed: &[&str]) -> Result<(), Refusal> {
    check_listed(VmSpec::ATTRIBUTES.names_given_in(changes), allowed)?;
    // Some changes, such as `owner=`, are not in the table.
    if VmSpec::ATTRIBUTES.given_attributes(changes) != *changes {
        return Err(denied(&format!("may give only {}=", allowed.join("=, "))));
    }
    Ok(())
}

fn check_listed(mut given: impl Iterator<Item = &'static str>, allowed: &[&str]) -> Result<(), Refusal> {
    match given.find(|name| !allowed.contains(name)) {
        Some(name) => Err(denied(&format!("may not give {name}=, only {}=", allowed.join("=, ")))),
        None => Ok(()),
    }
}

fn check_room_for_child(state: &State, parent: Guest) -> Result<(), Refusal> {
    if parent.tree(state) != TreeAccess::Children {
        return Err(denied("needs tree=children to create VMs and jobs"));
    }
    let family = state.families.descendants(state.families.lineage(parent).last().unwrap_or(parent));
    let limit = if state.families.lineage(parent).count() > DEPTH_MAX {
        format!("{DEPTH_MAX} generations of children")
    } else if family.iter().filter(|member| !member.has_ended(state)).count() >= LIVE_DESCENDANTS_MAX {
        format!("{LIVE_DESCENDANTS_MAX} VMs and unfinished jobs; delete one, or wait for one")
    } else if family.len() >= DESCENDANTS_MAX {
        format!("{DESCENDANTS_MAX} VMs and jobs; delete finished jobs, or give them a shorter keep=")
    } else {
        return Ok(());
    };
    Err(Refusal::no_space(format!("no capacity: a guest and its descendants may have {limit}")))
}

fn denied(rule: &str) -> Refusal {
    Refusal::denied(format!("no permission: a guest {rule}"))
}

/// Records what a guest's command has created.
pub(crate) fn record(tx: &mut Transaction<'_>, guest: Guest, command: &Command, reply: &Reply) {
    match (command, reply) {
        (Command::Vm { vm, verb, .. }, Reply::Done) if guest == Guest::Vm(*vm) && takes_snapshot(verb) => {
            let mut own = own_snapshots(tx.state, *vm);
            own.extend(guest.vm(tx.state).and_then(|vm| vm.volume.snapshots.last()).map(|newest| newest.id));
            tx.state.families.snapshots.insert(*vm, own);
        }
        (Command::JobNew { .. }, Reply::Created(id)) => super::settle::link(tx, guest, Guest::Job(JobId(*id))),
        (Command::VmNew { .. } | Command::Vm { .. }, Reply::Created(id)) => {
            super::settle::link(tx, guest, Guest::Vm(VmId(*id)));
        }
        _ => {}
    }
}
