//! Deterministic simulator: runs a whole cluster in one process, on simulated time, from one seed.
#![allow(clippy::indexing_slicing, clippy::panic)]

mod adapter;
mod attempts;
mod clients;
mod clocks;
mod constraints;
mod disks;
mod driver;
mod eviction;
mod faults;
mod history;
mod hypervisor;
mod job_client;
mod job_oracle;
mod light_workers;
mod linearizability;
mod log;
mod migration;
mod network;
mod node;
mod operator;
mod placement_oracle;
mod queue_client;
mod queue_oracle;
mod raft;
mod random;
mod real_log;
mod recovery;
mod reference;
mod run;
mod scale;
mod schedule_oracle;
mod settle;
mod store;
mod tree_client;
mod upstream;
mod user_client;
mod user_oracle;
mod vm_processes;
mod world;

use blixard::util::mutants::{Mutant, inject};
use clap::Parser;
use driver::{Scenario, SearchOptions, Summary};
use run::{Counts, Report};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// The same allocator as in the shipped binary.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The bugs that CI injects: one each in the write path, placement, the agent and the Raft log. None of them is among
/// the rare bugs of `finders.txt`, whose search is long once a seed has gone stale.
const MUTANT_SAMPLE: &[Mutant] =
    &[Mutant::EarlyAnswer, Mutant::PromiseKept, Mutant::RecordIgnored, Mutant::RaftSyncLate];
/// Recorded logs are committed, so their size matters more than the time.
const RECORD_ZSTD_LEVEL: i32 = 19;
/// The status of timeout(1), which ./soak reports as incomplete.
const EXIT_INCOMPLETE: u8 = 124;

/// Simulate a whole cluster in one process, deterministically from a seed. Exits with 1 on a violation.
#[derive(Debug, Parser)]
#[command(name = "sim", args_override_self = true)]
struct Arguments {
    /// Run until this many seeds qualify. A seed qualifies with at least 200 commands, 3 faults and 1 lease expiry.
    #[arg(long)]
    seeds: Option<u64>,
    /// Run the real Raft log under the engine, on disks that lose power. A seed then qualifies with 50 commands and
    /// 5 power failures.
    #[arg(long)]
    raft: bool,
    /// Like --raft, with OpenTofu clients and the history database. A seed then qualifies with 10 accepted states and
    /// 5 power failures.
    #[arg(long, conflicts_with = "raft")]
    tofu: bool,
    /// Migrate VMs live, with faults at each step. A seed then qualifies with 5 completed migrations and 3 faults.
    #[arg(long, conflicts_with_all = ["raft", "tofu"])]
    migration: bool,
    /// Add named volumes, backup plans, suspends, sleep and forks to that. A seed then qualifies with an attachment, a
    /// resume and 3 faults.
    #[arg(long, conflicts_with_all = ["raft", "tofu", "migration"])]
    volumes: bool,
    /// Add backups to that, lose nodes and recover their VMs. A seed then qualifies with one restored VM and 3 faults.
    #[arg(long, conflicts_with_all = ["raft", "tofu", "migration", "volumes"])]
    recovery: bool,
    /// The first seed.
    #[arg(long, default_value_t = 1)]
    first: u64,
    /// Stop after this many minutes. If --seeds has not been reached by then, exit with 124.
    #[arg(long)]
    minutes: Option<u64>,
    /// Run one seed and print its report.
    #[arg(long)]
    seed: Option<u64>,
    /// With --seed: print the trace, and the final state if there was a violation.
    #[arg(long)]
    trace: bool,
    /// With --seed: write the log to this file, for tests/releases/logs.
    #[arg(long, requires = "seed", conflicts_with_all = ["raft", "tofu"])]
    record: Option<PathBuf>,
    /// Inject this bug and search for a seed that detects it.
    #[arg(long)]
    mutant: Option<String>,
    /// List the bugs that can be injected.
    #[arg(long)]
    list_mutants: bool,
    /// Inject each bug in turn, and fail if one goes undetected.
    #[arg(long)]
    mutants: bool,
    /// With --mutants: inject only the fixed sample of bugs that ./test all uses.
    #[arg(long, requires = "mutants")]
    sample: bool,
    /// Simulate a large cluster, for example voters=5,workers=200,vms=100000.
    #[arg(long)]
    scale: Option<scale::Size>,
    /// Print the report in the format that the multi-seed driver reads.
    #[arg(long, hide = true)]
    one: bool,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    match dispatch(&arguments) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("sim: {error}");
            ExitCode::from(2)
        }
    }
}

