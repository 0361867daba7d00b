//! Judges this host's wall clock against the cluster's time, and reports how they differ.

use blixard_engine::{Engine, report};
use blixard_engine_state::clocks::{ClockReport, IDLE_MS_MAX, WallClock};
use blixard_engine_state::{Command, NodeId};
use blixard_text::duration;
use blixard_util::clock::{ClockSkew, FORWARD_STEP_MAX_MS};

/// A smaller error of the reported wall time is not worth an entry.
const TOLERANCE_MS: u64 = 2_000;

pub(super) fn problem(engine: &Engine) -> Option<String> {
    let skew = engine.clock().skew().ok()?;
    if skew.held_since_ms.is_some() {
        return Some(format!(
            "this host's clock has jumped {} ahead, so nothing expires by it for ten minutes; correct it, or write \
             'accept-clock' to /ctl on that host",
            duration::print_rounded(skew.wall_ms.saturating_sub(skew.own_ms))
        ));
    }
    let behind_ms = engine.state().now().millis().saturating_sub(skew.wall_ms);
    if behind_ms <= FORWARD_STEP_MAX_MS {
        return None;
    }
    Some(format!(
        "this host's clock is {} behind the cluster's time; if the clock is right, that time runs at half speed until \
         they meet",
        duration::print_rounded(behind_ms)
    ))
}

pub(super) async fn report_changes(engine: &Engine, node: NodeId) {
    let Ok(skew) = engine.clock().skew() else { return };
    let state = engine.state();
    let reported = state.clocks.report_of(node);
    let current = next_report(reported, skew);
    let is_idle = state.nodes.iter().len() == 1 && skew.own_ms.saturating_sub(state.now().millis()) > IDLE_MS_MAX;
    if current == reported && !is_idle {
        return;
    }
    drop(state);
    if let Err(refusal) = report(engine, &[Command::NodeClock(current)]).await {
        blixard_util::warn!(%refusal, "cannot report this node's clock");
    }
}

fn next_report(reported: ClockReport, skew: ClockSkew) -> ClockReport {
    if skew.held_since_ms.is_some() {
        return ClockReport { held_since_ms: reported.held_since_ms.or(skew.held_since_ms), ..ClockReport::default() };
    }
    // Once schedules follow the wall clock, they do so until it has caught up.
    let behind_max_ms = if reported.wall == WallClock::default() { FORWARD_STEP_MAX_MS } else { TOLERANCE_MS };
    if skew.own_ms.saturating_sub(skew.wall_ms) <= behind_max_ms {
        return ClockReport::default();
    }
    let wall = WallClock::behind(skew.own_ms, skew.wall_ms);
    if wall.catch_up_ms.abs_diff(reported.wall.catch_up_ms) <= TOLERANCE_MS {
        return reported;
    }
    ClockReport { held_since_ms: None, wall }
}
