//! `nodes/NAME/wait`: the end of a drain.

use crate::core::streams::{self, DELETED};
use crate::core::table::RequestContext;
use blixard_engine_state::{NodeId, NodeScheduleState};
use blixard_fs_tree::{Handle, OpenMode};
use blixard_text::Refusal;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

pub(super) fn open(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    let has_seen_drain = AtomicBool::new(false);
    streams::one_line(request, mode, move |state, id| {
        let Some(node) = state.nodes.get(NodeId(id)) else { return Some(DELETED.to_owned()) };
        if matches!(node.schedule, NodeScheduleState::Draining | NodeScheduleState::Leaving) {
            has_seen_drain.store(true, Ordering::Relaxed);
            return state.stall_of_drain(node).map(|_| "failed".to_owned());
        }
        let was_cancelled = node.schedule != NodeScheduleState::Drained && has_seen_drain.load(Ordering::Relaxed);
        Some(if was_cancelled { "failed".to_owned() } else { node.schedule.to_string() })
    })
}
