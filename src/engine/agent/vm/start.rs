//! The VM start sequence: acquires resources in order, each with its undo.

use super::boot::{self, BootSource};
use super::directory::claim_vm_dir;
use super::record::VmRecord;
use super::resources::{Resource, StartGuard};
use super::seed::Seed;
use super::teardown::{SearchScope, kill_processes, remove_record};
use crate::{AgentShared, network};
use blixard_engine_host::{HostError, Network};
use blixard_engine_hypervisor::{Boot, HypervisorError, Instance, LaunchSpec, Nic, VmProcessId};
use blixard_engine_state::{State, Vm};
use blixard_ipam::Attachment;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::sync::Arc;
use std::time::Duration;

/// The overall timeout for a start. It is longer than the sum of the relevant steps' own timeouts.
const START_TIMEOUT: Duration = Duration::from_secs(180);

fn io_failed(resource: impl std::fmt::Display) -> impl FnOnce(io::Error) -> HypervisorError {
    move |e| host_failed(resource)(HostError(e.to_string()))
}

fn host_failed(resource: impl std::fmt::Display) -> impl FnOnce(HostError) -> HypervisorError {
    move |e| HypervisorError::Transient(format!("cannot create {resource}: {e}; fix that, then start the vm"))
}

/// The inputs of a start, taken from the replicated state.
pub(crate) struct StartPlan {
    /// The VM's configuration, except for the parts that come from its image.
    pub(super) machine: LaunchSpec,
    pub(super) seed: Option<Seed>,
    vm: Vm,
    network: Option<Network>,
}

/// Starts the planned generation. Returns `None` if `cancelled` resolves first. On failure or cancellation, every
/// resource is released or listed as a leftover.
pub(crate) async fn start(
    shared: &AgentShared,
    plan: StartPlan,
    cancelled: impl Future<Output = ()>,
) -> Result<Option<(LaunchSpec, Arc<dyn Instance>)>, HypervisorError> {
    let vm = plan.machine.vm;
    // A record exists if a failed start could not determine which processes it left.
    let scope = if shared.records.read(vm).is_ok_and(|record| record.is_none()) {
        SearchScope::Known
    } else {
        SearchScope::Everywhere
    };
    kill_processes(shared, vm, None, scope).await.map_err(HypervisorError::Transient)?;
    let mut guard = StartGuard::new(&shared.host, &shared.leftovers);
    let acquired = tokio::select! {
        acquired = tokio::time::timeout(START_TIMEOUT, acquire(shared, plan, &mut guard)) => acquired.map(Some),
        () = cancelled => Ok(None),
    };
    let error = match acquired {
        Ok(Some(Ok(launched))) => {
            guard.keep();
            return Ok(Some(launched));
        }
        Ok(Some(Err(error))) => Some(error),
        Ok(None) => None,
        Err(_elapsed) => Some(HypervisorError::Transient(format!(
            "it did not start within {}s; check why the host is busy, then start it again",
            START_TIMEOUT.as_secs()
        ))),
    };
    // Kill the process first, because it uses the other resources. An interrupted launch may have spawned one that is
    // not recorded.
    let process = shared.records.read(vm).ok().flatten().and_then(|record| record.process);
    let killed = kill_processes(shared, vm, process.as_ref(), SearchScope::Everywhere).await;
    guard.undo().await;
    if let Err(reason) = &killed {
        blixard_util::error!(vm, reason, "cannot kill the process of a failed start");
    }
    // Otherwise keep the record: it is the only way to find a process that is not listed as a leftover.
    if killed.is_ok() || !shared.leftovers.processes_of(vm).is_empty() {
        remove_record(shared, vm);
    }
    error.map_or(Ok(None), Err)
}

async fn acquire(
    shared: &AgentShared,
    plan: StartPlan,
    guard: &mut StartGuard<'_>,
) -> Result<(LaunchSpec, Arc<dyn Instance>), HypervisorError> {
    let StartPlan { mut machine, seed, vm, network } = plan;
    machine.boot = BootSource::of(&vm).resolve(shared, &vm).await?;
    create_run_dir(shared, &machine, guard).await?;
    // From here on, a later run of the daemon can find anything that this start leaves behind.
    write_record(shared, &machine, None).map_err(io_failed("the record"))?;
    machine.cgroups = create_cgroups(shared, &machine, guard).await?;
    create_tap(shared, network.as_ref(), &mut machine, guard).await?;
    boot::attach_volume(&shared.volumes, &vm, shared.hypervisor.machine_type(), &mut machine).await?;
    if let Some(seed) = seed {
        let path = seed.write(&machine, &shared.guest_agent).await.map_err(io_failed("its cloud-init seed"))?;
        machine.seed = Some(path);
    }
    let spawned = |record: &VmProcessId| write_record(shared, &machine, Some(record));
    let instance = shared.hypervisor.launch(&machine, &spawned).await?;
    Ok((machine, instance))
}

