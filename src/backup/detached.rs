//! Saves a volume that no VM has, and restores any volume apart from its VM.

use super::inventory::check_not_lost;
use blixard_client::{Cluster, view};
use blixard_text::{attrs::quote, size};

use super::download::{Download, reusable_index};
use super::manifest::{Disk, Manifest, SavedVolume, Volume, backup_name, now, volume_subject};
use super::save::{ByPlan, cluster_ms, remove_bases};
use super::store::Store;
use super::upload::{Upload, write_volume};
use super::{read, volumes};
use blixard_command::failure::Failure;

/// A volume that has been deleted, or has no data yet, needs no backup.
pub async fn save(client: &Cluster, store: &Store, name: &str, plan: ByPlan<'_>) -> Result<(), Failure> {
    read(client, "sync").await?;
    let Some(volume) = volumes::find(client, name).await?.filter(|volume| !volumes::is_blank(volume)) else {
        return Ok(());
    };
    if volume.vm.is_some() {
        return Err(Failure::Vm("it was attached during the run".to_owned()));
    }
    // An unchanged volume is not read.
    check_not_lost(client, &format!("volumes/{name}")).await?;
    let subject = volume_subject(name);
    let version = volumes::data_version(&volume);
    let is_whole =
        |disk: &Disk| disk.indexes.keys().all(|segment| matches!(reusable_index(store, disk, *segment), Ok(Some(_))));
    let previous = store.find_version(&subject, &version).filter(|_| plan.is_incremental);
    let disk = match previous.and_then(|manifest| manifest.disks().next().cloned()).filter(is_whole) {
        Some(unchanged) => unchanged,
        None => Download::open(client, store, format!("volumes/{name}/chunks")).await?.disk(None).await?,
    };
    let view::Volume { size, iops, bandwidth, .. } = volume;
    let settings = SavedVolume {
        name: name.to_owned(),
        serial: name.to_owned(),
        size,
        iops,
        bandwidth,
        storage: Some(volume.storage_name.clone()),
    };
    let manifest = Manifest {
        created: now(),
        identity: Some(volumes::identity(&volume).to_owned()),
        owner: Some(volume.owner),
        volumes: vec![Volume { settings, disk, identity: None }],
        plan: Some(plan.key.to_owned()),
        version: Some(version),
        ..Manifest::default()
    };
    store.add_manifest(&backup_name(&subject, &manifest.created), manifest, cluster_ms(client).await)
}

/// Writes a verified backup to the volume `name`. One that is created stays unusable until it is complete.
pub async fn restore(
    client: &Cluster,
    store: &Store,
    manifest: &Manifest,
    name: &str,
    replace: bool,
) -> Result<(), Failure> {
    let saved = manifest.detached_volume().ok_or(Failure::InvalidArguments("the backup is not of a volume"))?;
    let is_saved = |old: &view::Volume| manifest.identity.as_deref() == Some(volumes::identity(old));
    match volumes::find(client, name).await? {
        None => create(client, &saved.settings, name, manifest.owner.as_deref()).await?,
        Some(old) if (volumes::is_missing(&old) || volumes::is_blank(&old)) && (replace || is_saved(&old)) => {
            recreate(client, &old, &saved.settings).await?
        }
        // The restore that created it was interrupted.
        Some(old) if volumes::is_blank(&old) && manifest.owner.as_ref() == Some(&old.owner) => {}
        Some(old) if replace => {
            if let Some(vm) = old.vm {
                remove_bases(client, &client.vm(vm).view().await?).await;
            }
        }
        Some(_) => {
            return Err(Failure::Vm(format!(
                "volume '{name}' already exists; restore a copy (--name), or replace its data (--replace)"
            )));
        }
    }
    write_volume(client, store, &saved.disk, name).await?;
    match volumes::find(client, name).await? {
        Some(view::Volume { error: None, state: view::VolumeState::Ready, .. }) => Ok(()),
        other => Err(Failure::Vm(format!(
            "volume '{name}' was not written: {}",
            other.and_then(|volume| volume.error).unwrap_or_default()
        ))),
    }
}

/// Puts a blank volume in the place of one that has no data.
async fn recreate(client: &Cluster, old: &view::Volume, saved: &SavedVolume) -> Result<(), Failure> {
    let line = format!("name={} data=restore size={}\n", old.name, size::print(old.size.max(saved.size)));
    Upload::open(client, "volumes/new").await?.send(line.as_bytes()).await
}

async fn create(client: &Cluster, settings: &SavedVolume, name: &str, owner: Option<&str>) -> Result<(), Failure> {
    let mut line = format!(
        "name={} data=later size={} iops={} bandwidth={}",
        quote(name),
        size::print(settings.size),
        settings.iops,
        size::print(settings.bandwidth)
    );
    if let Some(storage) = &settings.storage
        && client
            .find::<view::Storage>(&format!("storage/{storage}"))
            .await?
            .is_some_and(|status| status.health == view::Health::Healthy)
    {
        line += &format!(" storage={}", quote(storage));
    }
    if let Some(owner) = owner
        && client.me().await?.role == view::Role::Admin
        && client.find::<view::User>(&format!("users/{owner}")).await?.is_some()
    {
        line += &format!(" owner={}", quote(owner));
    }
    Upload::open(client, "volumes/new").await?.send((line + "\n").as_bytes()).await?;
    client.settle(&format!("volumes/{name}")).await?;
    Ok(())
}
