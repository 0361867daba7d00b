//! The stored layout of a VM, which is independent of how [`Vm`] groups its fields.
//!
//! The order of the fields is part of state format 22, and their names are part of format 23: never change either.
//! An operation without a number was admitted under older rules, and is stored in the field that those had for it.

use crate::backup::BackupRecord;
use crate::operation::update::UpdateFailure;
use crate::operation::{LastOutcomes, Relocation, VmOperations};
use crate::vm::device::{Devices, Plug};
use crate::vm::file_systems::FileSystem;
use crate::vm::ssh_keys::SshKeyChanges;
use crate::vm::{LastBoot, Retries, Run, ServiceStatus, VmHealth};
use crate::{
    ActualState, Boot, CloudInit, ConditionKind, Contents, DesiredState, DiskId, DiskImage, DiskJob, DiskMove,
    DiskWrite, DiskWriteStatus, History, Migration, NodeId, Operation, Power, RecoveryState, Resume, Snapshot,
    SnapshotId, VirtualHardware, Vm, VmDevices, VmError, VmId, VmSpec, Volume, Work,
};
use blixard_util::added;
use blixard_util::clock::HybridTime;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;
use std::sync::Arc;

#[derive(Serialize, Deserialize)]
pub(crate) struct StoredVm {
    id: VmId,
    name: Option<Arc<str>>,
    spec: Arc<VmSpec>,
    #[serde(rename = "begun_with")]
    started_spec: Option<Arc<VmSpec>>,
    owner: Arc<str>,
    desired: DesiredState,
    actual: ActualState,
    generation: u64,
    version: u64,
    node: Option<NodeId>,
    disk: DiskId,
    disk_move: Option<DiskMove>,
    #[serde(rename = "disk_trouble")]
    disk_copy_error: Option<Arc<str>>,
    reserved: Option<NodeId>,
    #[serde(rename = "why")]
    placement_reason: Option<Arc<str>>,
    #[serde(rename = "promised_bytes")]
    allocated_bytes: u64,
    #[serde(rename = "promised_cpus")]
    allocated_cpus: u32,
    fenced: bool,
    unfenced_before: bool,
    ip: Option<IpAddr>,
    pid: Option<u32>,
    started: Option<HybridTime>,
    guest_ready: bool,
    error: Option<Arc<str>>,
    failures: u32,
    retry_at_ms: Option<u64>,
    stop_grace_ms: u64,
    created: HybridTime,
    changed: HybridTime,
    changed_seq: u64,
    history: History,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    boot: Option<Arc<DiskImage>>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    userdata: Option<Arc<str>>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    cloud_init: Option<CloudInit>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    disk_write: Option<DiskWrite>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    health: Option<Arc<VmHealth>>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    snapshots: Vec<Snapshot>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    disk_job: Option<DiskJob>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    disk_job_error: Option<Arc<str>>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    last_snapshot_number: u32,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    last_scheduled_ms: u64,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    is_unfinished_clone: bool,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    migration: Option<Migration>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    migration_error: Option<Arc<str>>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    migration_epoch: u64,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    failed_targets: Vec<NodeId>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    hardware: Option<Arc<VirtualHardware>>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    shared_storage: Option<Arc<str>>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    instance_id: Option<Arc<str>>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    contents: Contents,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    found_as: Option<DiskId>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    is_self_contained: bool,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    last_snapshot_id: Option<SnapshotId>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    is_held: bool,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    failed_starts: Vec<NodeId>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    operations: Vec<Operation>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    devices: Option<Arc<Devices>>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    former_nodes: Vec<NodeId>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    ssh_key_changes: Option<Arc<SshKeyChanges>>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    plugs: Vec<Plug>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    device_round: Option<u64>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    cdrom_drives: u8,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    device_error: Option<Arc<str>>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    backups: Vec<BackupRecord>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    resume: Option<Resume>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    resumed: Option<Resume>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    template: Option<(VmId, SnapshotId)>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    expires_at_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    reserved_bytes: u64,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    first_image: Option<Arc<str>>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    service: Option<Arc<ServiceStatus>>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    is_failing_over: bool,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    data_places: Option<Arc<LastBoot>>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    file_systems: Arc<[FileSystem]>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    kept_awake_by: Option<Arc<str>>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    has_qemu_ga: bool,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    guest_addresses: Arc<[IpAddr]>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    replaced_at: u64,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    hostdev_problems: Vec<crate::hostdev::HostdevProblem>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    recovery: Option<Arc<crate::recovery::RecoveryRecord>>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    abandoned: Vec<crate::recovery::AbandonedPeriod>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    condition: Option<ConditionKind>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    update_failure: Option<Arc<UpdateFailure>>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    restored_system: Option<Arc<str>>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    good_images: Vec<String>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    has_earlier_process: bool,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    has_unique_uuid: bool,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    has_left_plan: bool,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    former_name: Option<Arc<str>>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    predecessor: Option<Arc<crate::recovery::Predecessor>>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    shares: crate::vm::shares::Shares,
}

