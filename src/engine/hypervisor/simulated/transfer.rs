//! A simulated migration stream. The source sends the number of bytes that remain, step by step, and the target echoes
//! each one, so a broken channel has the same effect as with real data.

use crate::migration::{STALL_TIMEOUT, channel_error, stall_error};
use crate::{Channel, HypervisorError, MigrationChannels, ProgressCallback, TransferProgress};
use std::io;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// The data in every simulated disk.
const DISK_BYTES: u64 = 1 << 20;
/// The time that the disk or the memory takes without a bandwidth limit.
const UNLIMITED_STEP: Duration = Duration::from_millis(30);

/// Calls `stop_guest` before the last step of the memory.
pub(super) async fn send(
    channels: MigrationChannels,
    memory_bytes: u64,
    bandwidth: Option<u64>,
    progress: ProgressCallback<'_>,
    stop_guest: impl Fn() -> Result<(), HypervisorError>,
) -> Result<(), HypervisorError> {
    let (step_bytes, step) = bandwidth.map_or((u64::MAX, UNLIMITED_STEP), |bytes| (bytes, Duration::from_secs(1)));
    let disks = channels.disks.into_iter().map(|(_, channel)| (channel, true, DISK_BYTES));
    let mut sent_bytes = 0;
    for (mut channel, is_disk, mut remaining_bytes) in disks.chain([(channels.memory, false, memory_bytes)]) {
        while remaining_bytes > 0 {
            progress(TransferProgress { is_disk, sent_bytes, remaining_bytes, throttle_percent: 0 });
            with_deadline(exchange(&mut channel, remaining_bytes)).await?;
            tokio::time::sleep(step).await;
            sent_bytes += step_bytes.min(remaining_bytes);
            remaining_bytes = remaining_bytes.saturating_sub(step_bytes);
        }
        if !is_disk {
            stop_guest()?;
        }
        with_deadline(exchange(&mut channel, 0)).await?;
    }
    Ok(())
}

pub(super) async fn receive(channels: MigrationChannels) -> Result<(), HypervisorError> {
    for mut channel in channels.disks.into_iter().map(|(_, channel)| channel).chain([channels.memory]) {
        while with_deadline(echo(&mut channel)).await? > 0 {}
    }
    Ok(())
}

async fn exchange(channel: &mut Channel, remaining_bytes: u64) -> io::Result<u64> {
    channel.write_u64(remaining_bytes).await?;
    channel.flush().await?;
    channel.read_u64().await
}

async fn echo(channel: &mut Channel) -> io::Result<u64> {
    let remaining_bytes = channel.read_u64().await?;
    channel.write_u64(remaining_bytes).await?;
    channel.flush().await?;
    Ok(remaining_bytes)
}

async fn with_deadline(step: impl Future<Output = io::Result<u64>>) -> Result<u64, HypervisorError> {
    tokio::time::timeout(STALL_TIMEOUT, step).await.map_err(|_| stall_error())?.map_err(channel_error)
}
