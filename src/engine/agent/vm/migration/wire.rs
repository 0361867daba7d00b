//! The messages between the daemons. A frame is a big-endian 32-bit length and that many bytes; a message is a frame of
//! JSON. Nodes of different releases exchange them, so fields are only added.

use crate::vm::hardware::Hardware;
use crate::volumes::device_name;
use blixard_engine_hypervisor::{Channel, ROOT_DISK};
use blixard_engine_state::{DiskKey, State, Vm, VmId, VolumeId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// The deadline on progress. The receiver may be syncing a layer to its disk.
pub(super) const FRAME_TIMEOUT: Duration = Duration::from_secs(60);
/// The largest frame is a cloud-init seed.
const FRAME_BYTES_MAX: u32 = 64 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum ChannelKind {
    Control,
    /// The disk's frozen files, in frames that end with an empty one.
    Files,
    Memory,
    /// The disk's active layer.
    Disk,
    /// The same two for a named volume.
    VolumeFiles(VolumeId),
    Volume(VolumeId),
}

/// A disk that a migration copies: a named volume, or with None the first disk.
#[derive(Clone, Copy)]
pub(super) struct CopiedDisk(pub(super) Option<VolumeId>);

impl CopiedDisk {
    /// The same on both nodes, because no device changes during a migration.
    pub(super) fn all(state: &State, vm: &Vm) -> Vec<CopiedDisk> {
        let named = state.volumes.attached_to(vm).filter(|volume| volume.is_local()).map(|volume| Some(volume.id));
        vm.has_local_disk().then_some(None).into_iter().chain(named).map(CopiedDisk).collect()
    }

    pub(super) fn name(self) -> String {
        self.0.map(DiskKey::Named).map_or_else(|| ROOT_DISK.to_owned(), device_name)
    }

    pub(super) fn files(self) -> ChannelKind {
        self.0.map_or(ChannelKind::Files, ChannelKind::VolumeFiles)
    }

    pub(super) fn mirror(self) -> ChannelKind {
        self.0.map_or(ChannelKind::Disk, ChannelKind::Volume)
    }
}

/// The target's first message on each connection.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Header {
    pub(super) vm: VmId,
    pub(super) migration: u64,
    pub(super) kind: ChannelKind,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Offer {
    #[serde(flatten)]
    pub(super) hardware: Hardware,
    /// A frame with the console's log follows a successful [`SendOutcome`].
    #[serde(default)]
    pub(super) has_log: bool,
    /// Another frame has the log's times. An older target leaves it unread.
    #[serde(default)]
    pub(super) has_log_times: bool,
}

/// The source's last message. `Ok` promises that its guest stays stopped until the log decides.
pub(super) type SendOutcome = Result<(), String>;

pub(super) async fn write_frame(channel: &mut Channel, bytes: &[u8]) -> Result<(), String> {
    within(FRAME_TIMEOUT, async {
        channel.write_u32(u32::try_from(bytes.len()).map_err(io::Error::other)?).await?;
        channel.write_all(bytes).await?;
        channel.flush().await
    })
    .await
}

pub(super) async fn read_frame(channel: &mut Channel, timeout: Duration) -> Result<Vec<u8>, String> {
    within(timeout, async {
        let length = channel.read_u32().await?;
        if length > FRAME_BYTES_MAX {
            return Err(io::Error::other(format!("a frame of {length} bytes exceeds the limit of {FRAME_BYTES_MAX}")));
        }
        let mut bytes = vec![0; length as usize];
        channel.read_exact(&mut bytes).await?;
        Ok(bytes)
    })
    .await
}

pub(super) async fn write_message(channel: &mut Channel, message: impl Serialize) -> Result<(), String> {
    write_frame(channel, &serde_json::to_vec(&message).map_err(|error| error.to_string())?).await
}

pub(super) async fn read_message<T: DeserializeOwned>(channel: &mut Channel, timeout: Duration) -> Result<T, String> {
    let frame = read_frame(channel, timeout).await?;
    serde_json::from_slice(&frame).map_err(|error| format!("the other node sent an invalid message: {error}"))
}

async fn within<T>(timeout: Duration, transfer: impl Future<Output = io::Result<T>>) -> Result<T, String> {
    let stalled = |_elapsed| format!("the connection between the nodes made no progress for {}s", timeout.as_secs());
    tokio::time::timeout(timeout, transfer).await.map_err(stalled)?.map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof => "the connection between the nodes was closed".to_owned(),
        _ => format!("the connection between the nodes failed: {error}"),
    })
}
