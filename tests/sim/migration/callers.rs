//! Several callers of `call` on one VM. Each `done` is checked against the VM's history after that caller's commit.

use crate::tree_client::Client;
use crate::world::World;
use blixard::api::call::{Line, Outcome};
use blixard::engine::state::vm::device::PlugPhase;
use blixard::engine::state::{ActualState, Command, DiskJobEvent, Entry, EventKind, SnapshotPhase, State, Vm, VmId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Whether a version of the VM shows a verb's effect. The first argument is the VM before the commit.
type Effect = Box<dyn Fn(&Vm, &Vm) -> bool + Send>;

#[derive(Default)]
pub struct CallOracle {
    /// Every version of every VM, by the entry that made it.
    versions: BTreeMap<(VmId, u64), Arc<Vm>>,
    /// The entry that first accepted each key.
    commits: BTreeMap<String, u64>,
    pub done: u64,
    pub not_done: u64,
}

impl CallOracle {
    pub fn follow(&mut self, before: &State, after: &State, accepted: &Entry) {
        for vm in after.vms.changed_since(&before.vms).filter_map(|(_, new)| new) {
            self.versions.insert((vm.id, after.seq()), vm.clone());
        }
        if let [Command::Vm { conditions, .. }, Command::Call] = &accepted.commands[..]
            && let Some(key) = &conditions.key
        {
            self.commits.entry(key.clone()).or_insert(after.seq());
        }
    }

    fn has_shown(&self, vm: VmId, key: &str, effect: &Effect) -> bool {
        let commit = self.commits[key];
        let latest = |seq| self.versions.range((vm, 0)..=(vm, seq)).next_back().map(|(_, version)| version);
        let Some(before) = latest(commit - 1).or(latest(commit)) else { return false };
        let later = self.versions.range((vm, commit)..=(vm, u64::MAX)).map(|(_, version)| version);
        latest(commit).into_iter().chain(later).any(|version| effect(before, version))
    }
}

/// Runs until its node stops.
pub async fn run(world: Arc<World>, tree: Client) {
    loop {
        let pause = world.random().between(50, 2_000);
        tokio::time::sleep(Duration::from_millis(pause)).await;
        if !world.busy.load(Ordering::Relaxed) {
            continue;
        }
        let state = world.reference().state.clone();
        let registers = world.history().registers();
        // All callers choose the same VM.
        let is_usable = |vm: &&Arc<Vm>| vm.disk_node().is_some() && vm.power.actual() != ActualState::Deleting;
        if let Some(vm) = state.vms.iter().filter(is_usable).find(|vm| !registers.contains(&vm.id.0)) {
            call(&world, &tree, &state, vm).await;
        }
    }
}

async fn call(world: &World, tree: &Client, state: &State, vm: &Vm) {
    let key = format!("c{}", world.history().next_token());
    let Some((verb, effect)) = choose(world, state, vm, &key) else { return };
    let (path, line) = (format!("vms/{}/call", vm.id), format!("{verb} id={key}"));
    if world.random().percent(20) {
        let _closed_without_reading = tree.write(&path, &line).await;
    }
    let Ok(Ok(reply)) = tokio::time::timeout(Duration::from_secs(20), tree.request(&path, &line)).await else { return };
    world.trace(format_args!("{path} {line}: {reply:?}"));
    let subject = match reply.lines().next().and_then(Line::parse) {
        Some(Line::Created(path)) if verb.starts_with("fork") => {
            VmId(path["vms/".len()..].parse().unwrap_or_else(|_| panic!("a fork has created {path}")))
        }
        _ => vm.id,
    };
    let mut reference = world.reference();
    let is_gone = reference.state.vms.get(subject).is_none();
    let ends_it = ["delete", "stop", "kill"].iter().any(|ending| verb.starts_with(ending));
    let has_effect = is_gone && ends_it || reference.calls.has_shown(subject, &key, &effect);
    let Some(outcome) = Outcome::of_reply(&reply) else { panic!("{reply:?} has no outcome") };
    let is_right = match outcome {
        Outcome::Done => has_effect,
        // No other caller takes a snapshot of this name.
        Outcome::Failed { .. } if verb.starts_with("snapshot") => !has_effect,
        _ => true,
    };
    if !is_right {
        world.violation(format!("'{line}' for vm {} got {reply:?}, but its effect is {has_effect}", vm.id));
    }
    *(if outcome == Outcome::Done { &mut reference.calls.done } else { &mut reference.calls.not_done }) += 1;
}

fn choose(world: &World, state: &State, vm: &Vm, key: &str) -> Option<(String, Effect)> {
    fn verb(line: impl ToString, effect: impl Fn(&Vm, &Vm) -> bool + Send + 'static) -> Option<(String, Effect)> {
        Some((line.to_string(), Box::new(effect)))
    }
    let mut random = world.random();
    let snapshot = random.pick(vm.volume.snapshots()).map(|snapshot| snapshot.name.clone());
    let volume = random.pick(&Vec::from_iter(state.volumes.iter())).map(|volume| volume.name.clone());
    let has_ended = |old: &Vm, new: &Vm| !new.power.is_active() || new.power.generation() > old.power.generation();
    let name = key.to_owned();
    match random.below(100) {
        0..15 => verb("start", |_, new| new.power.is_running()),
        15..18 => verb("stop grace=1s", has_ended),
        18..20 => verb("kill", has_ended),
        20..23 => {
            verb("restart", |old, new| new.power.generation() > old.power.generation() && new.power.run().pid.is_some())
        }
        23..25 => verb("pause", |_, new| new.power.actual() == ActualState::Paused),
        25..28 => verb("suspend", |_, new| new.power.has_suspended_memory()),
        choice @ 28..50 if vm.volume.snapshots().len() < 4 => {
            verb(format!("snapshot name={name} memory={}", if choice < 35 { "yes" } else { "no" }), move |_, new| {
                new.snapshot_named(&name).is_ok_and(|snapshot| snapshot.phase == SnapshotPhase::Ready)
            })
        }
        50..64 => {
            let name = snapshot?;
            verb(format!("remove-snapshot name={name}"), move |_, new| new.snapshot_named(&name).is_err())
        }
        64..71 => {
            let reverted = EventKind::DiskJob(DiskJobEvent::Reverted, snapshot.clone()?);
            verb(format!("revert name={}", snapshot?), move |old, new| {
                new.events().any(|event| event.seq > old.changed_seq && event.kind == reverted)
            })
        }
        71..78 => {
            let name = volume?;
            verb(format!("attach volume={name}"), move |_, new| {
                new.devices.plugs().iter().any(|plug| plug.name() == &*name && plug.phase == PlugPhase::Present)
            })
        }
        78..83 => {
            let volume = state.volumes.attached_to(vm).next()?;
            let id = volume.id;
            verb(format!("detach volume={} force=yes", volume.name), move |_, new| new.devices.plug_of(id).is_none())
        }
        83..90 => {
            let node = *random.pick(&Vec::from_iter(state.nodes.iter()))?;
            let id = node.id;
            verb(format!("migrate node={}", node.name), move |_, new| new.disk_node() == Some(id))
        }
        90..95 => verb("set idle=10s", |_, new| new.spec.serving.idle_ms == Some(10_000)),
        95..99 => verb(format!("fork snapshot={} expires=15s expire-volumes=yes", snapshot?), |_, new| new.is_ready()),
        99 => verb("delete force=yes", |_, _| false),
        _ => None,
    }
}
