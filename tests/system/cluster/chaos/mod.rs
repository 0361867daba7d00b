//! Chaos tests: real faults in three real nodes with QEMU processes and jobs.
//!
//! Each round injects one fault while clients write and a VM changes state, heals it, and checks the invariants.
//!
//! - `schedule`: the rounds, as a function of the seed
//! - `testbed`: the cluster and its VMs; `faults`: injection and healing; `invariants`: the checks

mod faults;
mod invariants;
mod schedule;
mod testbed;

use super::clients::{Workload, WriteOutcomes, Writers, check_jobs};
use super::consistency::check_states;
use invariants::DuplicateWatch;
use schedule::Round;
use std::time::{Duration, Instant};
use testbed::Testbed;

/// Slow enough that the jobs of a long run can be listed after every round.
const WRITE_PAUSE: Duration = Duration::from_millis(200);
const RUN_EVERY: usize = 10;

/// The rounds so far. It prints them if the test fails.
struct History {
    seed: u64,
    /// The command that repeats the run.
    command: String,
    rounds: Vec<String>,
}

impl History {
    fn new(seed: u64, command: String) -> History {
        History { seed, command, rounds: Vec::new() }
    }
}

impl Drop for History {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("\nchaos failed with seed {} after these faults:\n{}", self.seed, self.rounds.join("\n"));
            eprintln!("to repeat it: {}", self.command);
        }
    }
}

/// Plays the rounds, then deletes the VMs and checks that nothing is left of them.
fn run(mut history: History, rounds: impl Iterator<Item = Round>) {
    let mut testbed = Testbed::new();
    let (duplicates, started) = (DuplicateWatch::start(&testbed.lab), Instant::now());
    let mut outcomes = Vec::new();
    for (number, round) in (1..).zip(rounds) {
        let line = format!("{number:4} at {:4}s: {round}", started.elapsed().as_secs());
        println!("{line}");
        history.rounds.push(line);
        outcomes.extend(play(&mut testbed, number, &round));
        invariants::await_all(&testbed);
        check_jobs(&testbed.nodes, &outcomes);
        duplicates.check();
        testbed.restore_vms();
        testbed.check_monitor(round.vm);
    }
    testbed.delete_vms();
    invariants::await_all(&testbed);
    duplicates.check();
    check_states(&testbed.lab, &testbed.nodes);
    testbed.nodes.iter_mut().for_each(|node| node.stop());
    let acknowledged: usize = outcomes.iter().map(|outcomes| outcomes.acknowledged.len()).sum();
    println!("{} faults, {acknowledged} acknowledged writes, no violation and no leak", history.rounds.len());
}

/// Injects a fault under load and heals it. Returns the outcomes of the clients' writes.
fn play(testbed: &mut Testbed, number: usize, round: &Round) -> Vec<WriteOutcomes> {
    let workload = Workload { round: number, pause: WRITE_PAUSE, run_every: Some(RUN_EVERY) };
    let writers = Writers::start_with(&testbed.nodes, workload);
    writers.await_more(1, &[0, 1, 2]);
    let (injected, started) = (faults::inject(testbed, round), Instant::now());
    testbed.change_vms(round);
    std::thread::sleep(round.duration.saturating_sub(started.elapsed()));
    injected.heal(testbed);
    invariants::await_recovery(testbed, round.fault);
    writers.await_more(1, &[0, 1, 2]);
    writers.finish()
}

mod guest {
    use super::schedule::Fault;
    use super::*;

    #[test]
    fn a_few_faults_leave_no_violation_and_no_leak() {
        const FAULTS: [Fault; 3] = [Fault::KillDaemon, Fault::QmpGarbage, Fault::DeleteTap];
        let seed = crate::support::random::seed();
        let command = format!("BLIXARD_TEST_SEED={seed} ./test all -E 'test(cluster::chaos::)'");
        // The VM of each round is left running, so that a restart cannot hide a missing repair.
        let rounds = schedule::rounds(seed, FAULTS.to_vec()).take(FAULTS.len());
        run(History::new(seed, command), rounds.map(|round| Round { duration: Duration::ZERO, verb: None, ..round }));
    }
}

mod soak {
    use super::schedule::Fault;
    use super::*;

    const DEFAULT_MINUTES: u64 = 20;

    /// `./soak chaos` sets the variables.
    #[test]
    fn random_faults_leave_no_violation_and_no_leak() {
        let seed = crate::support::random::seed();
        let minutes = std::env::var("BLIXARD_CHAOS_MINUTES").map_or(DEFAULT_MINUTES, |text| text.parse().unwrap());
        let mut command = format!("./soak chaos --minutes {minutes} --seed {seed}");
        let mut faults = Fault::ALL.to_vec();
        if let Ok(names) = std::env::var("BLIXARD_CHAOS_FAULTS") {
            faults = names.split(',').map(Fault::named).collect();
            command += &format!(" --faults {names}");
        }
        let mut started = None;
        let has_time = |_: &Round| started.get_or_insert_with(Instant::now).elapsed().as_secs() < minutes * 60;
        run(History::new(seed, command), schedule::rounds(seed, faults).take_while(has_time));
    }
}
