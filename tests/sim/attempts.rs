//! The attempts of jobs on all hosts, whether anybody looks after them or not.
//!
//! Here it is known what was begun and what runs, whatever is reported. Nothing of it is taken from the adapter under test: when an attempt
//! ends follows from what its submitter meant it to do.

use crate::joblog::JobRecord;
use crate::world::World;
use blixard::engine::adapters::AttemptSpec;
use blixard::engine::state::{NodeId, OnLost, State};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

/// The variable by which a job is known again.
pub const TOKEN: &str = "T";

/// What a job does, as its submitter means it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JobBehaviour {
    /// Ends after so many milliseconds with this code, and has printed this.
    Exit { after_ms: u64, code: u8, output: String },
    /// Prints what it reads, until that ends.
    Copy,
}

/// An attempt that was begun.
#[derive(Debug)]
struct StartedAttempt {
    job: u64,
    attempt: u64,
    cpus: u32,
    memory_bytes: u64,
    copies: bool,
    /// When it ends, by its host's boot-time clock, in microseconds, as far as that is known.
    ends_us: Option<u64>,
}

/// Of all hosts.
#[derive(Default)]
pub struct Attempts {
    /// By the token of the job.
    behaviours: BTreeMap<u64, JobBehaviour>,
    present: BTreeMap<(usize, PathBuf), StartedAttempt>,
    /// By job: each attempt that was ever begun, and on which host.
    history: BTreeMap<u64, Vec<(u64, usize)>>,
    /// Attempts that were begun.
    pub starts: u64,
}

fn boot_us(world: &World, host: usize) -> u64 {
    world.hosts[host].boot_us.load(Ordering::Relaxed)
}

/// The token among a job's variables.
pub fn token_in(env: &[(String, String)]) -> Option<u64> {
    env.iter().find(|(name, _)| name == TOKEN).and_then(|(_, value)| value.parse().ok())
}

impl Attempts {
    /// Somebody means a job to do this.
    pub fn set_behaviour(&mut self, token: u64, behaviour: JobBehaviour) {
        self.behaviours.insert(token, behaviour);
    }

    pub fn behaviour(&self, token: u64) -> Option<&JobBehaviour> {
        self.behaviours.get(&token)
    }

    /// What runs now, in (host, job, attempt). What has fallen out of the log's sight is among it.
    pub fn running(&self, world: &World) -> Vec<(usize, u64, u64)> {
        let is_running =
            |host: usize, started: &StartedAttempt| started.ends_us.is_none_or(|ends| ends > boot_us(world, host));
        let running = self.present.iter().filter(|((host, _), started)| is_running(*host, started));
        running.map(|((host, _), started)| (*host, started.job, started.attempt)).collect()
    }

    /// An attempt begins on a host. `local_state`: what the host's own node showed when it said so.
    pub fn record_start(
        &mut self,
        world: &World,
        host: usize,
        spec: &AttemptSpec,
        known: Option<&JobRecord>,
        local_state: &State,
    ) {
        let (job, attempt) = (spec.job, spec.attempt);
        world.trace(format_args!("job {job} attempt {attempt} begins on node {}", host + 1));
        self.starts += 1;
        match known {
            Some(known) => self.check_start(world, host, spec, known),
            None => world.violation(format!("job {job} is begun, and the log has none")),
        }
        let wanted = local_state.job(blixard::engine::state::JobId(job)).is_some_and(|local_state| {
            local_state.is_active()
                && local_state.node == Some(NodeId(host as u64 + 1))
                && local_state.attempt == attempt
                && local_state.stop_reason.is_none()
        });
        if !wanted {
            world.violation(format!(
                "job {job} attempt {attempt} is begun on node {}, which shows that it should not be",
                host + 1
            ));
        }
        let now = boot_us(world, host);
        let ends = |ms: u64| now + ms * 1_000;
        let behaviour = token_in(&spec.env).and_then(|token| self.behaviours.get(&token));
        let natural_end = match behaviour {
            Some(JobBehaviour::Exit { after_ms, .. }) => Some(ends(*after_ms)),
            // What is to read nothing has read it all.
            Some(JobBehaviour::Copy) => (!spec.input).then_some(now),
            None => {
                world.violation(format!("job {job} is begun, and nobody meant it to do anything"));
                None
            }
        };
        let copies = behaviour == Some(&JobBehaviour::Copy);
        let ends_us = natural_end.into_iter().chain(spec.timeout_ms.map(ends)).min();
        let started =
            StartedAttempt { job, attempt, cpus: spec.cpus, memory_bytes: spec.memory_bytes, copies, ends_us };
        self.present.insert((host, spec.run_dir.clone()), started);
        self.history.entry(job).or_default().push((attempt, host));
    }

