//! The start of a VM, as a saga: acquires the host's resources in order, and releases them in reverse if a step fails.

use super::boot;
use super::devices::{self, Backend, DevicePlan};
use super::directory::claim_vm_dir;
use super::resources::{Resource, StartGuard};
use super::start_error::StartError;
use super::teardown::{SearchScope, kill_processes, remove_record};
use crate::record::{VmRecord, VmRecords};
use crate::volumes::launch;
use crate::{AgentShared, network, passthrough};
use blixard_engine_hypervisor::{Boot, Device, DeviceKind, Devices, Hypervisor, Instance, LaunchSpec, VmProcessId};
use blixard_engine_state::vm::{generation_id, has_foreign_guest_devices};
use blixard_engine_state::{DiskKey, State, Vm};
use blixard_engine_volumes::Companion;
use blixard_ipam::Pool;
use blixard_util::blocking;
use futures::FutureExt;
use futures::future::join;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;

/// The timeout of a whole start, which is longer than the sum of the relevant steps' own timeouts.
const START_TIMEOUT: Duration = Duration::from_secs(180);

/// The inputs of a start, taken from the replicated state.
pub(crate) struct StartPlan {
    /// The VM's configuration, except for its boot files and devices.
    pub(super) machine: LaunchSpec,
    pub(super) devices: Vec<DevicePlan>,
    vm: Vm,
}

/// The result of a start: the VM's process, and the configuration that it runs with.
pub(crate) struct Launched {
    pub(super) machine: LaunchSpec,
    pub(super) instance: Arc<dyn Instance>,
}

/// Runs the file operations of a start on the blocking pool. The lock keeps them in order even if the start is
/// cancelled, so that no write follows the cleanup.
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

/// Starts the planned generation, unless `cancelled` resolves first. After an error, every resource has been released
/// or is listed as a leftover.
pub(crate) async fn start(
    shared: &AgentShared,
    plan: StartPlan,
    cancelled: impl Future<Output = ()>,
) -> Result<Launched, StartError> {
    let vm = plan.machine.vm;
    let files = StartFiles(Arc::new(Mutex::new(shared.records.clone())));
    kill_earlier_processes(shared, &files, vm).await?;

    let mut guard = StartGuard::new(&shared.host, &shared.leftovers);
    let launched = tokio::select! {
        launched = launch_with_timeout(shared, &files, plan, &mut guard) => launched,
        () = cancelled => Err(StartError::Cancelled),
    };
    if launched.is_ok() {
        guard.keep();
    } else {
        roll_back(shared, &files, vm, guard).await;
    }
    launched
}

async fn kill_earlier_processes(shared: &AgentShared, files: &StartFiles, vm: u64) -> Result<(), StartError> {
    let scope = match files.run(move |records| records.read(vm)).await {
        Ok(None) => SearchScope::Known,
        // A failed start keeps its record if it could not determine which processes it left.
        Ok(Some(_)) | Err(_) => SearchScope::Everywhere,
    };
    kill_processes(shared, vm, None, scope).await.map_err(StartError::KillProcesses)
}

async fn launch_with_timeout(
    shared: &AgentShared,
    files: &StartFiles,
    plan: StartPlan,
    guard: &mut StartGuard<'_>,
) -> Result<Launched, StartError> {
    // The first use of an image in a Ceph pool can take longer than the timeout allows.
    launch::prepare_image(&shared.volumes, &plan.vm).await.map_err(StartError::PrepareImage)?;
    match tokio::time::timeout(START_TIMEOUT, acquire_and_launch(shared, files, plan, guard)).await {
        Ok(launched) => launched,
        Err(_elapsed) => Err(StartError::TimedOut(START_TIMEOUT)),
    }
}

