//! The objects that can have a risk.

use blixard_engine_state::hook::Hook;
use blixard_engine_state::hostdev::Hostdev;
use blixard_engine_state::{AccessTarget, HookId, Job, JobId, NamedVolume, Plan, State, Subject, Vm, VmId};

#[derive(Debug, Clone, Copy)]
pub enum Object<'s> {
    Cluster,
    Vm(&'s Vm),
    Volume(&'s NamedVolume),
    Plan(&'s Plan),
    Hook(&'s Hook),
    Job(&'s Job),
    Hostdev(&'s Hostdev),
}

impl<'s> Object<'s> {
    /// None if it does not exist, or if its kind has no risks.
    pub fn find(state: &'s State, subject: &Subject) -> Option<Object<'s>> {
        Some(match subject {
            Subject::Cluster => Object::Cluster,
            Subject::Vm(id) => Object::Vm(state.vms.get(*id)?),
            Subject::Volume(name) => Object::Volume(state.volumes.named(name)?),
            Subject::Plan(name) => Object::Plan(state.plans.named(name).ok()?),
            Subject::Hook(id) => Object::Hook(state.hooks.get(*id)?),
            Subject::Job(id) => Object::Job(state.jobs.get(*id)?),
            Subject::Hostdev(name) => Object::Hostdev(state.hostdevs.named(name)?),
            _ => return None,
        })
    }

    /// The object with this [`kind`](Object::kind), and this name or number.
    pub fn named(state: &'s State, kind: &str, name: &str) -> Option<Object<'s>> {
        let number = name.parse::<u64>().ok();
        let subject = match (kind, number) {
            ("vm", Some(number)) => Subject::Vm(VmId(number)),
            ("vm", None) => Subject::Vm(state.vms.named(name)?.id),
            ("hook", Some(number)) => Subject::Hook(HookId(number)),
            ("hook", None) => Subject::Hook(state.hooks.named(name)?.id),
            ("job", Some(number)) => Subject::Job(JobId(number)),
            ("volume", _) => Subject::Volume(name.into()),
            ("plan", _) => Subject::Plan(name.into()),
            ("hostdev", _) => Subject::Hostdev(name.into()),
            _ => return None,
        };
        Object::find(state, &subject)
    }

    /// All objects except VMs, which may be too many for one pass. Of the jobs, only schedules have standing risks.
    pub(crate) fn all_but_vms(state: &'s State) -> Vec<Object<'s>> {
        let mut all = vec![Object::Cluster];
        all.extend(state.plans.iter().map(Object::Plan));
        all.extend(state.volumes.iter().map(Object::Volume));
        all.extend(state.hooks.iter().map(|hook| Object::Hook(hook)));
        all.extend(state.hostdevs.iter().map(Object::Hostdev));
        all.extend(state.jobs.schedules().map(|job| Object::Job(job)));
        all
    }

    pub fn subject(self) -> Subject {
        match self {
            Object::Cluster => Subject::Cluster,
            Object::Vm(vm) => Subject::Vm(vm.id),
            Object::Volume(volume) => Subject::Volume((*volume.name).into()),
            Object::Plan(plan) => Subject::Plan((*plan.name).into()),
            Object::Hook(hook) => Subject::Hook(hook.id),
            Object::Job(job) => Subject::Job(job.id),
            Object::Hostdev(hostdev) => Subject::Hostdev((*hostdev.name).into()),
        }
    }

    /// What decides who may see it.
    pub fn access_target(self) -> AccessTarget {
        match self {
            Object::Cluster | Object::Plan(_) | Object::Hostdev(_) => AccessTarget::Cluster,
            Object::Vm(vm) => AccessTarget::Vm(vm.id),
            Object::Volume(volume) => AccessTarget::Volume(volume.id),
            Object::Hook(hook) => AccessTarget::Hook(hook.id),
            Object::Job(job) => AccessTarget::Job(job.id),
        }
    }

    pub fn kind(self) -> &'static str {
        match self {
            Object::Cluster => "cluster",
            Object::Vm(_) => "vm",
            Object::Volume(_) => "volume",
            Object::Plan(_) => "plan",
            Object::Hook(_) => "hook",
            Object::Job(_) => "job",
            Object::Hostdev(_) => "hostdev",
        }
    }

    /// Its name, or else its number. None for the cluster.
    pub fn name(self) -> Option<String> {
        Some(match self {
            Object::Cluster => return None,
            Object::Vm(vm) => vm.label(),
            Object::Volume(volume) => volume.name.to_string(),
            Object::Plan(plan) => plan.name.to_string(),
            Object::Hook(hook) => hook.name.as_deref().map_or_else(|| hook.id.to_string(), str::to_owned),
            Object::Job(job) => job.id.to_string(),
            Object::Hostdev(hostdev) => hostdev.name.to_string(),
        })
    }
}
