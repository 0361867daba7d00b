//! Asks this node's guests how full their file systems are, and keeps the clocks of containers right. A guest
//! with qemu-guest-agent is also asked for its addresses.

use super::guest_clock;
use crate::AgentShared;
use blixard_engine_hypervisor::Instance;
use blixard_engine_state::vm::file_systems::{FileSystem, percent};
use blixard_engine_state::{Command, Vm, VmReport};
use blixard_guest::usage::FileSystemUsage;
use futures::StreamExt;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

const INTERVAL: Duration = Duration::from_secs(15);
/// A guest that does not answer keeps its last figures.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Leaves room in the commit queue for users.
const GUESTS_AT_ONCE: usize = 32;

pub(crate) async fn run(shared: &AgentShared) -> ! {
    loop {
        sleep(INTERVAL).await;
        let guests = futures::stream::iter(shared.instances.with_process());
        let sampling = guests.for_each_concurrent(GUESTS_AT_ONCE, |(id, instance)| async move {
            let vm = shared.engine.state().vms.get(id).cloned();
            if let Some(vm) = vm.filter(|vm| vm.power.is_running() && vm.is_ready()) {
                sample(shared, &vm, &*instance).await;
            }
        });
        sampling.await;
    }
}

pub(super) async fn sample(shared: &AgentShared, vm: &Vm, instance: &dyn Instance) {
    if vm.power.run().has_qemu_ga {
        return sample_qemu_ga(shared, vm, instance).await;
    }
    let asked = Instant::now();
    let measuring = async { instance.guest().await.ok()?.usage().await.ok() };
    // An older agent has no such file.
    let Ok(Some(usage)) = timeout(ANSWER_TIMEOUT, measuring).await else { return };
    if vm.boot.is_container() {
        // Other guests have their own time service.
        guest_clock::correct(&shared.engine, vm.id, instance, usage.clock_ms, asked.elapsed()).await;
    }
    report_file_systems(shared, vm, &usage.file_systems).await;
}

async fn sample_qemu_ga(shared: &AgentShared, vm: &Vm, instance: &dyn Instance) {
    let Ok(agent) = timeout(ANSWER_TIMEOUT, instance.qemu_ga()).await else { return };
    let macs = Vec::from_iter(vm.nics().map(|(_, nic)| nic.mac.to_string()));
    if let Ok(Ok(addresses)) = timeout(ANSWER_TIMEOUT, agent.addresses(&macs)).await
        && let Some(kept) = vm.power.guest_addresses_after(&addresses)
    {
        let report = VmReport::GuestAddresses(kept.to_vec());
        let _has_ended =
            shared.report(Command::VmReport { vm: vm.id, generation: vm.power.generation(), report }).await;
    }
    if let Ok(Ok(file_systems)) = timeout(ANSWER_TIMEOUT, agent.file_systems()).await {
        report_file_systems(shared, vm, &file_systems).await;
    }
}

async fn report_file_systems(shared: &AgentShared, vm: &Vm, file_systems: &[FileSystemUsage]) {
    let measured = Vec::from_iter(file_systems.iter().map(file_system));
    if vm.power.file_systems_after(&measured).is_some() {
        let report = VmReport::FileSystems(measured);
        let _has_ended =
            shared.report(Command::VmReport { vm: vm.id, generation: vm.power.generation(), report }).await;
    }
}

fn file_system(usage: &FileSystemUsage) -> FileSystem {
    FileSystem {
        path: usage.path.as_str().into(),
        size_bytes: usage.used_bytes.saturating_add(usage.available_bytes),
        used_bytes: usage.used_bytes,
        inodes_percent: percent(usage.used_inodes, usage.used_inodes.saturating_add(usage.available_inodes)),
        is_full: false,
    }
}