/// The steps of a start. Each resource is tracked in `guard` before it is acquired.
async fn acquire_and_launch(
    shared: &AgentShared,
    files: &StartFiles,
    plan: StartPlan,
    guard: &mut StartGuard<'_>,
) -> Result<Launched, StartError> {
    let StartPlan { mut machine, devices, vm } = plan;
    machine.boot = boot::resolve(shared, &vm).await?;
    create_run_dir(shared, files, &machine, guard).await?;
    // With this record, a later run of the daemon can find anything that the start leaves behind.
    files.clone().write_record(machine.clone(), None).await.map_err(StartError::WriteRecord)?;

    guard.track(Resource::Cgroup(machine.vm)).await;
    let cgroups = shared.host.cgroups.create(machine.vm, machine.cpus, machine.memory_bytes);
    machine.cgroups = cgroups.map_err(StartError::CreateCgroup)?;
    blixard_util::debug!(vm = machine.vm, step = "run directory and cgroup", "done");

    // The taps come first, because the cloud-init seed describes them.
    let (taps, others): (Vec<_>, _) = devices.into_iter().partition(|plan| matches!(plan.backend, Backend::Tap(..)));
    let has_taps = !taps.is_empty();
    guard.track(Resource::Tap(machine.vm)).await;
    machine.devices.list = prepare_devices(shared, &vm, &machine, taps).await?;

    // Loading the firewall's rules takes as long as creating a disk, so the two run concurrently.
    let id = machine.vm;
    let preparing_network = async { if has_taps { network::prepare(&shared.network, id).await } else { Ok(()) } };
    let (network_prepared, machine_prepared) =
        join(preparing_network, prepare_machine(shared, &vm, &mut machine, others)).await;
    network_prepared.map_err(StartError::PrepareNetwork)?;
    machine_prepared?;

    // If the daemon dies right after the spawn, its next run adopts the process with this record.
    files.clone().write_record(machine.clone(), None).await.map_err(StartError::WriteRecord)?;
    let record_process = |process| files.clone().write_record(machine.clone(), Some(process)).boxed();
    let instance = shared.hypervisor.launch(&machine, &record_process).await.map_err(StartError::Launch)?;
    blixard_util::debug!(vm = machine.vm, step = "QEMU's start", "done");

    launch::admit(&shared.volumes, &vm, &machine, &*instance).boxed().await.map_err(StartError::AdmitGuest)?;
    Ok(Launched { machine, instance })
}

/// Undoes a start that has failed or was cancelled.
async fn roll_back(shared: &AgentShared, files: &StartFiles, vm: u64, guard: StartGuard<'_>) {
    let recorded_process = match files.run(move |records| records.read(vm)).await {
        Ok(Some(record)) => record.process,
        Ok(None) | Err(_) => None,
    };
    // The process is killed first, because it uses the other resources. The search covers the whole host, because an
    // interrupted launch may have spawned a process that is not recorded.
    let killed = kill_processes(shared, vm, recorded_process.as_ref(), SearchScope::Everywhere).await;
    guard.undo().await;
    if let Err(reason) = killed {
        blixard_util::error!(vm, %reason, "cannot kill the process of a failed start");
        // The record stays, as the only trace of a process that is not listed as a leftover.
        if shared.leftovers.processes_of(vm).is_empty() {
            return;
        }
    }
    remove_record(shared, vm);
}

/// Prepares these devices, and then the settings that depend on all of them.
async fn prepare_machine(
    shared: &AgentShared,
    vm: &Vm,
    machine: &mut LaunchSpec,
    plans: Vec<DevicePlan>,
) -> Result<(), StartError> {
    // The seed is built while qemu-img creates the disk, and then returns to its place among the devices.
    let is_seed = |plan: &DevicePlan| matches!(plan.backend, Backend::Seed(_));
    let seed_index = plans.iter().position(is_seed).unwrap_or(plans.len());
    let (seed, others) = plans.into_iter().partition(is_seed);
    let (devices, seed) =
        join(prepare_devices(shared, vm, machine, others), prepare_devices(shared, vm, machine, seed)).await;
    let mut devices = devices?;
    devices.splice(seed_index..seed_index, seed?);
    machine.devices.list.extend(devices);

    let untuned = std::mem::take(&mut machine.devices);
    machine.devices = shared.hypervisor.tune(untuned).await.map_err(StartError::TuneDevices)?;
    launch::prepare_uefi(&shared.volumes, vm, machine).boxed().await.map_err(StartError::PrepareUefi)?;
    boot::detect_blank_disk(&shared.volumes, vm, machine).boxed().await;

    // A migrating or resuming guest brings its own machine type.
    if let Some(newest) = shared.hypervisor.machine_type()
        && !machine.is_incoming
    {
        let pinned = shared.volumes.pin_machine_type(vm, newest).await.map_err(StartError::PinMachineType)?;
        machine.machine_type = Some(pinned);
    }
    Ok(())
}