impl StoredVm {
    fn take_operations(&mut self) -> VmOperations {
        let unnumbered = [
            self.disk_job.map(Work::Disk),
            self.disk_write.take_if(|write| write.status == DiskWriteStatus::Writing).map(|_| Work::WriteDisk),
            self.disk_move.map(Work::MoveDisk),
            self.reserved.map(|target| Work::Relocate(Relocation { target, size: None })),
            self.migration.map(Work::Migrate),
        ];
        let unnumbered = unnumbered.into_iter().flatten().map(|work| {
            let problem = self.disk_copy_error.take_if(|_| matches!(work, Work::MoveDisk(_)));
            Operation { id: None, work, is_irreversible: false, problem }
        });
        let last = LastOutcomes {
            disk_job_error: self.disk_job_error.take(),
            device_error: self.device_error.take(),
            update_failure: self.update_failure.take(),
            migration_error: self.migration_error.take(),
            disk_write: self.disk_write.take(),
        };
        VmOperations::new(unnumbered.chain(self.operations.drain(..)).collect(), last)
    }
}

impl From<StoredVm> for Vm {
    fn from(mut stored: StoredVm) -> Vm {
        Vm {
            operations: stored.take_operations(),
            id: stored.id,
            name: stored.name,
            former_name: stored.former_name,
            shares: stored.shares,
            spec: stored.spec,
            owner: stored.owner,
            version: stored.version,
            ip: stored.ip,
            expires_at_ms: stored.expires_at_ms,
            created: stored.created,
            changed: stored.changed,
            changed_seq: stored.changed_seq,
            history: stored.history,
            power: Power {
                desired: stored.desired,
                actual: stored.actual,
                generation: stored.generation,
                node: stored.node,
                placement_reason: stored.placement_reason,
                run: Run {
                    started_spec: stored.started_spec,
                    allocated_bytes: stored.allocated_bytes,
                    allocated_cpus: stored.allocated_cpus,
                    fenced: stored.fenced,
                    unfenced_before: stored.unfenced_before,
                    has_earlier_process: stored.has_earlier_process,
                    pid: stored.pid,
                    started: stored.started,
                    guest_ready: stored.guest_ready,
                    has_qemu_ga: stored.has_qemu_ga,
                    guest_addresses: stored.guest_addresses,
                    stop_grace_ms: stored.stop_grace_ms,
                    cloud_init: stored.cloud_init,
                    service: stored.service,
                    migration_epoch: stored.migration_epoch,
                    device_round: stored.device_round,
                    cdrom_drives: stored.cdrom_drives,
                    former_nodes: stored.former_nodes,
                    hardware: stored.hardware,
                    resumed: stored.resumed,
                    template: stored.template,
                    file_systems: stored.file_systems,
                    kept_awake_by: stored.kept_awake_by,
                    hostdev_problems: stored.hostdev_problems,
                },
                resume: stored.resume,
                retries: Retries {
                    failures: stored.failures,
                    due_ms: stored.retry_at_ms,
                    failed_targets: stored.failed_targets,
                    is_held: stored.is_held,
                    is_failing_over: stored.is_failing_over,
                    failed_starts: stored.failed_starts,
                },
                health: stored.health,
                error: stored.error.map(|message| VmError::from_stored(message, stored.condition)),
            },
            boot: Boot {
                image: stored.boot,
                first_image: stored.first_image,
                restored_system: stored.restored_system,
                good_images: stored.good_images,
                last_boot: stored.data_places,
                userdata: stored.userdata,
                instance_id: stored.instance_id,
                has_unique_uuid: stored.has_unique_uuid,
                ssh_key_changes: stored.ssh_key_changes,
            },
            devices: VmDevices { fixed: stored.devices, plugs: stored.plugs },
            recovery: RecoveryState {
                backups: stored.backups,
                record: stored.recovery,
                abandoned: stored.abandoned,
                predecessor: stored.predecessor,
                has_left_plan: stored.has_left_plan,
            },
            volume: Volume {
                id: stored.disk,
                snapshots: stored.snapshots,
                last_snapshot_number: stored.last_snapshot_number,
                last_scheduled_ms: stored.last_scheduled_ms,
                is_unfinished_clone: stored.is_unfinished_clone,
                reserved_bytes: stored.reserved_bytes,
                shared_storage: stored.shared_storage,
                contents: stored.contents,
                found_as: stored.found_as,
                is_self_contained: stored.is_self_contained,
                last_snapshot_id: stored.last_snapshot_id,
                replaced_at: stored.replaced_at,
            },
        }
    }
}

