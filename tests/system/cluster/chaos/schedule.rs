//! The fault schedule. It depends only on the seed, never on the cluster's state or on timing.

use super::testbed::{NODES, VMS};
use crate::cluster::lab::NAMES;
use crate::support::random::Random;
use std::fmt;
use std::time::Duration;

/// Longer than the testbed's lease and than the timeouts of a write and of QMP.
const LONG_FAULT: Duration = Duration::from_secs(12);
const VERBS: [Option<&str>; 6] = [None, None, Some("restart"), Some("pause"), Some("stop"), Some("kill")];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    KillDaemon,
    FreezeDaemon,
    KillQemu,
    FreezeQemu,
    QmpGarbage,
    FullDisk,
    NoDescriptors,
    DeleteTap,
    FlushFirewall,
    Partition,
    OneWayPartition,
    LeaderLink,
    LeaderFirewall,
}

impl Fault {
    pub const ALL: [Fault; 13] = [
        Fault::KillDaemon,
        Fault::FreezeDaemon,
        Fault::KillQemu,
        Fault::FreezeQemu,
        Fault::QmpGarbage,
        Fault::FullDisk,
        Fault::NoDescriptors,
        Fault::DeleteTap,
        Fault::FlushFirewall,
        Fault::Partition,
        Fault::OneWayPartition,
        Fault::LeaderLink,
        Fault::LeaderFirewall,
    ];

    fn name(self) -> &'static str {
        match self {
            Fault::KillDaemon => "kill-daemon",
            Fault::FreezeDaemon => "freeze-daemon",
            Fault::KillQemu => "kill-qemu",
            Fault::FreezeQemu => "freeze-qemu",
            Fault::QmpGarbage => "qmp-garbage",
            Fault::FullDisk => "full-disk",
            Fault::NoDescriptors => "emfile",
            Fault::DeleteTap => "delete-tap",
            Fault::FlushFirewall => "flush-nftables",
            Fault::Partition => "partition",
            Fault::OneWayPartition => "one-way-partition",
            Fault::LeaderLink => "leader-link",
            Fault::LeaderFirewall => "leader-firewall",
        }
    }

    pub fn named(name: &str) -> Fault {
        let found = Fault::ALL.into_iter().find(|fault| fault.name() == name);
        found.unwrap_or_else(|| panic!("unknown fault '{name}': choose from {}", Fault::ALL.map(Fault::name).join(",")))
    }

    fn hits_vm(self) -> bool {
        matches!(self, Fault::KillQemu | Fault::FreezeQemu | Fault::QmpGarbage | Fault::DeleteTap)
    }

    /// Whether it lasts until it is healed. The others are single events, which the node must repair.
    fn lasts(self) -> bool {
        !matches!(self, Fault::KillQemu | Fault::QmpGarbage | Fault::DeleteTap | Fault::FlushFirewall)
    }
}

/// One fault, and the changes to VMs that are requested while it lasts.
#[derive(Debug, Clone, Copy)]
pub struct Round {
    pub fault: Fault,
    /// The node that a fault of a host hits. A new VM is started there.
    pub node: usize,
    /// The VM that a fault of a VM hits. It receives `verb`.
    pub vm: &'static str,
    pub verb: Option<&'static str>,
    pub duration: Duration,
    /// Seeds the garbage.
    pub noise: u64,
}

impl fmt::Display for Round {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let victim = if self.fault.hits_vm() { self.vm } else { NAMES[self.node] };
        write!(f, "{} {victim}, {} ms; new VM on {}", self.fault.name(), self.duration.as_millis(), NAMES[self.node])?;
        self.verb.map_or(Ok(()), |verb| write!(f, "; {verb} {}", self.vm))
    }
}

/// Endless rounds. The faults are drawn without replacement, so that a short run has each of them.
pub fn rounds(seed: u64, faults: Vec<Fault>) -> impl Iterator<Item = Round> {
    let (mut random, mut remaining) = (Random(seed), Vec::new());
    std::iter::repeat_with(move || {
        if remaining.is_empty() {
            remaining.clone_from(&faults);
        }
        let fault = remaining.swap_remove(random.index(remaining.len()));
        let node = random.index(NODES);
        // Half of the time, choose the VM that is pinned to that node.
        let vm = VMS[if random.below(2) == 0 { node } else { random.index(VMS.len()) }];
        let is_long = fault.lasts() && random.below(3) == 0;
        let duration = if is_long { LONG_FAULT } else { Duration::from_millis(200 + random.below(2_800)) };
        // A paused VM gets a new tap only after it is resumed.
        let verb = VERBS[random.index(VERBS.len())].filter(|verb| (fault, *verb) != (Fault::DeleteTap, "pause"));
        Round { fault, node, vm, verb, duration, noise: random.u64() }
    })
}
