//! Backups of volumes that no VM has.

use blixard_ninep::client::Client;
use blixard_text::{attrs::quote, size};
use serde::Deserialize;

use super::download::{Download, reusable_index};
use super::manifest::{Disk, Manifest, SavedVolume, Volume, backup_name, now};
use super::operation::parse_json;
use super::save::ByPlan;
use super::store::Store;
use super::upload::{Upload, write_volume};
use super::{read, read_if_exists, settle};
use blixard_client::failure::{Failure, at};
use blixard_client::json::Object;

#[derive(Deserialize)]
pub(super) struct VolumeJson {
    pub(super) name: String,
    pub(super) state: String,
    pub(super) vm: Option<u64>,
    pub(super) backup: bool,
    /// It identifies the volume, also in a restored cluster.
    pub(super) directory: String,
    size: u64,
    iops: u32,
    bandwidth: u64,
    owner: String,
    storage_name: String,
    version: u64,
    changed: String,
    error: Option<String>,
}

impl VolumeJson {
    async fn read(client: &Client, name: &str) -> Result<Option<VolumeJson>, Failure> {
        let path = format!("volumes/{name}/json");
        read_if_exists(client, &path).await?.map(|json| parse_json(&path, json.as_bytes())).transpose()
    }

    /// A detached volume's data changes only together with its record.
    fn data_version(&self) -> String {
        format!("{}-{}-{}", self.directory, self.version, self.changed)
    }
}

/// The start of the names of its backups. No VM has an underscore in its name.
pub(super) fn subject(name: &str) -> String {
    format!("volume_{name}")
}

/// A volume that has been deleted, or has no data yet, needs no backup.
pub(super) async fn save(client: &Client, store: &Store, name: &str, plan: ByPlan<'_>) -> Result<(), Failure> {
    read(client, "sync").await?;
    let Some(volume) = VolumeJson::read(client, name).await?.filter(|volume| volume.state != "failed") else {
        return Ok(());
    };
    if volume.vm.is_some() || volume.state == "missing" {
        return Err(Failure::Vm("it is missing, or was attached during the run".to_owned()));
    }
    let subject = subject(name);
    let version = volume.data_version();
    let is_whole = |disk: &Disk| disk.indexes.keys().all(|segment| reusable_index(store, disk, *segment).is_some());
    let previous = store.find_version(&subject, &version).filter(|_| plan.is_incremental);
    let disk = match previous.and_then(|manifest| manifest.disks().next().cloned()).filter(is_whole) {
        Some(unchanged) => unchanged,
        None => Download::open(client, store, format!("volumes/{name}/chunks")).await?.disk(None).await?,
    };
    let VolumeJson { size, iops, bandwidth, .. } = volume;
    let settings = SavedVolume {
        name: name.to_owned(),
        serial: name.to_owned(),
        size,
        iops,
        bandwidth,
        storage: Some(volume.storage_name),
    };
    let manifest = Manifest {
        created: now(),
        identity: Some(volume.directory),
        owner: Some(volume.owner),
        volumes: vec![Volume { settings, disk }],
        plan: Some(plan.key.to_owned()),
        version: Some(version),
        ..Manifest::default()
    };
    store.add_manifest(&backup_name(&subject, &manifest.created), &manifest)
}

/// Writes a verified backup to the volume `name`. One that is created stays unusable until it is complete.
pub(super) async fn restore(
    client: &Client,
    store: &Store,
    manifest: &Manifest,
    name: &str,
    replace: bool,
) -> Result<(), Failure> {
    let saved = manifest.detached_volume().ok_or(Failure::InvalidArguments("the backup is not of a volume"))?;
    let directory = format!("volumes/{name}");
    match VolumeJson::read(client, name).await? {
        None => create(client, &saved.settings, name, manifest.owner.as_deref()).await?,
        Some(old) if old.state == "missing" && (replace || manifest.identity.as_ref() == Some(&old.directory)) => {
            client.remove(&directory).await.map_err(at(&directory))?;
            create(client, &saved.settings, name, Some(&old.owner)).await?;
        }
        Some(old) if replace || old.state == "failed" && manifest.owner.as_ref() == Some(&old.owner) => {}
        Some(_) => {
            return Err(Failure::Vm(format!(
                "volume '{name}' already exists; restore a copy (--name), or replace its data (--replace)"
            )));
        }
    }
    write_volume(client, store, &saved.disk, name).await?;
    match VolumeJson::read(client, name).await? {
        Some(VolumeJson { error: None, state, .. }) if state == "ready" => Ok(()),
        other => Err(Failure::Vm(format!(
            "volume '{name}' was not written: {}",
            other.and_then(|volume| volume.error).unwrap_or_default()
        ))),
    }
}

async fn create(client: &Client, settings: &SavedVolume, name: &str, owner: Option<&str>) -> Result<(), Failure> {
    let mut line = format!(
        "name={} data=later size={} iops={} bandwidth={}",
        quote(name),
        size::print(settings.size),
        settings.iops,
        size::print(settings.bandwidth)
    );
    if let Some(storage) = &settings.storage
        && Object::read_if_exists(client, &format!("storage/{storage}"))
            .await?
            .is_some_and(|status| status.get("health") == "healthy")
    {
        line += &format!(" storage={}", quote(storage));
    }
    if let Some(owner) = owner
        && Object::read_lines(client, "me").await?.get("role") == "admin"
        && Object::read_if_exists(client, &format!("users/{owner}")).await?.is_some()
    {
        line += &format!(" owner={}", quote(owner));
    }
    Upload::open(client, "volumes/new").await?.send((line + "\n").as_bytes()).await?;
    settle(client, &format!("volumes/{name}")).await.map(drop)
}
