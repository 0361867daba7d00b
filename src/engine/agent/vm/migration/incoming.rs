//! The target's side of a migration.

use super::wire::{
    ChannelKind, CopiedDisk, FRAME_TIMEOUT, Header, Offer, SendOutcome, read_frame, read_message, write_message,
};
use crate::AgentShared;
use crate::operations::transfer::receive_frozen;
use crate::vm::devices::Backend;
use crate::vm::seed::Seed;
use crate::vm::start::{Launched, plan, start};
use blixard_engine_host::HostError;
use blixard_engine_hypervisor::{Channel, ConsoleLog, Instance, LaunchSpec, MigrationChannels};
use blixard_engine_state::operation::as_running;
use blixard_engine_state::{DiskKey, Migration, State, Vm};
use blixard_util::{blocking, failpoint};
use bytes::Bytes;
use futures::{StreamExt, stream};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

/// The pause before a drain's next attempt with this node, so that a brief fault does not use up all attempts.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// After a failure, how long the target waits for the source's outcome, which may name the cause.
const EXPLANATION_TIMEOUT: Duration = Duration::from_secs(1);

/// A complete copy of the VM, whose CPUs have not run.
pub(crate) struct Arrival {
    pub(crate) machine: LaunchSpec,
    pub(crate) instance: Arc<dyn Instance>,
    /// The source gives up when this closes.
    _control: Channel,
}

struct Receiver<'a> {
    shared: &'a AgentShared,
    vm: Vm,
    id: u64,
}

/// Receives the VM. After a failure or a cancellation, the caller removes the process and the files.
pub(crate) async fn receive(shared: &AgentShared, vm: &Vm, migration: Migration) -> Result<Arrival, String> {
    shared.migrations.begin(vm.id, migration);
    let receiver = Receiver { shared, vm: as_running(vm), id: migration.id };
    if vm.power.retries().failed_targets.contains(&migration.target) {
        tokio::time::sleep(RETRY_DELAY).await;
    }
    receiver.await_images().await?;
    if vm.power.run().fenced {
        shared.lease.require();
        shared.lease.wait_until_held().await;
    }
    let mut control = receiver.connect(ChannelKind::Control).await?;
    let offer: Offer = read_message(&mut control, FRAME_TIMEOUT).await?;
    let Offer { has_log, has_log_times, .. } = offer;
    let seed = read_frame(&mut control, FRAME_TIMEOUT).await?;
    let (machine, instance) = confirmed(&mut control, receiver.transfer(offer, seed)).await?;
    blixard_util::debug!(vm = %vm.id, step = "source's confirmation", "done");
    if has_log {
        let text = read_frame(&mut control, FRAME_TIMEOUT).await?;
        let times = if has_log_times { read_frame(&mut control, FRAME_TIMEOUT).await? } else { Default::default() };
        let log = ConsoleLog::decode(&text, &times, shared.engine.state().now().millis());
        let (hypervisor, run_dir) = (shared.hypervisor.clone(), machine.run_dir.clone());
        if let Err(error) = blocking::run(move || hypervisor.prepend_console_log(&run_dir, log)).await? {
            blixard_util::warn!(vm = %vm.id, %error, "cannot keep the console's log");
        }
    }
    blixard_util::debug!(vm = %vm.id, step = "console's log", "done");
    Ok(Arrival { machine, instance, _control: control })
}

/// Succeeds if both the transfer and the source do.
async fn confirmed<T>(control: &mut Channel, transfer: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    // The outcome comes at the end of the transfer, which has deadlines of its own.
    let mut outcome = pin!(async { read_message::<SendOutcome>(control, Duration::MAX).await? });
    let mut transfer = pin!(async { transfer.await.map_err(|reason| format!("on the target: {reason}")) });
    let received = tokio::select! {
        biased;
        received = &mut transfer => received,
        sent = &mut outcome => {
            sent?;
            return transfer.await;
        }
    };
    let limit = if received.is_ok() { FRAME_TIMEOUT } else { EXPLANATION_TIMEOUT };
    match (tokio::time::timeout(limit, outcome).await, received) {
        // The hypervisor may have passed this node's error to the source already.
        (Ok(Err(remote)), Err(local)) if !remote.contains(&local) => Err(format!("{remote}; {local}")),
        (Ok(sent), received) => sent.and(received),
        (Err(_elapsed), received) => received.and(Err("the source did not confirm the transfer".to_owned())),
    }
}

