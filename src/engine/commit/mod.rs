//! The write path: a submitted entry is batched, appended to the log, applied and published to readers.

pub(super) mod appender;
pub(super) mod applier;
mod apply_times;
pub(super) mod change_watch;
pub(super) mod divergence;
mod group_commit;
pub(super) mod metrics;
pub(super) mod pending;
pub(super) mod quorum_loss;
pub(super) mod recovery;
mod replay_check;
pub(super) mod snapshots;
pub(super) mod speculative_apply;
pub(super) mod uncommitted_exits;
pub(super) mod view;
