//! From a VM to a running machine: what is acquired, in order, each with its way back.

use super::actor::BEFORE_IT_IS_GONE;
use super::boot::{self, BootSource};
use super::disk;
use super::disk::{DISK, creation_marker};
use super::record::{VmRecord, remove_if_exists};
use super::resources::{Leftovers, Resource, StartGuard};
use super::seed::{self, Seed};
use crate::engine::agent::AgentShared;
use crate::engine::agent::images::hex;
use crate::engine::host::{HostError, HostParts, Network};
use crate::engine::hypervisor::{Boot, Hypervisor, HypervisorError, Instance, LaunchSpec, Nic, VmProcessId};
use crate::engine::state::{State, Vm, VmId};
use sha2::{Digest, Sha256};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// How long a start may take, in all: longer than the deadlines of its parts that matter, together.
const START_TIMEOUT: Duration = Duration::from_secs(180);

/// How often it is looked for processes of a VM that no record names: a fence makes one, and is found with it the next time.
const ORPHAN_SCANS_MAX: u32 = 8;

fn io_failed(resource: impl std::fmt::Display) -> impl FnOnce(io::Error) -> HypervisorError {
    move |e| host_failed(resource)(HostError(e.to_string()))
}

fn host_failed(resource: impl std::fmt::Display) -> impl FnOnce(HostError) -> HypervisorError {
    move |e| HypervisorError::Transient(format!("{resource} could not be made: {e}; mend that, then start it"))
}

/// What a start needs to know.
pub(crate) struct StartPlan {
    /// All of it but what its image says.
    machine: LaunchSpec,
    source: BootSource,
    network: Option<Network>,
    disk_bytes: Option<u64>,
    /// Which disk it is to have.
    disk_label: disk::DiskLabel,
    seed: Option<Seed>,
}

/// Starts the planned generation. On an error everything is given back, or listed as left over.
/// None: `cancelled` came first; what was acquired is given back just the same.
pub(crate) async fn start(
    shared: &AgentShared,
    plan: StartPlan,
    cancelled: impl Future<Output = ()>,
) -> Result<Option<(u64, Arc<dyn Instance>)>, HypervisorError> {
    let (vm, generation) = (plan.machine.vm, plan.machine.generation);
    // There is a record if a start that failed could not find out what it had left.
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
        Ok(Some(Ok(instance))) => {
            guard.keep();
            return Ok(Some((generation, instance)));
        }
        Ok(Some(Err(error))) => Some(error),
        Ok(None) => None,
        Err(_elapsed) => Some(HypervisorError::Transient(format!(
            "it had not started within {}s; see what keeps the host busy, then start it",
            START_TIMEOUT.as_secs()
        ))),
    };
    // The process first: the rest is in its use. A launch that was cut off may have made one that nobody knows.
    let process = shared.records.read(vm).ok().flatten().and_then(|record| record.process);
    let killed = kill_processes(shared, vm, process.as_ref(), SearchScope::Everywhere).await;
    guard.undo().await;
    if let Err(reason) = &killed {
        tracing::error!(vm, reason, "the process of a start that failed can't be ended");
    }
    // What is not listed as left over is found again by the record.
    if killed.is_ok() || !shared.leftovers.processes_of(vm).is_empty() {
        remove_record(shared, vm);
    }
    error.map_or(Ok(None), Err)
}

