//! Runs the 9P client, server and relay and the supervisor under madsim, which polls ready tasks in random order.
//! `tests/madsim/run` starts this program in an empty directory.
//!
//! Each seed gets its own process: task counts, the injected bug and the seed of tokio's `select!` are process-wide.

mod client;
mod cluster;
mod protocol;
mod random;
mod supervisor;
mod tree;

use blixard_util::mutants::{self, Mutant};
use cluster::Setup;
use futures::future::LocalBoxFuture;
use std::process::{Command, Output, exit};
use std::time::Duration;

const SEEDS: u64 = 1000;
/// One seed in this many runs twice, and must print the same trace.
const REPEAT_EVERY: u64 = 20;
/// In simulated time. A scenario that takes longer has hung.
const TIME_LIMIT: Duration = Duration::from_secs(3600);

struct Scenario {
    name: &'static str,
    run: fn() -> LocalBoxFuture<'static, ()>,
    /// Each must occur in the trace of some seed. Otherwise the scenario no longer reaches the races that it is for.
    events: &'static [&'static str],
}

const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "client",
        run: || Box::pin(client::run(Setup { relay: random::one_in(2), faults: false })),
        events: &["abandoned a served read", "abandoned an unserved read", "TimedOut"],
    },
    Scenario {
        name: "client-faults",
        run: || Box::pin(client::run(Setup { relay: random::one_in(2), faults: true })),
        events: &["Lost", "Closed", "Unknown, applied: true", "Unknown, applied: false", "Refused, applied: false"],
    },
    Scenario {
        name: "protocol",
        run: || Box::pin(protocol::run(Setup { relay: random::one_in(2), faults: false })),
        events: &["flush cancelled a read", "flush came after the reply", "clunk interrupted a read"],
    },
    Scenario {
        name: "protocol-faults",
        run: || Box::pin(protocol::run(Setup { relay: true, faults: true })),
        events: &["Unknown, applied: true", "Unknown, applied: false", "Refused, applied: false"],
    },
    Scenario { name: "restart", run: || Box::pin(supervisor::restart()), events: &["given up", "escalated"] },
    Scenario {
        name: "shutdown",
        run: || Box::pin(supervisor::shutdown()),
        events: &["stopped cleanly", "stopped between runs", "dropped the supervisor"],
    },
];

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.as_slice() {
        [] => {
            let scenarios = SCENARIOS.iter().map(check_scenario);
            let results = scenarios.chain(Mutant::RACES.iter().map(|bug| find_bug(bug.describe().0)));
            let failures = results.filter_map(Result::err).inspect(|failure| eprintln!("FAILED: {failure}")).count();
            exit(i32::from(failures > 0));
        }
        [scenario, seed] => simulate(scenario, seed),
        [scenario, seed, name] => {
            mutants::inject(*Mutant::RACES.iter().find(|bug| bug.describe().0 == name).unwrap_or_else(|| usage()));
            simulate(scenario, seed);
        }
        _ => usage(),
    }
}

fn usage() -> ! {
    let scenarios: Vec<_> = SCENARIOS.iter().map(|scenario| scenario.name).collect();
    let bugs: Vec<_> = Mutant::RACES.iter().map(|bug| bug.describe().0).collect();
    eprintln!("usage: tests/madsim/run [fetch | lint | SCENARIO SEED [BUG]]");
    eprintln!("scenarios: {}\nbugs: {}", scenarios.join(" "), bugs.join(" "));
    exit(2)
}

fn simulate(name: &str, seed: &str) {
    let scenario = SCENARIOS.iter().find(|scenario| scenario.name == name).unwrap_or_else(|| usage());
    let seed = seed.parse().unwrap_or_else(|_| usage());
    // The product catches its tasks' panics, which would hide a failed assertion.
    std::panic::set_hook(Box::new(|panic| {
        eprintln!("{panic}");
        exit(1);
    }));
    let mut runtime = madsim::runtime::Runtime::with_seed_and_config(seed, madsim::Config::default());
    runtime.set_time_limit(TIME_LIMIT);
    runtime.block_on(async { (scenario.run)().await });
}

fn trace(event: impl std::fmt::Display) {
    println!("{:.9} {event}", madsim::time::TimeHandle::current().elapsed().as_secs_f64());
}

fn run_seed(scenario: &Scenario, seed: u64, bug: Option<&str>) -> Output {
    let mut command = Command::new("prlimit");
    // Simulated time stands still while a task spins.
    command.arg("--cpu=20").arg(std::env::current_exe().unwrap());
    command.args([scenario.name, &seed.to_string()]).args(bug).output().unwrap()
}

fn check_scenario(scenario: &Scenario) -> Result<(), String> {
    let name = scenario.name;
    let first: u64 = std::env::var("BLIXARD_TEST_SEED").map_or(0, |seed| seed.parse().expect("BLIXARD_TEST_SEED"));
    let mut missing = scenario.events.to_vec();
    for seed in (0..SEEDS).map(|index| first.wrapping_add(index)) {
        let failure = |reason: &str| format!("{name}, seed {seed}: {reason}\nreplay: tests/madsim/run {name} {seed}");
        let output = run_seed(scenario, seed, None);
        if !output.status.success() {
            return Err(failure(&format!("{}\n{}", output.status, String::from_utf8_lossy(&output.stderr).trim())));
        }
        if seed.is_multiple_of(REPEAT_EVERY) && run_seed(scenario, seed, None) != output {
            return Err(failure("two runs printed different traces"));
        }
        missing.retain(|event| !String::from_utf8_lossy(&output.stdout).contains(event));
    }
    if !missing.is_empty() {
        return Err(format!("{name}: no seed from {first} reached {missing:?}"));
    }
    println!("{name}: {SEEDS} seeds from {first} passed");
    Ok(())
}

/// Searches for a seed that fails with the bug and passes without it.
fn find_bug(bug: &str) -> Result<(), String> {
    for (seed, scenario) in (0..SEEDS).flat_map(|seed| SCENARIOS.iter().map(move |scenario| (seed, scenario))) {
        let output = run_seed(scenario, seed, Some(bug));
        if !output.status.success() && run_seed(scenario, seed, None).status.success() {
            println!("{bug}: found by tests/madsim/run {} {seed} {bug}", scenario.name);
            String::from_utf8_lossy(&output.stderr).lines().skip(1).for_each(|line| println!("    {line}"));
            return Ok(());
        }
    }
    Err(format!("the injected bug {bug} was not found in {SEEDS} seeds"))
}
