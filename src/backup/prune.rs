//! Removes expired backups, and then the chunks that no backup uses. The caller holds the writer's lock.
//!
//! The removal of a manifest is durable before any chunk goes, so a crash leaves at most unused chunks.

use super::catalog::{Catalog, SavedDisk};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use super::manifest::{ChunkId, now_ms, parse_ms, subject_of, time_of};
use super::note;
use super::retention::Retention;
use super::store::{CLUSTERS, ChunkSet, EXPIRED, MANIFESTS, Store, TEMPORARY, file_error};
use blixard_command::failure::Failure;
use blixard_util::atomic_file;

/// The record of expired backups is halved at this size. It then still has some 100,000 names, and an off-site copy
/// that is older than those is merely held.
const EXPIRED_BYTES_MAX: u64 = 8 << 20;

/// The backups of one plan, or those of no plan, that none of their disks needs.
pub fn expired(
    store: &Store,
    catalog: &Catalog,
    plan: Option<&str>,
    retention: &Retention,
) -> Result<Vec<String>, Failure> {
    let is_own = |disk: &&SavedDisk| disk.plan.as_deref() == plan;
    let mut needed = BTreeSet::new();
    let mut candidates = Vec::new();
    for history in catalog.histories.values() {
        // A backup without a disk replaces none that has one, and an extra one replaces none from a run.
        for kind @ (_, is_extra) in [(false, false), (true, false), (false, true), (true, true)] {
            // One that is dated in the future would displace all later ones, so it stays and does not count.
            let counted = history
                .iter()
                .filter(is_own)
                .filter(|disk| (disk.has_data, disk.is_extra) == kind && !disk.has_doubtful_rank());
            let dated = Vec::from_iter(counted.map(|disk| (&disk.backup, disk.created_ms)));
            let expired = if is_extra { Retention::FOR_EXTRAS.expired(&dated) } else { retention.expired(&dated) };
            let kept =
                Vec::from_iter(dated.iter().map(|(backup, _)| *backup).filter(|backup| !expired.contains(backup)));
            needed.extend(kept.iter().copied());
            candidates.extend(expired.into_iter().map(|backup| (backup, kept.clone())));
        }
    }
    // A VM and its volumes mostly have the same backups.
    let candidates = BTreeSet::from_iter(candidates);
    for (backup, kept) in &candidates {
        if !needed.contains(backup) && !has_substitute(store, backup, kept)? {
            note(format!("warning: {backup} has expired but stays, because those to keep are damaged"));
            needed.insert(backup);
        }
    }
    let expired = BTreeSet::from_iter(candidates.into_iter().map(|(backup, _)| backup));
    Ok(expired.difference(&needed).copied().cloned().collect())
}

/// Whether one of `kept` is intact if `backup` is. Only the chunks in which they differ need to be read.
fn has_substitute(store: &Store, backup: &str, kept: &[&String]) -> Result<bool, Failure> {
    let mut assumed = ChunkSet::default();
    if store.collect_chunks(&store.manifest(backup)?, &mut assumed).is_err() {
        assumed = ChunkSet::default();
    }
    let (older, newer) = kept.split_at(kept.partition_point(|other| time_of(other) < time_of(backup)));
    Ok(newer
        .iter()
        .chain(older)
        .any(|other| store.manifest(other).and_then(|other| store.verify_chunks(&other, &mut assumed)).is_ok()))
}

/// Returns the number of bytes of chunks that were freed.
pub fn prune(store: &Store, expired: &[String]) -> Result<u64, Failure> {
    let _readers = store.exclude_readers()?;
    let (held, unused): (Vec<_>, Vec<_>) = expired.iter().cloned().partition(|backup| store.is_held(backup));
    for backup in held {
        note(format!("{backup} has expired but stays, because a recovery is reading it"));
    }
    remove(store, MANIFESTS, &unused)?;
    let used = used_chunks(store)
        .map_err(|failure| Failure::Vm(format!("no chunk was freed: {failure}; repair or remove that backup")))?;
    let mut freed_bytes = 0;
    for subdirectory in store.chunk_directories()? {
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

/// Removes a plan's expired backups of the cluster. One that is dated in the future stays, and does not count.
pub fn prune_clusters(store: &Store, plan: &str, retention: &Retention) -> Result<(), Failure> {
    let names = store.names(CLUSTERS)?;
    let mut dated = Vec::from_iter(names.iter().filter_map(|name| Some((name, parse_ms(time_of(name))?))));
    dated.retain(|(name, ms)| subject_of(name) == plan && *ms <= now_ms());
    let _readers = store.exclude_readers()?;
    remove(store, CLUSTERS, &Vec::from_iter(retention.expired(&dated).into_iter().cloned()))
}

/// Removes expired files, and those that a killed writer has left.
fn remove(store: &Store, subdirectory: &str, expired: &[String]) -> Result<(), Failure> {
    let lines = String::from_iter(expired.iter().map(|name| format!("{subdirectory}/{name}\n")));
    if let Err(error) = shorten_record(&store.dir.join(EXPIRED), EXPIRED_BYTES_MAX) {
        note(format!("warning: cannot shorten the record of what has expired: {error}"));
    }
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

/// Drops the older half of a record that has reached the limit.
pub(super) fn shorten_record(path: &Path, bytes_max: u64) -> io::Result<()> {
    if path.metadata().map_or(0, |metadata| metadata.len()) < bytes_max {
        return Ok(());
    }
    let bytes = fs::read(path)?;
    let lines = Vec::from_iter(bytes.split_inclusive(|byte| *byte == b'\n'));
    let (_, newer) = lines.split_at(lines.len() / 2);
    atomic_file::replace(path, 0o600, &newer.concat())
}

/// Fails if any manifest or index is unreadable. A manifest that someone has renamed counts too.
pub fn used_chunks(store: &Store) -> Result<ChunkSet, Failure> {
    let mut used = ChunkSet::default();
    for name in &store.possible_manifests()? {
        store
            .collect_chunks(&store.manifest(name)?, &mut used)
            .map_err(|failure| Failure::Vm(format!("{name}: {failure}")))?;
    }
    Ok(used)
}
