//! Who owns the disks in backups. A backup has only the owner of its time, and the disk may since have been given away
//! and deleted.

use crate::transaction::Transaction;
use crate::{NamedVolume, State, Vm};
use imbl::Vector;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// After this many further changes, a deleted disk belongs to the owner in its newest backup.
const CHANGES_MAX: usize = 10_000;

/// The key of each disk that was given away and its new owner, oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OwnerChanges(Vector<(String, Arc<str>)>);

impl Vm {
    pub(crate) fn owner_entry(&self) -> (String, Arc<str>) {
        (format!("vm/{}", self.identity()), self.owner.clone())
    }
}

impl NamedVolume {
    pub(crate) fn owner_entry(&self) -> (String, Arc<str>) {
        (format!("volume/{}", self.identity()), self.owner.clone())
    }
}

pub(crate) fn record_new_owner(tx: &mut Transaction<'_>, entry: (String, Arc<str>)) {
    if !tx.rules().records_owner_changes() {
        return;
    }
    let OwnerChanges(changes) = &mut tx.state.owner_changes;
    changes.push_back(entry);
    if changes.len() > CHANGES_MAX {
        changes.pop_front();
    }
}

impl State {
    /// The last owner of each VM and volume that was ever given away, by `vm/IDENTITY` or `volume/IDENTITY`.
    pub fn changed_owners(&self) -> BTreeMap<&str, &str> {
        let mut owners = BTreeMap::new();
        for (key, owner) in &self.owner_changes.0 {
            owners.insert(key.as_str(), &**owner);
        }
        owners
    }
}