impl Receiver<'_> {
    /// The VM with the names that its images have in this state. An update renames them.
    fn vm_in(&self, state: &State) -> Vm {
        state.vms.get(self.vm.id).map_or_else(|| self.vm.clone(), |vm| as_running(vm))
    }

    /// Waits for the image store. The source enforces the deadline.
    async fn await_images(&self) -> Result<(), String> {
        // A damaged copy counts as missing from here on, and a fetch verifies its replacement.
        self.shared
            .volumes
            .images
            .verify_all(&self.vm, self.shared.options.node)
            .await
            .map_err(|refusal| refusal.message)?;
        let mut changes = self.shared.engine.coalesced_changes();
        loop {
            changes.mark_seen();
            let state = self.shared.engine.state();
            let Some(image) = state.image_missing_on(&self.vm_in(&state), self.shared.options.node) else {
                return Ok(());
            };
            if let Some(reason) = image.failure() {
                return Err(format!("its image '{}' has failed: {reason}", image.name));
            }
            drop(state);
            changes.changed().await?;
        }
    }

    async fn connect(&self, kind: ChannelKind) -> Result<Channel, String> {
        let source = self.vm.power.node().ok_or("it has no node")?;
        let connected = (self.shared.options.connect_for_migration)(source).await;
        let mut channel = connected.map_err(|reason| format!("cannot connect to the source: {reason}"))?;
        write_message(&mut channel, Header { vm: self.vm.id, migration: self.id, kind }).await?;
        Ok(channel)
    }

    async fn transfer(&self, offer: Offer, seed: Vec<u8>) -> Result<(LaunchSpec, Arc<dyn Instance>), String> {
        let copied = CopiedDisk::all(&self.shared.engine.state(), &self.vm);
        for disk in &copied {
            self.receive_files(*disk).await?;
        }
        let (machine, instance) = self.launch(offer, seed).await?;
        failpoint::reach(&self.shared.options.data_dir, "migration-launched").await;
        let mut disks = Vec::new();
        for disk in copied {
            disks.push((disk.name(), self.connect(disk.mirror()).await?));
        }
        let channels = MigrationChannels { memory: self.connect(ChannelKind::Memory).await?, disks };
        instance.receive_migration(channels).await.map_err(|error| error.to_string())?;
        Ok((machine, instance))
    }

    async fn receive_files(&self, disk: CopiedDisk) -> Result<(), String> {
        let chunks = stream::try_unfold(self.connect(disk.files()).await?, |mut channel| async move {
            let frame = read_frame(&mut channel, FRAME_TIMEOUT).await.map_err(HostError)?;
            Ok((!frame.is_empty()).then(|| (Bytes::from(frame), channel)))
        });
        receive_frozen(&self.shared.volumes, DiskKey::of(self.vm.id, disk.0), self.id, chunks.boxed())
            .await
            .map_err(|error| error.to_string())
    }

    async fn launch(&self, offer: Offer, mut seed: Vec<u8>) -> Result<(LaunchSpec, Arc<dyn Instance>), String> {
        let has_tap = offer.hardware.has_tap;
        // The process runs only after a later entry of the log, so any epoch up to now is safe for its fence.
        let lease_epoch = self.shared.lease.lease_epoch();
        let state = self.shared.engine.state();
        let vm = self.vm_in(&state);
        let planned = plan(self.shared, &state, &vm, lease_epoch);
        drop(state);
        let plan = planned.map_err(|error| error.to_string())?;
        let mut plan = offer.hardware.apply(&vm, plan).map_err(|error| error.to_string())?;
        plan.machine.migration_epoch = self.id;
        for device in &mut plan.devices {
            if let Backend::Seed(planned) = &mut device.backend {
                *planned = Seed::Copied(std::mem::take(&mut seed));
            }
        }
        let started = start(self.shared, plan, std::future::pending()).await;
        let Launched { machine, instance } = started.map_err(|error| error.to_string())?;
        if machine.devices.tap().is_some() != has_tap {
            return Err("only one of the two nodes uses user-mode networking; run both daemons as root".to_owned());
        }
        Ok((machine, instance))
    }
}
