//! A Ceph pool, through the programs `rbd`, `rados` and `ceph`.
//!
//! Each volume and each disk image has an RBD namespace, so that a key can be limited to it. A volume's small records
//! are the omap of one object in the namespace `blixard`, which no VM's key opens.

mod fence;
mod image;
mod namespace;
mod pool;

pub use fence::Writers;
pub(crate) use image::{Image, PARTIAL};
pub(crate) use namespace::CREATED;
pub use namespace::{DISK, Namespace, UEFI_VARS};
pub use pool::{FetchKey, Pool, PoolLimits};
