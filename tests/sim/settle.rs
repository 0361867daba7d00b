//! Checks that jobs settle after the faults have stopped.

use crate::attempts::JobBehaviour;
use crate::operator::{id_of, root};
use crate::run::{Membership, Simulation};
use crate::world::World;
use blixard::engine::state::{Command, Conditions, InputMode, JobId, JobState, JobVerb, QueueVerb, State};
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

const RETRY_DELAY_MS: u64 = 2_000;

/// Ends everything that would run forever: closes open inputs, cancels long jobs without a time limit and schedules
/// that are up to date, and resumes paused queues. Queue limits stay, so all jobs have to pass through them.
#[derive(Default)]
pub struct JobFinisher {
    submitted_at: u64,
}

impl JobFinisher {
    pub fn step(&mut self, simulation: &Simulation) {
        let now = simulation.world.now();
        if now < self.submitted_at + RETRY_DELAY_MS {
            return;
        }
        self.submitted_at = now;
        let commands = finishing_commands(&simulation.world);
        for command in commands {
            simulation.submit_detached(root(), vec![command]);
        }
    }
}

/// Whether clocks that ran ahead advanced the cluster time, so that it stalls until the voters' clocks catch up.
fn is_time_stalled(world: &World, state: &State) -> bool {
    let hosts: Vec<_> = state.nodes.voters().filter_map(|node| world.hosts.get(node.id.0 as usize - 1)).collect();
    2 * hosts.iter().filter(|host| host.wall_ms.load(Ordering::Relaxed) < state.now().millis()).count() >= hosts.len()
}

fn finishing_commands(world: &World) -> Vec<Command> {
    let reference = world.reference();
    let attempts = world.attempts();
    let verb = |job, verb| Command::Job { job, verb, conditions: Conditions::default() };
    let mut commands = Vec::new();
    for job in reference.state.jobs.iter().filter(|job| !job.state.is_final() && job.stop_reason.is_none()) {
        let Some(record) = reference.jobs.record(job.id.0) else { continue };
        if record.spec.input != InputMode::None && !record.closed {
            commands.push(verb(job.id, JobVerb::Go));
        }
        if job.spec.schedule.is_some() {
            let (state, schedules) = (&reference.state, &reference.schedules);
            if schedules.is_up_to_date(state, job.id)
                || (schedules.is_backing_off(state, job.id) && is_time_stalled(world, state))
            {
                commands.push(verb(job.id, JobVerb::Cancel));
            }
            continue;
        }
        let behavior = crate::attempts::token_in(&record.spec.env).and_then(|token| attempts.behaviour(token));
        let is_long = matches!(behavior, Some(JobBehaviour::Exit { after_ms, .. }) if *after_ms > 60_000);
        if is_long && record.spec.timeout_ms.is_none() && record.spec.deadline_ms.is_none() {
            commands.push(verb(job.id, JobVerb::Cancel));
        }
    }
    let resume = |name: &String| Command::Queue { name: name.clone(), verb: QueueVerb::Resume };
    commands.extend(reference.queues.paused().map(resume));
    commands
}

/// Describes something that has not settled yet.
pub fn unsettled(simulation: &Simulation) -> Option<String> {
    let world = &simulation.world;
    let reference = world.reference();
    let state = &reference.whole;
    let free_capacity = |node: &blixard::engine::state::Node| reference.placements.free_for_job(state, node);
    if let Some(reason) = reference.jobs.unsettled(state, &reference.queues, free_capacity) {
        return Some(reason);
    }
    // No agent cleans up abandoned attempts on a host that has left the cluster.
    let is_in = |host: &usize| simulation.membership[*host] == Membership::Joined;
    let should_run = |id: u64| state.jobs.get(JobId(id)).is_some_and(|job| job.is_active());
    let running = world.attempts().running(world);
    if let Some((host, job, attempt)) = running.iter().find(|(host, job, _)| is_in(host) && !should_run(*job)) {
        return Some(format!(
            "job {job} attempt {attempt} runs on node {}: {:?}",
            host + 1,
            state.jobs.get(JobId(*job))
        ));
    }
    let here =
        simulation.nodes.iter().enumerate().filter(|(index, _)| simulation.membership[*index] == Membership::Joined);
    for (index, node) in here {
        if let Some(left) = find_leftover(state, index, &node.dir.join("jobs")) {
            return Some(left);
        }
    }
    None
}

/// Finds an attempt directory that is not a retained result.
fn find_leftover(state: &State, index: usize, dir: &Path) -> Option<String> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let names: BTreeSet<String> = entries.filter_map(|entry| entry.file_name().into_string().ok()).collect();
    names.iter().find_map(|name| {
        let job = name.split('-').next().and_then(|id| state.jobs.get(JobId(id.parse().ok()?)));
        let local = job.filter(|job| job.node == Some(id_of(index)));
        let is_kept = local.is_some_and(|job| name.starts_with(&format!("{}-{}-", job.id, job.attempt)));
        let is_saved = |attempt| job.is_some_and(|job| *name == format!("{}-{attempt}-output", job.id));
        let is_kept = is_kept || job.is_some_and(|job| (1..job.attempt).any(is_saved));
        (!is_kept).then(|| format!("node {} has a leftover attempt directory {name}: {local:?}", index + 1))
    })
}

/// Reads `state`, `result` and `out` of each succeeded job through the tree of its node, and checks them. Returns a
/// counter of the checks still running.
pub fn check_results(simulation: &Simulation) -> Arc<AtomicUsize> {
    let world = simulation.world.clone();
    let pending = Arc::new(AtomicUsize::new(0));
    let jobs: Vec<_> =
        world.reference().whole.jobs.iter().filter(|job| job.state == JobState::Succeeded).cloned().collect();
    for job in jobs {
        let Some(at) = job.node.and_then(|id| simulation.nodes.get(id.0 as usize - 1)) else { continue };
        let Some(tree) = at.tree() else { continue };
        let record = world.reference().jobs.record(job.id.0).cloned();
        let Some(record) = record else { continue };
        let behavior =
            crate::attempts::token_in(&record.spec.env).and_then(|token| world.attempts().behaviour(token).cloned());
        let expected = match behavior {
            Some(JobBehaviour::Exit { output, .. }) => output.into_bytes(),
            _ => record.input.clone(),
        };
        pending.fetch_add(1, Ordering::Relaxed);
        let (world, pending, id) = (world.clone(), pending.clone(), job.id);
        at.spawn(async move {
            let state = tree.read(&format!("jobs/{id}/state")).await;
            let result = tree.read(&format!("jobs/{id}/result")).await;
            let out = tree.read(&format!("jobs/{id}/out")).await;
            // The job may have been removed in the meantime.
            if world.reference().jobs.record(id.0).is_some_and(|record| !record.removed) {
                let is_right = state.as_deref() == Ok("succeeded\n")
                    && result.as_ref().is_ok_and(|result| result.contains("\nexit code 0\n"))
                    && out.as_ref().is_ok_and(|out| out.as_bytes() == expected);
                if !is_right {
                    let expected = String::from_utf8_lossy(&expected);
                    world.violation(format!("job {id} shows {state:?}, {result:?} and {out:?}, expected {expected:?}"));
                }
            }
            pending.fetch_sub(1, Ordering::Relaxed);
        });
    }
    pending
}
