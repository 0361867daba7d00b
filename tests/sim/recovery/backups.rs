//! The directories of the backup plans, and the runs that fill them.

use crate::disks::DiskCopy;
use crate::operator::root;
use crate::world::World;
use blixard::engine::Engine;
use blixard::engine::state::backup::{PlanChanges, PlanReport, Task};
use blixard::engine::state::recovery::SavedBackup;
use blixard::engine::state::{Command, Plan, PlanVerb, Principal, State, Vm, VmId, VmIdentity};
use blixard::text::Refusal;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Other plans have empty directories.
const PLAN_PREFIX: &str = "plan-";
/// The backups of one VM that a plan keeps.
const KEPT_MAX: usize = 4;

/// A volume's identity, or None for the VM's first disk.
pub type DiskName = Option<String>;

/// All disks of a VM at one moment.
#[derive(Debug, Clone)]
pub struct Backup {
    pub saved: SavedBackup,
    pub vm: VmIdentity,
    /// The host whose directory has it.
    pub host: usize,
    /// The last write to each disk.
    pub disks: BTreeMap<DiskName, u64>,
    /// The disk that has a damaged chunk.
    pub damaged: Option<DiskName>,
    /// The orders of the backups that are earlier states of its data, and its own.
    lineage: Vec<u64>,
}

#[derive(Default)]
pub struct Backups {
    /// Oldest first.
    all: Vec<Backup>,
    last_order: u64,
    /// The orders of the backups that are earlier states of each VM's present data.
    histories: BTreeMap<VmId, Vec<u64>>,
    /// The same for each VM's kept disks, by the time at which it left them.
    kept_histories: BTreeMap<(VmId, u64), Vec<u64>>,
    /// When each host's directory is or was mounted again.
    pub unmounted_until: BTreeMap<usize, u64>,
    /// How many steps the readers of each VM's backups have taken.
    pub steps: BTreeMap<VmId, u64>,
}

impl Backups {
    pub fn of(&self, vm: VmIdentity) -> impl Iterator<Item = &Backup> {
        self.all.iter().filter(move |backup| backup.vm == vm)
    }

    pub fn find(&self, saved: &SavedBackup) -> Option<&Backup> {
        self.all.iter().find(|backup| backup.saved == *saved)
    }

    pub fn was_unmounted_since(&self, host: usize, since_ms: u64) -> bool {
        self.unmounted_until.get(&host).is_some_and(|until_ms| *until_ms > since_ms)
    }

    /// False if a recovery has gone on from an older backup since.
    pub fn is_of_own_history(&self, backup: &Backup) -> bool {
        self.histories.get(&backup.vm.id).is_some_and(|history| history.contains(&backup.saved.order))
    }

    /// A recovery must take the available backup with the highest rank.
    pub fn rank(&self, backup: &Backup) -> (bool, u64) {
        (self.is_of_own_history(backup), backup.saved.order)
    }

    pub fn record_restore(&mut self, backup: &Backup) {
        self.histories.insert(backup.vm.id, backup.lineage.clone());
    }

    /// Call it before the VM's history changes.
    pub fn record_keeping(&mut self, vm: VmId, at_ms: u64) {
        self.kept_histories.insert((vm, at_ms), self.histories.get(&vm).cloned().unwrap_or_default());
    }

    pub fn record_return(&mut self, vm: VmId, kept_ms: u64) {
        self.histories.insert(vm, self.kept_histories[&(vm, kept_ms)].clone());
    }

    fn add(&mut self, mut backup: Backup) {
        let history = self.histories.entry(backup.vm.id).or_default();
        history.push(backup.saved.order);
        backup.lineage = history.clone();
        let is_sibling = |other: &Backup| other.vm == backup.vm && other.saved.plan == backup.saved.plan;
        if self.all.iter().filter(|other| is_sibling(other)).count() == KEPT_MAX
            && let Some(oldest) = self.all.iter().position(is_sibling)
        {
            self.all.remove(oldest);
        }
        self.all.push(backup);
    }
}

/// The host that has a plan's directory.
pub fn host_of(state: &State, plan: &Plan) -> Option<usize> {
    state.nodes.named(&plan.spec.node).map(|node| node.id.0 as usize - 1)
}

