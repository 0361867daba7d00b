//! A directory's backups as `/dump` needs them: their disks, and single chunks of those.
//!
//! Nothing here takes a lock, so pruning never waits for it. A chunk is named by its hash, so it is right or gone.

use super::catalog::{Catalog, ChoiceError, SavedDisk};
use super::manifest::{ChunkId, Disk, Manifest, time_of};
use super::store::Store;
use blixard_api::dump::{self, Backup, Version};
use blixard_command::failure::Failure;
use blixard_text::attrs;
use blixard_text::chunk_request::SEGMENT_BYTES;
use std::path::Path;

/// Oldest first.
pub fn versions(catalog: &Catalog, subject: &str) -> Vec<Version> {
    catalog.named(subject).into_iter().map(version).collect()
}

pub fn version(saved: &SavedDisk) -> Version {
    let name = time_of(&saved.backup).to_owned();
    Version { name, version: saved.name(), created_ms: saved.created_ms, warnings: Vec::new() }
}

/// The backup that has this name, if any. For an ambiguous time there are two, which only the one who asks can weigh
/// against other directories.
pub fn find(store: &Store, catalog: &Catalog, name: &str) -> Result<Vec<Backup>, Failure> {
    let found = match catalog.select(Some(name)) {
        Err(ChoiceError::NotFound(_)) => Vec::new(),
        Err(ChoiceError::Ambiguous { oldest, newest, .. }) => {
            vec![catalog.select(Some(&oldest))?, catalog.select(Some(&newest))?]
        }
        selected => vec![selected?],
    };
    found.into_iter().map(|saved| describe(store, catalog, name, saved)).collect()
}

/// `name` has selected `saved`.
fn describe(store: &Store, catalog: &Catalog, name: &str, saved: &SavedDisk) -> Result<Backup, Failure> {
    let manifest = store.manifest(&saved.backup)?;
    let mut backup = Backup {
        name: saved.name(),
        created_ms: saved.created_ms,
        rank: saved.rank,
        is_abandoned: saved.is_abandoned,
        passed_over: catalog.passed_over(name, saved),
        layout: dump::Layout::default(),
        indexes: Vec::new(),
    };
    if saved.volume.is_none() {
        backup.layout.mounts = mounts(&manifest);
        if let Some(disk) = &manifest.disk {
            add_disk(&mut backup, None, disk);
        }
    }
    for (index, volume) in manifest.volumes.iter().enumerate() {
        // The catalog hides a volume that has passed to another user.
        let is_visible = catalog.disks().any(|other| other.backup == saved.backup && other.volume == Some(index));
        if is_visible && saved.volume.is_none() {
            add_disk(&mut backup, Some(&volume.settings.serial), &volume.disk);
        } else if saved.volume == Some(index) {
            // Alone, it is read like a first disk, which may have an operating system.
            add_disk(&mut backup, None, &volume.disk);
        }
    }
    Ok(backup)
}

fn add_disk(backup: &mut Backup, serial: Option<&str>, disk: &Disk) {
    backup.layout.disks.push(dump::Disk { serial: serial.map(str::to_owned), bytes: disk.bytes });
    backup.indexes.push(disk.indexes.iter().map(|(segment, id)| (*segment, id.as_str().to_owned())).collect());
}

fn mounts(manifest: &Manifest) -> Vec<(String, String)> {
    let mut mounts = Vec::new();
    for attribute in attrs::parse_words(&manifest.spec).unwrap_or_default() {
        let mut fields = attribute.value.as_deref().unwrap_or_default().split(':');
        if let ("mount", Some(serial), Some(path)) = (attribute.key.as_str(), fields.next(), fields.next()) {
            mounts.push((serial.to_owned(), path.to_owned()));
        }
    }
    mounts
}

/// The verified zstd frame of the chunk at this offset of a disk, or nothing for zeros.
pub fn frame(dir: &Path, index: &str, offset: u64) -> Result<Vec<u8>, Failure> {
    let store = Store::unlocked(dir);
    let index = ChunkId::try_from(index.to_owned()).map_err(Failure::InvalidArguments)?;
    match store.index(offset - offset % SEGMENT_BYTES, &index)?.get(&offset) {
        Some(id) => Ok(store.frame_and_chunk(id)?.0),
        None => Ok(Vec::new()),
    }
}