async fn acquire(
    shared: &AgentShared,
    plan: StartPlan,
    guard: &mut StartGuard<'_>,
) -> Result<Arc<dyn Instance>, HypervisorError> {
    let StartPlan { mut machine, source, network, disk_bytes, disk_label, seed } = plan;
    machine.boot = source.resolve(shared, machine.vm).await?;
    create_run_dir(shared, &machine, guard).await?;
    // From here on a next life knows what this start may have left.
    write_record(shared, &machine, None).map_err(io_failed("the record"))?;
    machine.cgroups = create_cgroups(shared, &machine, guard).await?;
    create_tap(shared, network.as_ref(), &mut machine, guard).await?;
    let created = disk::ensure_created(shared, (disk_bytes, disk_label), source.backing(), &machine).await;
    if let Some(message) = created.map_err(host_failed("its disk"))? {
        return Err(HypervisorError::Permanent(message));
    }
    boot::match_backing(shared, &mut machine)?;
    machine.machine_type = boot::pin_machine_type(shared, machine.vm).map_err(io_failed("its machine type"))?;
    if let Some(seed) = seed {
        let path = seed.write(&machine, &shared.guest_agent).await.map_err(io_failed("its cloud-init seed"))?;
        machine.seed = Some(path);
    }
    let spawned = |record: &VmProcessId| write_record(shared, &machine, Some(record));
    shared.hypervisor.launch(&machine, &spawned).await
}

/// What the VM's generation is to be made of. `lease_epoch`: that of this node's lease from before the state was looked at.
pub(super) fn plan(
    shared: &AgentShared,
    state: &State,
    vm: &Vm,
    lease_epoch: u64,
) -> Result<StartPlan, HypervisorError> {
    let pool = state.ipam().pool(vm.spec.pool());
    let nic = vm.ip.zip(pool).map(|(address, pool)| Nic {
        tap: None,
        mac: mac(vm.id.0),
        addresses: vec![(address, pool.network().prefix())],
        gateways: pool.gateway().into_iter().collect(),
        ..crate::engine::agent::network::resolver(shared, state, pool)
    });
    let network = pool.map(|pool| Network {
        pool: pool.id(),
        gateway: pool.gateway().map(|gateway| (gateway, pool.network().prefix())),
        guest: vm.ip,
    });
    let fence = vm.fenced.then(|| shared.lease.fence(lease_epoch)).transpose();
    let machine = LaunchSpec {
        vm: vm.id.0,
        generation: vm.generation,
        uuid: uuid(state.cluster().unwrap_or_default(), vm.id.0),
        cpus: vm.spec.cpus,
        memory_bytes: vm.spec.memory_bytes,
        boot: Boot::default(),
        machine_type: None,
        cdrom: boot::cdrom_path(shared, state, vm)?,
        seed: None,
        disk: vm.spec.disk_bytes.map(|_| shared.records.vm_dir(vm.id.0).join(DISK)),
        nic,
        run_dir: shared.records.run_dir(vm.id.0, vm.generation),
        run_as: shared.host.guest_ids(vm.id.0),
        cgroups: Vec::new(),
        fence: fence.map_err(|error| HypervisorError::Permanent(error.to_string()))?,
    };
    let (source, disk_bytes, disk_label) = (BootSource::of(vm), vm.spec.disk_bytes, disk::DiskLabel::of(vm));
    Ok(StartPlan { machine, source, network, disk_bytes, disk_label, seed: Seed::of(vm) })
}

/// 52:54:00 is QEMU's part of the addresses that everybody may give; the rest is the VM's number.
pub(crate) fn mac(vm: u64) -> String {
    let [.., a, b, c] = vm.to_be_bytes();
    format!("52:54:00:{a:02x}:{b:02x}:{c:02x}")
}

/// A name-based UUID of version 8 (RFC 9562): the same for one VM of one cluster wherever and whenever it runs.
fn uuid(cluster: &str, vm: u64) -> String {
    let hash: [u8; 32] =
        Sha256::new().chain_update(cluster).chain_update([0]).chain_update(vm.to_be_bytes()).finalize().into();
    let (mut id, _) = hash.split_first_chunk::<16>().map_or(([0; 16], [].as_slice()), |(id, rest)| (*id, rest));
    let [.., version, _, variant, _, _, _, _, _, _, _] = &mut id;
    *version = *version & 0x0f | 0x80;
    *variant = *variant & 0x3f | 0x80;
    let text = hex(&id);
    let part = |from: usize, to: usize| text.get(from..to).unwrap_or_default();
    format!("{}-{}-{}-{}-{}", part(0, 8), part(8, 12), part(12, 16), part(16, 20), part(20, 32))
}

