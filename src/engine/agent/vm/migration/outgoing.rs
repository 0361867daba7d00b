//! The source's side of a migration.

use super::registry::Inbox;
use super::wire::{ChannelKind, CopiedDisk, Offer, SendOutcome, write_frame, write_message};
use crate::AgentShared;
use crate::operations::transfer::send_frozen;
use crate::vm::hardware::Hardware;
use crate::vm::seed::Seed;
use blixard_engine_hypervisor::{Channel, Instance, MigrationChannels, TransferProgress};
use blixard_engine_state::{
    Command, DiskKey, Migration, MigrationPhase, MigrationProgress, MigrationReport, Principal, Vm, VmReport,
};
use blixard_util::{blocking, failpoint};
use futures::TryStreamExt;
use std::convert::Infallible;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

/// How long the target may take to open a connection. Before one of them it launches QEMU.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(240);
/// The same, if the target has to fetch an image first.
const IMAGE_FETCH_TIMEOUT: Duration = Duration::from_secs(3_600);
/// How long the stopped guest waits for the target to report.
const SWITCHOVER_TIMEOUT: Duration = Duration::from_secs(10);
/// The least time between reports of progress. Each is an entry in the log.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// How much of the console's log moves with the guest. It adds 2 ms to the downtime at 1 Gbit/s.
const LOG_BYTES_MAX: usize = 256 << 10;

struct Sender<'a> {
    shared: &'a AgentShared,
    vm: &'a Vm,
    migration: Migration,
    instance: &'a dyn Instance,
    is_handed_over: &'a mut bool,
    inbox: Inbox,
    progress: watch::Sender<MigrationProgress>,
}

/// Sends the VM. Only the log can tell the source of a success, so this returns the reason to give up waiting for it.
///
/// `is_handed_over` is set before the target is told that the guest is stopped. Until then, it cannot take over.
pub(crate) async fn send(
    shared: &AgentShared,
    vm: &Vm,
    migration: Migration,
    instance: &dyn Instance,
    is_handed_over: &mut bool,
) -> String {
    let (progress, changes) = watch::channel(migration.progress);
    let inbox = shared.migrations.begin(vm.id, migration);
    let mut sender = Sender { shared, vm, migration, instance, is_handed_over, inbox, progress };
    let Err(reason) = tokio::select! {
        biased;
        ended = sender.run() => ended,
        never = report_progress(shared, vm, migration.id, changes) => Ok(never),
    };
    reason
}

