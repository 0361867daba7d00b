//! The hostdevs in the workload of `--volumes`. Two names are shared by all VMs, so that they compete for the devices.

use super::client::send;
use crate::clients::SimClient;
use blixard::engine::state::Vm;

/// A VM with a hostdev neither migrates nor sleeps, which the other VMs must go on doing.
const WANTING_VMS_MAX: usize = 3;

pub async fn act(client: &SimClient) {
    let world = &client.world;
    let number = world.random().below(2);
    let name = format!("stick{number}");
    let node = world.name_of(world.random().index(world.nodes));
    let device = format!("node={node} usb=10c4:000{number}");
    let ctl = format!("hostdevs/{name}/ctl");
    let has_any = |vm: &Vm| !vm.spec.hostdevs.is_empty();
    let has_room = client.vm_ids(has_any).len() < WANTING_VMS_MAX;
    let choice = world.random().below(20);
    match choice {
        0..2 => drop(client.tree.request("hostdevs/new", &format!("name={name} {device}")).await),
        2..6 => drop(client.tree.write(&ctl, &format!("add {device}")).await),
        6 => drop(client.tree.write(&ctl, &format!("remove node={node}")).await),
        7 => drop(client.tree.write(&ctl, "delete").await),
        8..15 => send(client, &format!("set hostdev+={name} idle=0"), |vm| has_room || has_any(vm)).await,
        15..17 => send(client, &format!("set hostdev-={name}"), |vm| vm.spec.hostdevs.contains(&name)).await,
        17 => send(client, "stop", has_any).await,
        _ => send(client, "start", has_any).await,
    }
}
