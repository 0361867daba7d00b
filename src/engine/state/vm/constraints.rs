//! Placement constraints and policy: which nodes may run a VM, and how one of them is chosen.

use crate::attr_table::spec_and_changes;
use crate::support::keyword_enum::words;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

pub const PRIORITY_MAX: u8 = 9;

words!(
    /// `place=`: how to choose among the eligible nodes.
    #[derive(Default)]
    PlacementPolicy: "placement" {
        /// The node with the most free memory, which minimizes the impact of a node failure.
        #[default]
        Spread = "spread",
        /// The node with the least free memory that still fits, which keeps capacity free for large VMs.
        Pack = "pack",
    }
);

spec_and_changes! {
    /// Restrictions on a VM's node. All must hold; an unset field allows any node. Matching nodes need not
    /// exist, because they may join later.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    pub struct Constraints {
        /// `node=`: only the node with this name.
        pub node: Option<String> = None => Option<String>,
        /// `arch=`: only nodes of this architecture, such as `x86_64`.
        pub arch: Option<String> = None => Option<String>,
        /// `labels=`: only nodes that have all of these.
        pub labels: Arc<[String]> = Arc::default() => Option<Arc<[String]>>,
        /// `affinity=NAME`: on the same node as the other VMs of this group.
        pub affinity: Option<String> = None => Option<String>,
        /// `anti-affinity=NAME`: on a node with no other VM of this group.
        pub anti_affinity: Option<String> = None => Option<String>,
    }

    /// Changes to [`Constraints`] made by `set`. None keeps a constraint; an empty value removes it.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    pub struct ConstraintChanges { .. }
}
