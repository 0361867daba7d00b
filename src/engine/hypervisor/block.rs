//! The block layer: where a disk's data is, and changes to it in a running VM.

use crate::HypervisorError;
use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};

/// The data of a disk, as a volume driver hands it to the hypervisor.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BlockSource {
    Qcow2(Qcow2Chain),
    Rbd(RbdImage),
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Qcow2Chain {
    /// The layer that takes the guest's writes.
    pub active: PathBuf,
    /// The layers under it, oldest first.
    pub frozen: Vec<PathBuf>,
    /// None if the layers are self-contained.
    pub image: Option<BackingImage>,
    #[serde(flatten)]
    pub io: DiskIo,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RbdImage {
    pub monitors: Vec<(String, u16)>,
    pub pool: String,
    pub namespace: String,
    pub image: String,
    pub user: String,
    /// A stored record lacks it.
    #[serde(skip)]
    pub key: Option<CephKey>,
}

#[derive(Clone, PartialEq, Eq)]
pub struct CephKey(pub String);

impl std::fmt::Debug for CephKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("(hidden)")
    }
}

/// How the layers are read and written.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DiskIo {
    /// They bypass the host's page cache.
    pub is_direct: bool,
    pub uses_io_uring: bool,
    /// Zeros that the guest writes take no space.
    pub detects_zeroes: bool,
}

/// The immutable file under a disk's layers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackingImage {
    pub path: PathBuf,
    /// The format is never probed.
    pub format: ImageFormat,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ImageFormat {
    Qcow2,
    Raw,
}

/// Why the host refused a guest's write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteFault {
    NoSpace,
    /// Such as an exceeded quota or a broken device.
    Other,
}

/// A frozen layer and the one above it, which are to become one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LayerMerge {
    /// The position of the lower layer, from the oldest.
    pub index: usize,
    /// The number of frozen layers before the merge.
    pub frozen_layers: usize,
    pub direction: MergeDirection,
    /// The backing file's name for the header of the layer above the one that is dropped.
    pub backing_name: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MergeDirection {
    /// The upper layer is copied into the lower one, and dropped.
    Down,
    /// The lower layer is copied into the upper one, and dropped.
    Up,
}

/// Changes the layers of a running VM's disk. Each call is idempotent. After `Permanent` the VM uses the same layers as
/// before; after any other error the call must be repeated.
#[async_trait]
pub trait BlockControl: Send + Sync {
    /// Resolves while the guest is stopped because a write to any disk has failed. The guest has seen no error.
    async fn write_failed(&self) -> WriteFault;
    /// Resolves when it is worth repeating the failed writes.
    async fn await_space(&self);
    /// Grows the disk to this size. A disk that is already as large is left alone.
    async fn grow(&self, device: &str, bytes: u64) -> Result<(), HypervisorError>;
    /// Freezes the active layers of these disks as snapshot `id`, all at one instant, and directs the guest's writes to
    /// the empty overlay beside each.
    async fn add_layers(&self, id: u64, overlays: &[(&str, PathBuf)]) -> Result<(), HypervisorError>;
    /// True if [`BlockControl::add_layers`] has taken effect.
    async fn has_layer(&self, device: &str, id: u64) -> Result<bool, HypervisorError>;
    /// Until the result is dropped, the death of this process does not leave the guest waiting for
    /// [`BlockControl::end_merge`]. `upper` is the name that the caller gives to the remaining layer.
    async fn guard_merge(
        &self,
        device: &str,
        merge: &LayerMerge,
        upper: &Path,
    ) -> Result<Box<dyn Send>, HypervisorError>;
    /// Starts or continues a merge. Returns true once the remaining layer has all data. The disk then reads the same
    /// with and without the other one until [`BlockControl::end_merge`], for which the guest's I/O may have to wait.
    async fn advance_merge(&self, device: &str, merge: &LayerMerge) -> Result<bool, HypervisorError>;
    /// Waits until no merge is copying data.
    async fn await_merge(&self, device: &str) -> Result<(), HypervisorError>;
    /// Closes the dropped layer.
    async fn end_merge(&self, device: &str, merge: &LayerMerge) -> Result<(), HypervisorError>;

    /// Opens the target of a move. It must read like what is under the disk's active layer.
    async fn open_target(&self, device: &str, id: u64, target: &BlockSource) -> Result<(), HypervisorError>;
    /// Copies the disk to that target. From then on, the guest writes to both.
    async fn mirror(&self, device: &str, id: u64) -> Result<(), HypervisorError>;
    /// Pauses the guest until `end_move`. Both copies are then equal and durable, and stay so even if it is resumed.
    async fn prepare_switch(&self) -> Result<(), HypervisorError>;
    /// Continues on the target with this id, or with None on the old disk, and closes the other.
    async fn end_move(&self, device: &str, switch_to: Option<u64>) -> Result<(), HypervisorError>;
    /// Copies the UEFI variables to a store of the same size, and continues there.
    async fn move_uefi_vars(&self, id: u64, target: &VarStore) -> Result<(), HypervisorError>;
}

/// Where a VM's UEFI variables are. A file is created at the first launch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum VarStore {
    File(PathBuf),
    Rbd(Box<RbdImage>),
}