/// Plans the start of the VM's current generation. `lease_epoch` must have been read before `state`.
pub(super) fn plan(
    shared: &AgentShared,
    state: &State,
    vm: &Vm,
    lease_epoch: u64,
) -> Result<StartPlan, HypervisorError> {
    let pool = state.ipam.pool(vm.spec.pool());
    let nic = vm.ip.zip(pool).map(|(address, pool)| Nic {
        tap: None,
        mac: mac(vm.id.0),
        addresses: vec![(address, pool.network().prefix())],
        gateways: pool.gateway().into_iter().collect(),
        ..network::link_settings(shared, state, pool)
    });
    let network = pool.map(|pool| Network {
        pool: pool.id(),
        gateway: pool.gateway().map(|gateway| (gateway, pool.network().prefix())),
        // The neighbour entry of a guest that is still on another node must keep leading there.
        guest: vm.ip.filter(|_| vm.operations.migration().is_none()),
        mtu: pool.mtu(),
        is_overlay: pool.attachment() == Attachment::Overlay,
        host_bridge: pool.settings().bridge().map(str::to_owned),
    });
    let fence = vm.run.fenced.then(|| shared.lease.fence(lease_epoch)).transpose();
    let machine = LaunchSpec {
        vm: vm.id.0,
        generation: vm.generation,
        uuid: vm.uuid(state),
        cpus: vm.effective_spec().cpus,
        memory_bytes: vm.effective_spec().memory_bytes,
        boot: Boot::default(),
        machine_type: None,
        cpu: shared.hypervisor.cpu(vm.spec.cpu_model.as_deref()),
        is_incoming: false,
        migration_epoch: vm.run.migration_epoch,
        cdrom: boot::cdrom_path(shared, state, vm)?,
        seed: None,
        disk: None,
        layers: Vec::new(),
        nic,
        run_dir: shared.records.run_dir(vm.id.0, vm.generation),
        run_as: shared.host.guest_ids(vm.id.0),
        cgroups: Vec::new(),
        fence: fence.map_err(|error| HypervisorError::Permanent(error.to_string()))?,
    };
    Ok(StartPlan { machine, vm: vm.clone(), network, seed: Seed::of(state, vm) })
}

/// QEMU's locally administered prefix 52:54:00, followed by the low 24 bits of the VM's number.
pub(crate) fn mac(vm: u64) -> String {
    mac_bytes(vm).map(|byte| format!("{byte:02x}")).join(":")
}

pub(crate) fn mac_bytes(vm: u64) -> [u8; 6] {
    let [.., a, b, c] = vm.to_be_bytes();
    [0x52, 0x54, 0, a, b, c]
}

async fn create_run_dir(
    shared: &AgentShared,
    machine: &LaunchSpec,
    guard: &mut StartGuard<'_>,
) -> Result<(), HypervisorError> {
    let failed = |path: &std::path::Path| io_failed(path.display().to_string());
    claim_vm_dir(&shared.records, &shared.leftovers, machine.vm)
        .await
        .map_err(failed(&shared.records.vm_dir(machine.vm)))?;
    // Keep only the previous generation's directory: its console log may explain the restart.
    let (same, earlier): (Vec<_>, Vec<_>) =
        shared.records.run_dirs(machine.vm).into_iter().partition(|dir| *dir == machine.run_dir);
    for dir in same.iter().chain(earlier.iter().rev().skip(1)) {
        std::fs::remove_dir_all(dir).map_err(failed(dir))?;
    }
    guard.track(Resource::Directory(machine.run_dir.clone())).await;
    std::fs::DirBuilder::new().mode(0o700).create(&machine.run_dir).map_err(failed(&machine.run_dir))
}

fn write_record(shared: &AgentShared, machine: &LaunchSpec, process: Option<&VmProcessId>) -> io::Result<()> {
    shared.records.write(&VmRecord { machine: machine.clone(), process: process.cloned(), exit: None })
}

async fn create_cgroups(
    shared: &AgentShared,
    machine: &LaunchSpec,
    guard: &mut StartGuard<'_>,
) -> Result<Vec<std::path::PathBuf>, HypervisorError> {
    guard.track(Resource::Cgroup(machine.vm)).await;
    shared.host.cgroups.create(machine.vm, machine.cpus, machine.memory_bytes).map_err(host_failed("its cgroup"))
}

async fn create_tap(
    shared: &AgentShared,
    network: Option<&Network>,
    machine: &mut LaunchSpec,
    guard: &mut StartGuard<'_>,
) -> Result<(), HypervisorError> {
    let (Some(network), Some(nic)) = (network, &mut machine.nic) else { return Ok(()) };
    guard.track(Resource::Tap(machine.vm)).await;
    let owner = machine.run_as.map(|(uid, _)| uid);
    nic.tap = shared.host.net.create_tap(machine.vm, network, owner).await.map_err(host_failed("its tap"))?;
    network::prepare(shared, machine.vm).await
}

#[cfg(test)]
mod tests {
    #[test]
    fn mac_is_stable() {
        assert_eq!(super::mac(0x01_02_03), "52:54:00:01:02:03");
    }
}
