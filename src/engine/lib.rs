//! The engine: the replicated state and its write path, behind a handle that the tree and the agent share.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod commit;
pub mod condition;
mod failure;
mod handle;
pub mod keyring;
pub mod local;
mod report;
#[cfg(test)]
#[path = "../../tests/support/skip.rs"]
mod skip;
pub mod storage;
mod wait;

pub use blixard_util::chunk_stream::ChunkReader;
pub use commit::change_watch::{ChangeWatch, EngineStopped};
pub use commit::metrics::CommitMetrics;
pub use commit::recovery::{OfflineState, replay_offline_log};
pub use commit::view::Events;
pub use failure::EngineFailure;
pub use handle::{Engine, EngineArchive, EngineOptions};
pub use local::{GuestAccess, LocalHost, LocalJobs, LocalNode, LocalVms, PortCheck};
pub use report::{SHOW_EXIT_DELAY, report, report_with_retry};
pub use storage::audit::{AuditLines, AuditView};
pub use storage::data_dir::{DataDir, lock_data_dir};
pub use storage::data_dir_error::DataDirError;
pub use storage::format_stamp::FormatStamp;
pub use storage::replica::{SupportedFormats, first_snapshot, snapshot_rules};
pub use wait::until;
