//! Faults aimed at the steps of migrations and disk jobs. Those are brief, so faults at random times rarely hit them.

use crate::disks::DiskCopy;
use crate::faults::{FaultKind, FaultSchedule};
use crate::operator::root;
use crate::run::Simulation;
use crate::vm_processes::Stage;
use crate::world::World;
use blixard::engine::state::{Command, Conditions, NodeId, OperationId, OperationVerb, VmId, VmVerb};
use std::collections::{BTreeMap, BTreeSet};

pub const NODE_FAULTS: &[FaultKind] = &[
    FaultKind::Crash,
    FaultKind::CrashMidway,
    FaultKind::Reboot,
    FaultKind::FreezeDaemon,
    FaultKind::FreezeHost,
    FaultKind::Partition,
    FaultKind::NewLeader,
    FaultKind::Lag,
    FaultKind::HypervisorFaults,
];

/// The source and the target of a migration, each with the stage of its process.
type Parties = [(usize, Option<Stage>); 2];

#[derive(Default)]
pub struct MigrationFaults {
    /// The pending migrations as they were last seen, by VM and id.
    migrations: BTreeMap<(VmId, u64), Parties>,
    /// The disk jobs that were seen, and whether they were irreversible then.
    job_steps: BTreeSet<(OperationId, bool)>,
}

impl MigrationFaults {
    /// May inject a fault into each migration that has advanced or was decided since the last call.
    pub fn step(&mut self, simulation: &mut Simulation, schedule: &mut FaultSchedule) {
        let world = simulation.world.clone();
        let Some(config) = world.config.migration else { return };
        for (key, parties) in std::mem::replace(&mut self.migrations, pending(&world)) {
            let current = self.migrations.get(&key);
            // Both copies are complete, so only the log keeps them from running.
            let is_switching = matches!(current, Some([(_, Some(Stage::Sent)), (_, Some(Stage::Received))]));
            let percent = config.fault_percent * if is_switching { 4 } else { 1 };
            if current != Some(&parties) && world.random().percent(percent) {
                inject(simulation, schedule, key.0, parties);
            }
        }
        self.step_disk_jobs(simulation, schedule, 2 * config.fault_percent);
    }

    fn step_disk_jobs(&mut self, simulation: &mut Simulation, schedule: &mut FaultSchedule, percent: u64) {
        let world = simulation.world.clone();
        world.disks().free_space(world.now());
        let vms: Vec<_> = world.reference().state.vms.iter().filter(|vm| !vm.operations.is_empty()).cloned().collect();
        for vm in vms {
            let Some(job) = vm.operations.disk_job().and_then(|job| vm.operations.get(job.kind())) else { continue };
            let (Some(operation), Some(node), Some(disk)) = (job.id, vm.power.node(), DiskCopy::of(&vm.disk())) else {
                continue;
            };
            if !self.job_steps.insert((operation, job.is_irreversible)) || !world.random().percent(percent) {
                continue;
            }
            let choice = world.random().below(100);
            match choice {
                0..35 => {
                    world.fault(format_args!("{} is full", disk.storage));
                    world.disks().fill(disk.storage, world.now() + 3_000);
                }
                35..55 => {
                    world.fault(format_args!("operation {operation} is cancelled"));
                    simulation
                        .submit_detached(root(), vec![Command::Operation { operation, verb: OperationVerb::Cancel }]);
                }
                _ => inject(simulation, schedule, vm.id, [(node.0 as usize - 1, None); 2]),
            }
        }
    }
}

fn pending(world: &World) -> BTreeMap<(VmId, u64), Parties> {
    let party = |vm: VmId, node: NodeId| {
        let host = node.0 as usize - 1;
        (host, world.vms().of_vm(host, vm.0).map(|process| process.stage()))
    };
    let reference = world.reference();
    let migrations =
        reference.state.vms.iter().filter_map(|vm| Some((vm.id, vm.power.node()?, vm.operations.migration()?)));
    migrations.map(|(vm, source, to)| ((vm, to.id), [party(vm, source), party(vm, to.target)])).collect()
}

fn inject(simulation: &mut Simulation, schedule: &mut FaultSchedule, vm: VmId, parties: Parties) {
    let world = simulation.world.clone();
    let (choice, host, kind, duration_ms) = {
        let mut random = world.random();
        // Most are short, so that the cluster is usually able to migrate. The others can outlast a lease.
        let max_ms = if random.percent(15) { 20_000 } else { 2_000 };
        let kind = NODE_FAULTS[random.index(NODE_FAULTS.len())];
        (random.below(100), parties[random.index(2)].0, kind, random.between(50, max_ms))
    };
    let submit = |verb: VmVerb| {
        world.fault(format_args!("vm {vm} gets {verb:?}"));
        simulation.submit_detached(root(), vec![Command::Vm { vm, verb, conditions: Conditions::default() }]);
    };
    match choice {
        0..20 => {
            world.fault(format_args!("connections of node {} are reset", host + 1));
            world.connections().reset(&world, host);
        }
        20..28 => {
            world.fault(format_args!("connections of node {} stall for {duration_ms} ms", host + 1));
            world.connections().stall(&world, host, duration_ms);
        }
        28..34 => {
            world.fault(format_args!("the process of vm {vm} on node {} crashes", host + 1));
            world.vms().crash(&world, host, vm.0);
        }
        34..48 => submit(VmVerb::MigrateCancel),
        48..51 => submit(VmVerb::Restart),
        51..54 => submit(VmVerb::Kill),
        // After a decision, this meets the copy that one of the nodes is about to remove.
        54..60 => submit(VmVerb::Migrate { node: Some(world.name_of(host)), bandwidth: None }),
        _ => schedule.inject(simulation, kind, host, duration_ms),
    }
}
