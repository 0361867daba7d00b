//! The verbs and reports of VMs. Their order and serde names are part of the stored format, as for commands.

use crate::rules::{
    RULES_CALLS, RULES_DISK_IMAGES, RULES_MIGRATION, RULES_MONITORING, RULES_POSITIONAL, RULES_RISKS, RULES_SNAPSHOTS,
    RULES_SWEEPS, RULES_VOLUME_LIFECYCLE, RULES_VOLUMES,
};
use crate::vm::device::{DeviceChange, DeviceVerb};
use crate::{
    CloudInit, ConditionKind, DiskJob, DiskJobOutcome, DiskWrite, ENTRY_FORMAT_MIN, FoundSnapshot, FoundVolume,
    HealthState, MigrationReport, OperationId, Permission, SnapshotOrigin, SpecChanges, VirtualHardware,
};
use blixard_util::added;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;
use std::sync::Arc;

/// The ctl verbs of a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "a verb lives in a Command, which VmNew makes as large anyway")]
pub enum VmVerb {
    /// Sets the desired state to running.
    Start,
    /// Sets the desired state to stopped: a power-down request, then a kill after `grace_ms` (default: the VM's own
    /// grace period).
    Stop {
        grace_ms: Option<u64>,
    },
    /// Sets the desired state to stopped, with no grace period.
    Kill,
    /// Starts a new generation of a running VM.
    Restart,
    /// Sets the desired state to paused.
    Pause,
    /// Sets the desired state of a paused VM to running.
    Resume,
    /// Deletes the VM; rejected while it runs.
    Delete,
    /// Changes attributes. Those that need a restart take effect at the next start.
    Set {
        /// `name=`; an empty string removes the name.
        name: Option<String>,
        changes: SpecChanges,
    },
    /// Changes the VM's address; rejected while it runs. Since format 16.
    Address {
        /// Defaults to the VM's current pool.
        pool: Option<String>,
        /// Defaults to the lowest free address.
        ip: Option<IpAddr>,
    },
    /// Replaces the cloud-init user data.
    Userdata {
        /// The validated text; empty removes it.
        text: String,
    },
    /// Chooses a node for a disk that has none, before the disk is written.
    PlaceDisk,
    /// Takes a snapshot of the disk.
    Snapshot {
        /// Defaults to a prefix for the origin, and a number.
        name: Option<String>,
        origin: SnapshotOrigin,
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        note: Option<String>,
    },
    /// Gives the disk the contents of a snapshot. A VM that runs is killed and started again.
    Revert {
        name: String,
        /// A container's VM also gets the image that the snapshot was taken with.
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        with_image: bool,
    },
    /// Merges a snapshot away.
    RemoveSnapshot {
        name: String,
    },
    /// Creates a stopped VM whose disk is a copy of a snapshot.
    Clone {
        snapshot: String,
        /// The name of the new VM.
        name: Option<String>,
        /// The clone of a container gets the image that the snapshot was taken with.
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        with_image: bool,
    },
    /// Moves the VM to another node.
    Migrate {
        /// Defaults to the scheduler's choice.
        node: Option<String>,
        /// The limit in bytes per second.
        bandwidth: Option<u64>,
    },
    MigrateCancel,
    /// Gives up a missing volume, so that the next start creates an empty one.
    BlankDisk,
    /// Like [`VmVerb::Clone`], from a temporary snapshot that is taken now.
    CloneCurrent {
        name: Option<String>,
    },
    Device(DeviceVerb),
    /// Moves its first disk, or one of its volumes, to another storage.
    Move {
        storage: String,
        volume: Option<String>,
    },
    /// Saves the memory of a running VM, and ends its process. The next start continues there.
    Suspend,
    /// Takes a snapshot of the disks and the memory.
    SnapshotMemory {
        name: Option<String>,
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        note: Option<String>,
    },
    /// Creates a running VM from such a snapshot.
    Fork {
        snapshot: String,
        name: Option<String>,
        changes: Box<SpecChanges>,
    },
    /// Deletes its attached volumes too.
    DeleteWithVolumes,
    /// Like [`VmVerb::Stop`], but a sleeping guest is woken in order to shut down.
    ShutDown {
        grace_ms: Option<u64>,
    },
    /// Stops the VM if necessary, and then deletes it.
    ForceDelete {
        with_volumes: bool,
    },
    /// Restarts a container's VM with another image, after a snapshot, and waits for its checks.
    Update {
        /// Defaults to the newest version of its image.
        image: Option<String>,
        /// Go back to that snapshot if the new version fails.
        rollback: bool,
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        options: UpdateOptions,
    },
    /// Returns a stopped VM to its kept disks, and keeps those that it has.
    UndoRecovery {
        /// One of the kept volumes. Defaults to those of its last recovery.
        kept: Option<String>,
    },
    /// Saves the state of a container's VM, and returns it to the version before its last update, with that data.
    Rollback,
    /// From its next boot on, a container's entry point waits for a share at this path of the guest.
    AwaitShare {
        path: String,
    },
    /// Ends that wait, now or at the next boot.
    ForgetShare {
        path: String,
    },
}

