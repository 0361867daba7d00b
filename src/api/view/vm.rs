//! Virtual machines.

use super::declare::{is_default, keywords};
use super::health::Health;
use super::recovery::RecoveryState;
use super::snapshot::Snapshot;
use super::spec::VmSpec;
use blixard_text::backup_order::Lineage;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;

/// `vms/ID/json`. An anonymous reader of a private cluster gets only `id`, `name` and `state`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Vm {
    // In alphabetical order, as are the structs inside: the file has sorted keys, and sorting them would be slow.
    /// The directories of the guest at which it expects a share with `--keep`.
    #[serde(skip_serializing_if = "is_default")]
    pub awaited_shares: Vec<String>,
    /// Why its last backup failed.
    #[serde(skip_serializing_if = "is_default")]
    pub backup_error: Option<String>,
    /// When it last changed.
    pub changed: String,
    /// The paths of the VMs and jobs that its guest created.
    #[serde(skip_serializing_if = "is_default")]
    pub children: Vec<String>,
    /// The progress of cloud-init in its guest.
    pub cloud_init: Option<CloudInit>,
    /// Only in the VM's own file, and only for those who may enter the guest.
    #[serde(skip_serializing_if = "is_default")]
    pub cloud_init_errors: Option<String>,
    /// As visible as `cloud_init_errors`.
    #[serde(skip_serializing_if = "is_default")]
    pub cloud_init_warnings: Option<String>,
    /// It runs a container image.
    #[serde(skip_serializing_if = "is_default")]
    pub container: bool,
    /// The model that the guest has, or else the one that is set for its next start.
    #[serde(skip_serializing_if = "is_default")]
    pub cpu_model: Option<String>,
    /// When it was created.
    pub created: String,
    /// What it was last told to do.
    pub desired: DesiredState,
    /// Why the last change of a device failed, whoever asked for it.
    #[serde(skip_serializing_if = "is_default")]
    pub device_error: Option<String>,
    /// What its devices or volumes are waiting for.
    #[serde(skip_serializing_if = "is_default")]
    pub devices: Option<String>,
    /// The source node of a disk move in progress.
    pub disk_from: Option<String>,
    /// A description of the snapshot, revert or copy in progress.
    #[serde(skip_serializing_if = "is_default")]
    pub disk_job: Option<String>,
    /// Why the last snapshot, revert or copy failed, whoever asked for it.
    #[serde(skip_serializing_if = "is_default")]
    pub disk_job_error: Option<String>,
    /// No node has its first disk.
    #[serde(skip_serializing_if = "is_default")]
    pub disk_missing: bool,
    /// Why the copy of its disk makes no progress.
    pub disk_trouble: Option<String>,
    /// The state of the last write to its `disk` file.
    pub disk_write: Option<DiskWrite>,
    /// Why the last write to its `disk` file failed.
    pub disk_write_error: Option<String>,
    /// The protocol of its screen.
    #[serde(skip_serializing_if = "is_default")]
    pub display: Option<String>,
    /// Its last failure.
    pub error: Option<String>,
    /// When it is deleted.
    #[serde(skip_serializing_if = "is_default")]
    pub expires: Option<String>,
    /// Its failures in a row.
    pub failures: u32,
    /// Its memory is being saved because it is idle.
    pub falling_asleep: bool,
    /// The writable file systems on its guest's disks, to within one percent.
    #[serde(skip_serializing_if = "is_default")]
    pub file_systems: Vec<FileSystem>,
    /// The image that it was created from, if `image=` has changed.
    #[serde(skip_serializing_if = "is_default")]
    pub first_image: Option<String>,
    /// Increases with each start.
    pub generation: u64,
    /// The VM generation ID that its firmware reports. It changes at a revert or a restore.
    #[serde(skip_serializing_if = "is_default")]
    pub generation_id: Option<String>,
    /// The addresses of its NICs according to qemu-guest-agent.
    #[serde(skip_serializing_if = "is_default")]
    pub guest_addresses: Vec<IpAddr>,
    /// `qemu-ga` if that has answered in place of Blixard's own agent.
    #[serde(skip_serializing_if = "is_default")]
    pub guest_agent: Option<String>,
    /// Its guest agent has answered.
    pub guest_ready: bool,
    /// The result of its checks, if it has any.
    pub health: Option<Health>,
    /// The USB and PCI devices that it has been given.
    #[serde(skip_serializing_if = "is_default")]
    pub hostdevs: Vec<VmHostdev>,
    /// Its number, which is never reused.
    pub id: u64,
    /// Tells it from other VMs that have had its name or number.
    #[serde(skip_serializing_if = "is_default")]
    pub identity: Option<String>,
    /// The hash of the image that it runs.
    pub image_sha256: Option<String>,
    /// Its instance ID for cloud-init.
    #[serde(skip_serializing_if = "is_default")]
    pub instance_id: Option<String>,
    /// The address of its first NIC.
    pub ip: Option<IpAddr>,
    /// The current or last use of a running VM with `idle=`. As visible as `cloud_init_errors`.
    #[serde(skip_serializing_if = "is_default")]
    pub kept_awake_by: Option<String>,
    /// The volumes that have the disks which it had before a recovery. Only in the VM's own file.
    #[serde(skip_serializing_if = "is_default")]
    pub kept_volumes: Vec<String>,
    /// A time or `never`, if a backup has been tried.
    #[serde(skip_serializing_if = "is_default")]
    pub last_backup: Option<String>,
    /// Which backups are its own past, after a recovery or a restore.
    #[serde(skip_serializing_if = "is_default")]
    pub lineage: Lineage,
    /// The MAC address of its first NIC.
    pub mac: String,
    /// What it runs with, while it is active.
    pub machine: Option<Machine>,
    /// QEMU's machine type.
    #[serde(skip_serializing_if = "is_default")]
    pub machine_type: Option<String>,
    /// The phase of its live migration.
    #[serde(skip_serializing_if = "is_default")]
    pub migration: Option<MigrationPhase>,
    /// Why its last migration failed.
    #[serde(skip_serializing_if = "is_default")]
    pub migration_error: Option<String>,
    /// The bytes that its migration has left to send.
    #[serde(skip_serializing_if = "is_default")]
    pub migration_remaining: Option<u64>,
    /// The bytes that its migration has sent.
    #[serde(skip_serializing_if = "is_default")]
    pub migration_sent: Option<u64>,
    /// By how many percent its migration slows the guest down.
    #[serde(skip_serializing_if = "is_default")]
    pub migration_throttle: Option<u32>,
    /// The target node of its migration.
    #[serde(skip_serializing_if = "is_default")]
    pub migration_to: Option<String>,
    /// The node that has reserved room for it.
    pub moving_to: Option<String>,
    /// Its unique name.
    pub name: Option<String>,
    /// The image that has replaced its `image=`.
    #[serde(skip_serializing_if = "is_default")]
    pub newer_image: Option<String>,
    /// The hash of the image that `set image=` has chosen.
    #[serde(skip_serializing_if = "is_default")]
    pub next_image_sha256: Option<String>,
    /// When the next scheduled snapshot is due.
    #[serde(skip_serializing_if = "is_default")]
    pub next_snapshot: Option<String>,
    /// The attributes that wait for a restart, in the syntax of `set`.
    #[serde(skip_serializing_if = "is_default")]
    pub next_start: Option<String>,
    /// Its NICs other than the first.
    #[serde(skip_serializing_if = "is_default")]
    pub nics: Vec<Nic>,
    /// The node that it is placed on.
    pub node: Option<String>,
    /// The lease of its node has expired.
    #[serde(skip_serializing_if = "is_default")]
    pub node_lost: bool,
    /// Its running operations.
    #[serde(skip_serializing_if = "is_default")]
    pub operations: Vec<u64>,
    /// The user who owns it.
    pub owner: String,
    /// The path of the VM or job whose guest created it.
    #[serde(skip_serializing_if = "is_default")]
    pub parent: Option<String>,
    /// The process of its hypervisor.
    pub pid: Option<u32>,
    /// The last container image, other than its `image=`, with which it ran well.
    #[serde(skip_serializing_if = "is_default")]
    pub previous_image: Option<String>,
    /// When its last recovery ended.
    #[serde(skip_serializing_if = "is_default")]
    pub recovered: Option<String>,
    /// How far its recovery from a lost node is.
    #[serde(skip_serializing_if = "is_default")]
    pub recovery: Option<RecoveryState>,
    /// The backup that its recovery uses or has used.
    #[serde(skip_serializing_if = "is_default")]
    pub recovery_backup: Option<String>,
    /// That backup's age when the recovery ended, such as `5m`.
    #[serde(skip_serializing_if = "is_default")]
    pub recovery_backup_age: Option<String>,
    /// The time of that backup's data.
    #[serde(skip_serializing_if = "is_default")]
    pub recovery_backup_time: Option<String>,
    /// When `ha=restore` acts.
    #[serde(skip_serializing_if = "is_default")]
    pub recovery_due: Option<String>,
    /// Why its recovery has failed, or makes no progress.
    #[serde(skip_serializing_if = "is_default")]
    pub recovery_error: Option<String>,
    /// The lost node.
    #[serde(skip_serializing_if = "is_default")]
    pub recovery_from: Option<String>,
    /// The plan that has `recovery_backup`.
    #[serde(skip_serializing_if = "is_default")]
    pub recovery_plan: Option<String>,
    /// The time of the data in its newest backup on another node. Only in the VM's own file.
    #[serde(skip_serializing_if = "is_default")]
    pub recovery_point: Option<String>,
    /// Those of `kept_volumes` that are from its last recovery. Only in the VM's own file.
    #[serde(skip_serializing_if = "is_default")]
    pub recovery_kept: Vec<String>,
    /// The newer backups and the plans that its recovery could not use, each with the reason.
    #[serde(skip_serializing_if = "is_default")]
    pub recovery_skipped: Vec<String>,
    /// When it is started again after a failure.
    pub retry: Option<String>,
    /// The snapshot that `rollback` would return to.
    #[serde(skip_serializing_if = "is_default")]
    pub rollback_to: Option<String>,
    /// The size of the memory that its next start loads.
    #[serde(skip_serializing_if = "is_default")]
    pub saved_memory: Option<u64>,
    /// The state of a container's command.
    #[serde(skip_serializing_if = "is_default")]
    pub service: Option<ServiceState>,
    /// The set of specs that manages it.
    #[serde(skip_serializing_if = "is_default")]
    pub set: Option<String>,
    /// Its snapshots, oldest first.
    #[serde(skip_serializing_if = "is_default")]
    pub snapshots: Vec<Snapshot>,
    /// Its attributes, including those that wait for the next start.
    pub spec: VmSpec,
    /// The delivery of changed keys: `pending`, `applied` or `failed: REASON`.
    #[serde(skip_serializing_if = "is_default")]
    pub ssh_keys: Option<String>,
    /// When its process started.
    pub started: Option<String>,
    /// What it is doing.
    pub state: VmState,
    /// `shared` if its first disk is not local to a node.
    #[serde(skip_serializing_if = "is_default")]
    pub storage: Option<String>,
    /// The storage of its first disk.
    #[serde(skip_serializing_if = "is_default")]
    pub storage_name: Option<String>,
    /// Its node shows a state that the cluster has not recorded yet.
    #[serde(skip_serializing_if = "is_default")]
    pub uncommitted: bool,
    /// The directories with files that are on no volume, and that another image would lack.
    #[serde(skip_serializing_if = "is_default")]
    pub unmounted_data: Vec<String>,
    /// The local disks that are not in the backup of `recovery_point`. Only in the VM's own file.
    #[serde(skip_serializing_if = "is_default")]
    pub unsaved_disks: Vec<String>,
    /// What its running update is doing.
    #[serde(skip_serializing_if = "is_default")]
    pub update: Option<String>,
    /// Why its last update has failed.
    #[serde(skip_serializing_if = "is_default")]
    pub update_error: Option<String>,
    /// The snapshot that undoes that update, when it is reverted with its image.
    #[serde(skip_serializing_if = "is_default")]
    pub update_fallback: Option<String>,
    /// Those of `update_snapshots`' VMs from before an earlier update that has failed too, likewise as `VM/NAME`.
    #[serde(skip_serializing_if = "is_default")]
    pub update_first_snapshots: Vec<String>,
    /// The snapshots of the VMs in its `after=` from before its last update of a version that worked, as `VM/NAME`.
    #[serde(skip_serializing_if = "is_default")]
    pub update_snapshots: Vec<String>,
    /// Where the cluster serves its first `http=` port.
    pub url: Option<String>,
    /// With `os=windows` and without `uuid=`: the UUID that its firmware reports.
    #[serde(skip_serializing_if = "is_default")]
    pub uuid: Option<String>,
    /// Increases with each change; verbs compare it with `version=`.
    pub version: u64,
    /// Its attached volumes.
    #[serde(skip_serializing_if = "is_default")]
    pub volumes: Vec<Attachment>,
    /// It is resuming from sleep.
    pub waking: bool,
    /// Attributes that probably do not do what was meant. Only in the VM's own file.
    #[serde(skip_serializing_if = "is_default")]
    pub warning: Option<String>,
    /// Why it was placed on its node, or why it waits.
    pub why: Option<String>,
    /// What the loss of its host would cost: a duration, `nothing` or `everything`. Only in the VM's own file.
    #[serde(skip_serializing_if = "is_default")]
    pub would_lose: Option<String>,
}

