//! The work in a guest that passes neither the daemon nor a connection, and so has to be measured.

use crate::AgentShared;
use crate::health::probe::Target;
use blixard_engine_state::{Guest, HealthCheck, State, Vm};
use std::time::Duration;

// Timers, ARP and simple health checks stay below these.
const BUSY_CPU_PERMILLE: u64 = 100;
const BUSY_DISK_BYTES_PER_SECOND: u64 = 256 << 10;
const BUSY_NETWORK_BYTES_PER_SECOND: u64 = 16 << 10;

const FIND_TIMEOUT_MS: u64 = 30_000;

pub(super) const STARTING: &str = "its start";

/// Follows a use that the guest's checks may cause. The host cannot tell their work from any other.
pub(super) const CHECK_HINT: &str = ", perhaps for its check=; a simpler one is check=tcp:PORT";

/// The time between the checks that run code in the guest. None if the VM has no such check.
pub(super) fn check_interval(vm: &Vm) -> Option<Duration> {
    let policy = vm.spec.health_policy();
    let runs_code = policy.checks.iter().any(|check| !matches!(check, HealthCheck::Tcp { .. } | HealthCheck::Agent));
    runs_code.then(|| Duration::from_millis(policy.every_ms))
}

/// Describes the resource that the VM is busy with.
pub(super) fn load(shared: &AgentShared, vm: &Vm) -> Option<String> {
    let load = measured_load(shared, vm)?;
    let hint = if load != STARTING && check_interval(vm).is_some() { CHECK_HINT } else { "" };
    Some(format!("{load}{hint}"))
}

fn measured_load(shared: &AgentShared, vm: &Vm) -> Option<&'static str> {
    let row = shared.usage.of_vm(vm.id).pop()?;
    let [_resident, read, written, received, sent, _used] = row.amounts();
    let Some(cpu_permille) = row.cpu_permille() else {
        // The first row of a run has no rates.
        return Some(STARTING);
    };
    if cpu_permille >= BUSY_CPU_PERMILLE {
        return Some("the load on its CPUs");
    }
    if read.max(written) >= Some(BUSY_DISK_BYTES_PER_SECOND) {
        return Some("the load on its disks");
    }
    (received.max(sent) >= Some(BUSY_NETWORK_BYTES_PER_SECOND)).then_some("the load on its network")
}

/// Describes the unfinished jobs that the guest has created. Their results would not wake it.
pub(super) fn child_jobs(state: &State, vm: &Vm) -> Vec<String> {
    let mut jobs = Vec::new();
    for child in state.families.children(Guest::Vm(vm.id)) {
        if let Guest::Job(id) = child
            && state.jobs.get(id).is_some_and(|job| !job.state.is_final())
        {
            jobs.push(format!("its child {child}"));
        }
    }
    jobs
}

/// Describes the file of the tree that a program in the guest has open.
pub(super) async fn open_file(shared: &AgentShared, vm: &Vm) -> Option<&'static str> {
    if has_open_file(shared, vm, ".*/awake").await {
        return Some("a program that has self/awake open");
    }
    let has_children = shared.engine.state().families.children(Guest::Vm(vm.id)).next().is_some();
    if has_children && has_open_file(shared, vm, "[a-z]*/[0-9]*/").await {
        return Some("a program that has a child's file open");
    }
    None
}

/// Only the guest knows: its descriptor outlasts a migration or a restart of the daemon, and the host's does not.
async fn has_open_file(shared: &AgentShared, vm: &Vm, pattern: &str) -> bool {
    let Some(instance) = shared.instances.get(vm.id).filter(|_| vm.spec.has_tree() && vm.power.is_guest_ready()) else {
        return false;
    };
    let command = format!("ls -l /proc/[0-9]*/fd 2>/dev/null | grep -q ' /n/blixard/{pattern}'");
    let guest = Target { vm, instance, route: &Err("unused"), image_check: None, timeout_ms: FIND_TIMEOUT_MS };
    guest.run_round(&[HealthCheck::Exec { command }]).await.is_ok()
}
