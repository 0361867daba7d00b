//! Removes expired backups, and then the chunks that no backup uses. The caller holds the writer's lock.
//!
//! The removal of a manifest is durable before any chunk goes, so a crash leaves at most unused chunks.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;

use jiff::Timestamp;

use super::manifest::{ChunkId, subject_of};
use super::note;
use super::retention::Retention;
use super::store::{CHUNKS, ChunkSet, EXPIRED, MANIFESTS, Store, TEMPORARY, file_error};
use blixard_client::failure::Failure;

/// The backups of one plan, or those of no plan, that can be removed.
pub(super) fn expired(store: &Store, plan: Option<&str>, retention: Retention) -> Result<Vec<String>, Failure> {
    let mut histories = BTreeMap::<_, Vec<String>>::new();
    for backup in store.backups()? {
        if let Some(manifest) = store.manifest(&backup).ok().filter(|manifest| manifest.plan.as_deref() == plan) {
            // A name can pass to another VM, and a backup without a disk replaces none that has one.
            let subject = manifest.identity.unwrap_or_else(|| subject_of(&backup).to_owned());
            histories.entry((subject, manifest.disk.is_some())).or_default().push(backup);
        }
    }
    let mut removable = Vec::new();
    for history in histories.values() {
        let expired = retention.expired(history, Timestamp::now());
        let kept = Vec::from_iter(history.iter().filter(|backup| !expired.contains(backup)));
        for backup in expired {
            if has_substitute(store, backup, &kept)? {
                removable.push(backup.clone());
            } else {
                note(format!("warning: {backup} has expired but stays, because those to keep are damaged"));
            }
        }
    }
    Ok(removable)
}

/// Whether one of `kept` is intact if `backup` is. Only the chunks in which they differ need to be read.
fn has_substitute(store: &Store, backup: &String, kept: &[&String]) -> Result<bool, Failure> {
    let mut assumed = ChunkSet::default();
    if store.collect_chunks(&store.manifest(backup)?, &mut assumed).is_err() {
        assumed = ChunkSet::default();
    }
    let (older, newer) = kept.split_at(kept.partition_point(|other| *other < backup));
    Ok(newer
        .iter()
        .chain(older)
        .any(|other| store.manifest(other).and_then(|other| store.verify_chunks(&other, &mut assumed)).is_ok()))
}

/// Returns the number of bytes of chunks that were freed.
pub(super) fn prune(store: &Store, expired: &[String]) -> Result<u64, Failure> {
    let _readers = store.exclude_readers()?;
    remove(store, MANIFESTS, expired)?;
    let used = used_chunks(store)
        .map_err(|failure| Failure::Vm(format!("no chunk was freed: {failure}; repair or remove that backup")))?;
    let mut freed_bytes = 0;
    for prefix in store.names(CHUNKS)?.iter().filter(|prefix| prefix.len() == 2) {
        let subdirectory = format!("{CHUNKS}/{prefix}");
        for name in store.names(&subdirectory)? {
            if name.ends_with(TEMPORARY) || ChunkId::try_from(name.clone()).is_ok_and(|id| !used.contains(&id)) {
                let path = store.dir.join(&subdirectory).join(name);
                freed_bytes += path.metadata().map_or(0, |metadata| metadata.len());
                fs::remove_file(&path).map_err(file_error(&path))?;
            }
        }
    }
    Ok(freed_bytes)
}

/// Removes expired files, and those that a killed writer has left.
pub(super) fn remove(store: &Store, subdirectory: &str, expired: &[String]) -> Result<(), Failure> {
    let lines = String::from_iter(expired.iter().map(|name| format!("{subdirectory}/{name}\n")));
    let record = File::options().append(true).create(true).mode(0o600).open(store.dir.join(EXPIRED));
    // Pruning must work on a full disk.
    if let Err(error) = record.and_then(|mut file| file.write_all(lines.as_bytes()).and_then(|()| file.sync_all())) {
        note(format!("warning: cannot record what has expired, so an off-site copy will keep it: {error}"));
    }
    for name in store.names(subdirectory)?.iter().filter(|name| name.ends_with(TEMPORARY)).chain(expired) {
        let path = store.dir.join(subdirectory).join(name);
        fs::remove_file(&path).map_err(file_error(&path))?;
    }
    store.sync(subdirectory)
}

/// Fails if any manifest or index is unreadable. A manifest that someone has renamed counts too.
pub(super) fn used_chunks(store: &Store) -> Result<ChunkSet, Failure> {
    let mut used = ChunkSet::default();
    for name in store.names(MANIFESTS)?.iter().filter(|name| !name.ends_with(TEMPORARY)) {
        store
            .collect_chunks(&store.manifest(name)?, &mut used)
            .map_err(|failure| Failure::Vm(format!("{name}: {failure}")))?;
    }
    Ok(used)
}
