//! The block layer: where a disk's data is, and changes to it in a running VM.

use crate::HypervisorError;
use async_trait::async_trait;
use std::path::{Path, PathBuf};

/// The data of a disk, as a volume driver hands it to the hypervisor.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BlockSource {
    /// The layer that takes the guest's writes.
    pub active: PathBuf,
    /// The layers under it, oldest first.
    pub frozen: Vec<PathBuf>,
    /// The VM's disk image is under the layers.
    pub uses_image: bool,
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
    /// Freezes the active layer as snapshot `id`, and directs the guest's writes to this empty overlay beside it.
    async fn add_layer(&self, id: u64, overlay: &Path) -> Result<(), HypervisorError>;
    /// Starts or continues a merge. Returns true once the remaining layer has all data. The disk then reads the same
    /// with and without the other one until [`BlockControl::end_merge`], for which the guest's I/O may have to wait.
    async fn advance_merge(&self, merge: &LayerMerge) -> Result<bool, HypervisorError>;
    /// Waits until no merge is copying data.
    async fn await_merge(&self) -> Result<(), HypervisorError>;
    /// Closes the dropped layer.
    async fn end_merge(&self) -> Result<(), HypervisorError>;
}
