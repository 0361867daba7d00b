//! The engine: the replicated state and its write path, behind a handle that the tree and the agent share.

pub mod adapters;
pub mod agent;
mod commit;
mod failure;
mod handle;
pub mod host;
pub mod hypervisor;
pub mod keyring;
pub mod local;
pub mod log;
pub mod state;
pub mod storage;

pub use crate::util::chunk_stream::ChunkReader;
pub use commit::change_watch::ChangeWatch;
pub use commit::metrics::CommitMetrics;
pub use commit::recovery::{OfflineState, replay_offline_log};
pub use commit::view::Events;
pub use failure::EngineFailure;
pub use handle::{Engine, EngineArchive, EngineOptions};
pub use local::{GuestAccess, LocalHost, LocalJobs, LocalNode, LocalVms, PortCheck};
pub use storage::audit::AuditLines;
pub use storage::data_dir::{DataDir, lock_data_dir};
pub use storage::data_dir_error::DataDirError;
pub use storage::format_stamp::FormatStamp;
pub use storage::replica::{SupportedFormats, first_snapshot, snapshot_rules};
