//! The `--raft` scenario: the real Raft log and the real engine on simulated disks and a simulated network. [`tofu`]
//! extends it to the `--tofu` scenario.

mod checked_log;
mod cluster;
mod daemon;
mod disk;
mod faults;
mod host;
mod messages;
mod oracle;
mod tofu;
mod transport;

use crate::driver::Scenario;
use crate::random::Random;
use crate::run::{self, Counts, Report};
use crate::world::{World, WorldConfig};
use cluster::{Cluster, WantedRole, raft_id};
use host::{Crash, Host};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tofu::Clients;

/// The time limit for each step of the recovery after the last fault. A leader waits 60 s for a snapshot install.
const SETTLE_TIMEOUT_MS: u64 = 90_000;
/// How long after a cut a command that was already sent may still commit.
const IN_FLIGHT_MS: u64 = 500;
/// The hosts that may join later.
const SPARES: usize = 2;
/// With OpenTofu clients, the chance of a calm period before each fault.
const CALM_PERCENT: u64 = 25;

type BoxError = Box<dyn std::error::Error>;

/// Runs a seed in this process. The run is deterministic only in a fresh process.
pub fn run(seed: u64, scenario: Scenario, printed: bool) -> Report {
    let with_tofu = scenario == Scenario::Tofu;
    // The cluster key must be on two nodes.
    let members = [3_usize, 3, 1, 3, 5, 2, 3][(seed % 7) as usize].max(if with_tofu { 2 } else { 1 });
    let world = World::with(
        seed,
        [members, 0, SPARES],
        printed,
        WorldConfig {
            memory_bytes: 0,
            is_large: false,
            resident_jobs: None,
            extends_leases: false,
            disables_user: false,
            has_updates: false,
            migration: None,
            recovery: None,
        },
    );
    let cluster = Arc::new(Cluster::new(&world, with_tofu));
    run::report_failures(&world, || Simulation::new(&cluster)?.simulate());
    let oracle = cluster.oracle();
    let faults = world.faults.load(Ordering::Relaxed);
    let mut counts = Counts { faults, entries: oracle.newest(), simulated_ms: world.now(), ..oracle.counts };
    if let Some(oracle) = cluster.tofu.as_ref().map(|tofu| tofu.oracle()) {
        (counts.locks, counts.states) = (oracle.lock_count(), oracle.state_count());
    }
    Report { hash: world.trace_hash(), counts, violations: world.violations() }
}

struct Simulation {
    cluster: Arc<Cluster>,
    world: Arc<World>,
    hosts: Vec<Host>,
    clients: Option<Clients>,
}

impl Simulation {
    fn new(cluster: &Arc<Cluster>) -> std::io::Result<Simulation> {
        let hosts: Result<_, _> = (0..cluster.world.nodes).map(|index| Host::new(cluster, index)).collect();
        let clients = cluster.tofu.as_ref().map(|tofu| Clients::start(cluster, tofu)).transpose()?;
        Ok(Simulation { cluster: cluster.clone(), world: cluster.world.clone(), hosts: hosts?, clients })
    }

    fn simulate(&mut self) -> Result<(), BoxError> {
        self.world.busy.store(true, Ordering::Relaxed);
        faults::heal(&self.cluster);
        self.run_with_faults()?;
        self.heal();
        let healed_ms = self.world.now();
        self.run_until("no progress after the last fault", |all| all.stalled_since(healed_ms, None))?;
        self.run_with_older_disk()?;
        self.run_with_partial_partition()?;
        // Every acknowledged record must also survive the loss of all page caches at one instant.
        self.world.busy.store(false, Ordering::Relaxed);
        self.hosts.iter_mut().try_for_each(|host| host.crash(Crash::PowerFailure, 0))?;
        self.run_until("no agreement after the final power failure", Simulation::disagreement)?;
        self.cluster.oracle().check_appends();
        if self.clients.is_some() {
            self.run_until("an archive stays unavailable", Simulation::unaudited)?;
        }
        Ok(())
    }

