//! The further workload of `--volumes`.

use super::client::{send, send_for_snapshot};
use crate::clients::SimClient;
use blixard::engine::state::{NamedVolume, Vm};
use std::time::Duration;

const VOLUME_NAMES: u64 = 6;
const VMS_MAX: usize = 20;

pub async fn act(client: &SimClient) {
    let can_save = |vm: &Vm| vm.power.is_running() && !vm.spec.is_diskless() && vm.volume.snapshots().len() < 3;
    let choice = client.world.random().below(150);
    match choice {
        0..8 => create(client).await,
        8..28 => attach(client).await,
        28..33 => detach(client).await,
        33..35 => tell_volume(client, "delete").await,
        35..37 => tell_volume(client, "set size=+1M").await,
        37..42 => send(client, "suspend", can_save).await,
        42..54 => send(client, "start", |vm| !vm.power.is_active()).await,
        54..62 => send(client, "snapshot memory=yes", can_save).await,
        62..68 => send_for_snapshot(client, "revert name").await,
        68..72 => fork(client).await,
        72..75 => back_up(client).await,
        75..76 => drop(client.tree.write("backups/nightly/ctl", "delete").await),
        76..78 => cancel(client).await,
        78..79 => {
            send(client, "delete volumes=yes", |vm| !vm.power.is_active() && !vm.devices.plugs().is_empty()).await
        }
        79..86 => send(client, "set idle=10s", can_save).await,
        86..89 => send(client, "set idle=10s reserve=no", can_save).await,
        89..100 => wake(client).await,
        100..102 => send(client, "stop wake=yes", |vm| vm.power.is_asleep() || vm.is_falling_asleep()).await,
        102 => send(client, "delete force=yes", |vm| vm.power.is_asleep()).await,
        103..106 => send(client, "set memory=96M", |vm| vm.power.is_asleep()).await,
        106..110 => revert_protected(client).await,
        _ => {}
    }
}

pub fn pick<T: Clone>(client: &SimClient, items: impl Iterator<Item = T>) -> Option<T> {
    let items = Vec::from_iter(items);
    client.world.random().pick(&items).cloned()
}

pub fn volume(client: &SimClient, filter: impl Fn(&NamedVolume) -> bool) -> Option<NamedVolume> {
    let state = client.world.reference().state.clone();
    pick(client, state.volumes.iter().filter(|volume| filter(volume))).cloned()
}

async fn create(client: &SimClient) {
    let number = client.world.random().below(VOLUME_NAMES);
    let storage = if number == 0 { "storage=local" } else { "" };
    let _refused = client.tree.request("volumes/new", &format!("name=v{number} size=1M {storage}")).await;
}

pub async fn attach(client: &SimClient) {
    let Some(volume) = volume(client, |volume| volume.vm.is_none()) else { return };
    send(client, &format!("attach volume={}", volume.name), |vm| vm.devices.plugs().len() < 2).await;
}

/// A simulated guest has no agent that could say whether the volume is in use.
pub async fn detach(client: &SimClient) {
    let Some(volume) = volume(client, |volume| volume.vm.is_some()) else { return };
    send(client, &format!("detach volume={} force=yes", volume.name), |vm| Some(vm.id) == volume.vm).await;
}

/// Reverts a VM while it is protected, so that the revert takes a safety snapshot first.
async fn revert_protected(client: &SimClient) {
    let state = client.world.reference().state.clone();
    let snapshots = state.vms.iter().flat_map(|vm| vm.volume.snapshots().iter().map(|snapshot| (vm.id, snapshot)));
    let Some((vm, snapshot)) = pick(client, snapshots) else { return };
    let lines = format!("set protect=yes\nrevert name={}\nset protect=no\n", snapshot.name);
    let _refused = client.tree.write(&format!("vms/{vm}/ctl"), &lines).await;
}

async fn tell_volume(client: &SimClient, line: &str) {
    let Some(volume) = volume(client, |_| true) else { return };
    let _refused = client.tree.write(&format!("volumes/{}/ctl", volume.name), line).await;
}

/// The command itself fails, for lack of a guest agent.
async fn wake(client: &SimClient) {
    let sleepers = client.vm_ids(|vm| vm.power.is_asleep() || vm.is_falling_asleep());
    let Some(id) = pick(client, sleepers.into_iter()) else { return };
    let _refused = client.tree.request(&format!("vms/{id}/exec/new"), "arg=true").await;
}

async fn cancel(client: &SimClient) {
    let Some(id) = volume(client, |volume| volume.operation().is_some()).and_then(|volume| volume.operation()) else {
        return;
    };
    let _refused = client.tree.write(&format!("operations/{id}/ctl"), "cancel").await;
}

async fn fork(client: &SimClient) {
    let state = client.world.reference().state.clone();
    let snapshots = state.vms.iter().flat_map(|vm| vm.volume.snapshots().iter().map(|snapshot| (vm.id, snapshot)));
    let Some((vm, snapshot)) = pick(client, snapshots.filter(|(_, snapshot)| snapshot.memory.is_some())) else {
        return;
    };
    if state.vms.iter().len() < VMS_MAX {
        let line = format!("fork={vm}/{} expires=15s expire-volumes=yes", snapshot.name);
        if snapshot.id.0.is_multiple_of(2) {
            let _refused = client.tree.request("vms/new", &line).await;
        } else if client.tree.write(&format!("vms/{vm}/ctl"), "set tree=children").await.is_ok() {
            let line = format!("fork=self/{} expires=15s", snapshot.name);
            let _refused = client.tree.as_guest(vm.0).request("vms/new", &line).await;
        }
    }
}

/// Acts as the run of a plan, which keeps its snapshot for the next one.
async fn back_up(client: &SimClient) {
    let _exists = client.tree.request("backups/new", "name=nightly dir=/backups").await;
    let Some(id) = pick(client, client.vm_ids(|vm| vm.disk_node().is_some()).into_iter()) else { return };
    let Ok(save) = client.tree.open_for_writing(&format!("vms/{id}/save")) else { return };
    if save.write("start plan=nightly").await.is_ok() {
        tokio::time::sleep(Duration::from_secs(2)).await;
        let _refused = save.write("finish").await;
    }
}
