//! Access to the KVM device.

use std::os::unix::fs::MetadataExt;

pub(super) const KVM: &str = "/dev/kvm";

/// The group that may use the KVM device.
pub(super) fn kvm_group() -> Option<u32> {
    const GROUP_READ_WRITE: u32 = 0o060;
    let metadata = std::fs::metadata(KVM).ok()?;
    (metadata.mode() & GROUP_READ_WRITE == GROUP_READ_WRITE).then(|| metadata.gid())
}
