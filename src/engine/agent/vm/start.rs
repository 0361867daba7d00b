//! The VM start sequence: acquires resources in order, each with its undo.

use super::boot;
use super::devices::{self, Backend, DevicePlan};
use super::directory::claim_vm_dir;
use super::resources::{Resource, StartGuard};
use super::teardown::{SearchScope, kill_processes, remove_record};
use crate::record::{VmRecord, VmRecords};
use crate::volumes::launch;
use crate::{AgentShared, network, passthrough};
use blixard_engine_host::HostError;
use blixard_engine_hypervisor::{
    Boot, Device, DeviceKind, Devices, HypervisorError, Instance, LaunchSpec, VmProcessId,
};
use blixard_engine_state::vm::{generation_id, has_foreign_guest_devices};
use blixard_engine_state::{DiskKey, State, Vm};
use blixard_engine_volumes::Companion;
use blixard_ipam::Pool;
use blixard_util::blocking;
use futures::FutureExt;
use futures::future::{OptionFuture, join};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;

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
    /// The VM's configuration, except for its boot files and devices.
    pub(super) machine: LaunchSpec,
    pub(super) devices: Vec<DevicePlan>,
    vm: Vm,
}

/// Runs the file operations of a start off the runtime's threads. They keep their order even if one is cancelled, so
/// that none overtakes the cleanup.
#[derive(Clone)]
struct StartFiles(Arc<Mutex<VmRecords>>);

impl StartFiles {
    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&VmRecords) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let records = self.0.clone().lock_owned().await;
        blocking::run(move || work(&records)).await.map_err(io::Error::other)?
    }

    async fn write_record(self, machine: LaunchSpec, process: Option<VmProcessId>) -> io::Result<()> {
        self.run(move |records| records.write(&VmRecord { machine, process, exit: None, unconfigured: Vec::new() }))
            .await
    }
}

