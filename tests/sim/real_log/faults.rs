//! The faults and membership changes of a run on the real log.

use super::cluster::{Cluster, WantedRole};
use super::disk::LATENCY_MAX_MS;
use super::host::{Crash, Host};
use crate::random::Random;
use std::io;

#[derive(Debug, Clone, Copy)]
pub enum Fault {
    PowerFailure,
    /// All hosts lose power at about the same time.
    Blackout,
    /// The leader is killed, and the others lose power during the election.
    ElectionBlackout,
    Kill,
    CleanStop,
    Freeze,
    Partition,
    OneWayCut,
    Loss,
    Delay,
    SlowDisk,
    MembershipChange,
    /// A host is killed, and loses its archive.
    ArchiveLoss,
    Heal,
}

/// Chooses the faults of a run. A fault that is listed twice is twice as likely.
pub fn choose(cluster: &Cluster, random: &mut Random) -> Vec<Fault> {
    use Fault::*;
    let optional = [
        Blackout,
        ElectionBlackout,
        Kill,
        CleanStop,
        Freeze,
        Partition,
        OneWayCut,
        Loss,
        Delay,
        SlowDisk,
        MembershipChange,
        MembershipChange,
    ];
    let with_archive = cluster.tofu.iter().map(|_| ArchiveLoss);
    let chosen = optional.into_iter().chain(with_archive).filter(|_| random.percent(60));
    chosen.chain([PowerFailure, PowerFailure, PowerFailure, Heal, Heal, Heal]).collect()
}

/// Ends the faults of the network and the disks.
pub fn heal(cluster: &Cluster) {
    cluster.packets().network.heal();
    cluster.disks.iter().for_each(|disk| disk.set_latency_max(LATENCY_MAX_MS));
}

pub fn inject(cluster: &Cluster, hosts: &mut [Host], fault: Fault, random: &mut Random) -> io::Result<()> {
    let started = cluster.hosts_with(&[WantedRole::Voter, WantedRole::Learner, WantedRole::Removed]);
    let leader = hosts.iter().position(Host::is_leader);
    let prefers_leader = matches!(fault, Fault::ElectionBlackout) || random.percent(40);
    let target = leader.filter(|_| prefers_leader).unwrap_or(started[random.index(started.len())]);
    let downtime_ms = if random.percent(25) { random.below(5_000) } else { random.below(500) };
    cluster.world.fault(format_args!("{fault:?} on node {}", target + 1));
    match fault {
        Fault::PowerFailure => hosts[target].crash_after(random.below(30), Crash::PowerFailure, downtime_ms),
        Fault::Blackout => {
            for host in started {
                hosts[host].crash_after(random.below(8), Crash::PowerFailure, random.below(1_000));
            }
        }
        Fault::ElectionBlackout => {
            hosts[target].crash(Crash::Kill, downtime_ms)?;
            for host in started {
                hosts[host].crash_after(random.below(12), Crash::PowerFailure, random.below(100));
            }
        }
        Fault::Kill => hosts[target].crash_after(random.below(30), Crash::Kill, downtime_ms),
        Fault::CleanStop => hosts[target].daemon().into_iter().for_each(|daemon| daemon.stop.notify_one()),
        Fault::Freeze => hosts[target].frozen_until = cluster.world.now() + downtime_ms,
        Fault::Partition => {
            let (inside, outside): (Vec<_>, Vec<_>) =
                (0..hosts.len()).partition(|host| *host == target || random.percent(20));
            for one in inside {
                outside.iter().for_each(|other| cluster.packets().network.cut_both(one, *other));
            }
        }
        Fault::OneWayCut => cluster.packets().network.cut(target, started[random.index(started.len())]),
        Fault::Loss => cluster.packets().network.loss_percent = random.between(1, 20),
        Fault::Delay => cluster.packets().network.delay_max_ms = random.between(20, 300),
        Fault::SlowDisk => cluster.disks[target].set_latency_max(random.between(50, 800)),
        Fault::MembershipChange => change_role(cluster, random),
        Fault::ArchiveLoss => {
            hosts[target].crash(Crash::Kill, downtime_ms)?;
            erase_archive(cluster, target);
        }
        Fault::Heal => heal(cluster),
    }
    Ok(())
}

/// Erases an archive only if another voter's has all its records, as any repair needs.
fn erase_archive(cluster: &Cluster, host: usize) {
    let Some(tofu) = &cluster.tofu else { return };
    let position = |host: usize| tofu.archives[host].store().position().seq;
    let has_all =
        |other: &usize| *other != host && !tofu.archives[*other].is_lost() && position(*other) >= position(host);
    if !tofu.archives[host].is_lost()
        && position(host) > 0
        && cluster.hosts_with(&[WantedRole::Voter]).iter().any(has_all)
    {
        cluster.world.trace(format_args!("node {} loses its archive", host + 1));
        tofu.archives[host].erase();
    }
}

/// Adds, promotes, demotes or removes a member. The leader carries it out.
fn change_role(cluster: &Cluster, random: &mut Random) {
    let host = random.index(cluster.world.nodes);
    // A sole replica could not repair its archive.
    let voters_min = if cluster.tofu.is_some() { 2 } else { 1 };
    let role = match cluster.role(host) {
        WantedRole::Removed => return,
        WantedRole::Voter if cluster.hosts_with(&[WantedRole::Voter]).len() == voters_min => return,
        WantedRole::Spare if random.percent(30) => WantedRole::Learner,
        WantedRole::Spare => WantedRole::Voter,
        _ if random.percent(40) => WantedRole::Removed,
        WantedRole::Learner => WantedRole::Voter,
        WantedRole::Voter => WantedRole::Learner,
    };
    cluster.world.trace(format_args!("node {} should be {role:?}", host + 1));
    cluster.set_role(host, role);
}
