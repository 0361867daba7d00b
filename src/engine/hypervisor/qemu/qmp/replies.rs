//! The parts of QEMU's replies and events that the daemon reads.

use super::version::Version;
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;

#[derive(Debug, Deserialize)]
pub(crate) struct Response {
    pub(crate) id: u64,
    #[serde(default, rename = "return")]
    pub(crate) value: Value,
    pub(crate) error: Option<ErrorInfo>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct ErrorInfo {
    pub(crate) desc: String,
}

#[derive(Deserialize)]
#[serde(tag = "event", rename_all = "SCREAMING_SNAKE_CASE")]
pub(crate) enum Event {
    Shutdown { data: Cause },
    Reset { data: Cause },
    GuestPanicked,
    Stop,
    JobStatusChange,
    DeviceDeleted,
    VserportChange { data: PortChange },
    Migration,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Cause {
    pub(crate) guest: bool,
}

#[derive(Debug, Deserialize)]
pub(crate) struct PortChange {
    pub(crate) open: bool,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct ChardevInfo {
    pub(crate) label: String,
    pub(crate) frontend_open: bool,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Done {}

#[derive(Debug, Deserialize)]
pub(crate) struct Property {
    pub(crate) name: String,
}

#[derive(Debug, Deserialize)]
pub(crate) struct VersionInfo {
    pub(crate) qemu: Version,
}

#[derive(Debug, Deserialize)]
pub(crate) struct UuidInfo {
    #[serde(rename = "UUID")]
    pub(crate) uuid: String,
}

#[derive(Debug, Deserialize)]
pub(crate) struct MachineInfo {
    pub(crate) name: String,
    pub(crate) alias: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct CpuDefinition {
    pub(crate) name: String,
    pub(crate) migration_safe: Option<bool>,
    pub(crate) unavailable_features: Option<Vec<String>>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct CpuExpansion {
    pub(crate) model: CpuProperties,
}

#[derive(Debug, Deserialize)]
pub(crate) struct CpuProperties {
    pub(crate) props: BTreeMap<String, Value>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct StatusInfo {
    pub(crate) status: RunState,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum RunState {
    Running,
    Paused,
    IoError,
    /// The guest has not been loaded yet.
    Inmigrate,
    Prelaunch,
    Postmigrate,
    FinishMigrate,
    Shutdown,
    GuestPanicked,
    InternalError,
    Suspended,
    #[serde(other)]
    Other,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct BlockInfo {
    pub(crate) io_status: Option<IoStatus>,
    /// The id or the path of its device.
    #[serde(default)]
    pub(crate) qdev: String,
    /// None unless it is a CD-ROM drive.
    #[serde(rename = "tray_open")]
    pub(crate) tray_open: Option<bool>,
    pub(crate) inserted: Option<BlockNode>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum IoStatus {
    Nospace,
    #[serde(other)]
    Other,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub(crate) struct BlockStats {
    pub(crate) node_name: String,
    /// As in [`BlockInfo`].
    pub(crate) qdev: String,
    pub(crate) stats: Counters,
    pub(crate) backing: Option<Box<BlockStats>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Counters {
    pub(crate) rd_operations: u64,
    pub(crate) rd_bytes: u64,
    pub(crate) wr_operations: u64,
    pub(crate) wr_bytes: u64,
    pub(crate) failed_rd_operations: u64,
    pub(crate) failed_wr_operations: u64,
    pub(crate) failed_flush_operations: u64,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct BlockNode {
    pub(crate) node_name: String,
    pub(crate) image: ImageInfo,
    pub(crate) file: String,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct ImageInfo {
    pub(crate) virtual_size: u64,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct Job {
    pub(crate) id: String,
    pub(crate) status: JobStatus,
    pub(crate) current_progress: u64,
    pub(crate) total_progress: u64,
    pub(crate) error: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum JobStatus {
    /// A mirror has caught up, and follows the guest's writes.
    Ready,
    Pending,
    Concluded,
    #[serde(other)]
    Working,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub(crate) struct MigrationInfo {
    pub(crate) status: Option<MigrationStatus>,
    pub(crate) error_desc: Option<String>,
    pub(crate) ram: RamInfo,
    pub(crate) cpu_throttle_percentage: u8,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum MigrationStatus {
    #[serde(rename = "none")]
    Idle,
    Active,
    PreSwitchover,
    Completed,
    Failed,
    Cancelled,
    #[serde(other)]
    Other,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub(crate) struct RamInfo {
    pub(crate) transferred: u64,
    pub(crate) remaining: u64,
    pub(crate) dirty_sync_count: u64,
}
