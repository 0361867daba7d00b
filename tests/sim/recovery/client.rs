//! The clients' workload. It keeps VMs with local disks running, and recovers those of lost nodes.

use crate::clients::SimClient;
use crate::history::ClientOutcome;
use crate::migration::client::send;
use crate::migration::volume_client::{attach, detach, pick, volume};
use crate::random::Random;
use crate::world::World;
use blixard::engine::state::{ActualState, NamedVolume, Node, NodeId, OperationKind, Vm};
use std::sync::atomic::Ordering;
use std::time::Duration;

const VMS_MAX: usize = 8;
const VOLUME_NAMES: u64 = 8;

pub async fn act(client: &mut SimClient) {
    let world = client.world.clone();
    let node = world.name_of(world.random().index(world.nodes));
    let is_running = |vm: &Vm| vm.power.is_running();
    let choice = world.random().below(1_000);
    match choice {
        0..200 => create_vm(client).await,
        200..400 => send(client, "start", |vm| vm.power.actual() == ActualState::Defined).await,
        400..410 => send(client, "start", |vm| !vm.power.is_active()).await,
        410..470 => create_volume(client).await,
        470..520 => attach(client).await,
        520..522 => detach(client).await,
        522..552 => recover(client).await,
        552..554 => cancel(client).await,
        554..560 => {
            // A running VM gets its fence only at its next start.
            let line = format!("set {}", restore_policy(&mut world.random()));
            send(client, &line, is_running).await;
        }
        560 => send(client, "set ha=stay", |_| true).await,
        561..567 => client.send_vm_verb().await,
        567..569 => client.send_node_verb().await,
        569..585 => drop(client.tree.write(&format!("nodes/{node}/ctl"), "undrain").await),
        585..610 => migrate_back(client).await,
        610..613 => send(client, "snapshot", |vm| vm.volume.snapshots().len() < 2).await,
        613..615 => send(client, "suspend", is_running).await,
        615..617 => send(client, "set idle=10s", is_running).await,
        617..625 => send(client, "blank-disk", |vm| vm.volume.is_missing()).await,
        625..629 => delete_kept_volume(client).await,
        629..800 => undo_recovery(client).await,
        _ => {}
    }
}

fn restore_policy(random: &mut Random) -> String {
    // A node is lost about 12 s after its last backup at the earliest.
    let max_loss_s = if random.percent(50) { random.between(12, 25) } else { 3_600 };
    format!("ha=restore max-loss={max_loss_s}s restore-after={}s", random.between(1, 8))
}

async fn create_vm(client: &SimClient) {
    let world = &client.world;
    if client.vm_ids(|_| true).len() >= VMS_MAX {
        return;
    }
    let token = world.history().next_token();
    let line = {
        let mut random = world.random();
        let disk = match random.below(100) {
            0..12 => "",
            12..35 => "disk=1M",
            _ => "disk=1M storage=local",
        };
        let ha = if random.percent(50) { restore_policy(&mut random) } else { "ha=stay".to_owned() };
        let memory = ["128M", "256M", "640M"][random.index(3)];
        format!("image=tiny memory={memory} restart=always {ha} {disk} grace={token}ms")
    };
    world.history().submit(token, format!("vms/new {line}"), false);
    let result = client.tree.request("vms/new", &line).await.map(drop);
    world.history().record_outcome(token, ClientOutcome::from_response(&result, ClientOutcome::Done));
}

async fn create_volume(client: &SimClient) {
    let number = client.world.random().below(VOLUME_NAMES);
    if client.world.reference().state.volumes.named(&format!("v{number}")).is_some() {
        return;
    }
    let attributes = match number {
        0 => "backup=no storage=local",
        1 | 2 => "",
        _ => "storage=local",
    };
    let _refused = client.tree.request("volumes/new", &format!("name=v{number} size=1M {attributes}")).await;
}

/// Whether nothing runs on the host that could still act for its node.
pub fn is_off(world: &World, node: NodeId) -> bool {
    let host = node.0 as usize - 1;
    let has_guests = world.vms().running().iter().any(|(at, ..)| *at == host);
    !has_guests && !world.hosts[host].has_daemon.load(Ordering::Relaxed)
}

async fn recover(client: &SimClient) {
    let world = &client.world;
    let Some(config) = world.config.recovery else { return };
    if !world.random().percent(config.admin_percent) {
        return;
    }
    let state = world.reference().state.clone();
    // The state must refuse it for any other node.
    let is_any_node = world.random().percent(5);
    let Some(node) = pick(client, state.nodes.iter().filter(|node| node.lease.expired || is_any_node)) else { return };
    let mut line = "recover".to_owned();
    if let Some(vm) = pick(client, state.vms.on_node(node.id))
        && world.random().percent(60)
    {
        line += &format!(" vms={}", vm.id);
    }
    if is_off(world, node.id) || config.has_false_statements && world.random().percent(50) {
        line += " host-off=yes";
    }
    if world.random().percent(50) {
        line += " mixed=yes";
    }
    line += ["", " unsaved=empty", " unsaved=detach"][world.random().index(3)];
    let outcome = client.tree.write(&format!("nodes/{}/ctl", node.name), &line).await;
    world.trace(format_args!("node {}: {line}: {outcome:?}", node.id));
}

async fn cancel(client: &SimClient) {
    let state = client.world.reference().state.clone();
    let operations = state.vms.iter().filter_map(|vm| vm.operations.get(OperationKind::Recover)?.id);
    let Some(id) = pick(client, operations) else { return };
    let _refused = client.tree.write(&format!("operations/{id}/ctl"), "cancel").await;
}

/// Sends a recovered VM to the place that its old disks have, or have just left.
async fn migrate_back(client: &SimClient) {
    let state = client.world.reference().state.clone();
    let mut candidates = Vec::new();
    for vm in state.vms.iter() {
        let Some(former) = vm.recovery.record().and_then(|record| state.nodes.get(record.node)) else {
            continue;
        };
        if former.is_live() && !vm.power.is_on(former.id) {
            candidates.push((vm.id, &former.name));
        }
    }
    if let Some((vm, node)) = pick(client, candidates.into_iter()) {
        client.write_vm_ctl(vm.0, &format!("migrate node={node}")).await;
    }
}

async fn undo_recovery(client: &SimClient) {
    let state = client.world.reference().state.clone();
    let is_back = |volume: &NamedVolume| volume.node.and_then(|id| state.nodes.get(id)).is_some_and(Node::is_live);
    let Some(kept) = volume(client, |volume| volume.kept.is_some() && is_back(volume)) else { return };
    let Some(vm) = kept.kept.as_ref().and_then(|origin| state.vms.get(origin.vm.id)) else { return };
    if vm.power.is_active() {
        client.write_vm_ctl(vm.id.0, "kill").await;
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    let mut line = "undo-recovery".to_owned();
    if client.world.random().percent(30) {
        line += &format!(" kept={}", kept.name);
    }
    let outcome = client.tree.write(&format!("vms/{}/ctl", vm.id), &line).await;
    client.world.trace(format_args!("vm {}: {line}: {outcome:?}", vm.id));
    tokio::time::sleep(Duration::from_millis(1_500)).await;
    client.write_vm_ctl(vm.id.0, "start").await;
}

async fn delete_kept_volume(client: &SimClient) {
    let Some(kept) = volume(client, |volume| volume.kept.is_some()) else { return };
    let ctl = format!("volumes/{}/ctl", kept.name);
    for line in ["set protect=no", "delete"] {
        let _refused = client.tree.write(&ctl, line).await;
    }
}