type BoxError = Box<dyn std::error::Error>;

fn exit_code(has_passed: bool) -> ExitCode {
    if has_passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn dispatch(arguments: &Arguments) -> Result<ExitCode, BoxError> {
    if !cfg!(debug_assertions) && (arguments.mutants || arguments.mutant.is_some()) {
        return Err("this build cannot inject bugs: use ./sim, which builds with debug assertions".into());
    }
    let mutant = arguments.mutant.as_deref().map(find_mutant).transpose()?;
    let chosen = arguments.raft.then_some(Scenario::Raft).or(arguments.tofu.then_some(Scenario::Tofu));
    let chosen = chosen.or(arguments.migration.then_some(Scenario::Migration));
    let chosen = chosen.or(arguments.volumes.then_some(Scenario::Volumes));
    let chosen = chosen.or(arguments.recovery.then_some(Scenario::Recovery));
    let scenario = chosen.or(mutant.map(Scenario::of)).unwrap_or(Scenario::Cluster);
    if arguments.list_mutants {
        for (name, description) in Mutant::ALL.iter().map(|mutant| mutant.describe()) {
            println!("{name:<20} {description}");
        }
        return Ok(ExitCode::SUCCESS);
    }
    if let Some(size) = arguments.scale {
        random::fix_entropy(1);
        let dir = tempfile::tempdir()?;
        return scale::run(size, dir.path()).map(exit_code);
    }
    if let Some(seed) = arguments.seed {
        return run_seed(seed, scenario, mutant, arguments).map(exit_code);
    }
    linearizability::self_test()?;
    if arguments.mutants {
        let mut mutants = if arguments.sample { MUTANT_SAMPLE } else { Mutant::ALL }.to_vec();
        mutants.retain(|mutant| chosen.is_none_or(|only| Scenario::of(*mutant) == only));
        return check_mutants(&mutants, arguments.first).map(exit_code);
    }
    let time_limit = arguments.minutes.map(|minutes| Duration::from_secs(60 * minutes));
    let seeds = match (arguments.seeds, time_limit, mutant) {
        (Some(seeds), ..) => seeds,
        (None, Some(_), _) => u64::MAX / 4,
        (None, None, Some(_)) => driver::MUTANT_SEEDS,
        (None, None, None) => 500,
    };
    let started = Instant::now();
    let options =
        SearchOptions { scenario, seeds, first: arguments.first, time_limit, mutant, fail_fast: mutant.is_some() };
    let summary = driver::run_many(options)?;
    match scenario {
        Scenario::Cluster | Scenario::Migration | Scenario::Volumes | Scenario::Recovery => {
            print_summary(scenario, &summary, started.elapsed())
        }
        Scenario::Raft | Scenario::Tofu => print_raft_summary(scenario, &summary, started.elapsed()),
    }
    let flag = scenario.flag().map(|flag| format!(" {flag}")).unwrap_or_default();
    for (seed, violation) in &summary.failed {
        println!("failed: ./sim{flag} --seed {seed}: {violation}");
    }
    let is_out_of_time = time_limit.is_some_and(|limit| started.elapsed() >= limit);
    if is_out_of_time && summary.failed.is_empty() && arguments.seeds.is_some() && summary.counted < seeds {
        println!("INCOMPLETE: the time ran out after {} of {seeds} seeds", summary.counted);
        return Ok(ExitCode::from(EXIT_INCOMPLETE));
    }
    let expected = if is_out_of_time { summary.run / driver::RUNS_PER_COUNTED_MAX } else { seeds };
    if summary.failed.is_empty() && summary.counted < expected {
        return Err(format!(
            "only {} of {} seeds qualify: the others have too little activity",
            summary.counted, summary.run
        )
        .into());
    }
    Ok(exit_code(summary.failed.is_empty()))
}

fn find_mutant(name: &str) -> Result<Mutant, String> {
    let found = Mutant::ALL.iter().find(|mutant| mutant.describe().0 == name);
    found.copied().ok_or_else(|| format!("unknown mutant '{name}'; see --list-mutants"))
}

/// Runs one seed in this process.
fn run_seed(seed: u64, scenario: Scenario, mutant: Option<Mutant>, arguments: &Arguments) -> Result<bool, BoxError> {
    // This must come before any use of randomness in the process.
    random::fix_entropy(seed);
    if let Some(mutant) = mutant {
        inject(mutant);
    }
    std::panic::set_hook(Box::new(|panic| {
        let mut panics = run::PANICS.lock();
        panics.push(format!("panic: {panic}"));
    }));
    let report = match scenario {
        Scenario::Cluster | Scenario::Migration | Scenario::Volumes | Scenario::Recovery => {
            let (report, log) = run::run(seed, tempfile::tempdir()?.path(), scenario, arguments.trace);
            if let Some(path) = &arguments.record {
                std::fs::write(path, zstd::encode_all(&*postcard::to_stdvec(&log)?, RECORD_ZSTD_LEVEL)?)?;
            }
            report
        }
        Scenario::Raft | Scenario::Tofu => real_log::run(seed, scenario, arguments.trace),
    };
    if arguments.one {
        println!("{}", driver::encode_report(&report)?);
    } else if matches!(scenario, Scenario::Cluster | Scenario::Migration | Scenario::Volumes | Scenario::Recovery) {
        print_report(seed, &report);
    } else {
        print_raft_report(scenario, seed, &report);
    }
    Ok(report.violations.is_empty())
}

fn print_report(seed: u64, report: &Report) {
    println!("seed {seed}");
    println!("trace-hash {}", report.hash);
    println!("commands {}", report.counts.commands);
    println!("reads {}", report.counts.reads);
    println!("faults {}", report.counts.faults);
    println!("expiries {}", report.counts.expiries);
    println!("entries {}", report.counts.entries);
    println!("machines-started {}", report.counts.launches);
    println!("placed {}", report.counts.placed);
    println!("moves {}", report.counts.moves);
    println!("disks {}", report.counts.disks);
    println!("migrations {}", report.counts.migrations);
    println!("recoveries {}", report.counts.recoveries);
    println!("fenced {}", report.counts.fenced);
    println!("joined {}", report.counts.joined);
    println!("gone {}", report.counts.left);
    println!("turned {}", report.counts.upstream_switches);
    println!("attempts {}", report.counts.attempts);
    println!("jobs-ended {}", report.counts.jobs_ended);
    println!("jobs-lost {}", report.counts.jobs_lost);
    println!("jobs-retried {}", report.counts.jobs_retried);
    println!("jobs-scheduled {}", report.counts.jobs_scheduled);
    println!("queues-told {}", report.counts.queue_commands);
    println!("simulated-seconds {}", report.counts.simulated_ms / 1_000);
    println!("undecided-histories {}", report.counts.undecided_histories);
    for violation in &report.violations {
        println!("violation {violation}");
    }
}

fn print_summary(scenario: Scenario, summary: &Summary, elapsed: Duration) {
    println!(
        "{} seeds in {} s, {} qualify: {} commands, {} reads, {} faults, {} expiries, {} entries, {} VMs started, {} \
         placed, {} moved by drains, {} disks moved, {} fenced, {} nodes joined later, {} left, {} worker upstream \
         switches, {} job attempts, {} jobs ended, {} lost, {} retried, {} created by schedules, {} queue commands, \
         {} simulated hours",
        summary.run,
        elapsed.as_secs(),
        summary.counted,
        summary.counts.commands,
        summary.counts.reads,
        summary.counts.faults,
        summary.counts.expiries,
        summary.counts.entries,
        summary.counts.launches,
        summary.counts.placed,
        summary.counts.moves,
        summary.counts.disks,
        summary.counts.fenced,
        summary.counts.joined,
        summary.counts.left,
        summary.counts.upstream_switches,
        summary.counts.attempts,
        summary.counts.jobs_ended,
        summary.counts.jobs_lost,
        summary.counts.jobs_retried,
        summary.counts.jobs_scheduled,
        summary.counts.queue_commands,
        summary.counts.simulated_ms / 3_600_000
    );
    if scenario == Scenario::Volumes {
        println!("attachments: {}, starts from saved memory: {}", summary.counts.attachments, summary.counts.resumes);
        println!("wakes: {}", summary.counts.wakes);
        println!("updates: {} done, {} rolled back", summary.counts.updates_done, summary.counts.rollbacks);
        println!("calls: {} done, {} failed or unknown", summary.counts.calls_done, summary.counts.calls_not_done);
    }
    if scenario == Scenario::Recovery {
        println!("recoveries: {}", summary.counts.recoveries);
    }
    if scenario != Scenario::Cluster {
        println!("migrations: {}", summary.counts.migrations);
        println!("reverts, clones and removals of snapshots: {}", summary.counts.disk_jobs);
    }
    println!("{} seeds reached the search limit of the linearizability checker", summary.undecided.len());
    for seed in &summary.undecided {
        println!("undecided: ./sim --seed {seed}");
    }
}

fn describe_raft_counts(scenario: Scenario, counts: &Counts) -> String {
    let Counts { locks, states, archive_copies, .. } = counts;
    let tofu = format!("{locks} locks, {states} states, {archive_copies} archives fetched, ");
    let tofu = if scenario == Scenario::Tofu { &tofu } else { "" };
    format!(
        "{tofu}{} commands, {} reads, {} records, {} faults, {} power failures, {} leaders, {} snapshots installed, \
         {} membership changes, {} simulated seconds",
        counts.commands,
        counts.reads,
        counts.entries,
        counts.faults,
        counts.power_failures,
        counts.leaders,
        counts.snapshots_installed,
        counts.membership_changes,
        counts.simulated_ms / 1_000
    )
}

fn print_raft_report(scenario: Scenario, seed: u64, report: &Report) {
    println!("seed {seed}\ntrace-hash {}\n{}", report.hash, describe_raft_counts(scenario, &report.counts));
    for violation in &report.violations {
        println!("violation {violation}");
    }
}

fn print_raft_summary(scenario: Scenario, summary: &Summary, elapsed: Duration) {
    let counts = describe_raft_counts(scenario, &summary.counts);
    println!("{} seeds in {} s, {} qualify: {counts}", summary.run, elapsed.as_secs(), summary.counted);
}

/// Checks that each of these bugs is detected.
fn check_mutants(mutants: &[Mutant], first: u64) -> Result<bool, BoxError> {
    let mut all_found = true;
    for mutant in mutants {
        let options = SearchOptions {
            scenario: Scenario::of(*mutant),
            seeds: driver::MUTANT_SEEDS,
            first,
            time_limit: None,
            mutant: Some(*mutant),
            fail_fast: true,
        };
        let summary = driver::run_many(options)?;
        let (name, _) = mutant.describe();
        match summary.failed.first() {
            Some((seed, violation)) => {
                let excerpt: String = violation.chars().take(160).collect();
                println!("{name:<20} found after {} seeds, by seed {seed}: {excerpt}", summary.run);
            }
            None => {
                println!("{name:<20} NOT FOUND in {} seeds", summary.run);
                all_found = false;
            }
        }
    }
    Ok(all_found)
}
