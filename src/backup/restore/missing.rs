//! `blixard backup restore --missing`: restores every disk that the cluster lacks, and names those that it cannot.

use super::arguments::RestoreVm;
use super::chosen::restore;
use crate::catalog::{Catalog, ChoiceError};
use crate::inventory::{Identity, Inventory, find_loss};
use crate::manifest::volume_subject;
use crate::source::Wanted;
use crate::store::Store;
use crate::{note, vms, volumes};
use blixard_client::{Cluster, view};
use blixard_command::failure::Failure;
use blixard_text::Code;
use futures::{StreamExt, stream};
use std::collections::BTreeMap;

/// A check of a disk in Ceph runs several programs.
const CHECKS_AT_ONCE: usize = 8;

/// Why each disk lacks its data, by its directory in the tree.
type Problems = BTreeMap<String, String>;

pub(super) async fn run(client: &Cluster, store: &Store, arguments: &RestoreVm) -> Result<(), Failure> {
    let mut problems = find_losses(client).await?;
    let mut catalog = Catalog::read(store, Inventory::read(client).await?)?;
    for (backup, problem) in &catalog.unreadable {
        note(format!("warning: {backup} is skipped: {problem}"));
    }
    let restore_newest = async |catalog: &Catalog, disk: &Identity| {
        let newest = catalog.newest(disk)?;
        for warning in catalog.warnings(&newest.subject, newest) {
            note(format!("warning: {warning}"));
        }
        restore(client, store, catalog, arguments, newest, Wanted::Newest).await
    };
    for (identity, vm) in &catalog.cluster.vms {
        let has_backup = catalog.has_data_of(identity);
        let mut volumes = catalog.cluster.missing_volumes_of(vm);
        if vm.disk_missing && !has_backup {
            problems.insert(format!("vms/{}", vm.id), ChoiceError::NeverSaved.to_string());
        } else if vms::lacks_disk(vm) && has_backup {
            record(&mut problems, format!("vms/{}", vm.id), restore_newest(&catalog, identity).await)?;
        } else if has_backup && volumes.any(|(volume, _)| catalog.has_data_of(volume)) {
            // If this fails, each volume is tried alone.
            record(&mut Problems::new(), String::new(), restore_newest(&catalog, identity).await)?;
        }
    }

    let before = std::mem::replace(&mut catalog.cluster, Inventory::read(client).await?);
    for (identity, volume) in &catalog.cluster.volumes {
        let directory = format!("volumes/{}", volume.name);
        let subject = volume_subject(&volume.name);
        if volumes::is_missing(volume) && !volume.backup {
            problems.insert(directory, "it has backup=no; put its files back, or delete it".to_owned());
        } else if volumes::is_missing(volume) || (volumes::is_blank(volume) && catalog.has_data_of(identity)) {
            record(&mut problems, directory, restore_newest(&catalog, identity).await)?;
        } else if volumes::is_blank(volume)
            && (volumes::has_inherited_identity(volume) || catalog.disks().any(|disk| disk.subject == subject))
        {
            problems.insert(
                directory,
                format!("it has no data; if its restore was interrupted, repeat that with --backup {subject}"),
            );
        } else if volume.state == view::VolumeState::Writing {
            problems.insert(directory, "it is being written; try again afterwards".to_owned());
        } else if before.volumes.values().any(|old| old.name == volume.name && volumes::is_missing(old)) {
            // It has come back with its VM.
            problems.remove(&directory);
        }
    }
    for (directory, problem) in &problems {
        note(format!("{directory}: {problem}"));
    }
    match problems.len() {
        0 => Ok(()),
        count => Err(Failure::Vm(format!("disks that are still missing: {count}"))),
    }
}

fn record(problems: &mut Problems, directory: String, outcome: Result<(), Failure>) -> Result<(), Failure> {
    match outcome {
        Ok(()) => problems.remove(&directory),
        Err(Failure::Interrupted) => return Err(Failure::Interrupted),
        Err(failure) => problems.insert(directory, failure.to_string()),
    };
    Ok(())
}

/// Checks the disks that are not known to be missing. A loss stays a problem only if the disk is in use.
async fn find_losses(client: &Cluster) -> Result<Problems, Failure> {
    let cluster = Inventory::read(client).await?;
    let vms = cluster.vms.values().filter(|vm| vm.spec.disk().is_some() && !vms::lacks_disk(vm));
    let volumes = cluster.volumes.values().filter(|volume| !volumes::is_missing(volume));
    let directories = vms.map(|vm| format!("vms/{}", vm.id)).chain(volumes.map(|one| format!("volumes/{}", one.name)));
    let checks = stream::iter(directories).map(async |directory| (find_loss(client, &directory).await, directory));
    let mut checks = checks.buffer_unordered(CHECKS_AT_ONCE);
    let mut problems = Problems::new();
    while let Some((found, directory)) = checks.next().await {
        let problem = match found {
            Ok(None) => continue,
            // It is another user's.
            Err(Failure::At { error, .. }) if error.is_refused_with(Code::Denied) => continue,
            Ok(Some(loss)) => {
                format!("{loss}; stop its VM and try again, but first copy out what a running guest still has")
            }
            Err(Failure::At { error, .. }) if error.is_refused_with(Code::Busy) => error.to_string(),
            Err(failure) => format!(
                "it cannot be checked: {failure}; if its node is lost, run 'blixard node recover NODE', or forget \
                 the node first if it is gone for good"
            ),
        };
        problems.insert(directory, problem);
    }
    Ok(problems)
}
