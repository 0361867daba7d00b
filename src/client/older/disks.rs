//! The outcomes of snapshots, clones and migrations.

use super::request::Request;
use super::{fail_on, failed};
use crate::view::{self, VolumeState};
use crate::{Cluster, Error, Vm};
use blixard_text::older_messages;

pub(super) async fn created(vm: &Vm, requests: &[Request]) -> Result<Vec<String>, Error> {
    let mut created = Vec::new();
    for request in requests {
        match (&*request.verb, request.value("name")) {
            ("clone", Some(name)) => created.push(vm.cluster.vm(name).view().await?.id.to_string()),
            ("snapshot", Some(name)) => created.push(name.to_owned()),
            ("snapshot", None) => {
                let mut names = vm.view().await?.snapshots.into_iter().map(|snapshot| snapshot.name);
                created.extend(names.rfind(|name| name.starts_with("snap-")));
            }
            _ => {}
        }
    }
    Ok(created)
}

pub(super) async fn volumes_of_snapshot(vm: &Vm, request: &Request) -> Vec<String> {
    let path = format!("vms/{}/snapshots/{}/status", vm.name(), request.value("name").unwrap_or_default());
    vm.cluster.read_fields::<view::SnapshotVolumes>(&path).await.unwrap_or_default().volumes
}

/// `is_own_error` tells the job's error from that of an earlier job of another kind.
pub(super) async fn wait_for_job(vm: &Vm, is_own_error: fn(&str) -> bool) -> Result<view::Vm, Error> {
    let view = vm.until(has_idle_disks).await?;
    match &view.disk_job_error {
        Some(error) if is_own_error(error) => Err(failed(error)),
        _ => Ok(view),
    }
}

pub(super) async fn wait_for_removal(vm: &Vm, request: &Request, volumes: &[String]) -> Result<(), Error> {
    let view = vm.until(has_idle_disks).await?;
    if view.snapshot(request.value("name").unwrap_or_default()).is_some() {
        return Err(failed(view.disk_job_error.unwrap_or_default()));
    }
    if let Some(trouble) = stalled_volume(&view) {
        let message = format!("the snapshot is removed, but its space is not free yet: {trouble}");
        return Err(Error::Unknown { message });
    }
    for name in volumes {
        wait_for_merge(&vm.cluster, name).await?;
    }
    Ok(())
}

/// A volume that has been detached since the snapshot merges its layer apart from the VM.
async fn wait_for_merge(cluster: &Cluster, name: &str) -> Result<(), Error> {
    let directory = format!("volumes/{name}");
    // A confined user cannot read volumes.
    let Ok(mut volume) = cluster.view::<view::Volume>(&directory).await else { return Ok(()) };
    if volume.state == VolumeState::Merging {
        cluster.settle(&directory).await?;
        volume = cluster.find(&directory).await?.unwrap_or_default();
    }
    match volume.error {
        Some(error) if older_messages::is_merge_failure(&error) => {
            Err(failed(format!("the snapshot is removed, but volume '{name}' keeps its layer: {error}")))
        }
        _ => Ok(()),
    }
}

pub(super) async fn wait_for_clone(source: &Vm, request: &Request) -> Result<(), Error> {
    let Some(name) = request.value("name") else {
        return Err(Error::Unknown { message: "this node cannot report on a clone without name=".to_owned() });
    };
    let (_, clone) = source.cluster.vm(name).settle_or_fail("wait").await?;
    if request.value("snapshot").is_none() {
        // The source is busy until its temporary snapshot is gone.
        source.until(has_idle_disks).await?;
    }
    fail_on(clone.error)?;
    for view::Attachment { name, .. } in clone.volumes {
        // A confined user cannot read volumes.
        let volume: view::Volume = source.cluster.view(&format!("volumes/{name}")).await.unwrap_or_default();
        if volume.state == VolumeState::Failed {
            return Err(failed(format!("volume '{name}' was not copied: {}", volume.error.unwrap_or_default())));
        }
    }
    Ok(())
}

pub(super) async fn wait_for_migration(vm: &Vm, before: &view::Vm, request: &Request) -> Result<(), Error> {
    let view = vm.until(|view| !is_moving(view) || stalled_move(view).is_some()).await?;
    if let Some(trouble) = stalled_move(&view) {
        return Err(Error::Unknown { message: trouble.to_owned() });
    }
    if view.node.is_some() && view.node.as_deref() == request.value("node") {
        // A VM that was on the target already keeps the error of an earlier migration.
        return Ok(());
    }
    fail_on(view.migration_error)?;
    if view.node == before.node {
        return Err(failed("the move was cancelled, or the VM was started"));
    }
    Ok(())
}

fn is_moving(vm: &view::Vm) -> bool {
    vm.migration.is_some() || vm.disk_from.is_some() || vm.devices.is_some()
}

fn stalled_move(vm: &view::Vm) -> Option<&str> {
    vm.disk_trouble.as_deref().or(stalled_volume(vm))
}

/// Why the work on one of the VM's volumes makes no progress.
fn stalled_volume(vm: &view::Vm) -> Option<&str> {
    vm.devices.as_deref().filter(|progress| older_messages::is_stalled_volume(progress))
}

/// Its volumes merge their layers after its first disk has.
fn has_idle_disks(vm: &view::Vm) -> bool {
    vm.disk_job.is_none() && (vm.devices.is_none() || stalled_volume(vm).is_some())
}
