//! The target's messages to the source: JSON lines on the memory channel, whose return direction QEMU does not use.

use crate::HypervisorError;
use crate::migration::channel_error;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// Enough for a reason that quotes QEMU's error output.
const LINE_BYTES_MAX: u64 = 8 << 10;

/// Nodes of different releases exchange these, so the names never change.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Reply {
    /// QEMU is waiting for the disk and the memory.
    Ready,
    /// The target's disk is slow, but the link works.
    Flushing,
    /// The guest is complete.
    Loaded,
    Failed(String),
}

impl Reply {
    pub(super) async fn write(&self, channel: &mut (impl AsyncWrite + Unpin)) -> Result<(), HypervisorError> {
        let mut line = serde_json::to_vec(self).map_err(|error| channel_error(error.into()))?;
        line.push(b'\n');
        channel.write_all(&line).await.map_err(channel_error)?;
        channel.flush().await.map_err(channel_error)
    }

    pub(super) async fn read(channel: &mut (impl AsyncBufRead + Unpin)) -> Result<Reply, HypervisorError> {
        let mut line = Vec::new();
        channel.take(LINE_BYTES_MAX).read_until(b'\n', &mut line).await.map_err(channel_error)?;
        serde_json::from_slice(&line).map_err(|error| channel_error(error.into()))
    }
}
