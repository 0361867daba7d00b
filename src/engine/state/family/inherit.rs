//! A child never gets more than its parent.

use super::{Guest, TreeAccess};
use crate::attr_table::Heir;
use crate::network::EgressRule;
use crate::{Constraints, Isolation, JobRequest, JobSpec, SnapshotId, State, Vm, VmId, VmSpec};
use blixard_text::{Refusal, size};

/// What the guest has, as the spec of a VM.
fn limits(state: &State, guest: Guest) -> Result<VmSpec, Refusal> {
    let job = match guest {
        Guest::Vm(id) => return Ok(VmSpec::clone(&state.vms.existing(id)?.spec)),
        Guest::Job(id) => state.jobs.existing(id)?.spec,
    };
    let inherited = state
        .families
        .parent(guest)
        .filter(|parent| !parent.has_ended(state))
        .map(|parent| limits(state, parent))
        .transpose()?;
    let node = job.node.as_ref().map(ToString::to_string);
    let mut egress = Vec::from_iter(job.extras.egress.iter().cloned().map(EgressRule::Host));
    if egress.is_empty() && !job.network {
        egress.push(EgressRule::None);
    }
    Ok(VmSpec {
        cpus: job.cpus,
        memory_bytes: job.memory_bytes,
        disk_bytes: inherited.as_ref().map_or(Some(job.disk_bytes), |parent| parent.disk_bytes),
        priority: job.priority,
        egress,
        tree: job.tree,
        constraints: Constraints { node, labels: job.need.as_slice().into(), ..Constraints::default() },
        ..inherited.unwrap_or_default()
    })
}

/// These prepare a guest's command, and are not part of `apply`: `VmNew` does not record which values were given.
impl Guest {
    /// Lowers the defaults of a new VM to this guest's size.
    pub fn shrink_vm_defaults(self, state: &State, defaults: &mut VmSpec) -> Result<(), Refusal> {
        let own = limits(state, self)?;
        defaults.cpus = defaults.cpus.min(own.cpus);
        defaults.memory_bytes = defaults.memory_bytes.min(own.memory_bytes);
        Ok(())
    }

    /// Asks for this guest's size wherever the job's default, built in or from its route, would exceed it. The other
    /// values stay open, for the route to fill.
    pub fn shrink_job_defaults(self, state: &State, request: &mut JobRequest) -> Result<(), Refusal> {
        let own = limits(state, self)?;
        let query = request.route_query(state.account_of(&self.to_string()), state.rules());
        let Ok(route) = state.routes.route(&query).into_result() else {
            // `apply` refuses the job, after it has checked the guest's rights.
            return Ok(());
        };
        let routed = request.routed(&route);
        if request.cpus.is_none() && routed.cpus > own.cpus {
            request.cpus = Some(own.cpus);
        }
        if request.memory_bytes.is_none() && routed.memory_bytes > own.memory_bytes {
            request.memory_bytes = Some(own.memory_bytes);
        }
        // Even a guest without a disk may give its jobs the built-in default.
        let disk_bytes_max = own.disk_bytes.unwrap_or(0).max(JobSpec::default().disk_bytes);
        if request.disk_bytes.is_none() && routed.disk_bytes > disk_bytes_max {
            request.disk_bytes = Some(disk_bytes_max);
        }
        Ok(())
    }
}

pub(crate) fn child_name(state: &State, parent: Guest, given: Option<&str>) -> Result<String, Refusal> {
    let prefix = match (parent, parent.vm(state).and_then(|vm| vm.name.as_ref())) {
        (_, Some(name)) => format!("{name}-"),
        (Guest::Vm(id), None) => format!("vm-{id}-"),
        (Guest::Job(id), None) => format!("job-{id}-"),
    };
    match given {
        Some(name) if name.starts_with(&prefix) => Ok(name.to_owned()),
        Some(_) => Err(Refusal::denied(format!("no permission for that name: a child's must start with '{prefix}'"))),
        None => {
            let mut names = (state.vms.next_id()?.0..).map(|number| format!("{prefix}{number}"));
            Ok(names.find(|name| state.vms.named(name).is_none()).unwrap_or(prefix))
        }
    }
}

/// A new VM gets its parent's network, limits and placement.
pub(crate) fn new_vm(state: &State, parent: Guest, given: &VmSpec) -> Result<VmSpec, Refusal> {
    let own = limits(state, parent)?;
    let mut spec = VmSpec::ATTRIBUTES.inherited_over(&own, Heir::Child, given);
    if !given.egress.is_empty() {
        // It may have less reach than its parent.
        spec.egress.clone_from(&given.egress);
    }
    check_vm(state, &own, &spec, own.disk_bytes)?;
    Ok(spec)
}

