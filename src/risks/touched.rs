//! The objects whose risks a command may have changed. A write evaluates no others, so its cost does not grow with the
//! cluster.

use crate::write::Write;
use blixard_engine_state::{AccessTarget, Command, Declaration, HookId, JobId, Permission, State, Subject, Vm, VmId};

/// A VM may have thousands of dependents. The file `risks` has the rest.
const DEPENDENTS_MAX: usize = 16;

#[derive(Default)]
pub(crate) struct Touched {
    /// The object that the writer has named or created. A message about it needs no subject.
    pub(crate) own: Option<Subject>,
    pub(crate) others: Vec<Subject>,
    /// Like `others`, but the writer is also told the risks that they already had.
    pub(crate) repeated: Vec<Subject>,
}

pub(crate) fn by(write: &Write<'_>) -> Touched {
    let state = write.after;
    let only = |own: Option<Subject>| Touched { own, ..Touched::default() };
    let created_vm = write.created.map(|id| Subject::Vm(VmId(id)));
    if let Some(user) = write.changed_user() {
        return acting_as(state, user);
    }
    if let Some((_, vm)) = write.changed_vm() {
        return Touched { own: Some(Subject::Vm(vm.id)), others: dependents(state, vm), ..Touched::default() };
    }
    match write.command {
        Command::VmNew { .. } => only(created_vm),
        // A clone or a fork leaves its source as it is.
        Command::Vm { .. } if created_vm.is_some() => only(created_vm),
        Command::Vm { vm, .. } => only(Some(Subject::Vm(*vm))),
        Command::Declare(Declaration::Vm { name, .. }) => only(state.vms.named(name).map(|vm| Subject::Vm(vm.id))),
        Command::VolumeNew { name, .. } => only(Some(Subject::Volume(name.as_str().into()))),
        Command::Volume { volume, .. } => {
            let Some(volume) = state.volumes.get(*volume) else { return Touched::default() };
            let own = Some(Subject::Volume((*volume.name).into()));
            Touched { own, others: Vec::from_iter(volume.vm.map(Subject::Vm)), ..Touched::default() }
        }
        Command::Plan { name, .. } => only(Some(Subject::Plan(name.as_str().into()))),
        Command::Hostdev { name, .. } => only(Some(Subject::Hostdev(name.as_str().into()))),
        Command::HookNew { .. } => only(write.created.map(|id| Subject::Hook(HookId(id)))),
        Command::Hook { hook, .. } => only(Some(Subject::Hook(*hook))),
        Command::Declare(Declaration::Hook { name, .. }) => {
            only(state.hooks.named(name).map(|hook| Subject::Hook(hook.id)))
        }
        Command::JobNew { .. } => only(write.created.map(|id| Subject::Job(JobId(id)))),
        Command::Job { job, .. } => only(Some(Subject::Job(*job))),
        Command::Secret { name, .. } => {
            Touched { own: Some(Subject::Cluster), others: signing_with(state, name), ..Touched::default() }
        }
        // The cluster's own rules are few, and none visits every VM.
        _ => only(Some(Subject::Cluster)),
    }
}

/// The objects that work with this user's rights.
fn acting_as(state: &State, user: &str) -> Touched {
    let hooks = state.hooks.iter().filter(|hook| *hook.owner == *user);
    let mut touched = Touched { others: hooks.map(|hook| Subject::Hook(hook.id)).collect(), ..Touched::default() };
    // Whoever takes a plan over from this user should know all that is wrong with it.
    if !state.may(user, AccessTarget::Cluster, Permission::Administer) {
        let plans = state.plans.iter().filter(|plan| *plan.owner == *user);
        touched.repeated.extend(plans.map(|plan| Subject::Plan((*plan.name).into())));
    }
    touched
}

/// The VMs that name this one in `after=` or `egress=`.
fn dependents(state: &State, vm: &Vm) -> Vec<Subject> {
    let Some(name) = &vm.name else { return Vec::new() };
    let others = state.vms.depending_on(name).into_iter().filter(|other| other.id != vm.id);
    others.take(DEPENDENTS_MAX).map(|other| Subject::Vm(other.id)).collect()
}

fn signing_with(state: &State, secret: &str) -> Vec<Subject> {
    let hooks = state.hooks.iter().filter(|hook| hook.spec.secret.as_deref() == Some(secret));
    hooks.map(|hook| Subject::Hook(hook.id)).collect()
}