/// The folder of a VM that is here, or is to be.
pub(super) async fn claim_vm_dir(shared: &AgentShared, vm: u64) -> io::Result<PathBuf> {
    let of_vm = shared.records.vm_dir(vm);
    // What could not be removed when the VM was taken off this node is in use again.
    shared.leftovers.claim(&Resource::Folder(of_vm.clone())).await;
    std::fs::create_dir_all(&of_vm)?;
    // The guest's uid passes through on the way to its disk; what else is in here it can't read.
    std::fs::set_permissions(&of_vm, PermissionsExt::from_mode(0o711))?;
    Ok(of_vm)
}

async fn create_run_dir(
    shared: &AgentShared,
    machine: &LaunchSpec,
    guard: &mut StartGuard<'_>,
) -> Result<(), HypervisorError> {
    let failed = |path: &std::path::Path| io_failed(path.display().to_string());
    claim_vm_dir(shared, machine.vm).await.map_err(failed(&shared.records.vm_dir(machine.vm)))?;
    // Earlier generations' folders were kept for their console's sake; the last one may say why there is another.
    let (same, earlier): (Vec<_>, Vec<_>) =
        shared.records.run_dirs(machine.vm).into_iter().partition(|dir| *dir == machine.run_dir);
    for dir in same.iter().chain(earlier.iter().rev().skip(1)) {
        std::fs::remove_dir_all(dir).map_err(failed(dir))?;
    }
    guard.track(Resource::Folder(machine.run_dir.clone())).await;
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
    crate::engine::agent::network::prepare(shared, machine.vm).await
}

/// Where processes of a VM are looked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SearchScope {
    /// Those that are known: the one that is given, and those left over.
    Known,
    /// And those that no record names.
    Everywhere,
}

/// Ends every process of a VM. The error, a sentence, names one that can't be ended; it is listed as left over, and nothing may be
/// started in its stead.
pub(super) async fn kill_processes(
    shared: &AgentShared,
    vm: u64,
    known: Option<&VmProcessId>,
    scope: SearchScope,
) -> Result<(), String> {
    let mut found = shared.leftovers.processes_of(vm);
    found.extend(known.map(|record| Resource::process(vm, record)));
    let AgentShared { hypervisor, host, leftovers, .. } = shared;
    let mut survivor = kill_all(host, leftovers, found).await;
    // A fence is in no record: what its machine held is free when it is gone, too.
    let fenced = || shared.records.read(vm).is_ok_and(|record| record.is_some_and(|r| r.machine.fence.is_some()));
    if scope == SearchScope::Everywhere || fenced() {
        let unrecorded = kill_orphans(&**hypervisor, host, leftovers, &shared.records.vm_dir(vm), &[]).await;
        survivor = survivor.or(unrecorded.map_err(|e| e.to_string())?);
    }
    let Some(process) = survivor else { return Ok(()) };
    let reason =
        shared.leftovers.list().into_iter().find(|(r, _)| *r == process).map(|(_, reason)| reason).unwrap_or_default();
    Err(format!(
        "{process} can't be ended: {reason}; it is tried again, and the vm can't be started{BEFORE_IT_IS_GONE}"
    ))
}

/// Ends these processes; gives one that stays.
async fn kill_all(host: &HostParts, leftovers: &Leftovers, mut processes: Vec<Resource>) -> Option<Resource> {
    processes.sort();
    processes.dedup();
    let mut survivor = None;
    for process in processes {
        if !leftovers.release(&process, host).await {
            survivor = Some(process);
        }
    }
    survivor
}