impl From<Vm> for StoredVm {
    fn from(vm: Vm) -> StoredVm {
        let (operations, unnumbered) = vm.operations.iter().cloned().partition(|operation| operation.id.is_some());
        let unnumbered = VmOperations::new(unnumbered, vm.operations.last);
        let (error, condition) = vm.power.error.map(VmError::into_stored).unzip();
        StoredVm {
            id: vm.id,
            name: vm.name,
            former_name: vm.former_name,
            shares: vm.shares,
            spec: vm.spec,
            started_spec: vm.power.run.started_spec,
            owner: vm.owner,
            desired: vm.power.desired,
            actual: vm.power.actual,
            generation: vm.power.generation,
            version: vm.version,
            node: vm.power.node,
            disk: vm.volume.id,
            placement_reason: vm.power.placement_reason,
            allocated_bytes: vm.power.run.allocated_bytes,
            allocated_cpus: vm.power.run.allocated_cpus,
            fenced: vm.power.run.fenced,
            unfenced_before: vm.power.run.unfenced_before,
            has_earlier_process: vm.power.run.has_earlier_process,
            ip: vm.ip,
            devices: vm.devices.fixed,
            plugs: vm.devices.plugs,
            backups: vm.recovery.backups,
            resume: vm.power.resume,
            resumed: vm.power.run.resumed,
            template: vm.power.run.template,
            expires_at_ms: vm.expires_at_ms,
            device_round: vm.power.run.device_round,
            cdrom_drives: vm.power.run.cdrom_drives,
            pid: vm.power.run.pid,
            started: vm.power.run.started,
            guest_ready: vm.power.run.guest_ready,
            has_qemu_ga: vm.power.run.has_qemu_ga,
            guest_addresses: vm.power.run.guest_addresses,
            error,
            condition: condition.flatten(),
            failures: vm.power.retries.failures,
            retry_at_ms: vm.power.retries.due_ms,
            stop_grace_ms: vm.power.run.stop_grace_ms,
            created: vm.created,
            changed: vm.changed,
            changed_seq: vm.changed_seq,
            history: vm.history,
            boot: vm.boot.image,
            first_image: vm.boot.first_image,
            restored_system: vm.boot.restored_system,
            good_images: vm.boot.good_images,
            data_places: vm.boot.last_boot,
            service: vm.power.run.service,
            file_systems: vm.power.run.file_systems,
            kept_awake_by: vm.power.run.kept_awake_by,
            hostdev_problems: vm.power.run.hostdev_problems,
            recovery: vm.recovery.record,
            abandoned: vm.recovery.abandoned,
            predecessor: vm.recovery.predecessor,
            has_left_plan: vm.recovery.has_left_plan,
            is_failing_over: vm.power.retries.is_failing_over,
            userdata: vm.boot.userdata,
            cloud_init: vm.power.run.cloud_init,
            health: vm.power.health,
            snapshots: vm.volume.snapshots,
            last_snapshot_number: vm.volume.last_snapshot_number,
            last_scheduled_ms: vm.volume.last_scheduled_ms,
            is_unfinished_clone: vm.volume.is_unfinished_clone,
            reserved_bytes: vm.volume.reserved_bytes,
            migration_epoch: vm.power.run.migration_epoch,
            former_nodes: vm.power.run.former_nodes,
            failed_targets: vm.power.retries.failed_targets,
            hardware: vm.power.run.hardware,
            shared_storage: vm.volume.shared_storage,
            instance_id: vm.boot.instance_id,
            has_unique_uuid: vm.boot.has_unique_uuid,
            ssh_key_changes: vm.boot.ssh_key_changes,
            contents: vm.volume.contents,
            found_as: vm.volume.found_as,
            is_self_contained: vm.volume.is_self_contained,
            last_snapshot_id: vm.volume.last_snapshot_id,
            replaced_at: vm.volume.replaced_at,
            is_held: vm.power.retries.is_held,
            failed_starts: vm.power.retries.failed_starts,
            operations,
            disk_job: unnumbered.disk_job(),
            disk_move: unnumbered.disk_move(),
            disk_copy_error: unnumbered.disk_copy_error().map(Arc::from),
            migration: unnumbered.migration(),
            reserved: unnumbered.reserved(),
            disk_write: unnumbered.disk_write(),
            disk_job_error: unnumbered.last.disk_job_error,
            device_error: unnumbered.last.device_error,
            update_failure: unnumbered.last.update_failure,
            migration_error: unnumbered.last.migration_error,
        }
    }
}
