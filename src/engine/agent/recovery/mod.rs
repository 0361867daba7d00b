//! The target's part of a recovery: it pulls the lost disks of a VM from the newest intact backup.
//!
//! Every pass writes all disks from one backup, as incoming copies. They count only once the log has confirmed them,
//! so a pass can be dropped at any point, and the sweep deletes what it leaves.

mod choice;
mod source;

pub use source::{BackupSource, Listing, Part, SourceError};

use crate::follow::for_each_key;
use crate::operations::retry::Retry;
use crate::volumes::Volumes;
use blixard_engine::report;
use blixard_engine_state::recovery::{Recovery, RecoveryReport, SavedBackup, Unsaved};
use blixard_engine_state::{Command, Disk, DiskKey, ObjectKind, State, VmId};
use blixard_engine_volumes::{Change, Companion, Data, Label, Labelled, Origin, VolumeError, VolumeRef, upload_parts};
use blixard_text::{Code, Refusal};
use blixard_util::failpoint;
use blixard_util::mutants::{Mutant, injected};
use choice::{Choice, surviving_plans};
use futures::{StreamExt, TryStreamExt};
use tokio::sync::Semaphore;

/// The VMs that a node restores at once. More would only make each of them start later.
const RECOVERIES_MAX: usize = 2;
/// OVMF's variable store has 528 KiB.
const FIRMWARE_BYTES_MAX: usize = 4 << 20;
/// The most reasons that a report lists.
const SKIPPED_MAX: usize = 8;

#[derive(Debug, thiserror::Error)]
enum RecoveryError {
    #[error("no plan on a live node has an intact backup of it")]
    NoBackup,
    #[error(transparent)]
    Source(#[from] SourceError),
    #[error(transparent)]
    Volume(#[from] VolumeError),
}

impl RecoveryError {
    fn may_pass(&self) -> bool {
        match self {
            RecoveryError::NoBackup => false,
            RecoveryError::Source(_) => true,
            RecoveryError::Volume(VolumeError::Refused(refusal)) => {
                matches!(refusal.code, Code::Again | Code::TimedOut)
            }
            RecoveryError::Volume(error) => error.is_unfinished(),
        }
    }
}

impl From<Refusal> for RecoveryError {
    fn from(refusal: Refusal) -> RecoveryError {
        RecoveryError::Volume(refusal.into())
    }
}

pub(crate) async fn run(volumes: &Volumes, source: &dyn BackupSource) -> Result<(), String> {
    // Tasks start in the order of their keys, and the semaphore is fair.
    let slots = &Semaphore::new(RECOVERIES_MAX);
    let attempts = |state: &State| {
        let vms = state.recovering_in_order(volumes.node).into_iter();
        vms.filter_map(|vm| Some((vm.id, vm.operations.recovery()?.attempt))).collect()
    };
    for_each_key(&volumes.engine, ObjectKind::Vm, attempts, |(vm, id)| async move {
        let _slot = slots.acquire().await;
        Attempt { volumes, source, vm, id }.run().await;
    })
    .await
}

struct Attempt<'a> {
    volumes: &'a Volumes,
    source: &'a dyn BackupSource,
    vm: VmId,
    id: u64,
}

impl Attempt<'_> {
    async fn run(&self) {
        let mut choice = Choice::default();
        let restored = self.restore_with_retry(&mut choice).await;
        let skipped = Vec::from_iter(choice.skipped().iter().take(SKIPPED_MAX).cloned());
        let outcome = match restored {
            Ok(()) => RecoveryReport::Done { skipped },
            Err(error) => RecoveryReport::Failed { reason: [vec![error.to_string()], skipped].concat().join("; ") },
        };
        failpoint::reach(self.volumes.data_dir(), "recovery-report").await;
        if let Err(refusal) = self.report(outcome).await {
            blixard_util::info!(vm = %self.vm, %refusal, "the outcome of a recovery was not recorded");
        }
    }

    async fn restore_with_retry(&self, choice: &mut Choice) -> Result<(), RecoveryError> {
        let mut retry = Retry::new();
        loop {
            match self.restore_newest(choice).await {
                // An older backup may be intact.
                Err(RecoveryError::Source(SourceError::Unusable(_))) => {}
                Err(error) if error.may_pass() => {
                    blixard_util::info!(vm = %self.vm, %error, "its recovery was interrupted; retrying");
                    // It is shown at once, because a single try can take a minute.
                    self.report(RecoveryReport::Stalled { reason: format!("{error}; retrying") }).await?;
                    retry.pause().await;
                }
                outcome => return outcome,
            }
        }
    }

