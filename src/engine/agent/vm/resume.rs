//! Resume: a start that loads saved memory. The guest stays paused, and a fork has its links down.

use super::hardware::Hardware;
use super::start::{self, Launched, StartPlan};
use super::start_error::StartError;
use super::teardown::{SearchScope, kill_processes, release};
use crate::AgentShared;
use crate::operations::memory;
use crate::operations::memory::MemoryStream;
use crate::volumes::Volumes;
use blixard_engine_hypervisor::qemu::Template;
use blixard_engine_state::{DiskKey, Resume, ResumeCause, Vm};
use blixard_engine_volumes::{Result, VolumeError};
use blixard_util::{blocking, failpoint};
use std::io;
use std::pin::pin;
use std::sync::Arc;
use tokio::sync::OnceCell;

/// The memory that the forks of one snapshot share while any of them exists. With None, each fork loads all memory.
pub(crate) type SharedTemplate = OnceCell<Option<(Hardware, Template)>>;

/// Like [`start::start`].
pub(super) async fn start(
    shared: &AgentShared,
    vm: &Vm,
    from: &Resume,
    template: Option<&SharedTemplate>,
    plan: StartPlan,
    cancelled: impl Future<Output = ()>,
) -> std::result::Result<Launched, StartError> {
    let mut cancelled = pin!(cancelled);
    let (plan, stream) = tokio::select! {
        prepared = prepare(shared, vm, from, template, plan) => prepared.map_err(|error| load_error(from, error))?,
        () = &mut cancelled => return Err(StartError::Cancelled),
    };
    let Launched { machine, instance } = start::start(shared, plan, &mut cancelled).await?;
    let load = async {
        let loaded = instance.load_memory(stream.to_load()?).await;
        // Damage comes first, because it explains a failure to load.
        stream.verify().await?;
        loaded?;
        blixard_util::debug!(vm = %vm.id, step = "load and check of the memory", "done");
        instance.set_tap_links(!matches!(from.cause, ResumeCause::Fork(_))).await?;
        failpoint::reach(&shared.options.data_dir, "memory-loaded").await;
        Ok(())
    };
    let error = tokio::select! {
        loaded = load => match loaded {
            Ok(()) => return Ok(Launched { machine, instance }),
            Err(error) => load_error(from, error),
        },
        () = cancelled => StartError::Cancelled,
    };
    let killed = kill_processes(shared, machine.vm, Some(&instance.record()), SearchScope::Known).await;
    killed.map_err(StartError::KillProcesses)?;
    release(shared, machine.vm).await;
    Err(error)
}

fn load_error(from: &Resume, cause: VolumeError) -> StartError {
    let remedy = match from.cause {
        ResumeCause::Suspend => "'resume' tries again; 'kill' discards it, and 'start' then boots the disk",
        ResumeCause::Revert | ResumeCause::Fork(_) => "'start' boots the disk",
    };
    StartError::LoadMemory { cause, remedy }
}

/// Returns the plan for the saved hardware, and the stream to load.
async fn prepare(
    shared: &AgentShared,
    vm: &Vm,
    from: &Resume,
    template: Option<&SharedTemplate>,
    mut plan: StartPlan,
) -> Result<(StartPlan, MemoryStream)> {
    check_disks(&shared.volumes, vm, from).await?;
    blixard_util::debug!(vm = %vm.id, step = "check of the disks", "done");
    let template = match template {
        Some(cell) => cell.get_or_try_init(|| split(shared, vm, from)).await?.as_ref(),
        None => None,
    };
    let (hardware, stream) = match template {
        Some((hardware, template)) => (hardware.clone(), MemoryStream::intact(template.open_rest()?)),
        None => open(&shared.volumes, vm, from).await?,
    };
    plan.machine.is_resumed = true;
    plan.machine.template = template.map(|(_, template)| template.memory_path());
    Ok((hardware.apply(vm, plan)?, stream))
}

async fn open(volumes: &Volumes, vm: &Vm, from: &Resume) -> Result<(Hardware, MemoryStream)> {
    let owner = vm.power.fork_source().map_or(vm.id, |(source, _)| source);
    let volume = volumes.reach(&volumes.disk(DiskKey::Root(owner))?).await?;
    memory::open(volumes.driver(&volume), &volume, from.snapshot, &from.memory).await
}

async fn split(shared: &AgentShared, vm: &Vm, from: &Resume) -> Result<Option<(Hardware, Template)>> {
    // Forks of the daemon's previous run still map a template, and the scheduler has counted only one.
    let maps_one = |other: &Arc<Vm>| {
        other.power.template() == vm.power.template()
            && matches!(shared.records.read(other.id.0), Ok(Some(record)) if record.machine.template.is_some())
    };
    if shared.engine.state().vms.on_node(shared.options.node).any(maps_one) {
        return Ok(None);
    }
    let (hardware, stream) = open(&shared.volumes, vm, from).await?;
    let bytes = hardware.ram_bytes();
    let input = stream.clone();
    let split = blocking::run(move || Template::split(input, bytes)).await.map_err(io::Error::other)?;
    stream.verify().await?;
    let split = split.inspect_err(|error| blixard_util::warn!(vm = %vm.id, %error, "its forks cannot share memory"));
    Ok(split.ok().map(|template| (hardware, template)))
}

/// The guest's caches would corrupt a disk that has changed. Only the disks themselves know that: an operator may have
/// written them, or the log may have been restored from a backup. A revert or a fork has just written them.
async fn check_disks(volumes: &Volumes, vm: &Vm, from: &Resume) -> Result<()> {
    let changed = |disk: &str| Err(VolumeError::Missing(format!("{disk} has changed since")));
    if vm.power.fork_source().is_none()
        && let Some(volume) = volumes.engine.state().volumes.outside_snapshot(vm, from.snapshot).next()
    {
        return changed(&format!("volume '{}'", volume.name));
    }
    if from.cause != ResumeCause::Suspend {
        return Ok(());
    }
    for plug in vm.devices.plugs().iter().filter(|plug| plug.volume().is_some()).map(Some).chain([None]) {
        let place = volumes.readable(DiskKey::of(vm.id, plug.and_then(|plug| plug.volume()))).await?;
        let changes =
            volumes.driver(&place).changes(&place, from.snapshot, None).await.map_err(VolumeError::unfinished)?;
        if changes.is_none_or(|changes| !changes.is_empty()) {
            return changed(&plug.map_or("its disk".to_owned(), |plug| format!("volume '{}'", plug.name())));
        }
    }
    Ok(())
}
