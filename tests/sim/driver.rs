//! The seed driver: runs each seed in its own process, one per CPU at a time.

use crate::run::{Counts, Report};
use blixard::util::mutants::Mutant;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::io;
use std::process::{Command, Output};
use std::time::{Duration, Instant};

/// The minimum activity for a seed to count.
const COMMANDS_MIN: u64 = 200;
const FAULTS_MIN: u64 = 3;
const EXPIRIES_MIN: u64 = 1;
/// The same on the real log, whose runs are shorter and have no leases.
const RAFT_COMMANDS_MIN: u64 = 50;
const POWER_FAILURES_MIN: u64 = 5;
/// With OpenTofu clients, the states that were accepted.
const STATES_MIN: u64 = 10;
/// With live migration, the migrations that were completed.
const MIGRATIONS_MIN: u64 = 5;
/// The first seed of a search, and then one in this many, is run twice to check determinism.
const REPEAT_EVERY: u64 = 20;
/// At least one seed in this many must count.
pub const RUNS_PER_COUNTED_MAX: u64 = 3;
/// Each injected bug must be found within this many seeds.
pub const MUTANT_SEEDS: u64 = 400;
/// For injected bugs that few seeds find, a seed that did. One per line, with the bug's name.
const KNOWN_MUTANT_SEEDS: &str = include_str!("finders.txt");

/// What a seed simulates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scenario {
    /// Whole nodes on a model of the log.
    Cluster,
    /// The same, with live migration.
    Migration,
    /// The same, with named volumes, backup plans and saved memory.
    Volumes,
    /// The same, with backups and the recovery of lost nodes' VMs.
    Recovery,
    /// The engine on the real log.
    Raft,
    /// The same, with OpenTofu clients and the archive.
    Tofu,
}

impl Scenario {
    /// The scenario that runs a mutant's code.
    pub fn of(mutant: Mutant) -> Scenario {
        match mutant.describe().0.split('-').next() {
            Some("source" | "target" | "switchover" | "heir") => Scenario::Migration,
            Some("volume" | "outcomes") => Scenario::Volumes,
            Some("recovery") => Scenario::Recovery,
            Some("raft") => Scenario::Raft,
            Some("tofu" | "archive") => Scenario::Tofu,
            _ => Scenario::Cluster,
        }
    }

    /// The flag that selects it.
    pub fn flag(self) -> Option<&'static str> {
        match self {
            Scenario::Cluster => None,
            Scenario::Migration => Some("--migration"),
            Scenario::Volumes => Some("--volumes"),
            Scenario::Recovery => Some("--recovery"),
            Scenario::Raft => Some("--raft"),
            Scenario::Tofu => Some("--tofu"),
        }
    }
}

/// The line with which a run reports its result to the driver.
pub fn encode_report(report: &Report) -> Result<String, serde_json::Error> {
    serde_json::to_string(report)
}

/// Parses a run's report from its output.
fn parse_report(output: &Output) -> Report {
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| {
        let stderr = String::from_utf8_lossy(&output.stderr);
        let violation = format!("the run exited with {} and no report: {}", output.status, stderr.trim());
        Report { violations: vec![violation], ..Report::default() }
    })
}

fn is_active_enough(scenario: Scenario, report: &Report) -> bool {
    let Counts { commands, faults, expiries, power_failures, states, migrations, .. } = report.counts;
    match scenario {
        Scenario::Cluster => commands >= COMMANDS_MIN && faults >= FAULTS_MIN && expiries >= EXPIRIES_MIN,
        Scenario::Migration => migrations.completed >= MIGRATIONS_MIN && faults >= FAULTS_MIN,
        Scenario::Volumes => report.counts.attachments > 0 && report.counts.resumes > 0 && faults >= FAULTS_MIN,
        Scenario::Recovery => report.counts.recoveries.restored > 0 && faults >= FAULTS_MIN,
        Scenario::Raft => commands >= RAFT_COMMANDS_MIN && power_failures >= POWER_FAILURES_MIN,
        Scenario::Tofu => states >= STATES_MIN && power_failures >= POWER_FAILURES_MIN,
    }
}

fn run_in_child(seed: u64, options: SearchOptions) -> io::Result<Report> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["--one", "--seed", &seed.to_string()]);
    command.args(options.scenario.flag());
    if let Some(mutant) = options.mutant {
        command.args(["--mutant", mutant.describe().0]);
    }
    Ok(parse_report(&command.output()?))
}