    /// Whether this attempt may begin, by what the log has said of the job.
    fn check_start(&self, world: &World, host: usize, spec: &AttemptSpec, known: &JobRecord) {
        let (job, attempt) = (spec.job, spec.attempt);
        let before = self.history.get(&job).map(Vec::as_slice).unwrap_or_default();
        let is_once = known.spec.retries == 0 && known.spec.on_lost == OnLost::Fail;
        if is_once && before.len() as u64 > known.retried {
            world.violation(format!("job {job} is to run once at most, and is begun again: {before:?}"));
        }
        if let Some((_, other)) = before.iter().find(|(number, _)| *number == attempt) {
            world.violation(format!(
                "job {job} attempt {attempt} is begun twice: on nodes {} and {}",
                other + 1,
                host + 1
            ));
        }
        for (other_host, _, number) in self.running(world).into_iter().filter(|(_, other, _)| *other == job) {
            if other_host == host || (known.spec.on_lost == OnLost::Fail && known.retried == 0) {
                world.violation(format!(
                    "job {job} attempt {attempt} is begun on node {} while attempt {number} runs on node {}",
                    host + 1,
                    other_host + 1
                ));
            }
        }
        if known.assigned.get(&attempt) != Some(&NodeId(host as u64 + 1)) {
            world.violation(format!("job {job} attempt {attempt} is begun on node {}: {:?}", host + 1, known.assigned));
        }
    }

    /// What of a host is taken by attempts that run and that the log knows to be there: CPUs and memory.
    pub fn usage(&self, world: &World, host: usize, is_tracked: impl Fn(u64, u64) -> bool) -> (u64, u64) {
        let now = boot_us(world, host);
        let here = self
            .present
            .iter()
            .filter(|((at, _), started)| *at == host && started.ends_us.is_none_or(|ends| ends > now));
        let known = here.filter(|(_, started)| is_tracked(started.job, started.attempt));
        known.fold((0, 0), |sum, (_, started)| (sum.0 + u64::from(started.cpus), sum.1 + started.memory_bytes))
    }

    /// It ends now: it was told to, or has read all.
    pub fn end(&mut self, world: &World, host: usize, run_dir: &Path) {
        let now = boot_us(world, host);
        if let Some(started) = self.present.get_mut(&(host, run_dir.to_owned())) {
            started.ends_us = Some(started.ends_us.unwrap_or(now).min(now));
        }
    }

    /// It reads no more: it ends if that is all that it does.
    pub fn end_input(&mut self, world: &World, host: usize, run_dir: &Path) {
        if self.present.get(&(host, run_dir.to_owned())).is_some_and(|started| started.copies) {
            self.end(world, host, run_dir);
        }
    }

    /// Nothing is left of it.
    pub fn remove(&mut self, host: usize, run_dir: &Path) {
        self.present.remove(&(host, run_dir.to_owned()));
    }

    /// The host's power fails.
    pub fn power_off(&mut self, host: usize) {
        self.present.retain(|(at, _), _| *at != host);
    }
}