    fn run_with_faults(&mut self) -> Result<(), BoxError> {
        let mut random = Random::new(self.world.random().u64());
        let enabled = faults::choose(&self.cluster, &mut random);
        // Some hosts lose power while they create their log.
        for host in &mut self.hosts {
            if random.percent(30) {
                host.crash_after(random.below(40), Crash::PowerFailure, 0);
            }
        }
        let (mut ends, pause_max_ms) = (random.between(15_000, 30_000), random.between(500, 2_000));
        while self.world.now() < ends {
            // A run of OpenTofu takes many commits, so it needs calm periods. They prolong the scenario.
            if self.clients.is_some() && random.percent(CALM_PERCENT) {
                let calm_ms = random.between(2_000, 6_000);
                faults::heal(&self.cluster);
                self.run_for(calm_ms)?;
                ends += calm_ms / 2;
            }
            self.run_for(random.below(pause_max_ms))?;
            let fault = enabled[random.index(enabled.len())];
            faults::inject(&self.cluster, &mut self.hosts, fault, &mut random)?;
        }
        Ok(())
    }

    /// A voter returns with an older copy of its disk. A spare host stands for its rejoin under a new Raft id.
    fn run_with_older_disk(&mut self) -> Result<(), BoxError> {
        let voters = self.cluster.hosts_with(&[WantedRole::Voter]);
        let Some(&spare) = self.cluster.hosts_with(&[WantedRole::Spare]).first() else { return Ok(()) };
        let Some(leader) = voters.iter().copied().find(|host| self.hosts[*host].is_leader()) else { return Ok(()) };
        let Some(voter) = voters.iter().copied().find(|host| *host != leader).filter(|_| voters.len() >= 3) else {
            return Ok(());
        };
        let term = |all: &Simulation| all.hosts[leader].term();
        let (first_term, image) = (term(self), self.cluster.disks[voter].copy());
        let since_ms = self.world.now() + IN_FLIGHT_MS;
        self.run_until("no progress before a disk is put back", |all| all.stalled_since(since_ms, None))?;

        self.world.fault(format_args!("an older disk on node {}", voter + 1));
        self.hosts[voter].crash(Crash::Kill, 0)?;
        self.cluster.disks[voter].restore(&image);
        self.cluster.oracle().forget_promise(voter);
        // Another leader has seen none of the lost acknowledgements, and just sends the entries again.
        self.run_until("the leader accepts a log that has gone backwards", |all| {
            let is_settled = all.cluster.must_rejoin(voter) || term(all) != first_term;
            (!is_settled).then(|| format!("node {} keeps its Raft id", voter + 1))
        })?;
        if self.cluster.must_rejoin(voter) {
            self.cluster.set_role(voter, WantedRole::Removed);
            self.cluster.set_role(spare, WantedRole::Voter);
        }
        let since_ms = self.world.now();
        self.run_until("no progress after a disk was put back", |all| all.stalled_since(since_ms, None))
    }

    /// Puts a firewall before the leader, or cuts its link to one voter. Only a firewalled node may stop committing.
    fn run_with_partial_partition(&mut self) -> Result<(), BoxError> {
        let voters = self.cluster.hosts_with(&[WantedRole::Voter]);
        let leader = voters.iter().position(|host| self.hosts[*host].is_leader());
        let Some(leader) = leader.filter(|_| voters.len() >= 3) else { return Ok(()) };
        let firewalled = self.world.random().percent(50).then_some(voters[leader]);
        match firewalled {
            Some(_) => self.cluster.packets().network.firewalled = firewalled,
            None => self.cluster.packets().network.cut_both(voters[leader], voters[(leader + 1) % voters.len()]),
        }
        let since_ms = self.world.now() + IN_FLIGHT_MS;
        self.run_until("no progress in a partial partition", |all| all.stalled_since(since_ms, firewalled))?;
        faults::heal(&self.cluster);
        Ok(())
    }