impl Vm {
    /// Its name, or its number if it has none.
    pub fn label(&self) -> String {
        self.name.clone().unwrap_or_else(|| self.id.to_string())
    }

    /// Its snapshot of this name.
    pub fn snapshot(&self, name: &str) -> Option<&Snapshot> {
        self.snapshots.iter().find(|snapshot| snapshot.name == name)
    }
}

/// A line of `vms/list`, which is much cheaper than `vms/json`. A VM's `status` has the same keys.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct VmRow {
    pub id: u64,
    pub name: Option<String>,
    pub state: VmState,
    pub node: Option<String>,
    pub ip: Option<IpAddr>,
    pub created: String,
    pub health: Option<Health>,
    pub owner: String,
    pub tags: Vec<String>,
    pub users: Vec<String>,
    pub service: Option<ServiceState>,
    pub node_lost: bool,
    pub image: String,
}

/// The attributes that a VM was started with.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Machine {
    pub cpus: u32,
    /// What happens if its node is lost: `stay`, `restart` or `restore`.
    pub ha: String,
    pub image: String,
    pub memory: u64,
}

/// A file system in a guest.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct FileSystem {
    /// Its mount point.
    pub path: String,
    /// How full it is: the higher of the shares of its bytes and of its inodes.
    pub percent: u8,
    /// In bytes, without those that are reserved for root.
    pub size: u64,
    /// In bytes.
    pub used: u64,
}

