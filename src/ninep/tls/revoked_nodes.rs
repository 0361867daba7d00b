//! The nodes that were removed from the cluster: their certificates are signed and in date, and are taken by no node. Knows [`CertInfo`].

use super::cert_info::CertInfo;
use arc_swap::ArcSwap;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Their numbers, which are never given twice. A clone is the same list.
#[derive(Debug, Clone, Default)]
pub struct RevokedNodes(Arc<ArcSwap<BTreeSet<u64>>>);

impl RevokedNodes {
    /// These.
    pub fn new(nodes: BTreeSet<u64>) -> RevokedNodes {
        RevokedNodes(Arc::new(ArcSwap::from_pointee(nodes)))
    }

    /// These from now on.
    pub fn set(&self, nodes: BTreeSet<u64>) {
        self.0.store(Arc::new(nodes));
    }

    /// Is this the certificate of one of them?
    pub fn contains(&self, cert_info: &CertInfo) -> bool {
        cert_info.node.is_some_and(|node| self.0.load().contains(&node))
    }
}