/// Starts the planned generation. Returns `None` if `cancelled` resolves first. On failure or cancellation, every
/// resource is released or listed as a leftover.
pub(crate) async fn start(
    shared: &AgentShared,
    plan: StartPlan,
    cancelled: impl Future<Output = ()>,
) -> Result<Option<(LaunchSpec, Arc<dyn Instance>)>, HypervisorError> {
    let vm = plan.machine.vm;
    let files = StartFiles(Arc::new(Mutex::new(shared.records.clone())));
    // A record exists if a failed start could not determine which processes it left.
    let scope = if files.run(move |records| records.read(vm)).await.is_ok_and(|record| record.is_none()) {
        SearchScope::Known
    } else {
        SearchScope::Everywhere
    };
    kill_processes(shared, vm, None, scope).await.map_err(|error| HypervisorError::Transient(error.to_string()))?;
    let mut guard = StartGuard::new(&shared.host, &shared.leftovers);
    let acquiring = async {
        match launch::prepare_image(&shared.volumes, &plan.vm).await {
            Ok(()) => tokio::time::timeout(START_TIMEOUT, acquire(shared, &files, plan, &mut guard)).await,
            Err(error) => Ok(Err(error)),
        }
    };
    let acquired = tokio::select! {
        acquired = acquiring => acquired.map(Some),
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
    let process = files.run(move |records| records.read(vm)).await.ok().flatten().and_then(|record| record.process);
    let killed = kill_processes(shared, vm, process.as_ref(), SearchScope::Everywhere).await;
    guard.undo().await;
    if let Err(reason) = &killed {
        blixard_util::error!(vm, %reason, "cannot kill the process of a failed start");
    }
    // Otherwise keep the record: it is the only way to find a process that is not listed as a leftover.
    if killed.is_ok() || !shared.leftovers.processes_of(vm).is_empty() {
        remove_record(shared, vm);
    }
    error.map_or(Ok(None), Err)
}

async fn acquire(
    shared: &AgentShared,
    files: &StartFiles,
    plan: StartPlan,
    guard: &mut StartGuard<'_>,
) -> Result<(LaunchSpec, Arc<dyn Instance>), HypervisorError> {
    let StartPlan { mut machine, devices, vm } = plan;
    machine.boot = boot::resolve(shared, &vm).await?;
    create_run_dir(shared, files, &machine, guard).await?;
    // From here on, a later run of the daemon can find anything that this start leaves behind.
    files.clone().write_record(machine.clone(), None).await.map_err(io_failed("the record"))?;
    machine.cgroups = create_cgroups(shared, &machine, guard).await?;
    blixard_util::debug!(vm = machine.vm, step = "run directory and cgroup", "done");
    // The tap comes first, because the seed describes it. Its rules take as long to load as a disk takes to create.
    let (taps, others): (Vec<_>, _) = devices.into_iter().partition(|plan| matches!(plan.backend, Backend::Tap(..)));
    let services = OptionFuture::from(taps.first().map(|_| network::prepare(&shared.network, machine.vm)));
    guard.track(Resource::Tap(machine.vm)).await;
    machine.devices.list = prepare_devices(shared, &vm, &machine, taps).await?;
    let (services, prepared) = join(services, prepare_machine(shared, &vm, &mut machine, others)).await;
    services.transpose().and(prepared)?;
    // If the daemon dies right after the spawn, the process is adopted with this record.
    files.clone().write_record(machine.clone(), None).await.map_err(io_failed("the record"))?;
    let spawned = |process| files.clone().write_record(machine.clone(), Some(process)).boxed();
    let instance = shared.hypervisor.launch(&machine, &spawned).await?;
    blixard_util::debug!(vm = machine.vm, step = "QEMU's start", "done");
    launch::admit(&shared.volumes, &vm, &machine, &*instance).boxed().await?;
    Ok((machine, instance))
}

/// Prepares these devices, and then the settings that depend on all of them.
async fn prepare_machine(
    shared: &AgentShared,
    vm: &Vm,
    machine: &mut LaunchSpec,
    plans: Vec<DevicePlan>,
) -> Result<(), HypervisorError> {
    // The seed is built while qemu-img creates the disk.
    let seed_index = plans.iter().position(|plan| matches!(plan.backend, Backend::Seed(_))).unwrap_or(plans.len());
    let (seed, others) = plans.into_iter().partition(|plan| matches!(plan.backend, Backend::Seed(_)));
    let (devices, seed) =
        join(prepare_devices(shared, vm, machine, others), prepare_devices(shared, vm, machine, seed)).await;
    let mut devices = devices?;
    devices.splice(seed_index..seed_index, seed?);
    machine.devices.list.extend(devices);
    machine.devices = shared.hypervisor.tune(std::mem::take(&mut machine.devices)).await?;
    launch::prepare_uefi(&shared.volumes, vm, machine).boxed().await?;
    boot::detect_blank_disk(&shared.volumes, vm, machine).boxed().await;
    if let Some(newest) = shared.hypervisor.machine_type().filter(|_| !machine.is_incoming) {
        machine.machine_type = Some(boot::machine_type(&shared.volumes, vm, newest).await?);
    }
    Ok(())
}

/// Plans the start of the VM's current generation. `lease_epoch` must have been read before `state`.
pub(super) fn plan(
    shared: &AgentShared,
    state: &State,
    vm: &Vm,
    lease_epoch: u64,
) -> Result<StartPlan, HypervisorError> {
    let link_settings = |pool: &Pool| network::link_settings(&shared.network, state, pool);
    let devices = devices::plan(state, vm, &shared.options, link_settings)?;
    let fence = vm.power.run.fenced.then(|| shared.lease.fence(lease_epoch)).transpose();
    let machine = LaunchSpec {
        vm: vm.id.0,
        generation: vm.power.generation,
        uuid: vm.uuid(state),
        generation_id: generation_id(vm, state),
        has_qemu_ga_port: has_foreign_guest_devices(vm),
        is_windows: vm.effective_spec().is_windows(),
        cpus: vm.effective_spec().cpus,
        memory_bytes: vm.effective_spec().memory_bytes,
        boot: Boot::default(),
        machine_type: None,
        cpu: boot::cpu(&*shared.hypervisor, state, vm),
        is_incoming: false,
        is_resumed: false,
        template: None,
        migration_epoch: vm.power.run.migration_epoch,
        devices: Devices { layout: vm.devices().layout, list: Vec::new() },
        run_dir: shared.records.run_dir(vm.id.0, vm.power.generation),
        run_as: shared.host.guest_ids(vm.id.0),
        cgroups: Vec::new(),
        fence: fence.map_err(|error| HypervisorError::Permanent(error.to_string()))?,
    };
    Ok(StartPlan { machine, vm: vm.clone(), devices })
}

async fn create_run_dir(
    shared: &AgentShared,
    files: &StartFiles,
    machine: &LaunchSpec,
    guard: &mut StartGuard<'_>,
) -> Result<(), HypervisorError> {
    let failed = |path: &Path| io_failed(path.display().to_string());
    claim_vm_dir(&shared.records, &shared.leftovers, machine.vm)
        .await
        .map_err(failed(&shared.records.vm_dir(machine.vm)))?;
    guard.track(Resource::Directory(machine.run_dir.clone())).await;
    let vm = machine.vm;
    let run_dir = machine.run_dir.clone();
    let hypervisor = shared.hypervisor.clone();
    let create = move |records: &VmRecords| {
        let (same, earlier): (Vec<_>, Vec<_>) = records.run_dirs(vm).into_iter().partition(|dir| *dir == run_dir);
        // Only the previous generation keeps its directory. The cause of a crash loop is in an older log.
        if let [.., older, previous] = earlier.as_slice() {
            let _disk_is_full =
                hypervisor.console_log(older).and_then(|log| hypervisor.prepend_console_log(previous, log));
        }
        for dir in same.iter().chain(earlier.iter().rev().skip(1)) {
            std::fs::remove_dir_all(dir).map_err(|error| io::Error::other(format!("{}: {error}", dir.display())))?;
        }
        std::fs::DirBuilder::new().mode(0o700).create(run_dir)
    };
    files.run(create).await.map_err(failed(&machine.run_dir))
}

async fn create_cgroups(
    shared: &AgentShared,
    machine: &LaunchSpec,
    guard: &mut StartGuard<'_>,
) -> Result<Vec<std::path::PathBuf>, HypervisorError> {
    guard.track(Resource::Cgroup(machine.vm)).await;
    shared.host.cgroups.create(machine.vm, machine.cpus, machine.memory_bytes).map_err(host_failed("its cgroup"))
}

async fn prepare_devices(
    shared: &AgentShared,
    vm: &Vm,
    machine: &LaunchSpec,
    plans: Vec<DevicePlan>,
) -> Result<Vec<Device>, HypervisorError> {
    let mut devices = Vec::new();
    for DevicePlan { name, address, backend } in plans {
        let kind = prepare_device(shared, vm, machine, backend).await?;
        blixard_util::debug!(vm = machine.vm, step = format!("device {name}"), "done");
        devices.push(Device { name, address, kind });
    }
    Ok(devices)
}

pub(super) async fn prepare_device(
    shared: &AgentShared,
    vm: &Vm,
    machine: &LaunchSpec,
    backend: Backend,
) -> Result<DeviceKind, HypervisorError> {
    match backend {
        Backend::Disk => {
            shared.volumes.activate(vm, DiskKey::Root(vm.id), machine.is_migration_target()).await.map(DeviceKind::Disk)
        }
        Backend::Volume { id, serial } => Ok(DeviceKind::Volume {
            serial,
            source: shared.volumes.activate(vm, DiskKey::Named(id), machine.is_migration_target()).await?,
        }),
        Backend::Tap(mut nic, network, card) => {
            let owner = machine.run_as.map(|(uid, _)| uid);
            nic.tap = shared.host.net.create_tap(card, &network, owner).await.map_err(host_failed("its tap"))?;
            Ok(DeviceKind::Nic(nic))
        }
        Backend::Seed(seed) => seed
            .write(machine, &shared.guest_agent)
            .await
            .map(DeviceKind::Seed)
            .map_err(io_failed("its cloud-init seed")),
        Backend::Iso(path) => Ok(DeviceKind::Cdrom(path)),
        Backend::Display => Ok(DeviceKind::Display),
        Backend::Hostdev(name) => passthrough::prepare(shared, &name, machine).await,
        Backend::Tpm => {
            let volume =
                shared.volumes.locate(&vm.disk()).map_err(|error| HypervisorError::Transient(error.to_string()))?;
            Ok(DeviceKind::Tpm(match machine.is_migration_target() && volume.is_in_shared_directory() {
                true => volume.incoming_tpm(machine.migration_epoch),
                false => volume.companion_path(Companion::Tpm),
            }))
        }
    }
}