/// The hosts of the plans that have backups.
pub fn plan_hosts(state: &State) -> Vec<usize> {
    let plans = state.plans.iter().filter(|plan| plan.name.starts_with(PLAN_PREFIX));
    plans.filter_map(|plan| host_of(state, plan)).collect()
}

/// Whether `from` can get an answer from the daemon on `to`.
pub fn answers(world: &World, from: usize, to: usize) -> bool {
    let raft = world.raft();
    raft.members[to].alive && !raft.members[to].frozen && raft.network.is_connected(from, to)
}

/// Creates and runs this host's plan, if it has one, until its daemon ends.
pub async fn run_plan(world: Arc<World>, host: usize, engine: Engine) {
    let Some(config) = world.config.recovery else { return };
    let Some(number) = (0..config.plans).find(|number| (config.first_plan_host + number) % world.formed == host) else {
        return;
    };
    let name = format!("{PLAN_PREFIX}{number}");
    loop {
        let pause_ms = world.random().between(1_000, 6_000);
        tokio::time::sleep(Duration::from_millis(pause_ms)).await;
        if world.busy.load(Ordering::Relaxed) {
            let _left_to_the_next_run = run_once(&world, host, &engine, &name).await;
        }
    }
}

async fn run_once(world: &World, host: usize, engine: &Engine, name: &str) -> Result<(), Refusal> {
    let command = |verb| Command::Plan { name: name.to_owned(), verb };
    if engine.state().plans.named(name).is_err() {
        let changes = PlanChanges { dir: Some("/backups".to_owned()), ..PlanChanges::default() };
        engine.submit(root(), vec![command(PlanVerb::New(changes.into()))]).await?;
    }
    if engine.state().plans.named(name)?.backup.run.is_none() {
        engine.submit(root(), vec![command(PlanVerb::Start(Task::Backup))]).await?;
    }
    let Some(run) = engine.state().plans.named(name)?.backup.run else { return Ok(()) };
    let state = world.reference().state.clone();
    let mut reports = vec![PlanReport::Started { mount: "/".to_owned() }];
    for vm in state.vms.iter() {
        if let Some(backup) = take(world, &state, vm, name, host) {
            world.trace(format_args!(
                "backup {} has {:?}; damaged: {:?}",
                backup.saved.name, backup.disks, backup.damaged
            ));
            world.backups().add(backup);
            reports.push(PlanReport::Saved { vm: vm.id, error: None });
        }
    }
    reports.push(PlanReport::Ended { error: None });
    let reports = reports.into_iter().map(|report| PlanVerb::Report { task: Task::Backup, run: run.id, report });
    engine.submit(Principal::Agent, reports.map(command).collect()).await.map(drop)
}

/// Reads all disks at once, as a snapshot would. Returns None if the VM cannot be saved now.
fn take(world: &World, state: &State, vm: &Vm, plan: &str, host: usize) -> Option<Backup> {
    let node = state.nodes.get(vm.power.node()?)?;
    if vm.spec.is_diskless()
        || !node.is_live()
        || !answers(world, host, node.id.0 as usize - 1)
        || !vm.operations.is_empty()
    {
        return None;
    }
    let mut disks = BTreeMap::from([(None, world.disks().read(DiskCopy::of(&vm.disk())?)?)]);
    for volume in state.volumes.attached_to(vm).filter(|volume| !volume.settings.skips_backups) {
        disks.insert(Some(volume.identity()), world.disks().read(DiskCopy::of(&volume.disk(state))?)?);
    }
    let names = Vec::from_iter(disks.keys().cloned());
    let unlucky = world.random().pick(&names)?.clone();
    let is_damaged = world.random().percent(world.config.recovery?.damaged_percent);
    let order = state.now().millis().max(world.backups().last_order + 1);
    world.backups().last_order = order;
    let saved = SavedBackup {
        plan: plan.to_owned(),
        name: format!("{}@{order}", vm.id),
        taken_ms: state.wall_ms(),
        order,
        volumes: names.into_iter().flatten().collect(),
    };
    let damaged = is_damaged.then_some(unlucky);
    Some(Backup { saved, vm: vm.identity(), host, disks, damaged, lineage: Vec::new() })
}