/// A volume as a device of a VM.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Attachment {
    /// The volume's name.
    pub name: String,
    /// The serial number that the guest sees.
    pub serial: String,
    pub state: DeviceState,
}

/// A hostdev as a device of a VM.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct VmHostdev {
    /// The hostdev's name.
    pub name: String,
    /// Why the running guest lacks the device now.
    pub problem: Option<String>,
    pub state: DeviceState,
}

/// A further network interface of a VM.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Nic {
    pub ip: Option<IpAddr>,
    pub mac: String,
    pub name: String,
    /// The pool of its address.
    pub pool: String,
    pub state: DeviceState,
}

keywords! {
    /// What a VM is doing.
    VmState {
        /// It has never started.
        Defined = "defined",
        /// It should run, but no node can take it.
        Waiting = "waiting",
        Starting = "starting",
        Running = "running",
        Paused = "paused",
        Stopping = "stopping",
        Stopped = "stopped",
        /// It is stopped, and its next start loads its memory.
        Suspended = "suspended",
        /// It is suspended until it is used.
        Asleep = "asleep",
        Failed = "failed",
        Deleting = "deleting",
    }
}

keywords! {
    /// What a VM was last told to do.
    DesiredState {
        Running = "running",
        Paused = "paused",
        Stopped = "stopped",
        Deleted = "deleted",
    }
}

keywords! {
    /// The state of a container's command.
    ServiceState {
        Preparing = "preparing",
        Starting = "starting",
        Running = "running",
        Restarting = "restarting",
        Failed = "failed",
    }
}

keywords! {
    /// The progress of cloud-init.
    CloudInit {
        Running = "running",
        Done = "done",
        /// It finished with errors.
        Error = "error",
        /// The guest does not use it.
        Absent = "absent",
    }
}

keywords! {
    /// The state of a write that replaces a disk.
    DiskWrite {
        Writing = "writing",
        Done = "done",
        Failed = "failed",
    }
}

keywords! {
    /// What a live migration is copying.
    MigrationPhase {
        Preparing = "preparing",
        Disk = "disk",
        Memory = "memory",
    }
}

keywords! {
    /// Whether the guest has a device.
    DeviceState {
        Adding = "adding",
        Present = "present",
        Removing = "removing",
    }
}
