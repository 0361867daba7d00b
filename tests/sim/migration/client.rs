//! The clients' workload. It stops VMs and closes nodes less often than the usual one, so that migrations can finish.

use crate::clients::SimClient;
use blixard::engine::state::{ActualState, Vm};

pub async fn act(client: &mut SimClient) {
    let world = client.world.clone();
    let node = world.name_of(world.random().index(world.nodes));
    let is_running = |vm: &Vm| vm.power.is_running();
    let choice = world.random().below(300);
    match choice {
        0..15 => client.create_vm().await,
        15..35 => send(client, "start", |vm| !is_running(vm)).await,
        35..38 => send(client, "resume", |vm| vm.power.actual() == ActualState::Paused).await,
        38..50 => send(client, "migrate", is_running).await,
        50..66 => send(client, &format!("migrate node={node}"), is_running).await,
        66..68 => send(client, "migrate bandwidth=1M", is_running).await,
        68..71 => send(client, "migrate-cancel", |vm| vm.operations.migration().is_some()).await,
        71..73 => send(client, "snapshot", |vm| !vm.spec.is_diskless()).await,
        73..83 => client.send_vm_verb().await,
        83..91 => client.send_node_verb().await,
        91..97 => drop(client.tree.write(&format!("nodes/{node}/ctl"), "undrain").await),
        97..99 => drop(client.tree.write(&format!("nodes/{node}/ctl"), "undrain return=yes").await),
        99..107 => send(client, "snapshot", |vm| vm.disk_node().is_some() && vm.volume.snapshots().len() < 3).await,
        107..111 => send_for_snapshot(client, "revert name").await,
        111..116 => send_for_snapshot(client, "remove-snapshot name").await,
        116..118 => send_for_snapshot(client, "clone snapshot").await,
        118..120 => send(client, "blank-disk", |vm| vm.volume.is_missing()).await,
        120..121 => abandon_backup(client).await,
        121..122 => send(client, "await-share path=/app", |_| true).await,
        122..124 => send(client, "forget-share path=/app", |vm| !vm.shares.awaited().is_empty()).await,
        _ => {}
    }
}

/// Sends the verb to a random VM that passes the filter.
pub async fn send(client: &SimClient, verb: &str, filter: impl Fn(&Vm) -> bool) {
    let ids = client.vm_ids(filter);
    let Some(id) = client.world.random().pick(&ids).copied() else { return };
    client.write_vm_ctl(id, verb).await;
}

pub async fn send_for_snapshot(client: &SimClient, words: &str) {
    let state = client.world.reference().state.clone();
    let snapshots = state.vms.iter().flat_map(|vm| vm.volume.snapshots().iter().map(|one| (vm.id.0, one.name.clone())));
    let snapshots: Vec<_> = snapshots.collect();
    let Some((id, name)) = client.world.random().pick(&snapshots) else { return };
    let _refused = client.tree.write(&format!("vms/{id}/ctl"), &format!("{words}={name}")).await;
}

async fn abandon_backup(client: &SimClient) {
    let ids = client.vm_ids(|vm| vm.disk_node().is_some());
    let Some(id) = client.world.random().pick(&ids) else { return };
    let _refused = client.tree.write(&format!("vms/{id}/save"), "start").await;
}