    fn run_for(&mut self, ms: u64) -> Result<(), BoxError> {
        let until = self.world.now() + ms;
        while self.world.now() < until {
            self.advance()?;
        }
        Ok(())
    }

    /// Advances everything by a few milliseconds. Stops at the first violation: later ones are usually its
    /// consequences.
    fn advance(&mut self) -> Result<(), BoxError> {
        let dt_ms = self.world.random().between(1, 8);
        let now = self.world.now() + dt_ms;
        self.world.set_now(now);
        let mut order: Vec<usize> = (0..self.hosts.len()).collect();
        self.world.random().shuffle(&mut order);
        for index in order {
            let arrived: Vec<_> = std::iter::from_fn(|| self.cluster.packets().receive(now)).collect();
            arrived.into_iter().for_each(|packet| self.hosts[packet.to].deliver(packet));
            self.hosts[index].advance(dt_ms)?;
        }
        if let Some(clients) = &mut self.clients {
            clients.advance(dt_ms);
        }
        if self.world.violations().is_empty() && !run::has_panicked() { Ok(()) } else { Err(run::Aborted.into()) }
    }

    fn heal(&mut self) {
        self.world.trace(format_args!("fault injection ends"));
        faults::heal(&self.cluster);
        self.cluster.disks.iter().for_each(|disk| disk.halt_after(None));
        for host in &mut self.hosts {
            (host.starts_at, host.frozen_until) = (0, 0);
        }
    }

    /// Runs until `problem` finds none.
    fn run_until(&mut self, failure: &str, problem: impl Fn(&Simulation) -> Option<String>) -> Result<(), BoxError> {
        let deadline = self.world.now() + SETTLE_TIMEOUT_MS;
        while let Some(problem) = problem(self) {
            if self.world.now() > deadline {
                return Err(format!("{failure}: {problem}").into());
            }
            self.advance()?;
        }
        Ok(())
    }

    fn members(&self) -> Vec<usize> {
        self.cluster.hosts_with(&[WantedRole::Voter, WantedRole::Learner])
    }

    /// Describes a member that has not committed a command since this time, or lacks the wanted membership.
    fn stalled_since(&self, since_ms: u64, exempt: Option<usize>) -> Option<String> {
        self.members().into_iter().filter(|host| Some(*host) != exempt).find_map(|host| {
            let daemon = self.hosts[host].daemon();
            let Some(daemon) = daemon.filter(|daemon| daemon.last_commit_ms.load(Ordering::Relaxed) > since_ms) else {
                return Some(format!("node {} commits nothing", host + 1));
            };
            let members = daemon.log.get().and_then(|log| log.membership());
            let is_wanted = members.as_ref().is_some_and(|members| {
                let is_member = members.voters.union(&members.learners).any(|id| *id == raft_id(host));
                is_member && daemon::next_change(&self.cluster, members).is_none()
            });
            (!is_wanted).then(|| format!("node {} has the membership {members:?}", host + 1))
        })
    }

    /// Describes a member whose archive has not been checked against the whole log.
    fn unaudited(&self) -> Option<String> {
        let newest = self.cluster.oracle().newest();
        self.members().into_iter().find_map(|host| {
            let seq = self.hosts[host].daemon().map(|daemon| daemon.audited_seq.load(Ordering::Relaxed));
            (seq != Some(newest)).then(|| format!("node {} was checked at record {seq:?} of {newest}", host + 1))
        })
    }

    /// Describes a member that has not applied the whole log. The oracle compares the states.
    fn disagreement(&self) -> Option<String> {
        let oracle = self.cluster.oracle();
        let (newest, last_read) = (oracle.newest(), oracle.last_read());
        let behind = self.members().into_iter().find_map(|host| {
            let engine = self.hosts[host].daemon().and_then(|daemon| daemon.engine.get());
            let seq = engine.map(|engine| engine.state().seq());
            (seq != Some(newest)).then(|| format!("node {} is at record {seq:?} of {newest}", host + 1))
        });
        behind.or_else(|| (last_read < newest).then(|| format!("no node can read after record {last_read}")))
    }
}
