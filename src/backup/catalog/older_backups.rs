//! Finds the identities of attached volumes in the backups of releases that recorded only their names.
//!
//! A volume is never renamed. So one that existed both before and after a backup of its cluster is the one that has its
//! name in that backup.

use super::SavedDisk;
use crate::inventory::{Identity, Inventory};
use blixard_util::clock::HybridTime;
use std::collections::BTreeMap;

pub(super) fn identify_volumes(disks: &mut [SavedDisk], cluster: &Inventory) {
    let mut namesakes = BTreeMap::<String, Vec<SavedDisk>>::new();
    for disk in disks.iter().filter(|disk| matches!(disk.identity, Identity::Volume(_))) {
        namesakes.entry(disk.subject.clone()).or_default().push(disk.clone());
    }
    for disk in disks {
        let namesakes = namesakes.get(&disk.subject).map_or(&[][..], Vec::as_slice);
        if let Some(identity) = identify(disk, namesakes, cluster) {
            disk.identity = identity.clone();
        }
    }
}

fn identify<'a>(disk: &SavedDisk, namesakes: &'a [SavedDisk], cluster: &'a Inventory) -> Option<&'a Identity> {
    let (Identity::Unknown { .. }, Some(vm)) = (&disk.identity, &disk.vm) else { return None };
    let existed_before = |volume: &Identity| created_ms(volume).is_some_and(|ms| ms <= disk.created_ms);
    if cluster.vms.contains_key(&Identity::Vm(vm.clone()))
        && let Some(present) = cluster.named(&disk.subject)
        && existed_before(present)
    {
        return Some(present);
    }
    for other in namesakes {
        let is_same_cluster = other.vm == disk.vm || (other.plan.is_some() && other.plan == disk.plan);
        let existed_after = other.rank > disk.rank || cluster.volumes.contains_key(&other.identity);
        if is_same_cluster && existed_after && existed_before(&other.identity) {
            return Some(&other.identity);
        }
    }
    None
}

/// A volume's identity is its number and the timestamp of its creation.
fn created_ms(volume: &Identity) -> Option<u64> {
    let Identity::Volume(identity) = volume else { return None };
    Some(HybridTime(identity.split_once('-')?.1.parse().ok()?).millis())
}
