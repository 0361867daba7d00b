//! Placement constraints and policy: which nodes may run a VM, and how one of them is chosen.

use crate::engine::state::keyword_enum::words;
use crate::text::attrs::{all_bytes, shown};
use crate::text::{Refusal, name};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The most labels that a node may have or a VM may require.
pub const LABELS_MAX: usize = 16;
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

/// Restrictions on a VM's node. All must hold; an unset field allows any node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Constraints {
    /// `node=`: only the node with this name.
    pub node: Option<String>,
    /// `arch=`: only nodes of this architecture, such as `x86_64`.
    pub arch: Option<String>,
    /// `labels=`: only nodes that have all of these.
    pub labels: Arc<[String]>,
    /// `affinity=NAME`: on the same node as the other VMs of this group.
    pub affinity: Option<String>,
    /// `anti-affinity=NAME`: on a node with no other VM of this group.
    pub anti_affinity: Option<String>,
}

/// Changes to [`Constraints`] made by `set`. None keeps a constraint; an empty value removes it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConstraintChanges {
    pub node: Option<String>,
    pub arch: Option<String>,
    pub labels: Option<Arc<[String]>>,
    pub affinity: Option<String>,
    pub anti_affinity: Option<String>,
}

impl Constraints {
    /// Validates the syntax (EINVAL). Matching nodes need not exist, because they may join later.
    pub fn check(&self) -> Result<(), Refusal> {
        for (key, value) in [
            ("node", &self.node),
            ("arch", &self.arch),
            ("affinity", &self.affinity),
            ("anti-affinity", &self.anti_affinity),
        ] {
            if let Some(value) = value {
                let check = if key == "arch" { check_label } else { name::check };
                check(value).map_err(|refusal| Refusal::invalid(format!("{key}: {}", refusal.message)))?;
            }
        }
        check_labels(&self.labels)
    }

    /// Returns a copy with the changes applied.
    #[must_use]
    pub fn with_changes(&self, changes: &ConstraintChanges) -> Constraints {
        let changed = |old: &Option<String>, new: &Option<String>| match new {
            None => old.clone(),
            Some(new) => Some(new.clone()).filter(|new| !new.is_empty()),
        };
        Constraints {
            node: changed(&self.node, &changes.node),
            arch: changed(&self.arch, &changes.arch),
            labels: changes.labels.clone().unwrap_or_else(|| self.labels.clone()),
            affinity: changed(&self.affinity, &changes.affinity),
            anti_affinity: changed(&self.anti_affinity, &changes.anti_affinity),
        }
    }
}

/// Parses a list such as `ssd,rack:3` into its stored form: sorted and without duplicates. An empty string has no
/// labels.
///
/// # Errors
/// EINVAL if a label is malformed or there are too many.
pub fn parse_labels(text: &str) -> Result<Vec<String>, Refusal> {
    let mut labels: Vec<String> = text.split(',').filter(|label| !label.is_empty()).map(str::to_owned).collect();
    labels.sort_unstable();
    labels.dedup();
    check_labels(&labels)?;
    Ok(labels)
}

/// Checks that there are at most [`LABELS_MAX`] labels, sorted and unique, made of letters, digits, `.`, `-`, `_` and
/// `:`.
pub(crate) fn check_labels(labels: &[String]) -> Result<(), Refusal> {
    if labels.len() > LABELS_MAX {
        return Err(Refusal::invalid(format!("invalid labels=: the limit is {LABELS_MAX} labels")));
    }
    if !labels.is_sorted_by(|a, b| a < b) {
        return Err(Refusal::invalid("invalid labels=: they must be sorted and unique"));
    }
    labels.iter().try_for_each(|label| check_label(label))
}

fn check_label(label: &str) -> Result<(), Refusal> {
    let legal = |b: u8| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'-' | b'_' | b':');
    if (1..=63).contains(&label.len()) && all_bytes(label, legal) {
        return Ok(());
    }
    Err(Refusal::invalid(format!(
        "invalid label '{}': use 1 to 63 characters from a-z, 0-9, '.', '-', '_' and ':', as in ssd or rack:3",
        shown(label)
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_sorted_and_deduplicated() {
        assert_eq!(parse_labels("ssd,rack:3,ssd").unwrap(), ["rack:3", "ssd"]);
        assert_eq!(parse_labels("").unwrap(), Vec::<String>::new());
        assert!(parse_labels("SSD").unwrap_err().message.contains("a-z"));
        let many: Vec<String> = (0..=LABELS_MAX).map(|n| format!("l{n}")).collect();
        assert!(parse_labels(&many.join(",")).is_err());
    }

    #[test]
    fn an_empty_value_removes_a_constraint() {
        let text = |text: &str| Some(text.to_owned());
        let before = Constraints { node: text("a"), affinity: text("db"), ..Constraints::default() };
        let after =
            before.with_changes(&ConstraintChanges { node: text(""), arch: text("x86_64"), ..Default::default() });
        assert_eq!(after, Constraints { arch: text("x86_64"), affinity: text("db"), ..Constraints::default() });
        assert!(after.check().is_ok());
        assert!(Constraints { node: text("A b"), ..Constraints::default() }.check().is_err());
    }
}
