//! The disks that the cluster has now, and their owners.

use super::operation::parse_json;
use super::vm_json::VmJson;
use super::volume_json::VolumeJson;
use super::{explained, read_if_exists};
use blixard_client::Cluster;
use blixard_command::failure::{Failure, at};
use blixard_text::Code;
use std::collections::BTreeMap;

/// Names can pass to other disks, so backups are matched by this.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Identity {
    Vm(String),
    Volume(String),
    /// An older release has recorded only a name, with the VM of a volume or the owner of a VM.
    Unknown {
        subject: String,
        holder: Option<String>,
    },
}

/// It is empty for the commands that need no node.
#[derive(Default)]
pub(super) struct Inventory {
    pub(super) vms: BTreeMap<Identity, VmJson>,
    pub(super) volumes: BTreeMap<Identity, VolumeJson>,
    /// These outlast their disks.
    changed_owners: BTreeMap<Identity, String>,
}

impl Inventory {
    pub(super) async fn read(client: &Cluster) -> Result<Inventory, Failure> {
        let mut inventory = Inventory::default();
        // An owner may just have been changed through another node.
        read_optional(client, "sync").await?;
        for vm in read_list::<VmJson>(client, "vms/json").await? {
            inventory.vms.extend(vm.identity.clone().map(|identity| (Identity::Vm(identity), vm)));
        }
        for volume in read_list::<VolumeJson>(client, "volumes/json").await? {
            inventory.volumes.insert(Identity::Volume(volume.identity().to_owned()), volume);
        }
        let owners = read_optional(client, "operations/owners").await?.unwrap_or_default();
        for (key, owner) in String::from_utf8_lossy(&owners).lines().filter_map(|line| line.split_once(' ')) {
            let identity = match key.split_once('/') {
                Some(("vm", identity)) => Identity::Vm(identity.to_owned()),
                Some(("volume", identity)) => Identity::Volume(identity.to_owned()),
                _ => continue,
            };
            inventory.changed_owners.insert(identity, owner.to_owned());
        }
        Ok(inventory)
    }

    pub(super) fn owner(&self, disk: &Identity) -> Option<&String> {
        let of_vm = self.vms.get(disk).map(|vm| &vm.owner);
        let of_volume = self.volumes.get(disk).map(|volume| &volume.owner);
        of_vm.or(of_volume).or(self.changed_owners.get(disk))
    }

    /// The disk whose next backup would have this subject.
    pub(super) fn named(&self, subject: &str) -> Option<&Identity> {
        match subject.strip_prefix("volume_") {
            Some(name) => Some(self.volumes.iter().find(|(_, volume)| volume.name == name)?.0),
            None => Some(self.vms.iter().find(|(_, vm)| vm.subject() == subject)?.0),
        }
    }

    pub(super) fn missing_volumes_of(&self, vm: &VmJson) -> impl Iterator<Item = (&Identity, &VolumeJson)> {
        self.volumes.iter().filter(|(_, volume)| volume.vm == Some(vm.id) && volume.is_missing())
    }
}

async fn read_list<T: serde::de::DeserializeOwned>(client: &Cluster, path: &str) -> Result<Vec<T>, Failure> {
    read_optional(client, path).await?.map_or(Ok(Vec::new()), |json| parse_json(path, &json))
}

/// An older release lacks some of the files, and a confined user may not read them.
async fn read_optional(client: &Cluster, path: &str) -> Result<Option<Vec<u8>>, Failure> {
    match client.ninep().read_all(path).await {
        Err(error) if error.is_refused_with(Code::NotFound) || error.is_refused_with(Code::Denied) => Ok(None),
        read => read.map(Some).map_err(at(path)),
    }
}

/// Has the node of a VM or volume look for its files, and returns what is gone. An unused disk then counts as missing.
pub(super) async fn find_loss(client: &Cluster, directory: &str) -> Result<Option<String>, Failure> {
    let text = explained(client, read_if_exists(client, &format!("{directory}/lost"))).await?;
    Ok(text.unwrap_or_default().lines().next().map(str::to_owned))
}

pub(super) async fn check_not_lost(client: &Cluster, directory: &str) -> Result<(), Failure> {
    match find_loss(client, directory).await? {
        Some(loss) => Err(Failure::Vm(format!("{directory}: {loss}; see 'blixard restore-vm --missing'"))),
        None => Ok(()),
    }
}