/// The snapshot may be older than a change that took something from its VM.
pub(crate) fn fork(
    state: &State,
    parent: Guest,
    source: &Vm,
    snapshot: SnapshotId,
    spec: VmSpec,
) -> Result<VmSpec, Refusal> {
    let own = limits(state, parent)?;
    check_vm(state, &own, &spec, own.disk_bytes.max(source.spec.disk_bytes))?;
    let lost = if !spec.service.secrets.iter().all(|secret| source.spec.service.secrets.contains(secret)) {
        "a secret"
    } else if !spec.nics.iter().all(|nic| source.spec.nics.iter().any(|kept| kept.pool == nic.pool)) {
        "a NIC"
    } else if state.volumes.in_snapshot(source, snapshot).any(|(volume, _)| volume.vm != Some(source.id)) {
        "a volume"
    } else {
        return Ok(VmSpec { expire_volumes: Some(true), ..VmSpec::ATTRIBUTES.inherited(&spec, Heir::GuestsFork) });
    };
    Err(Refusal::denied(format!("no permission: the snapshot has {lost} that its VM has lost; take a new one")))
}

/// It takes the spec after routing, which may have changed it.
pub(crate) fn job(state: &State, parent: Guest, mut spec: JobSpec) -> Result<JobSpec, Refusal> {
    if !matches!(spec.isolation, Isolation::Vm | Isolation::Pool) {
        return Err(Refusal::denied("no permission: a guest's job must run in a VM of its own; give image="));
    }
    let own = limits(state, parent)?;
    check_size(&own, spec.cpus, spec.memory_bytes)?;
    if spec.disk_bytes > JobSpec::default().disk_bytes {
        check_disk(Some(spec.disk_bytes), own.disk_bytes)?;
    }
    spec.priority = own.priority;
    spec.node = own.constraints.node.map(Into::into);
    spec.need.extend_from_slice(&own.constraints.labels);
    spec.need.sort_unstable();
    spec.need.dedup();
    Ok(spec)
}

/// Not even its owner can give a child more reach, because its parent can run commands in it.
pub(crate) fn check_change(state: &State, child: VmId, spec: &VmSpec) -> Result<(), Refusal> {
    match state.families.parent(Guest::Vm(child)).filter(|parent| !parent.has_ended(state)) {
        Some(parent) => check_reach(&limits(state, parent)?, spec),
        None => Ok(()),
    }
}

/// The child's spec without the reach that its parent lacks.
pub(super) fn narrowed(parent: &VmSpec, child: &VmSpec) -> VmSpec {
    let mut spec = VmSpec { tree: child.tree.min(parent.tree.or(Some(TreeAccess::None))), ..child.clone() };
    if !child.service.secrets.is_empty() {
        spec.service.secrets.retain(|secret| parent.service.secrets.iter().any(|own| own.name == secret.name));
    }
    if child.egress.is_empty() {
        spec.egress.clone_from(&parent.egress);
    } else if !parent.egress.is_empty() {
        spec.egress.retain(|rule| *rule == EgressRule::None || parent.egress.contains(rule));
        // Without a rule it would reach everything.
        if spec.egress.is_empty() {
            spec.egress.push(EgressRule::None);
        }
    }
    spec
}

fn check_vm(state: &State, parent: &VmSpec, child: &VmSpec, disk_bytes_max: Option<u64>) -> Result<(), Refusal> {
    let has_nat = state.ipam.pool(parent.pool()).is_some_and(|pool| state.pool_services(pool).nat);
    if child.has_named_hosts() && parent.egress.is_empty() && !has_nat {
        return Err(exceeds("no way out of its pool"));
    }
    check_disk(child.disk_bytes, disk_bytes_max)?;
    check_size(parent, child.cpus, child.memory_bytes)?;
    check_reach(parent, child)
}

fn check_disk(disk_bytes: Option<u64>, disk_bytes_max: Option<u64>) -> Result<(), Refusal> {
    if disk_bytes > disk_bytes_max {
        return Err(exceeds(
            &disk_bytes_max.map_or("no disk".to_owned(), |bytes| format!("disk={}", size::print(bytes))),
        ));
    }
    Ok(())
}

fn check_size(parent: &VmSpec, cpus: u32, memory_bytes: u64) -> Result<(), Refusal> {
    if cpus > parent.cpus || memory_bytes > parent.memory_bytes {
        return Err(exceeds(&format!("cpus={} memory={}", parent.cpus, size::print(parent.memory_bytes))));
    }
    Ok(())
}

fn check_reach(parent: &VmSpec, child: &VmSpec) -> Result<(), Refusal> {
    if narrowed(parent, child) != *child {
        let rules = String::from_iter(parent.egress.iter().map(|rule| format!(" egress={rule}")));
        let secrets = String::from_iter(parent.service.secrets.iter().map(|secret| format!(" secret={secret}")));
        return Err(exceeds(&format!("only tree={}{rules}{secrets}", parent.tree.unwrap_or(TreeAccess::None))));
    }
    Ok(())
}

fn exceeds(limit: &str) -> Refusal {
    Refusal::denied(format!("no permission: a child may not have more than its parent, which has {limit}"))
}