/// Ends the machines below a folder, fences among them, that are not known. It looks until it finds nothing more: a fence may have been
/// about to start its machine. Gives one that stays.
pub(crate) async fn kill_orphans(
    hypervisor: &dyn Hypervisor,
    host: &HostParts,
    leftovers: &Leftovers,
    root: &Path,
    known: &[PathBuf],
) -> Result<Option<Resource>, HypervisorError> {
    for _ in 0..ORPHAN_SCANS_MAX {
        let found = hypervisor.orphans(root, known).await?;
        if found.is_empty() {
            return Ok(None);
        }
        let of_vm = |run_dir: &Path| run_dir.parent().and_then(|p| p.file_name()?.to_str()?.parse().ok());
        let processes = found.iter().map(|(record, run_dir)| {
            tracing::warn!(pid = record.pid, run_dir = %run_dir.display(), "a process that no record names is ended");
            // The folder is DATA/vms/ID/GENERATION.
            Resource::process(of_vm(run_dir).unwrap_or(0), record)
        });
        if let Some(survivor) = kill_all(host, leftovers, processes.collect()).await {
            return Ok(Some(survivor));
        }
    }
    Err(HypervisorError::Transient(format!(
        "below {} more processes are started than can be ended: see what starts them",
        root.display()
    )))
}

pub(super) fn remove_record(shared: &AgentShared, vm: u64) {
    if let Err(error) = shared.records.remove(vm) {
        tracing::warn!(vm, %error, "the record can't be removed; the next start will find that nothing runs");
    }
}

/// Gives back what a machine held whose process is gone, and forgets it. Its console's log and its disk stay. False: something is
/// left over.
pub(crate) async fn release(shared: &AgentShared, vm: u64) -> bool {
    let released = release_resources(shared, vm).await;
    remove_record(shared, vm);
    released
}

/// As [`release`], but the record stays.
pub(super) async fn release_resources(shared: &AgentShared, vm: u64) -> bool {
    seed::remove(&shared.records, vm);
    let cgroup = shared.leftovers.release(&Resource::Cgroup(vm), &shared.host).await;
    let tap = shared.leftovers.release(&Resource::Tap(vm), &shared.host).await;
    cgroup && tap
}

/// Removes everything of a VM.
///
/// # Errors
/// Something is left over, and listed: a sentence.
pub(crate) async fn remove(shared: &AgentShared, vm: u64) -> Result<(), String> {
    // Its disk and its address are its own as long as it runs.
    kill_processes(shared, vm, None, SearchScope::Known).await?;
    let released = release(shared, vm).await;
    let of_vm = shared.records.vm_dir(vm);
    if let Some(vm) = shared.engine.state().vm(VmId(vm)) {
        let preserved = disk::preserve_foreign_disk(shared, vm);
        preserved.map_err(|error| format!("another vm's disk in {} can't be set aside: {error}", of_vm.display()))?;
    }
    let disk = shared.leftovers.release(&Resource::Disk(of_vm.join(DISK)), &shared.host).await;
    let dir = shared.leftovers.release(&Resource::Folder(of_vm), &shared.host).await;
    remove_if_exists(&creation_marker(shared, vm)).map_err(|error| format!("the mark of its disk: {error}"))?;
    if released && disk && dir {
        return Ok(());
    }
    Err("not all of it could be removed; it is tried again, and the status of its node lists what is left".to_owned())
}

#[cfg(test)]
mod tests {
    #[test]
    fn mac_and_uuid_are_stable() {
        assert_eq!(super::mac(0x01_02_03), "52:54:00:01:02:03");
        let id = super::uuid("blixard", 7);
        assert_eq!(id, super::uuid("blixard", 7));
        assert_ne!(id, super::uuid("blixard", 8));
        assert_eq!((id.len(), &id[14..15]), (36, "8"), "{id}");
        assert!(["8", "9", "a", "b"].contains(&&id[19..20]), "{id}");
    }
}
