//! Says what `--replace` takes away, before anything has changed.

use crate::inventory::Identity;
use crate::manifest::{subject_of, volume_subject};
use crate::source::Source;
use crate::{vms, volumes};
use blixard_client::{Cluster, view};
use blixard_command::consent;
use blixard_command::failure::Failure;

const PROMPT: &str = "Replace?";

/// With `is_confirmed`, the requester knows already that the data goes.
pub(super) fn confirm_for_vm(vm: &view::Vm, source: &Source<'_>, is_confirmed: bool) -> Result<(), Failure> {
    let manifest = &source.manifest;
    if !has_replaceable_data(vm) {
        return Ok(());
    }
    let mut losses = Vec::new();
    if !is_confirmed {
        let is_saved = |serial: &str| manifest.volumes.iter().any(|saved| saved.settings.serial == serial);
        let saved = vm.volumes.iter().filter(|own| is_saved(&own.serial));
        losses.push(match Vec::from_iter(saved.map(|own| own.name.as_str())).join(", ").as_str() {
            "" => loss_of_disk(vm),
            names => format!("{}, and on its volumes {names}", loss_of_disk(vm)),
        });
    }
    losses.extend(loss_of_snapshots(vm));
    let is_own = source.catalog.continues(&Identity::Vm(vm.identity.clone().unwrap_or_default()), source.chosen);
    if manifest.identity.is_some() && vm.identity != manifest.identity && !is_own {
        losses.push(format!("the backup was taken of another VM than the present {}", vm.label()));
    }
    consent::ask_or_warn(&losses, PROMPT)
}

pub(super) async fn confirm_for_volume(client: &Cluster, name: &str) -> Result<(), Failure> {
    let Ok(Some(volume)) = volumes::find(client, name).await else { return Ok(()) };
    if volumes::is_missing(&volume) || volumes::is_blank(&volume) {
        return Ok(());
    }
    consent::ask_or_warn(&[format!("--replace discards the present data of volume '{name}'")], PROMPT)
}

/// Only the plan's node can read the backup, so this finds the VM or the volume by its name.
pub(super) async fn confirm_for_plan(client: &Cluster, backup: &str, name: Option<&str>) -> Result<(), Failure> {
    let subject = subject_of(backup);
    if let Some(volume) = subject.strip_prefix(&volume_subject("")) {
        return confirm_for_volume(client, name.unwrap_or(volume)).await;
    }
    let Ok(Some(vm)) = client.vm(name.unwrap_or(subject)).find().await else {
        let loss = format!("if the VM of {backup} has another name now, --replace discards its present data");
        return consent::ask_or_warn(&[loss], PROMPT);
    };
    if !has_replaceable_data(&vm) {
        return Ok(());
    }
    let volumes = if vm.volumes.is_empty() { "" } else { ", and on those of its volumes that the backup has" };
    let mut losses = vec![loss_of_disk(&vm) + volumes];
    losses.extend(loss_of_snapshots(&vm));
    consent::ask_or_warn(&losses, PROMPT)
}

/// The cluster refuses to replace the disk of a VM that is in use or protected.
fn has_replaceable_data(vm: &view::Vm) -> bool {
    let has_data = !vms::lacks_disk(vm) || !vm.volumes.is_empty();
    has_data && vms::is_off(vm) && !vm.spec.protect()
}

fn loss_of_disk(vm: &view::Vm) -> String {
    format!("--replace discards the present data on the disk of VM {}", vm.label())
}

fn loss_of_snapshots(vm: &view::Vm) -> Option<String> {
    // The restore removes those that backups have left.
    let own = vm.snapshots.iter().filter(|snapshot| snapshot.origin != view::SnapshotOrigin::Backup);
    let names = Vec::from_iter(own.map(|snapshot| snapshot.name.as_str())).join(", ");
    if vm.disk_missing || names.is_empty() {
        return None;
    }
    Some(format!("the snapshots of VM {} are set aside with its old disk: {names}", vm.label()))
}
