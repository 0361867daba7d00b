//! Node leases: renewing this node's own, and expiring those of silent nodes.

pub(super) mod clock_offset;
pub mod expiry;
pub(super) mod renew;
