//! Whether jobs have come to rest, once nothing goes wrong any more.

use crate::attempts::Does;
use crate::run::{Simulation, Standing};
use crate::steward::{id_of, root};
use crate::world::World;
use blixard::engine::state::{Command, Conditions, Input, JobId, JobState, JobVerb, QueueVerb, State};
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The pause before what was not done is asked for again.
const AGAIN_AFTER_MS: u64 = 2_000;

/// Ends what would go on for ever: what waits for more to read, what nobody and no time ends, schedules that have made what they should, and pauses of
/// queues. Their limits stay: all has to come through them.
#[derive(Default)]
pub struct Closer {
    asked_at: u64,
}

impl Closer {
    pub fn step(&mut self, simulation: &Simulation) {
        let now = simulation.world.now();
        if now < self.asked_at + AGAIN_AFTER_MS {
            return;
        }
        self.asked_at = now;
        let commands = endless(&simulation.world);
        for command in commands {
            simulation.ask_for(root(), vec![command]);
        }
    }
}

/// Was the cluster's time set by clocks that were ahead, so that it waits for those of its voters?
fn time_stands(world: &World, state: &State) -> bool {
    let hosts: Vec<_> = state.voters().filter_map(|node| world.hosts.get(node.id.0 as usize - 1)).collect();
    2 * hosts.iter().filter(|host| host.wall_ms.load(Ordering::Relaxed) < state.now().millis()).count() >= hosts.len()
}

fn endless(world: &World) -> Vec<Command> {
    let reference = world.reference();
    let attempts = world.attempts();
    let verb = |job, verb| Command::Job { job, verb, conditions: Conditions::default() };
    let mut commands = Vec::new();
    for job in reference.state.jobs().filter(|job| !job.state.is_final() && job.ending.is_none()) {
        let Some(known) = reference.jobs.known(job.id.0) else { continue };
        if known.spec.input != Input::None && !known.closed {
            commands.push(verb(job.id, JobVerb::Go));
        }
        if job.spec.schedule.is_some() {
            let (state, schedules) = (&reference.state, &reference.schedules);
            if schedules.is_up_to_date(state, job.id) || (schedules.rests(state, job.id) && time_stands(world, state)) {
                commands.push(verb(job.id, JobVerb::Cancel));
            }
            continue;
        }
        let does = crate::attempts::token_in(&known.spec.env).and_then(|token| attempts.meant(token));
        let is_long = matches!(does, Some(Does::Ends { after_ms, .. }) if *after_ms > 60_000);
        if is_long && known.spec.timeout_ms.is_none() && known.spec.deadline_ms.is_none() {
            commands.push(verb(job.id, JobVerb::Cancel));
        }
    }
    let resume = |name: &String| Command::Queue { name: name.clone(), verb: QueueVerb::Resume };
    commands.extend(reference.queues.paused().map(resume));
    commands
}

/// What is not yet as it should be.
pub fn unsettled(simulation: &Simulation) -> Option<String> {
    let world = &simulation.world;
    let reference = world.reference();
    let state = &reference.state;
    let room = |node: &blixard::engine::state::Node| reference.placements.room_for_job(state, node);
    if let Some(why) = reference.jobs.unsettled(state, &reference.queues, room) {
        return Some(why);
    }
    // On a host that is no member any more nobody looks after what was given up there.
    let is_in = |host: &usize| simulation.standing[*host] == Standing::In;
    let meant = |id: u64| state.job(JobId(id)).is_some_and(|job| job.active());
    let running = world.attempts().running(world);
    if let Some((host, job, attempt)) = running.iter().find(|(host, job, _)| is_in(host) && !meant(*job)) {
        return Some(format!("job {job} attempt {attempt} runs on node {}: {:?}", host + 1, state.job(JobId(*job))));
    }
    let here = simulation.nodes.iter().enumerate().filter(|(index, _)| simulation.standing[*index] == Standing::In);
    for (index, node) in here {
        if let Some(left) = left_over(state, index, &node.folder.join("jobs")) {
            return Some(left);
        }
    }
    None
}

/// A folder that is no result that is kept.
fn left_over(state: &State, index: usize, folder: &Path) -> Option<String> {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let names: BTreeSet<String> = entries.filter_map(|entry| entry.file_name().into_string().ok()).collect();
    names.iter().find_map(|name| {
        let job = name.split('-').next().and_then(|id| state.job(JobId(id.parse().ok()?)));
        let there = job.filter(|job| job.node == Some(id_of(index)));
        let is_kept = there.is_some_and(|job| name.starts_with(&format!("{}-{}-", job.id, job.attempt)));
        (!is_kept).then(|| format!("node {} has the attempt {name}: {there:?}", index + 1))
    })
}

/// What was kept of each that succeeded is read where it is, through the tree: `state`, `result` and `out`. Gives how many there were.
pub fn read_results(simulation: &Simulation) -> Arc<AtomicUsize> {
    let world = simulation.world.clone();
    let asked = Arc::new(AtomicUsize::new(0));
    let jobs: Vec<_> = world.reference().state.jobs().filter(|job| job.state == JobState::Succeeded).cloned().collect();
    for job in jobs {
        let Some(at) = job.node.and_then(|id| simulation.nodes.get(id.0 as usize - 1)) else { continue };
        let Some(tree) = at.tree() else { continue };
        let known = world.reference().jobs.known(job.id.0).cloned();
        let Some(known) = known else { continue };
        let does = crate::attempts::token_in(&known.spec.env).and_then(|token| world.attempts().meant(token).cloned());
        let wanted = match does {
            Some(Does::Ends { prints, .. }) => prints.into_bytes(),
            _ => known.input.clone(),
        };
        asked.fetch_add(1, Ordering::Relaxed);
        let (world, asked, id) = (world.clone(), asked.clone(), job.id);
        at.spawn(async move {
            let state = tree.read(&format!("jobs/{id}/state")).await;
            let result = tree.read(&format!("jobs/{id}/result")).await;
            let out = tree.read(&format!("jobs/{id}/out")).await;
            // It may have gone meanwhile.
            if world.reference().jobs.known(id.0).is_some_and(|known| !known.gone) {
                let is_right = state.as_deref() == Ok("succeeded\n")
                    && result.as_ref().is_ok_and(|result| result.contains("\nexit code 0\n"))
                    && out.as_ref().is_ok_and(|out| out.as_bytes() == wanted);
                if !is_right {
                    let wanted = String::from_utf8_lossy(&wanted);
                    world.violation(format!("job {id} shows {state:?}, {result:?} and {out:?}, and should {wanted:?}"));
                }
            }
            asked.fetch_sub(1, Ordering::Relaxed);
        });
    }
    asked
}
