//! Disk jobs: taking, removing and reverting to a snapshot, which share their steps, and the dispatch of a clone.

use super::{clone, memory};
use crate::vm::hardware::Hardware;
use crate::volumes::{Volumes, device_name, interruptible};
use blixard_engine_hypervisor::VcpuState;
use blixard_engine_state::{
    DesiredState, DiskJob, DiskJobOutcome, DiskKey, Operation, SnapshotId, State, Vm, VmReport, VolumeId, VolumeReport,
};
use blixard_engine_volumes::{Change, Data, Layout, LiveDisk, Result, VolumeError, VolumeRef, flush_guest};
use blixard_text::Refusal;
use blixard_util::failpoint;
use blixard_util::mutants::{Mutant, injected};
use futures::FutureExt;
use futures::future::{join_all, try_join_all};
use tokio_util::sync::CancellationToken;

pub(crate) struct JobRun<'a> {
    pub(crate) volumes: &'a Volumes,
    pub(crate) vm: &'a Vm,
    pub(crate) job: DiskJob,
    pub(crate) members: &'a [VolumeId],
    pub(crate) operation: &'a Operation,
    pub(crate) live: Option<LiveDisk<'a>>,
    /// That of the process, for a snapshot with memory. The run then leaves the guest paused.
    pub(crate) hardware: Option<Hardware>,
    /// Ends the run, but not within a step that holds up the guest.
    pub(crate) interrupt: &'a CancellationToken,
}

/// The named volumes that a job changes together with the first disk. They merge their own layers.
pub(crate) fn members(state: &State, vm: &Vm, job: DiskJob) -> Vec<VolumeId> {
    let (DiskJob::Take(id) | DiskJob::Revert(id)) = job else { return Vec::new() };
    if job == DiskJob::Revert(id) && injected(Mutant::VolumeUnreverted) {
        return Vec::new();
    }
    state.volumes.in_snapshot(vm, id).filter(|(_, layer)| !layer.was_detached).map(|(volume, _)| volume.id).collect()
}