/// The attributes of `update` that older rules lack.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpdateOptions {
    /// Pending settings are a new version, even with the same image.
    pub takes_settings: bool,
    /// The VM may have `protect=yes`.
    pub permits_protected: bool,
    /// The VMs of its `after=` that get a snapshot before the new version starts.
    pub snapshots_of: Vec<String>,
}

impl VmVerb {
    pub(crate) fn permission(&self) -> Permission {
        match self {
            VmVerb::Start | VmVerb::Restart | VmVerb::Pause | VmVerb::Resume | VmVerb::Suspend => Permission::Use,
            VmVerb::Stop { .. } | VmVerb::ShutDown { .. } | VmVerb::Kill => Permission::Use,
            VmVerb::AwaitShare { .. } | VmVerb::ForgetShare { .. } => Permission::Use,
            VmVerb::Snapshot { origin: SnapshotOrigin::User, .. } | VmVerb::SnapshotMemory { .. } => Permission::Use,
            // A snapshot of another origin could rotate older ones away.
            VmVerb::Snapshot { .. } => Permission::Control,
            VmVerb::Delete | VmVerb::DeleteWithVolumes | VmVerb::ForceDelete { .. } => Permission::Control,
            VmVerb::Set { .. } | VmVerb::Address { .. } => Permission::Control,
            VmVerb::Userdata { .. } | VmVerb::Device(_) => Permission::Control,
            VmVerb::Revert { .. } | VmVerb::RemoveSnapshot { .. } => Permission::Control,
            VmVerb::Clone { .. } | VmVerb::CloneCurrent { .. } | VmVerb::Fork { .. } => Permission::Control,
            VmVerb::Migrate { .. } | VmVerb::MigrateCancel | VmVerb::Move { .. } => Permission::Control,
            VmVerb::PlaceDisk | VmVerb::BlankDisk | VmVerb::UndoRecovery { .. } => Permission::Control,
            VmVerb::Update { .. } | VmVerb::Rollback => Permission::Control,
        }
    }

    pub(super) fn since(&self) -> u8 {
        match self {
            VmVerb::Start
            | VmVerb::Stop { .. }
            | VmVerb::Kill
            | VmVerb::Restart
            | VmVerb::Pause
            | VmVerb::Resume
            | VmVerb::Delete => ENTRY_FORMAT_MIN,
            VmVerb::Update { options, .. } if *options != UpdateOptions::default() => RULES_RISKS,
            VmVerb::Snapshot { note: Some(_), .. } | VmVerb::SnapshotMemory { note: Some(_), .. } => RULES_RISKS,
            VmVerb::Update { .. } | VmVerb::Snapshot { origin: SnapshotOrigin::Update, .. } => RULES_SWEEPS,
            VmVerb::Rollback | VmVerb::Snapshot { origin: SnapshotOrigin::Revert | SnapshotOrigin::Rollback, .. } => {
                RULES_RISKS
            }
            VmVerb::AwaitShare { .. } | VmVerb::ForgetShare { .. } => RULES_RISKS,
            VmVerb::UndoRecovery { .. } => RULES_SWEEPS,
            VmVerb::DeleteWithVolumes => RULES_VOLUME_LIFECYCLE,
            VmVerb::ShutDown { .. } | VmVerb::ForceDelete { .. } | VmVerb::Revert { with_image: true, .. } => {
                RULES_CALLS
            }
            VmVerb::Clone { with_image: true, .. } => RULES_SWEEPS,
            VmVerb::Set { changes, .. } => changes.since(),
            VmVerb::Migrate { .. } | VmVerb::MigrateCancel => RULES_MIGRATION,
            VmVerb::Device(
                DeviceVerb::Attach { .. }
                | DeviceVerb::Detach { .. }
                | DeviceVerb::AddNic(_)
                | DeviceVerb::RemoveNic { .. }
                | DeviceVerb::SetNic { .. }
                | DeviceVerb::Eject { .. }
                | DeviceVerb::Insert { .. },
            ) => RULES_VOLUMES,
            VmVerb::Move { .. } | VmVerb::BlankDisk | VmVerb::CloneCurrent { .. } => RULES_VOLUMES,
            VmVerb::Suspend | VmVerb::SnapshotMemory { .. } => RULES_VOLUMES,
            VmVerb::Fork { changes, .. } => changes.since().max(RULES_VOLUMES),
            VmVerb::Address { .. } => RULES_POSITIONAL,
            VmVerb::Userdata { .. } | VmVerb::PlaceDisk => RULES_DISK_IMAGES,
            VmVerb::Snapshot { .. } | VmVerb::Revert { .. } | VmVerb::RemoveSnapshot { .. } | VmVerb::Clone { .. } => {
                RULES_SNAPSHOTS
            }
        }
    }
}

