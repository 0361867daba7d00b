//! Typed views of the tree's objects. A node renders `status`, `list` and `json` from them, and a client reads them
//! back with `serde_json` or [`lines`](crate::lines).
//!
//! A field has the name of its key. Sizes are in bytes, and times are in RFC 3339. A key that the node leaves out gets
//! its default, an unknown key is skipped, and an unknown keyword becomes its enum's `Other`.
//!
//! Messages may come from a guest or another user, so escape them before they reach a terminal.

mod cluster;
mod declare;
mod health;
mod hook;
mod hostdev;
mod image;
mod job;
mod node;
mod operation;
mod plan;
mod pool;
mod recovery;
mod risk;
mod secret;
mod snapshot;
mod spec;
mod usage;
mod user;
mod vm;
mod volume;
mod workspace;

pub use cluster::{Clock, ClusterStatus, Me, Version};
pub use health::Health;
pub use hook::{Hook, HookState};
pub use hostdev::{Hostdev, NodeDevice};
pub use image::{Image, ImageState};
pub use job::{Adapter, Job, JobExit, JobInput, JobRoute, JobRow, JobState, Queue, QueueState};
pub use node::{Node, NodeLocal, NodeRole, NodeRow, NodeSpec, NodeState, Problem, Schedule};
pub use operation::{Operation, OperationKind, OperationState};
pub use plan::{Plan, PlanState};
pub use pool::Pool;
pub use recovery::{Recovery, RecoveryState};
pub use risk::Risk;
pub use secret::{KeyStatus, Secret, SecretState};
pub use snapshot::{Snapshot, SnapshotOrigin, SnapshotState, SnapshotVolumes};
pub use spec::{JobSpec, VmSpec};
pub use usage::UsageRow;
pub use user::{Resources, Role, User};
pub use vm::{
    Attachment, CloudInit, DesiredState, DeviceState, DiskWrite, FileSystem, Machine, MigrationPhase, Nic,
    ServiceState, Vm, VmHostdev, VmRow, VmState,
};
pub use volume::{Storage, Volume, VolumeState};
pub use workspace::{Workspace, WorkspaceState};
