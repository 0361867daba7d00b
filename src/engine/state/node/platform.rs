//! The virtual hardware and the shared storage that a node offers to VMs.

use crate::scheduler::capacity::capacity_freed;
use crate::support::keyword_enum::words;
use crate::transaction::Transaction;
use crate::{Nodes, ObjectKind, Reply};
use blixard_text::Refusal;
use blixard_util::added;
use blixard_util::cpu_features::CpuFeatures;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The most machine types, and the most CPU models, of one node.
const NAMES_MAX: usize = 512;
const NAME_BYTES_MAX: usize = 64;

words!(
    /// Something that only some VMs need from their host.
    Feature: "feature" {
        Tpm = "tpm",
        SecureBoot = "secure-boot",
        /// A plain `allow=`, which user-mode networking can enforce too.
        PortFilter = "port-filter",
        /// Taps with nftables.
        Firewall = "firewall",
        /// Names in `egress=`.
        Gateway = "gateway",
    }
);

/// A node's abilities, as its daemon last found them. Empty until it has reported them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Platform {
    /// `kvm`, `tcg` or `simulated`.
    pub accelerator: String,
    pub machine_types: Vec<String>,
    /// The models that it can run, including the `host-HASH` of its own CPU.
    pub cpu_models: Vec<String>,
    /// The id of its shared directory.
    pub shared_storage: Option<Arc<str>>,
    /// The size of the file system with that directory, if it is known.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub shared_bytes: Option<u64>,
    /// Those of its own CPU.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub cpu_features: CpuFeatures,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub lacks: Vec<Feature>,
}

/// The hardware that a VM was started with. A live migration must not change it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VirtualHardware {
    pub accelerator: String,
    pub machine_type: String,
    pub cpu_model: String,
    /// Known for a CPU that derives from its first host's. The name of any other model determines them.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub cpu_features: CpuFeatures,
}

impl VirtualHardware {
    /// Checks the lengths of the names (EINVAL).
    pub fn check(&self) -> Result<(), Refusal> {
        check_features(&self.cpu_features)?;
        check_names([&self.accelerator, &self.machine_type, &self.cpu_model].into_iter().map(String::as_str))
    }
}

fn check_features(features: &CpuFeatures) -> Result<(), Refusal> {
    check_names(features.as_str().split(' ').collect::<Vec<_>>().into_iter())
}

fn check_names<'n>(mut names: impl ExactSizeIterator<Item = &'n str>) -> Result<(), Refusal> {
    if names.len() <= NAMES_MAX && names.all(|name| name.len() <= NAME_BYTES_MAX) {
        return Ok(());
    }
    Err(Refusal::invalid(format!("invalid report: the limit is {NAMES_MAX} names of {NAME_BYTES_MAX} bytes")))
}

impl Nodes {
    /// The shared storage for new disks: that of the oldest node that has one.
    pub(crate) fn shared_storage(&self) -> Option<Arc<str>> {
        self.iter().find_map(|node| node.platform.shared_storage.clone())
    }
}

/// Replaces the platform of the submitting node. It accompanies `NodeUp`, so it has no event of its own.
pub(crate) fn report_platform(tx: &mut Transaction<'_>, platform: &Platform) -> Result<Reply, Refusal> {
    check_features(&platform.cpu_features)?;
    check_names(platform.machine_types.iter().map(String::as_str))?;
    check_names(platform.cpu_models.iter().map(String::as_str))?;
    check_names([platform.accelerator.as_str(), platform.shared_storage.as_deref().unwrap_or_default()].into_iter())?;
    let Some(node) = tx.state.nodes.all.get_mut(&tx.cx.node).filter(|node| *node.platform != *platform) else {
        return Ok(Reply::Unchanged);
    };
    (node.platform, node.changed, node.changed_seq) = (Arc::new(platform.clone()), tx.cx.now, tx.cx.seq);
    tx.cx.touch(ObjectKind::Node);
    capacity_freed(tx);
    Ok(Reply::Done)
}
