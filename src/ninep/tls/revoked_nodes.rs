//! The revocation list of removed nodes. Their certificates are still signed and unexpired, but no node accepts them.

use super::cert_info::CertInfo;
use arc_swap::ArcSwap;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The ids of removed nodes, which are never reused. Clones share the set.
#[derive(Debug, Clone, Default)]
pub struct RevokedNodes(Arc<ArcSwap<BTreeSet<u64>>>);

impl RevokedNodes {
    pub fn new(nodes: BTreeSet<u64>) -> RevokedNodes {
        RevokedNodes(Arc::new(ArcSwap::from_pointee(nodes)))
    }

    /// Replaces the set.
    pub fn set(&self, nodes: BTreeSet<u64>) {
        self.0.store(Arc::new(nodes));
    }

    /// Whether the certificate belongs to a removed node.
    pub fn contains(&self, cert_info: &CertInfo) -> bool {
        cert_info.node.is_some_and(|node| self.0.load().contains(&node))
    }
}
