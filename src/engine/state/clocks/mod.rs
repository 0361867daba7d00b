//! What the cluster does when its time and the wall clocks disagree.
//!
//! A node holds back a large forward step of its wall clock for ten minutes. If it then accepts the step, the deadlines
//! that were set meanwhile move with it. After a large step back, the cluster's time is ahead and runs at half speed,
//! and schedules follow the [`WallClock`].

use crate::{NodeId, Nodes, State};
use blixard_util::clock::{FORWARD_STEP_MAX_MS, HybridTime};
use imbl::OrdMap;
use serde::{Deserialize, Serialize};

const DAY_MS: u64 = 86_400_000;
/// A single node appends an entry this often, so that a start does not mistake idle time for a step.
pub const IDLE_MS_MAX: u64 = DAY_MS;
/// That, and a long weekend without power.
const DOWNTIME_MS_MAX: u64 = IDLE_MS_MAX + 4 * DAY_MS;

/// Converts between the cluster's time and the wall time. They are equal from `catch_up_ms` on.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct WallClock {
    pub catch_up_ms: u64,
}

impl WallClock {
    /// From two simultaneous readings.
    pub fn behind(cluster_ms: u64, wall_ms: u64) -> WallClock {
        WallClock { catch_up_ms: cluster_ms.saturating_add(cluster_ms.saturating_sub(wall_ms)) }
    }

    pub fn wall_ms(self, cluster_ms: u64) -> u64 {
        cluster_ms.saturating_sub(self.catch_up_ms.saturating_sub(cluster_ms))
    }

    pub fn cluster_ms(self, wall_ms: u64) -> u64 {
        wall_ms + self.catch_up_ms.saturating_sub(wall_ms).div_ceil(2)
    }
}

/// The default is a node whose time follows its wall clock.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockReport {
    /// Since when it holds back a forward step.
    pub held_since_ms: Option<u64>,
    pub wall: WallClock,
}

/// A step that the cluster's time has taken after it was held back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Step {
    held_since_ms: u64,
    from_ms: u64,
    pub(crate) by_ms: u64,
}

impl Step {
    pub(crate) fn was_held_at(self, ms: u64) -> bool {
        self.held_since_ms < ms && ms <= self.from_ms
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Clocks {
    reports: OrdMap<NodeId, ClockReport>,
    /// That of a majority of the voters.
    wall: WallClock,
    /// It waits for the next entry that is not refused.
    step: Option<Step>,
}

impl Clocks {
    pub(crate) fn record(&mut self, nodes: &Nodes, node: NodeId, report: ClockReport) {
        if report == ClockReport::default() {
            self.reports.remove(&node);
        } else {
            self.reports.insert(node, report);
        }
        self.wall = nodes.median_of_voters(|voter| Some(self.report_of(voter).wall));
    }

    /// The step of the cluster's time that deadlines have yet to follow.
    pub(crate) fn take_step(&mut self) -> Option<Step> {
        self.step.take()
    }

    pub fn wall(&self) -> WallClock {
        self.wall
    }

    pub fn report_of(&self, node: NodeId) -> ClockReport {
        self.reports.get(&node).copied().unwrap_or_default()
    }

    pub(crate) fn time_advanced(&mut self, from: HybridTime, to: HybridTime) {
        let by_ms = to.millis().saturating_sub(from.millis());
        if by_ms > FORWARD_STEP_MAX_MS
            && let Some(held_since_ms) = self.reports.values().filter_map(|report| report.held_since_ms).min()
        {
            self.step = Some(Step { held_since_ms, from_ms: from.millis(), by_ms });
        }
    }
}

impl State {
    /// The time that schedules follow.
    pub fn wall_ms(&self) -> u64 {
        self.clocks.wall.wall_ms(self.now.millis())
    }

    /// How far beyond this state a starting node believes its clock at once. That must not delete a VM.
    pub fn plausible_downtime_ms(&self) -> u64 {
        let now_ms = self.now.millis();
        match self.vms.next_expiry(now_ms) {
            Some((due_ms, _)) => due_ms.saturating_sub(now_ms).clamp(FORWARD_STEP_MAX_MS, DOWNTIME_MS_MAX),
            None => DOWNTIME_MS_MAX,
        }
    }
}