    async fn restore_newest(&self, choice: &mut Choice) -> Result<(), RecoveryError> {
        let engine = &self.volumes.engine;
        let vm = self.volumes.vm(self.vm)?;
        if !self.current()?.needs_backup(&engine.state(), &vm) {
            engine.sync().await?;
            return self.write_disks(None).await;
        }
        let newest = choice.newest(self.source, surviving_plans(&engine.state()), &vm).await?;
        let backup = newest.ok_or(RecoveryError::NoBackup)?;
        // The log orders this after any `Done` of an earlier run of this task, whose disks must then stay.
        self.report(RecoveryReport::Chosen(backup.clone())).await?;
        match self.write_disks(Some(&backup)).await {
            Err(RecoveryError::Source(SourceError::Unusable(reason))) => {
                choice.reject(&backup, &reason);
                Err(SourceError::Unusable(reason).into())
            }
            Err(RecoveryError::Source(SourceError::Unreachable(reason))) => {
                Err(choice.unreachable(&backup.plan, &reason).into())
            }
            outcome => outcome,
        }
    }

    async fn write_disks(&self, backup: Option<&SavedBackup>) -> Result<(), RecoveryError> {
        let volumes = self.volumes;
        for key in Vec::from_iter(self.current()?.disks(self.vm)) {
            let _writer = volumes.lock(key).await;
            let recovery = self.current()?;
            let saved = match (key, backup) {
                (DiskKey::Root(_), Some(backup)) => Some((backup, Part::Disk)),
                (DiskKey::Named(id), Some(backup)) => {
                    let volume = volumes.named(id)?;
                    backup.has(&volume).then(|| (backup, Part::Volume(volume.identity())))
                }
                (_, None) => None,
            };
            if saved.is_none() && recovery.choices.unsaved != Some(Unsaved::Empty) {
                // It is detached instead.
                continue;
            }
            let disk = volumes.disk(key)?;
            let place = volumes.reach(&disk).await?;
            let label = Label { vm_created: disk.created, disk: recovery.new_id(disk.id), is_incoming: true };
            if injected(Mutant::RecoveryMixed) && self.is_written(&place, label).await? {
                continue;
            }
            volumes.clear_for(&place, label).await?;
            match saved {
                Some((backup, part)) => self.write_saved(&disk, &place, backup, part).await?,
                None => {
                    let empty = Origin::Image { bytes: disk.bytes.unwrap_or_default() };
                    volumes.driver(&place).create(&place, empty).await?;
                }
            }
            if !self.is_written(&place, label).await? {
                return Err(VolumeError::Missing(format!("{} has not arrived", disk.name)).into());
            }
            place.mark_created().await?;
        }
        Ok(())
    }

    async fn write_saved(
        &self,
        disk: &Disk,
        place: &VolumeRef,
        backup: &SavedBackup,
        part: Part,
    ) -> Result<(), RecoveryError> {
        let driver = self.volumes.driver(place);
        let replace = Change::Replace { id: None, keeps_old: false };
        driver.prepare(place, replace).await?;
        // The driver knows only its own errors.
        let mut source_error = None;
        let chunks = self.source.read(backup, part).map_err(|error| {
            let refusal = Refusal::again(error.to_string());
            source_error = Some(error);
            VolumeError::Refused(refusal)
        });
        let uploaded = driver.upload(place, None, disk.bytes.unwrap_or_default(), upload_parts(chunks.boxed())).await;
        if let Some(error) = source_error {
            return Err(error.into());
        }
        uploaded?;
        driver.apply(place, replace, None).await?;
        if disk.key.is_root() {
            place.set_companion(Companion::UefiVars, self.read_firmware(backup, Part::UefiVars).await?).await?;
            place.set_companion(Companion::Tpm, self.read_firmware(backup, Part::Tpm).await?).await?;
        }
        Ok(())
    }

    async fn read_firmware(&self, backup: &SavedBackup, part: Part) -> Result<Vec<u8>, SourceError> {
        let mut chunks = self.source.read(backup, part);
        let mut contents = Vec::new();
        while let Some(chunk) = chunks.try_next().await? {
            contents.extend_from_slice(&chunk);
            if contents.len() > FIRMWARE_BYTES_MAX {
                return Err(SourceError::Unusable("its firmware state is too large".to_owned()));
            }
        }
        Ok(contents)
    }

    async fn is_written(&self, place: &VolumeRef, label: Label) -> Result<bool, VolumeError> {
        let copy = self.volumes.inspect(place).await?;
        Ok(copy.label == Labelled::As(label) && matches!(copy.data, Data::Whole(_)))
    }

    /// Fails once this attempt has ended.
    fn current(&self) -> Result<Recovery, Refusal> {
        let state = self.volumes.engine.state();
        let recovery = state.vms.get(self.vm).and_then(|vm| vm.operations.recovery());
        let current = recovery.filter(|recovery| recovery.attempt == self.id).cloned();
        current.ok_or_else(|| Refusal::stale("the recovery has ended"))
    }

    async fn report(&self, what: RecoveryReport) -> Result<(), Refusal> {
        report(&self.volumes.engine, &[Command::RecoveryReport { vm: self.vm, attempt: self.id, report: what }]).await
    }
}