/// Plans the start of the VM's current generation. `lease_epoch` must have been read before `state`.
pub(super) fn plan(shared: &AgentShared, state: &State, vm: &Vm, lease_epoch: u64) -> Result<StartPlan, StartError> {
    let link_settings = |pool: &Pool| network::link_settings(&shared.network, state, pool);
    let devices = devices::plan(state, vm, &shared.options, link_settings).map_err(StartError::PlanDevices)?;
    let fence = if vm.power.run().fenced {
        Some(shared.lease.fence(lease_epoch).map_err(StartError::PlanFence)?)
    } else {
        None
    };
    let machine = LaunchSpec {
        vm: vm.id.0,
        generation: vm.power.generation(),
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
        migration_epoch: vm.power.run().migration_epoch,
        devices: Devices { layout: vm.devices().layout, list: Vec::new() },
        run_dir: shared.records.run_dir(vm.id.0, vm.power.generation()),
        run_as: shared.host.guest_ids(vm.id.0),
        cgroups: Vec::new(),
        fence,
    };
    Ok(StartPlan { machine, vm: vm.clone(), devices })
}

async fn create_run_dir(
    shared: &AgentShared,
    files: &StartFiles,
    machine: &LaunchSpec,
    guard: &mut StartGuard<'_>,
) -> Result<(), StartError> {
    let vm = machine.vm;
    let claimed = claim_vm_dir(&shared.records, &shared.leftovers, vm).await;
    claimed.map_err(|cause| StartError::CreateDirectory { path: shared.records.vm_dir(vm), cause })?;

    guard.track(Resource::Directory(machine.run_dir.clone())).await;
    let (run_dir, hypervisor) = (machine.run_dir.clone(), shared.hypervisor.clone());
    let created = files.run(move |records| rotate_run_dirs(records, &*hypervisor, vm, run_dir)).await;
    created.map_err(|cause| StartError::CreateDirectory { path: machine.run_dir.clone(), cause })
}

/// Creates an empty `run_dir`, and removes the VM's other run directories except the previous generation's.
fn rotate_run_dirs(records: &VmRecords, hypervisor: &dyn Hypervisor, vm: u64, run_dir: PathBuf) -> io::Result<()> {
    let (same, earlier): (Vec<_>, Vec<_>) = records.run_dirs(vm).into_iter().partition(|dir| *dir == run_dir);
    // The older console log is carried over, because it has the cause of a crash loop.
    if let [.., older, previous] = earlier.as_slice()
        && let Ok(log) = hypervisor.console_log(older)
    {
        let _disk_is_full = hypervisor.prepend_console_log(previous, log);
    }
    let before_previous = earlier.iter().rev().skip(1);
    for dir in same.iter().chain(before_previous) {
        std::fs::remove_dir_all(dir).map_err(|error| io::Error::other(format!("{}: {error}", dir.display())))?;
    }
    std::fs::DirBuilder::new().mode(0o700).create(run_dir)
}

async fn prepare_devices(
    shared: &AgentShared,
    vm: &Vm,
    machine: &LaunchSpec,
    plans: Vec<DevicePlan>,
) -> Result<Vec<Device>, StartError> {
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
) -> Result<DeviceKind, StartError> {
    let is_target = machine.is_migration_target();
    match backend {
        Backend::Disk => {
            let source = shared.volumes.activate(vm, DiskKey::Root(vm.id), is_target).await;
            Ok(DeviceKind::Disk(source.map_err(StartError::ActivateDisk)?))
        }
        Backend::Volume { id, serial } => {
            let source = shared.volumes.activate(vm, DiskKey::Named(id), is_target).await;
            Ok(DeviceKind::Volume { serial, source: source.map_err(StartError::ActivateDisk)? })
        }
        Backend::Tap(mut nic, network, card) => {
            let owner = machine.run_as.map(|(uid, _)| uid);
            nic.tap = shared.host.net.create_tap(card, &network, owner).await.map_err(StartError::CreateTap)?;
            Ok(DeviceKind::Nic(nic))
        }
        Backend::Seed(seed) => {
            let written = seed.write(machine, &shared.guest_agent).await.map_err(StartError::WriteSeed)?;
            Ok(DeviceKind::Seed(written))
        }
        Backend::Iso(path) => Ok(DeviceKind::Cdrom(path)),
        Backend::Display => Ok(DeviceKind::Display),
        Backend::Hostdev(name) => {
            passthrough::prepare(shared, &name, machine).await.map_err(StartError::PrepareHostdev)
        }
        Backend::Tpm => {
            let volume = shared.volumes.locate(&vm.disk()).map_err(StartError::LocateDisk)?;
            // In a shared directory, the migration's source is still using the usual file.
            if is_target && volume.is_in_shared_directory() {
                return Ok(DeviceKind::Tpm(volume.incoming_tpm(machine.migration_epoch)));
            }
            Ok(DeviceKind::Tpm(volume.companion_path(Companion::Tpm)))
        }
    }
}
