//! A fault at each step of a migration between beta and gamma. Afterwards the VM runs on one node, with every write
//! that it has acknowledged, and the other copy is gone.

use super::fixture::{ALPHA, BETA, Fixture, GAMMA, Step};
use super::workload::ticks;
use crate::cluster::guest::failover::SHORT_LEASE;
use crate::cluster::lab::{Lab, NAMES};
use crate::node::fixture::kill_and_wait;
use crate::support::failpoint::Failpoint;
use crate::support::wait::wait_for;
use Fault::{Cancel, CutLink, Isolate, KillDaemon, KillQemu};
use Party::{Source, Target};
use std::fs::File;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Party {
    Source,
    Target,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    /// SIGKILL, and a restart.
    KillDaemon(Party),
    KillQemu(Party),
    /// Silently drops the traffic between the parties until the migration has ended. Both still reach alpha.
    CutLink,
    /// Drops all of a party's traffic until it has lost its lease.
    Isolate(Party),
    Cancel,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Setup {
    LocalDisk,
    /// `ha=restart`, with the disk in a shared directory.
    Fenced,
}

#[derive(Debug)]
struct Case {
    setup: Setup,
    step: Step,
    fault: Fault,
    source: usize,
    target: usize,
}

impl Case {
    fn node(&self, party: Party) -> usize {
        if party == Source { self.source } else { self.target }
    }

    /// Whether the fault may destroy the only copy of the guest's memory that is allowed to run.
    fn may_reboot(&self) -> bool {
        match self.fault {
            KillQemu(Source) => self.step < Step::Committed,
            KillQemu(Target) => self.step >= Step::Received,
            Isolate(Source) => self.setup == Setup::Fenced && self.step < Step::Received,
            Isolate(Target) => self.setup == Setup::Fenced && self.step == Step::Committed,
            KillDaemon(_) | CutLink | Cancel => false,
        }
    }

    /// The node of a guest that has survived, unless the fault races with the switch-over.
    fn expected_owner(&self) -> Option<usize> {
        match (self.step, self.fault) {
            (Step::Committed, _) => Some(self.target),
            (Step::Sent | Step::Received, KillQemu(Source)) => None,
            (Step::Received, KillDaemon(Source) | Isolate(Source) | CutLink) => None,
            _ => Some(self.source),
        }
    }

    fn play(&self, fixture: &mut Fixture) {
        let generation = fixture.status("generation");
        let failpoint = fixture.migrate_until(self.target, self.step);
        // The open files outlast the removal of either copy.
        let open_console = |node| File::open(fixture.vm_dir(node).join(&generation).join("console.out")).ok();
        let consoles = [self.source, self.target].map(open_console);
        self.inject(fixture, failpoint);
        await_recovery(fixture);

        if fixture.status("generation") == generation {
            let owner = fixture.owner();
            assert_eq!(owner, self.expected_owner().unwrap_or(owner), "{self:?}");
            assert_eq!(fixture.status("migration-error").is_empty(), owner == self.target, "{self:?}");
            fixture.workload.check();
        } else {
            assert!(self.may_reboot(), "the guest was restarted: {self:?}");
            fixture.workload.restart(&fixture.lab, &fixture.nodes[ALPHA]);
        }
        fixture.await_single_copy();
        fixture.await_no_leaks();
        let ticks: Vec<u64> =
            consoles.into_iter().flatten().flat_map(|file| ticks(&std::io::read_to_string(file).unwrap())).collect();
        assert!(!ticks.is_empty() || self.step == Step::Committed, "no console output: {self:?}");
        assert!(ticks.is_sorted_by(|earlier, later| earlier < later), "the guest ran on both nodes: {self:?}");
    }

    /// Injects the fault, lets the migration continue, and heals the fault.
    fn inject(&self, fixture: &mut Fixture, failpoint: Option<Failpoint>) {
        match self.fault {
            KillDaemon(party) => fixture.nodes[self.node(party)].kill(),
            KillQemu(party) => fixture.pids(self.node(party)).into_iter().for_each(kill_and_wait),
            CutLink => fixture.lab.drop_traffic(&[(self.source, self.target), (self.target, self.source)]),
            Isolate(party) => fixture.lab.partition(&[self.node(party)]),
            Cancel => fixture.ctl("migrate-cancel"),
        }
        drop(failpoint);
        match self.fault {
            KillDaemon(party) => fixture.nodes[self.node(party)].start(&[]),
            Isolate(party) => fixture.await_node(self.node(party), "state", "lost"),
            KillQemu(_) | CutLink | Cancel => {}
        }
        wait_for("the migration to end", || fixture.status("migration").is_empty());
        println!("  on {}: {}", fixture.status("node"), fixture.status("migration-error"));
        fixture.lab.heal();
    }
}

/// Waits until all nodes are up and the VM has a live process. Starts a VM that has crashed.
fn await_recovery(fixture: &Fixture) {
    for node in &fixture.nodes {
        wait_for(format!("{} to catch up", NAMES[node.index]), || node.try_read("sync").is_ok());
        fixture.await_node(node.index, "state", "up");
    }
    wait_for("the VM to run", || {
        let state = fixture.status("state");
        if state == "failed" {
            fixture.ctl("start");
        }
        let is_alive = |pid| [ALPHA, BETA, GAMMA].iter().any(|node| fixture.pids(*node).contains(&pid));
        state == "running" && fixture.status("pid").parse().is_ok_and(is_alive)
    });
}

/// Plays the cases in turn, with one cluster and one VM.
fn play(setup: Setup, cases: impl IntoIterator<Item = (Step, Fault)>) {
    let lab = Lab::new(3);
    let mut fixture = match setup {
        Setup::LocalDisk => Fixture::new(lab, SHORT_LEASE, "voter", ""),
        Setup::Fenced => {
            let shared = lab.dir().join("shared");
            std::fs::create_dir(&shared).unwrap();
            Fixture::new(lab, &format!("{SHORT_LEASE}[storage]\nshared = {shared:?}\n"), "voter", "ha=restart")
        }
    };
    for (step, fault) in cases {
        // A restart may have placed the VM there.
        if fixture.owner() == ALPHA {
            fixture.migrate(BETA);
            fixture.workload.check();
        }
        let (source, target) = if fixture.owner() == BETA { (BETA, GAMMA) } else { (GAMMA, BETA) };
        println!("{fault:?} at {step:?}, from {} to {}", NAMES[source], NAMES[target]);
        Case { setup, step, fault, source, target }.play(&mut fixture);
    }
    // The last fault has left nothing that prevents a migration.
    fixture.migrate((fixture.owner() + 1) % fixture.nodes.len());
    fixture.workload.check();
    fixture.await_single_copy();
    fixture.finish();
}

#[test]
fn the_guest_survives_a_few_faults() {
    let cases = [
        (Step::MidDisk, KillQemu(Target)),
        (Step::Sent, KillDaemon(Source)),
        (Step::Committed, KillDaemon(Target)),
        (Step::Received, Isolate(Target)),
    ];
    play(Setup::LocalDisk, cases);
}

mod soak {
    use super::*;
    use Step::{Committed, Launched, MidDisk, MidMemory, Offer, Received, Send, Sent};

    const KILLS: [Fault; 4] = [KillDaemon(Source), KillDaemon(Target), KillQemu(Source), KillQemu(Target)];
    const ISOLATIONS: [Fault; 2] = [Isolate(Source), Isolate(Target)];

    fn play_at_every_step(setup: Setup, faults: &[Fault]) {
        let steps = [Offer, Launched, Send, MidDisk, MidMemory, Sent, Received, Committed];
        let cases = steps.into_iter().flat_map(|step| faults.iter().map(move |fault| (step, *fault)));
        let is_possible = |case: &(Step, Fault)| match case {
            (Offer, KillQemu(Target)) | (Committed, Cancel) => false,
            (MidDisk, _) => setup == Setup::LocalDisk,
            _ => true,
        };
        play(setup, cases.filter(is_possible));
    }

    #[test]
    fn each_party_is_killed_at_every_step() {
        play_at_every_step(Setup::LocalDisk, &KILLS);
    }

    #[test]
    fn each_party_is_isolated_at_every_step() {
        play_at_every_step(Setup::LocalDisk, &ISOLATIONS);
    }

    #[test]
    fn the_link_is_cut_or_the_user_cancels_at_every_step() {
        play_at_every_step(Setup::LocalDisk, &[CutLink, Cancel]);
    }

    #[test]
    fn each_party_of_a_fenced_vm_is_killed_at_every_step() {
        play_at_every_step(Setup::Fenced, &KILLS);
    }

    #[test]
    fn each_party_of_a_fenced_vm_is_isolated_at_every_step() {
        play_at_every_step(Setup::Fenced, &ISOLATIONS);
    }
}
