//! Ground truth for job attempts on all hosts, whether or not a daemon tracks them.
//!
//! It records which attempts started and which are running, independently of any report. End times come from the
//! submitter's intended behaviour, not from the adapter under test.

use crate::job_oracle::JobRecord;
use crate::world::World;
use blixard::engine::adapters::AttemptSpec;
use blixard::engine::state::{NodeId, OnLost, State};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

/// The environment variable that identifies a job.
pub const TOKEN: &str = "T";

/// A job's intended behaviour.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JobBehaviour {
    /// Prints `output` and exits with `code` after `after_ms`.
    Exit { after_ms: u64, code: u8, output: String },
    /// Copies stdin to stdout until EOF.
    Copy,
}

#[derive(Debug)]
struct StartedAttempt {
    job: u64,
    attempt: u64,
    cpus: u32,
    memory_bytes: u64,
    copies: bool,
    /// The end time on the host's boot clock, if known.
    ends_us: Option<u64>,
}

/// The attempts of all hosts.
#[derive(Default)]
pub struct Attempts {
    /// By job token.
    behaviours: BTreeMap<u64, JobBehaviour>,
    present: BTreeMap<(usize, PathBuf), StartedAttempt>,
    /// By job: every attempt ever started, and its host.
    history: BTreeMap<u64, Vec<(u64, usize)>>,
    /// The number of attempts started.
    pub starts: u64,
}

fn boot_us(world: &World, host: usize) -> u64 {
    world.hosts[host].boot_us.load(Ordering::Relaxed)
}

/// The token in a job's environment.
pub fn token_in(env: &[(String, String)]) -> Option<u64> {
    env.iter().find(|(name, _)| name == TOKEN).and_then(|(_, value)| value.parse().ok())
}

impl Attempts {
    /// Records a job's intended behaviour.
    pub fn set_behaviour(&mut self, token: u64, behaviour: JobBehaviour) {
        self.behaviours.insert(token, behaviour);
    }

    pub fn behaviour(&self, token: u64) -> Option<&JobBehaviour> {
        self.behaviours.get(&token)
    }

    /// The running attempts as (host, job, attempt), including those that the log no longer tracks.
    pub fn running(&self, world: &World) -> Vec<(usize, u64, u64)> {
        let is_running =
            |host: usize, started: &StartedAttempt| started.ends_us.is_none_or(|ends| ends > boot_us(world, host));
        let running = self.present.iter().filter(|((host, _), started)| is_running(*host, started));
        running.map(|((host, _), started)| (*host, started.job, started.attempt)).collect()
    }

    /// Records the start of an attempt. `local_state` is the host's state when it decided to start it.
    pub fn record_start(
        &mut self,
        world: &World,
        host: usize,
        spec: &AttemptSpec,
        known: Option<&JobRecord>,
        local_state: &State,
    ) {
        let (job, attempt) = (spec.job, spec.attempt);
        world.trace(format_args!("job {job} attempt {attempt} starts on node {}", host + 1));
        self.starts += 1;
        match known {
            Some(known) => self.check_start(world, host, spec, known),
            None => world.violation(format!("job {job} started but is not in the log")),
        }
        let wanted = local_state.jobs.get(blixard::engine::state::JobId(job)).is_some_and(|local_state| {
            local_state.is_active()
                && local_state.node == Some(NodeId(host as u64 + 1))
                && local_state.attempt == attempt
                && local_state.stop_reason.is_none()
        });
        if !wanted {
            world.violation(format!(
                "job {job} attempt {attempt} started on node {}, whose state does not allow it",
                host + 1
            ));
        }
        let now = boot_us(world, host);
        let ends = |ms: u64| now + ms * 1_000;
        let behaviour = token_in(&spec.env).and_then(|token| self.behaviours.get(&token));
        let natural_end = match behaviour {
            Some(JobBehaviour::Exit { after_ms, .. }) => Some(ends(*after_ms)),
            // Without input, the job sees EOF at once.
            Some(JobBehaviour::Copy) => (!spec.input).then_some(now),
            None => {
                world.violation(format!("job {job} started but has no intended behaviour"));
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

    /// Checks against the job's log history that this attempt may start.
    fn check_start(&self, world: &World, host: usize, spec: &AttemptSpec, known: &JobRecord) {
        let (job, attempt) = (spec.job, spec.attempt);
        let before = self.history.get(&job).map(Vec::as_slice).unwrap_or_default();
        let is_once = known.spec.retries == 0 && known.spec.on_lost == OnLost::Fail;
        if is_once && before.len() as u64 > known.retried {
            world.violation(format!("job {job} must run at most once but started again: {before:?}"));
        }
        if let Some((_, other)) = before.iter().find(|(number, _)| *number == attempt) {
            world.violation(format!(
                "job {job} attempt {attempt} started twice: on nodes {} and {}",
                other + 1,
                host + 1
            ));
        }
        for (other_host, _, number) in self.running(world).into_iter().filter(|(_, other, _)| *other == job) {
            if other_host == host || (known.spec.on_lost == OnLost::Fail && known.retried == 0) {
                world.violation(format!(
                    "job {job} attempt {attempt} started on node {} while attempt {number} runs on node {}",
                    host + 1,
                    other_host + 1
                ));
            }
        }
        if known.assigned.get(&attempt) != Some(&NodeId(host as u64 + 1)) {
            world.violation(format!(
                "job {job} attempt {attempt} started on node {}, but the assignments are {:?}",
                host + 1,
                known.assigned
            ));
        }
    }

    /// The CPUs and memory used on a host by running attempts that the log knows about.
    pub fn usage(&self, world: &World, host: usize, is_tracked: impl Fn(u64, u64) -> bool) -> (u64, u64) {
        let now = boot_us(world, host);
        let here = self
            .present
            .iter()
            .filter(|((at, _), started)| *at == host && started.ends_us.is_none_or(|ends| ends > now));
        let known = here.filter(|(_, started)| is_tracked(started.job, started.attempt));
        known.fold((0, 0), |sum, (_, started)| (sum.0 + u64::from(started.cpus), sum.1 + started.memory_bytes))
    }

    /// Ends the attempt now, because it was cancelled or reached EOF.
    pub fn end(&mut self, world: &World, host: usize, run_dir: &Path) {
        let now = boot_us(world, host);
        if let Some(started) = self.present.get_mut(&(host, run_dir.to_owned())) {
            started.ends_us = Some(started.ends_us.unwrap_or(now).min(now));
        }
    }

    /// Closes the attempt's input, which ends a copying job.
    pub fn end_input(&mut self, world: &World, host: usize, run_dir: &Path) {
        if self.present.get(&(host, run_dir.to_owned())).is_some_and(|started| started.copies) {
            self.end(world, host, run_dir);
        }
    }

    pub fn remove(&mut self, host: usize, run_dir: &Path) {
        self.present.remove(&(host, run_dir.to_owned()));
    }

    /// Drops all attempts of a host that lost power.
    pub fn power_off(&mut self, host: usize) {
        self.present.retain(|(at, _), _| *at != host);
    }
}