/// An agent's report about one generation of a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum VmReport {
    /// The process is running and its control socket responds.
    Started {
        /// For display only.
        pid: u32,
    },
    /// The guest has responded.
    GuestReady,
    /// The vCPUs are paused.
    Paused,
    /// The vCPUs are running again.
    Resumed,
    /// The VM failed to start or crashed. Its resources have been released, or are listed in the node's status.
    Failed {
        /// The cause and the remedy.
        #[serde(rename = "sentence")]
        message: String,
        /// False if retrying cannot help until the user changes something.
        may_retry: bool,
    },
    /// The guest powered itself off.
    PoweredOff,
    /// The agent stopped the VM.
    Ended,
    /// The agent's retry timer has expired.
    RetryDue,
    /// All resources of a VM in `deleting` have been removed from the node.
    Removed,
    /// A problem that is shown in `error` and `events` but does not change the VM's state.
    Trouble {
        /// Empty if the problem has cleared.
        #[serde(rename = "sentence")]
        message: String,
    },
    /// The VM was killed by its fence because the node could not renew its lease.
    Fenced,
    /// The guest, which had been ready, has reset itself and is rebooting.
    GuestReset,
    /// The disk cannot yet be copied from the node that has it.
    DiskLate {
        /// The number of the disk copy being created.
        copy: u64,
        #[serde(rename = "why")]
        reason: String,
    },
    /// The disk has been copied completely from another node.
    DiskHere {
        /// The number of the disk copy.
        copy: u64,
    },
    /// The guest reported how far cloud-init got.
    CloudInit(CloudInit),
    /// The root disk of the running VM has grown.
    DiskGrown {
        /// The new size.
        bytes: u64,
    },
    /// A write to the disk has started or ended. It comes from the node that has the disk, for any generation.
    DiskWrite(DiskWrite),
    /// The VM's checks have led to another state.
    Health {
        state: HealthState,
        /// The failed check, or why the checks cannot be made.
        reason: String,
    },
    /// The VM is unhealthy, and its restart is due.
    RestartUnhealthy,
    /// A disk job has ended. It holds for any generation.
    DiskJob {
        job: DiskJob,
        outcome: DiskJobOutcome,
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        operation: Option<OperationId>,
    },
    /// The timer for a scheduled snapshot has expired.
    SnapshotDue {
        /// The deadline that the timer was set to. The report has no effect if the VM has another one by now.
        due_ms: u64,
    },
    /// The process has other virtual hardware than the state records.
    Hardware(Arc<VirtualHardware>),
    /// It comes from the source or the target of the migration with this id.
    Migration { id: u64, report: MigrationReport },
    /// The node with the volume asks to take an operation's first step that cannot be undone. ESTALE forbids it.
    Irreversible { operation: OperationId },
    /// Any node's answer in the search for a missing volume. It holds for any generation.
    VolumeSearched { round: u64, found: Option<FoundVolume> },
    /// A start has found that the volume's files are gone.
    VolumeMissing { reason: String },
    /// The volume has other snapshots than the state records. It has no effect during an operation.
    SnapshotsFound { snapshots: Vec<FoundSnapshot> },
    /// The guest has got the keys of this round of `set ssh-key=`, unless there is an error.
    SshKeys { round: u32, error: String },
    /// A change to the devices of the running VM has been made, unless there is an error.
    Device { change: DeviceChange, error: Option<String> },
    /// It holds for any generation.
    StorageMove { copy: u64, report: crate::MoveReport },
    /// Any node's timer for `expires=` or for an update has fired. It only advances the cluster's time.
    ExpiryDue,
    /// The entry point of a container has started or failed.
    Service(crate::vm::ServiceStatus),
    /// It has had no use for as long as `idle=` says.
    Idle,
    /// Any node has a client for the sleeping VM. It holds for any generation.
    Wake,
    /// An attempt to grow the root disk has failed while a caller waits. The VM's error has the reason.
    GrowFailed { bytes: u64 },
    /// The guest has measured its file systems.
    FileSystems(Vec<crate::vm::file_systems::FileSystem>),
    /// Another use now keeps a VM with `idle=` awake.
    KeptAwake { by: String },
    /// qemu-guest-agent has responded, and Blixard's own agent has not.
    QemuGaReady,
    /// qemu-guest-agent has reported other addresses.
    GuestAddresses(Vec<IpAddr>),
    /// Replaces the list of the USB devices that the running guest lacks.
    HostdevProblems(Vec<crate::hostdev::HostdevProblem>),
    /// Like `Trouble`, for a transient problem that the node will clear.
    Condition { kind: ConditionKind, message: String },
    /// The process that a restart replaces has exited.
    EarlierProcessExited,
    /// The directories in which a container's service has written files that are on no volume. It replaces the list.
    UnmountedData(Vec<String>),
    /// A check has failed while the VM's health is still unknown, as during `check-grace=`.
    EarlyCheckFailure { reason: String },
    /// The guest no longer waits for this share: at the node's request, or `by_itself` after a command in the guest.
    ShareForgotten { path: String, by_itself: bool },
}