/// Like [`run_in_child`], but runs some seeds twice and compares the results.
fn run_checked(seed: u64, options: SearchOptions) -> io::Result<Report> {
    let mut report = run_in_child(seed, options)?;
    if options.mutant.is_some() {
        // A violation counts as a detection only if the injected bug is its cause.
        if !report.violations.is_empty()
            && let Some(violation) = run_in_child(seed, SearchOptions { mutant: None, ..options })?.violations.first()
        {
            return Err(io::Error::other(format!("seed {seed} fails without an injected bug: {violation}")));
        }
    } else if seed.abs_diff(options.first).is_multiple_of(REPEAT_EVERY) {
        let again = run_in_child(seed, options)?;
        if again.hash != report.hash {
            report.violations.push(format!("the same seed gave hashes {} and {}", report.hash, again.hash));
        }
    }
    Ok(report)
}

/// The number of seeds to run, and the time limit.
#[derive(Debug, Clone, Copy)]
pub struct SearchOptions {
    pub scenario: Scenario,
    pub seeds: u64,
    pub first: u64,
    pub time_limit: Option<Duration>,
    pub mutant: Option<Mutant>,
    /// Stop at the first failing seed.
    pub fail_fast: bool,
}

/// The totals of many runs.
#[derive(Debug, Default)]
pub struct Summary {
    pub run: u64,
    pub counted: u64,
    pub counts: Counts,
    /// The seeds with a history whose linearizability is undecided.
    pub undecided: Vec<u64>,
    /// The failed seeds, each with its first violation.
    pub failed: Vec<(u64, String)>,
}

impl Summary {
    fn add(&mut self, scenario: Scenario, seed: u64, report: &Report) {
        self.run += 1;
        self.counted += u64::from(is_active_enough(scenario, report));
        self.counts.add(report.counts);
        self.undecided.extend((report.counts.undecided_histories > 0).then_some(seed));
        self.failed.extend(report.violations.first().map(|violation| (seed, violation.clone())));
    }
}

/// The leading seed of each line, with the word that follows it, if any.
fn seeds_in(text: &str) -> impl Iterator<Item = (u64, &str)> {
    text.lines().filter_map(|line| {
        let mut words = line.split_whitespace();
        Some((words.next()?.parse().ok()?, words.next().unwrap_or_default()))
    })
}

/// The seeds that are known to find the injected bug. They run first, and a stale one costs just one run.
fn priority_seeds(options: SearchOptions) -> VecDeque<u64> {
    let Some(mutant) = options.mutant else { return VecDeque::new() };
    let finders = seeds_in(KNOWN_MUTANT_SEEDS).filter(|(_, name)| *name == mutant.describe().0);
    finders.map(|(seed, _)| seed).collect()
}

/// Runs seeds until enough of them count or time runs out.
pub fn run_many(options: SearchOptions) -> io::Result<Summary> {
    let deadline = options.time_limit.map(|limit| Instant::now() + limit);
    let queue = Mutex::new((priority_seeds(options), options.first));
    let summary = Mutex::new(Summary::default());
    let lock = || summary.lock();
    let next = || {
        let done = lock();
        let enough = done.counted >= options.seeds || (options.fail_fast && !done.failed.is_empty());
        // Bound the number of runs in case too few seeds count.
        let enough = enough || done.run >= RUNS_PER_COUNTED_MAX * options.seeds + 20;
        if enough || deadline.is_some_and(|deadline| Instant::now() > deadline) {
            return None;
        }
        drop(done);
        let (priority, next) = &mut *queue.lock();
        Some(priority.pop_front().unwrap_or_else(|| {
            *next += 1;
            *next - 1
        }))
    };
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let result: io::Result<()> = std::thread::scope(|scope| {
        let work = || -> io::Result<()> {
            while let Some(seed) = next() {
                let report = run_checked(seed, options)?;
                if options.mutant.is_none() {
                    for violation in &report.violations {
                        println!("seed {seed}: {violation}");
                    }
                }
                lock().add(options.scenario, seed, &report);
            }
            Ok(())
        };
        let workers: Vec<_> = (0..threads).map(|_| scope.spawn(work)).collect();
        workers
            .into_iter()
            .try_for_each(|worker| worker.join().unwrap_or_else(|_| Err(io::Error::other("a worker panicked"))))
    });
    result?;
    Ok(summary.into_inner())
}
