//! Updates of containers' VMs. Each node's task also stands in for its image store and its health checks.

use crate::tree_client::Client;
use crate::world::World;
use blixard::engine::Engine;
use blixard::engine::state::image::{ImportReport, ImportRequest};
use blixard::engine::state::operation::OperationState;
use blixard::engine::state::vm::is_checked;
use blixard::engine::state::{
    Command, DiskFormat, DiskImage, Firmware, HealthState, NodeId, OperationKind, Principal, SnapshotPhase, State, Vm,
    VmReport,
};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Their names are also the digits of their hashes.
const IMAGES: [&str; 3] = ["a", "b", BROKEN];
/// Its check never passes.
const BROKEN: &str = "c";
const CONTAINERS_MAX: usize = 3;

/// Runs until its node stops.
pub async fn run(world: Arc<World>, node: NodeId, engine: Engine, tree: Client) {
    loop {
        let pause = world.random().between(100, 1_500);
        tokio::time::sleep(Duration::from_millis(pause)).await;
        let state = engine.state();
        let images = IMAGES.iter().filter_map(|name| import_step(&state, node, name));
        let checks = state.vms.on_node(node).filter_map(|vm| check(vm)).map(|report| (Principal::Agent, report));
        for (by, command) in Vec::from_iter(images.chain(checks)) {
            let _refused = engine.submit(by, vec![command]).await;
        }
        if world.busy.load(Ordering::Relaxed) {
            act(&world, &state, &tree).await;
        }
    }
}

/// The next command that gives this node the image. Nothing reads its file.
fn import_step(state: &State, node: NodeId, name: &str) -> Option<(Principal, Command)> {
    let (name, sha256) = (name.to_owned(), name.repeat(64));
    let Some(image) = state.images.named(&name) else {
        return Some((
            Principal::User("root".into()),
            Command::ImageImport { name, request: ImportRequest::default() },
        ));
    };
    if image.disk.is_some() {
        let copy = Command::ImageCopy { name, sha256, present: true, damaged: false };
        return (!image.nodes.contains(&node)).then_some((Principal::Agent, copy));
    }
    let import = image.import.as_ref()?;
    if !import.is_active() {
        return Some((
            Principal::User("root".into()),
            Command::ImageImport { name, request: ImportRequest::default() },
        ));
    }
    let disk = DiskImage { sha256, format: DiskFormat::Oci, virtual_bytes: 1, firmware: Firmware::Bios };
    let report = ImportReport::Ready { disk, size_bytes: 1, container: Some(Arc::default()) };
    (import.node == node).then_some((Principal::Agent, Command::ImageReport { name, attempt: import.attempt, report }))
}

fn check(vm: &Vm) -> Option<Command> {
    let state = if vm.effective_spec().image == BROKEN { HealthState::Unhealthy } else { HealthState::Healthy };
    let report = VmReport::Health { state, reason: String::new() };
    let is_news = is_checked(vm) && vm.health() != Some(state);
    is_news.then_some(Command::VmReport { vm: vm.id, generation: vm.power.generation(), report })
}

async fn act(world: &World, state: &State, tree: &Client) {
    let containers = Vec::from_iter(state.vms.iter().filter(|vm| vm.boot.is_container()));
    let chosen = world.random().pick(&containers).copied();
    let Some(vm) = chosen.filter(|_| containers.len() >= CONTAINERS_MAX) else {
        let token = world.history().next_token();
        let ha = if world.random().percent(50) { "restart" } else { "stay" };
        let text = format!("image=a memory=64M disk=1M check=agent restart=always ha={ha} grace={token}ms");
        return crate::clients::create_from(world, tree, token, text, false).await;
    };
    let choice = world.random().below(12);
    let line = match choice {
        _ if vm.disk_node().is_none() => "start".to_owned(),
        0..3 => format!("update image={}", IMAGES[choice as usize]),
        3..6 => format!("update image={} rollback=yes", IMAGES[choice as usize - 3]),
        6 => "rollback".to_owned(),
        _ => return,
    };
    let _refused = tree.write(&format!("vms/{}/ctl", vm.id), &line).await;
}

/// The updates that have ended. The oracle of snapshots checks what their snapshots and reverts hold.
#[derive(Default)]
pub struct UpdateOracle {
    pub done: u64,
    pub rolled_back: u64,
}

impl UpdateOracle {
    /// Follows one entry's change to a VM, and returns a violation.
    pub fn check(&mut self, after: &State, old: &Vm, new: &Vm) -> Option<String> {
        let update = old.operations.update()?;
        let was_reverting = old.operations.has(OperationKind::Revert);
        if new.spec.image != old.spec.image && was_reverting {
            self.rolled_back += 1;
        } else if new.spec.image != old.spec.image && new.spec.image == update.image {
            // If the new version cannot start, the same entry begins the snapshot of the failed state.
            let newest = new.volume.snapshots().iter().rfind(|snapshot| snapshot.name.starts_with("before-update"));
            if old.power.is_active() || newest.is_none_or(|snapshot| snapshot.phase != SnapshotPhase::Ready) {
                return Some(format!(
                    "vm {} got image {} without a snapshot of its stopped disks",
                    new.id, update.image
                ));
            }
        }
        let record = after.operations.get(old.operations.get(OperationKind::Update)?.id?)?;
        if record.state() != OperationState::Done {
            return None;
        }
        self.done += 1;
        let works = update.image != BROKEN && new.effective_spec().image == update.image;
        (!works).then(|| format!("the update of vm {} to image {} counts as done", new.id, update.image))
    }
}
