//! The types through which the agent drives a live migration, and the errors that all hypervisors share.

use super::HypervisorError;
use blixard_util::cpu_features::CpuFeatures;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, Read};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};

/// How long a transfer may make no progress. The guest's disk writes can be blocked for this long.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// A reliable byte stream in both directions.
pub trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for T {}

/// A connection between the source and the target of a migration. It may buffer writes until it is flushed.
pub type Channel = Box<dyn ByteStream>;

/// The connections that carry a guest from one hypervisor to another.
pub struct MigrationChannels {
    pub memory: Channel,
    /// One for each disk that is not shared, with the disk's name.
    pub disks: Vec<(String, Channel)>,
}

/// A saved guest, which is the rest of a file.
pub struct SavedGuest {
    /// Every byte is read through this before the guest gets it, so that the caller can compute a checksum.
    pub reader: Box<dyn Read + Send>,
    /// The same bytes, from its current position. The hypervisor may pass on their pages instead of a copy.
    pub file: File,
}

/// How far the source of a migration has got.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TransferProgress {
    /// Whether the disk is still being copied. Memory follows it.
    pub is_disk: bool,
    /// Disk and memory together, since the migration started.
    pub sent_bytes: u64,
    /// Of the disk or of the memory. It rises when the guest changes data that was already sent.
    pub remaining_bytes: u64,
    /// The share of CPU time that is withheld from the guest so that the migration converges.
    pub throttle_percent: u8,
}

/// Receives the progress of a migration, about once a second.
pub type ProgressCallback<'a> = &'a (dyn Fn(TransferProgress) + Send + Sync + 'a);

/// The virtual CPU and the workarounds that a guest was started with. The target of a migration must reproduce them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CpuSpec {
    /// `kvm`, `tcg` or `simulated`.
    pub accelerator: String,
    /// A model's name, or `host-HASH` for the default CPU of hosts whose features have this hash.
    pub model: String,
    /// Added to the guest's memory, because older emulators lose dirty pages at round sizes.
    pub memory_padding_bytes: u64,
    /// Its disks do not offer the write-zeroes command, with which older versions of QEMU can corrupt them.
    #[serde(default)]
    pub lacks_write_zeroes: bool,
    /// If known, the guest gets its host's CPU, reduced to these.
    #[serde(default)]
    pub features: CpuFeatures,
}

impl CpuSpec {
    /// The model whose features the caller reduces to those that all nodes have.
    pub const BASELINE: &str = "baseline";
}

pub(super) fn stall_error() -> HypervisorError {
    HypervisorError::Transient(format!(
        "the transfer stalled: no progress for {}s; check the network and the other node",
        STALL_TIMEOUT.as_secs()
    ))
}

pub(super) fn channel_error(error: io::Error) -> HypervisorError {
    HypervisorError::Transient(match error.kind() {
        io::ErrorKind::UnexpectedEof => "the other node closed the connection".to_owned(),
        _ => format!("the connection to the other node failed: {error}"),
    })
}

pub(super) fn incomplete_error() -> HypervisorError {
    HypervisorError::Transient("the guest cannot run: its migration to this node is incomplete".to_owned())
}