impl JobRun<'_> {
    /// Returns the outcome, or the request to go on. After an error the job must run again.
    pub(crate) async fn run(&self) -> Result<VmReport> {
        let keys = [DiskKey::Root(self.vm.id)].into_iter().chain(self.members.iter().copied().map(DiskKey::Named));
        let _writers = self.interruptible(join_all(keys.map(|key| self.volumes.lock(key))).map(Ok)).await?;
        let volume = self.interruptible(self.volumes.reach(&self.vm.disk())).await?;
        match self.volumes.attempt(&volume, self.live.is_some(), self.advance(&volume).boxed()).await {
            Err(error) if !error.is_unfinished() => Ok(self.outcome(DiskJobOutcome::Failed(error.to_string()))),
            result => result,
        }
    }

    async fn advance(&self, volume: &VolumeRef) -> Result<VmReport> {
        let JobRun { volumes, vm, operation, .. } = *self;
        blixard_util::debug!(vm = %self.vm.id, step = "commit of the disk job", "done");
        let root = vm.disk();
        let done = |stored_bytes| self.outcome(DiskJobOutcome::Done { stored_bytes, was_frozen: false });
        let change = match self.job {
            DiskJob::Take(id) => Change::Snapshot(id),
            // The records of a lost disk can be removed.
            DiskJob::Remove(_) if matches!(volumes.driver(volume).inspect(volume).await, Ok(Data::Absent)) => {
                return Ok(done(0));
            }
            // Older rules would offer the snapshot again after a failure.
            DiskJob::Remove(id) => Change::Remove { id, may_damage: operation.id.is_some() },
            DiskJob::Revert(id) => Change::Revert(id),
            DiskJob::CloneFrom { vm: source, snapshot } => {
                let source = clone::Source { vm: source, snapshot, volume: None };
                return self.interruptible(clone::run(volumes, &root, volume, source)).await.map(done);
            }
        };
        let classify = |error| match error {
            VolumeError::Io(_) if operation.is_irreversible => VolumeError::unfinished(error),
            other => other,
        };
        let (_, layout) = volumes.own_created(&root).await.map_err(classify)?;
        let mut disks = vec![volume.clone()];
        for id in self.members {
            let (place, _) = volumes.own_created(&volumes.disk(DiskKey::Named(*id))?).await.map_err(classify)?;
            volumes.record_layers(&place).await.map_err(classify)?;
            disks.push(place);
        }
        if self.live.is_none() {
            self.interruptible(try_join_all(disks.iter().map(|disk| volumes.fence(disk)))).await?;
        }
        if !operation.is_irreversible {
            self.check_memory_can_load()?;
            if let Change::Revert(id) = change {
                self.interruptible(self.verify_memory(volume, id)).await?;
                self.interruptible(volumes.verify_image(&root, volume, &layout)).await?;
            }
            for disk in &disks {
                self.interruptible(self.prepare(disk, change)).await?;
            }
            if let Some(operation) = operation.id {
                return Ok(VmReport::Irreversible { operation });
            }
        }
        self.apply(volume, &layout, &disks, change).await
    }

    /// A guest outlives an upgrade of QEMU. It must not be ended for memory that the new QEMU cannot load.
    fn check_memory_can_load(&self) -> Result<()> {
        let (id, remedy) = match self.job {
            DiskJob::Take(id) => (id, "migrate the VM to a node that has it, or see docs/cluster/upgrading.md"),
            DiskJob::Revert(id) if self.live.is_some() => (id, "stop the VM to revert only its disks"),
            _ => return Ok(()),
        };
        let Some(memory) = self.vm.volume.snapshot(id).and_then(|snapshot| snapshot.memory.as_ref()) else {
            return Ok(());
        };
        let state = self.volumes.engine.state();
        let Some(missing) =
            state.nodes.get(self.volumes.node).and_then(|node| node.missing_hardware(&state, &memory.hardware))
        else {
            return Ok(());
        };
        Err(VolumeError::Missing(format!("loading the memory needs {missing}, which this node's QEMU lacks; {remedy}")))
    }

    /// A guest must not be killed for a revert whose memory is damaged.
    async fn verify_memory(&self, volume: &VolumeRef, id: SnapshotId) -> Result<()> {
        if self.vm.power.desired() == DesiredState::Stopped {
            // Only the disks go back.
            return Ok(());
        }
        let Some(saved) = self.vm.volume.snapshot(id).and_then(|snapshot| snapshot.memory.as_ref()) else {
            return Ok(());
        };
        let verify = async { memory::open(self.volumes.driver(volume), volume, id, saved).await?.1.verify().await };
        match verify.await {
            Err(error) if !error.is_unfinished() => Err(VolumeError::Missing(format!(
                "its saved memory cannot be loaded: {error}; stop the VM to revert only its disks"
            ))),
            verified => verified,
        }
    }

    async fn prepare(&self, volume: &VolumeRef, change: Change) -> Result<()> {
        let driver = self.volumes.driver(volume);
        if let Change::Remove { may_damage, .. } = change {
            self.volumes.begin_merge(self.vm.id).await;
            // Under older rules the merge may be running already, and have used the space that it needs.
            if !may_damage && self.live.is_some() {
                driver.copy(volume, change, self.live).await?;
            }
        }
        driver.prepare(volume, change).await?;
        blixard_util::debug!(vm = %self.vm.id, step = "preparation of a disk", "done");
        failpoint::reach(&volume.data_dir, "disk-job-prepared").await;
        Ok(())
    }

    async fn apply(&self, root: &VolumeRef, layout: &Layout, disks: &[VolumeRef], change: Change) -> Result<VmReport> {
        if matches!(change, Change::Revert(_)) && self.live.is_some() {
            return Err(VolumeError::unfinished(Refusal::busy("the guest is still running")));
        }
        self.interruptible(failpoint::reach(&root.data_dir, "disk-job-irreversible").map(Ok)).await?;
        if let Change::Snapshot(id) = change {
            if self.vm.is_saving_memory() {
                return self.take_with_memory(root, layout, disks, id).await;
            }
            let (stored_bytes, was_frozen) = self.take_snapshot(root, disks, id).await?;
            return Ok(self.outcome(DiskJobOutcome::Done { stored_bytes, was_frozen }));
        }
        for named in disks.iter().skip(1) {
            self.volumes.complete(named, change, self.live, self.interrupt).await?;
        }
        let stored_bytes = self.volumes.complete(root, change, self.live, self.interrupt).await?;
        Ok(self.outcome(DiskJobOutcome::Done { stored_bytes, was_frozen: false }))
    }

    /// The disks come first, because QEMU lets go of them once it has saved the guest.
    async fn take_with_memory(
        &self,
        root: &VolumeRef,
        layout: &Layout,
        disks: &[VolumeRef],
        id: SnapshotId,
    ) -> Result<VmReport> {
        // The guest may have run since an earlier attempt froze the disks.
        let is_first_attempt = layout.snapshots.iter().all(|snapshot| snapshot.id != id);
        let guest = match self.live.zip(self.hardware.as_ref()).filter(|_| is_first_attempt) {
            Some((LiveDisk { instance, .. }, hardware)) if instance.vcpu_state().await? == VcpuState::Running => {
                flush_guest(instance).await;
                instance.pause().await.map(|()| Some((instance, hardware)))?
            }
            _ => None,
        };
        blixard_util::debug!(vm = %self.vm.id, step = "flush and pause of the guest", "done");
        let (stored_bytes, _) = self.take_snapshot(root, disks, id).await?;
        blixard_util::debug!(vm = %self.vm.id, step = "snapshot of the disks", "done");
        let memory = match guest {
            Some((instance, hardware)) => self
                .interruptible(memory::save(self.volumes.driver(root), root, id, instance, hardware))
                .await
                .map_err(|error| error.to_string()),
            None => Err("it was interrupted before the memory was saved; try again".to_owned()),
        };
        blixard_util::debug!(vm = %self.vm.id, step = "sync of the memory", "done");
        failpoint::reach(&root.data_dir, "memory-saved").await;
        Ok(self.outcome(DiskJobOutcome::Saved { stored_bytes, memory }))
    }

    /// Returns the size of the first disk's layer, and whether the guest's file systems were frozen.
    async fn take_snapshot(&self, root: &VolumeRef, disks: &[VolumeRef], layer: SnapshotId) -> Result<(u64, bool)> {
        // Only Ceph's driver can take the snapshot of a mixed set.
        let driver = self.volumes.driver(disks.iter().find(|disk| disk.namespace().is_some()).unwrap_or(root));
        let names = Vec::from_iter(disks.iter().map(|disk| device_name(disk.key())));
        let disks = Vec::from_iter(disks.iter().zip(names.iter().map(String::as_str)));
        let taken = driver.take_snapshot(&disks, layer, self.live.map(|live| live.instance)).await?;
        let mut sizes = taken.stored_bytes.into_iter();
        let root_bytes = sizes.next().unwrap_or_default();
        for (id, stored_bytes) in self.members.iter().zip(sizes) {
            let report = self.volumes.report_volume(*id, VolumeReport::Taken { layer, stored_bytes });
            self.interruptible(report).await.map_err(VolumeError::unfinished)?;
        }
        Ok((root_bytes, taken.was_frozen))
    }

    async fn interruptible<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        interruptible(self.interrupt, work).await
    }

    fn outcome(&self, outcome: DiskJobOutcome) -> VmReport {
        VmReport::DiskJob { job: self.job, outcome, operation: self.operation.id }
    }
}
