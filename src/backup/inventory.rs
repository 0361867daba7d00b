//! The disks that the cluster has now, and their owners.

use super::{explained, read_if_exists, volumes};
use blixard_client::{Cluster, view};
use blixard_command::failure::{Failure, at};
use blixard_text::Code;
use std::collections::BTreeMap;

/// Names can pass to other disks, so backups are matched by this.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Identity {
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
pub struct Inventory {
    pub vms: BTreeMap<Identity, view::Vm>,
    pub volumes: BTreeMap<Identity, view::Volume>,
    /// These outlast their disks.
    changed_owners: BTreeMap<Identity, String>,
}

impl Inventory {
    pub async fn read(client: &Cluster) -> Result<Inventory, Failure> {
        let mut inventory = Inventory::default();
        // An owner may just have been changed through another node.
        read_optional(client, "sync").await?;
        for vm in read_list::<view::Vm>(client, "vms").await? {
            // Anonymous readers get only names and states, by which no disk would seem to be missing.
            if vm.owner.is_empty() {
                return Err(Failure::Vm("no permission to read the VMs: use a certificate or a token".to_owned()));
            }
            inventory.vms.extend(vm.identity.clone().map(|identity| (Identity::Vm(identity), vm)));
        }
        for volume in read_list::<view::Volume>(client, "volumes").await? {
            inventory.volumes.insert(Identity::Volume(volumes::identity(&volume).to_owned()), volume);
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

    pub fn owner(&self, disk: &Identity) -> Option<&String> {
        let of_vm = self.vms.get(disk).map(|vm| &vm.owner);
        let of_volume = self.volumes.get(disk).map(|volume| &volume.owner);
        of_vm.or(of_volume).or(self.changed_owners.get(disk))
    }

    /// The disk whose next backup would have this subject.
    pub fn named(&self, subject: &str) -> Option<&Identity> {
        match subject.strip_prefix("volume_") {
            Some(name) => Some(self.volumes.iter().find(|(_, volume)| volume.name == name)?.0),
            None => Some(self.vms.iter().find(|(_, vm)| vm.label() == subject)?.0),
        }
    }

    pub(super) fn missing_volumes_of(&self, vm: &view::Vm) -> impl Iterator<Item = (&Identity, &view::Volume)> {
        self.volumes.iter().filter(|(_, volume)| volume.vm == Some(vm.id) && volumes::is_missing(volume))
    }
}

/// Empty in the cases of [`read_optional`].
async fn read_list<T: serde::de::DeserializeOwned>(client: &Cluster, kind: &str) -> Result<Vec<T>, Failure> {
    match client.list(kind).await {
        Err(error) if matches!(error.code(), Some(Code::NotFound | Code::Denied)) => Ok(Vec::new()),
        listed => Ok(listed?),
    }
}

/// A confined user lacks some of the files, and an anonymous one may not read them.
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

pub async fn check_not_lost(client: &Cluster, directory: &str) -> Result<(), Failure> {
    match find_loss(client, directory).await? {
        Some(loss) => Err(Failure::Vm(format!("{directory}: {loss}; see 'blixard backup restore --missing'"))),
        None => Ok(()),
    }
}