impl Sender<'_> {
    async fn run(&mut self) -> Result<Infallible, String> {
        let has_images = self.shared.engine.state().image_missing_on(self.vm, self.migration.target).is_none();
        let limit = if has_images { CONNECT_TIMEOUT } else { IMAGE_FETCH_TIMEOUT };
        let mut control = self.accept(ChannelKind::Control, limit).await?;
        failpoint::reach(&self.shared.options.data_dir, "migration-offer").await;
        self.offer(&mut control).await?;
        let outcome: SendOutcome = tokio::select! {
            biased;
            outcome = self.transfer() => outcome,
            reason = closed(&mut control) => Err(reason),
        };
        *self.is_handed_over = outcome.is_ok();
        let written = write_message(&mut control, &outcome).await;
        outcome.and(written)?;
        let late = |_elapsed| format!("the target did not take over within {}s", SWITCHOVER_TIMEOUT.as_secs());
        timeout(SWITCHOVER_TIMEOUT, self.send_log(&mut control)).await.map_err(late)?
    }

    /// Sends the log, which is complete now that the guest is stopped, and waits for the end of the connection.
    async fn send_log(&mut self, control: &mut Channel) -> Result<Infallible, String> {
        let (records, hypervisor, vm) = (self.shared.records.clone(), self.shared.hypervisor.clone(), self.vm.id.0);
        let mut log = blocking::run(move || records.console_log(&*hypervisor, vm).unwrap_or_default()).await?;
        log.keep_last(LOG_BYTES_MAX);
        write_frame(control, log.text()).await?;
        write_frame(control, &log.encode_times()).await?;
        Err(closed(control).await)
    }

    async fn accept(&mut self, kind: ChannelKind, limit: Duration) -> Result<Channel, String> {
        let late = |_elapsed| format!("the target was not ready within {}s", limit.as_secs());
        timeout(limit, self.inbox.take(kind)).await.map_err(late)?
    }

    async fn offer(&mut self, control: &mut Channel) -> Result<(), String> {
        let record = self.shared.records.read(self.vm.id.0).map_err(|error| format!("cannot read its record: {error}"));
        let machine = record?.ok_or("its record is missing")?.machine;
        let seed = Seed::read(&machine).await.map_err(|error| format!("cannot read its cloud-init seed: {error}"))?;
        let offer = Offer { hardware: Hardware::of(self.vm, machine), has_log: true, has_log_times: true };
        write_message(control, offer).await?;
        write_frame(control, &seed).await
    }

    async fn transfer(&mut self) -> SendOutcome {
        let copied = CopiedDisk::all(&self.shared.engine.state(), self.vm);
        // Each stays open until the target has read it to the end.
        let mut files = Vec::new();
        for disk in &copied {
            let mut channel = self.accept(disk.files(), CONNECT_TIMEOUT).await?;
            self.send_files(*disk, &mut channel).await?;
            files.push(channel);
        }
        let mut disks = Vec::new();
        for disk in copied {
            disks.push((disk.name(), self.accept(disk.mirror(), CONNECT_TIMEOUT).await?));
        }
        drop(files);
        let channels = MigrationChannels { memory: self.accept(ChannelKind::Memory, CONNECT_TIMEOUT).await?, disks };
        failpoint::reach(&self.shared.options.data_dir, "migration-send").await;
        let progress = &self.progress;
        let on_progress = |TransferProgress { is_disk, sent_bytes, remaining_bytes, throttle_percent }| {
            let phase = if is_disk { MigrationPhase::Disk } else { MigrationPhase::Memory };
            progress.send_replace(MigrationProgress { phase, sent_bytes, remaining_bytes, throttle_percent });
        };
        let sent = self.instance.send_migration(channels, self.migration.bandwidth, &on_progress).await;
        sent.map_err(|error| error.to_string())?;
        failpoint::reach(&self.shared.options.data_dir, "migration-sent").await;
        Ok(())
    }

    async fn send_files(&mut self, disk: CopiedDisk, channel: &mut Channel) -> Result<(), String> {
        let total_bytes: u64 = match disk.0.and_then(|id| self.shared.volumes.named(id).ok()) {
            Some(volume) => volume.layers.iter().filter_map(|layer| layer.stored_bytes).sum(),
            None => self.vm.volume.stored_snapshot_bytes(),
        };
        let unreadable = |error| format!("its disk cannot be read: {error}");
        let mut chunks =
            send_frozen(&self.shared.volumes, DiskKey::of(self.vm.id, disk.0)).await.map_err(unreadable)?;
        let (started, mut sent_bytes) = (Instant::now(), 0_u64);
        while let Some(chunk) = chunks.try_next().await.map_err(unreadable)? {
            if !chunk.is_empty() {
                write_frame(channel, &chunk).await?;
            }
            sent_bytes += chunk.len() as u64;
            let (phase, remaining_bytes) = (MigrationPhase::Disk, total_bytes.saturating_sub(sent_bytes));
            self.progress.send_replace(MigrationProgress { phase, sent_bytes, remaining_bytes, throttle_percent: 0 });
            if let Some(due_ms) = self.migration.bandwidth.and_then(|limit| (sent_bytes * 1_000).checked_div(limit)) {
                tokio::time::sleep_until(started + Duration::from_millis(due_ms)).await;
            }
        }
        write_frame(channel, &[]).await
    }
}

/// Resolves when the control connection ends. The target writes nothing after its header.
async fn closed(control: &mut Channel) -> String {
    let _ended = control.read_u8().await;
    "the connection to the target was lost".to_owned()
}

async fn report_progress(
    shared: &AgentShared,
    vm: &Vm,
    id: u64,
    mut changes: watch::Receiver<MigrationProgress>,
) -> Infallible {
    while changes.changed().await.is_ok() {
        let report = VmReport::Migration { id, report: MigrationReport::Progress(*changes.borrow_and_update()) };
        let command = Command::VmReport { vm: vm.id, generation: vm.power.generation(), report };
        if let Err(refusal) = shared.engine.submit(Principal::Agent, vec![command]).await {
            blixard_util::debug!(vm = %vm.id, %refusal, "cannot report the migration's progress");
        }
        tokio::time::sleep(PROGRESS_INTERVAL).await;
    }
    std::future::pending().await
}