impl VmReport {
    pub(super) fn since(&self) -> u8 {
        match self {
            VmReport::Started { .. }
            | VmReport::GuestReady
            | VmReport::Paused
            | VmReport::Resumed
            | VmReport::Failed { .. }
            | VmReport::PoweredOff
            | VmReport::Ended
            | VmReport::RetryDue
            | VmReport::Removed
            | VmReport::Trouble { .. }
            | VmReport::Fenced
            | VmReport::GuestReset
            | VmReport::DiskLate { .. }
            | VmReport::DiskHere { .. } => ENTRY_FORMAT_MIN,
            VmReport::CloudInit(report) if !report.warnings.is_empty() => RULES_VOLUMES,
            VmReport::CloudInit(_) | VmReport::DiskGrown { .. } | VmReport::DiskWrite(_) => RULES_DISK_IMAGES,
            VmReport::FileSystems(_)
            | VmReport::KeptAwake { .. }
            | VmReport::HostdevProblems(_)
            | VmReport::QemuGaReady
            | VmReport::GuestAddresses(_)
            | VmReport::GrowFailed { .. }
            | VmReport::StorageMove { report: crate::MoveReport::Paused(_), .. } => RULES_CALLS,
            VmReport::UnmountedData(_) | VmReport::EarlyCheckFailure { .. } => RULES_RISKS,
            VmReport::ShareForgotten { .. } => RULES_RISKS,
            VmReport::Service(crate::vm::ServiceStatus::AwaitingShare(_)) => RULES_SWEEPS,
            VmReport::Service(_) | VmReport::Idle | VmReport::Wake => RULES_VOLUME_LIFECYCLE,
            VmReport::DiskJob { outcome: DiskJobOutcome::Saved { memory: Ok(file), .. }, .. }
                if file.xxh3.is_some() =>
            {
                RULES_VOLUME_LIFECYCLE
            }
            VmReport::Health { .. } | VmReport::RestartUnhealthy => RULES_MONITORING,
            VmReport::DiskJob { operation: Some(_), .. }
            | VmReport::Irreversible { .. }
            | VmReport::VolumeSearched { .. }
            | VmReport::VolumeMissing { .. }
            | VmReport::Device { .. }
            | VmReport::StorageMove { .. }
            | VmReport::ExpiryDue
            | VmReport::SshKeys { .. }
            | VmReport::SnapshotsFound { .. } => RULES_VOLUMES,
            VmReport::DiskJob { .. } | VmReport::SnapshotDue { .. } => RULES_SNAPSHOTS,
            VmReport::Hardware(hardware) if hardware.cpu_features.is_known() => RULES_VOLUMES,
            VmReport::Hardware(_) | VmReport::Migration { .. } => RULES_MIGRATION,
            VmReport::Condition { .. } | VmReport::EarlierProcessExited => RULES_SWEEPS,
        }
    }
}
