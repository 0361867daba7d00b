//! A model of QEMU's pre-copy migration. The guest's memory and disk travel through the agent's channels.
//!
//! Each round sends the disk, waits for the target to acknowledge it, and sends the memory. The guest keeps writing
//! until the last round, so only that one gives a current copy.

use super::guest::Memory;
use crate::vm_processes::{Stage, VmProcess};
use crate::world::World;
use blixard::engine::hypervisor::{Channel, HypervisorError, MigrationChannels, ProgressCallback, TransferProgress};
use std::io;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};

/// The deadline on progress. It is shorter than QEMU's, so that the faults of a run can exceed it.
const STALL_TIMEOUT: Duration = Duration::from_secs(8);
/// The deadline for a call that hangs.
const CALL_TIMEOUT: Duration = Duration::from_secs(40);
const ROUND_BYTES: u64 = 1 << 20;

pub async fn send(
    world: &World,
    process: &VmProcess,
    mut channels: MigrationChannels,
    bandwidth: Option<u64>,
    progress: ProgressCallback<'_>,
) -> Result<(), HypervisorError> {
    if process.stage() != Stage::Live {
        world.violation(format!("{process} is sent while it is {:?}", process.stage()));
    }
    process.enter(world, Stage::Sending);
    let _on_failure = world.random().percent(50).then(|| ResumeOnFailure(process));
    let rounds = world.random().between(1, 4);
    for round in 0..rounds {
        send_round(world, process, &mut channels, false).await?;
        let (sent_bytes, remaining_bytes) = (round * ROUND_BYTES, (rounds - round) * ROUND_BYTES);
        let is_disk = round == 0 && !channels.disks.is_empty();
        progress(TransferProgress { is_disk, sent_bytes, remaining_bytes, throttle_percent: 0 });
        let round_ms = bandwidth.map_or_else(|| world.random().below(200), |limit| ROUND_BYTES * 1_000 / limit);
        sleep(Duration::from_millis(round_ms)).await;
    }
    process.enter(world, Stage::LastRound);
    send_round(world, process, &mut channels, true).await?;
    finish(world).await?;
    process.enter(world, Stage::Sent);
    Ok(())
}

/// Depending on the moment, a QEMU whose send fails resumes the guest itself or waits for an abort.
struct ResumeOnFailure<'a>(&'a VmProcess);

impl Drop for ResumeOnFailure<'_> {
    fn drop(&mut self) {
        if self.0.stage() == Stage::LastRound {
            self.0.update_quietly(|status| status.stage = Stage::Sending);
        }
    }
}

async fn send_round(
    world: &World,
    process: &VmProcess,
    channels: &mut MigrationChannels,
    is_last: bool,
) -> Result<(), HypervisorError> {
    for (device, channel) in &mut channels.disks {
        let key = process.disk_named(device).ok_or_else(|| failed("no such disk"))?;
        let contents = world.disks().read(key).unwrap_or_default();
        write(channel, &[contents]).await?;
        read(channel).await?;
    }
    let Memory { serial, disk, volumes } = process.status.borrow().memory;
    write(&mut channels.memory, &[serial, disk, volumes, u64::from(is_last)]).await
}

pub fn abort(world: &World, process: &VmProcess) {
    if matches!(process.stage(), Stage::Sending | Stage::LastRound) {
        process.enter(world, Stage::Live);
    }
}

pub async fn receive(world: &World, process: &VmProcess, channels: MigrationChannels) -> Result<(), HypervisorError> {
    if process.stage() != Stage::Receiving {
        world.violation(format!("{process} receives a guest while it is {:?}", process.stage()));
    }
    let MigrationChannels { mut memory, mut disks } = channels;
    let mut is_last = false;
    while !is_last {
        for (device, channel) in &mut disks {
            let key = process.disk_named(device).ok_or_else(|| failed("no such disk"))?;
            let contents = read(channel).await?;
            world.disks().mirror(key, contents);
            write(channel, &[contents]).await?;
        }
        let received = Memory {
            serial: read(&mut memory).await?,
            disk: read(&mut memory).await?,
            volumes: read(&mut memory).await?,
        };
        process.update_quietly(|status| status.memory = received);
        is_last = read(&mut memory).await? != 0;
    }
    finish(world).await?;
    process.enter(world, Stage::Received);
    Ok(())
}

/// Either side can still fail after the last byte, while the other succeeds.
async fn finish(world: &World) -> Result<(), HypervisorError> {
    let delay_ms = world.random().below(40);
    sleep(Duration::from_millis(delay_ms)).await;
    if world.random().percent(4) { Err(failed("it could not be completed")) } else { Ok(()) }
}

/// Ends a send or a receive when its process exits or its deadline passes.
pub async fn bounded(
    process: &VmProcess,
    call: impl Future<Output = Result<(), HypervisorError>>,
) -> Result<(), HypervisorError> {
    let mut status = process.status.subscribe();
    tokio::select! {
        biased;
        _ = status.wait_for(|status| status.exit.is_some()) => Err(HypervisorError::Gone),
        result = timeout(CALL_TIMEOUT, call) => result.map_err(failed)?,
    }
}

async fn write(channel: &mut Channel, numbers: &[u64]) -> Result<(), HypervisorError> {
    let bytes: Vec<u8> = numbers.iter().flat_map(|number| number.to_be_bytes()).collect();
    unless_stalled(channel.write_all(&bytes)).await?;
    unless_stalled(channel.flush()).await
}

async fn read(channel: &mut Channel) -> Result<u64, HypervisorError> {
    unless_stalled(channel.read_u64()).await
}

async fn unless_stalled<T>(transfer: impl Future<Output = io::Result<T>>) -> Result<T, HypervisorError> {
    timeout(STALL_TIMEOUT, transfer).await.map_err(failed)?.map_err(failed)
}

fn failed(reason: impl std::fmt::Display) -> HypervisorError {
    HypervisorError::Transient(format!("the transfer failed: {reason}"))
}
