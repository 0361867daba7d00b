//! Copies a backup directory to a restic repository, and back.
//!
//! The directory holds the history, so the repository needs only its newest copy. An older copy is forgotten only if
//! all that the newest lacks has expired.

use std::collections::BTreeSet;
use std::fs;

use serde::Deserialize;

use super::manifest::{ChunkId, Manifest, subject_of};
use super::note;
use super::operation::parse_json;
use super::prune::used_chunks;
use super::restic::{HOST, Restic};
use super::store::{
    CHUNKS, CLUSTERS, ChunkSet, EXPIRED, MANIFESTS, Store, TEMPORARY, chunk_name, create_dir, file_error,
};
use super::verify::select;
use blixard_client::failure::Failure;

/// restic also saves a snapshot if it could not read a file, so this tag is added afterwards.
const COMPLETE: &str = "complete";
/// Where a fetch puts files until they are complete.
const STAGING: &str = "fetching";
/// restic compares every file with every pattern, and the patterns must fit on its command line.
const PATTERNS_MAX: usize = 4096;

/// A line of `restic backup --json` or `restic diff --json`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Message {
    snapshot_id: String,
    path: String,
    modifier: String,
}

/// Returns the id of the new copy. Its tag is the plan's key.
pub(super) fn copy(restic: &Restic, key: &str, may_create: bool) -> Result<String, Failure> {
    // This removes only the locks of processes that have ended.
    match restic.run("unlock", []) {
        Err(failure) if may_create => {
            restic.run("init", []).map_err(|init| Failure::Vm(format!("{failure}; {init}")))?
        }
        unlocked => unlocked?,
    };
    let output =
        restic.run("backup", ["--json", "--quiet", HOST, "--tag", key, CHUNKS, MANIFESTS, CLUSTERS, EXPIRED])?;
    let summary: Message = parse_json("restic backup", output.lines().last().unwrap_or_default().as_bytes())?;
    let before = BTreeSet::from_iter(restic.snapshots()?.into_iter().map(|snapshot| snapshot.id));
    // A new tag gives a snapshot a new id.
    restic.run("tag", ["--add", COMPLETE, &summary.snapshot_id])?;
    let tagged = restic
        .snapshots()?
        .into_iter()
        .find(|snapshot| !before.contains(&snapshot.id) && snapshot.tags == [key, COMPLETE]);
    tagged.map(|snapshot| snapshot.id).ok_or_else(|| Failure::Vm("restic has not saved the copy".to_owned()))
}

/// The plan's other copies: those that `newest` replaces, and the number of those that must stay.
pub(super) fn superseded(
    restic: &Restic,
    store: &Store,
    key: &str,
    newest: &str,
) -> Result<(Vec<String>, u32), Failure> {
    let used = used_chunks(store).ok();
    let expired = fs::read_to_string(store.dir.join(EXPIRED)).unwrap_or_default();
    let expired = BTreeSet::from_iter(expired.lines());
    let is_loss = |Message { path, modifier, .. }: Message| {
        let path = path.trim_start_matches('/');
        if !modifier.contains(['-', 'M', 'T', '?'])
            || path == EXPIRED
            || path.ends_with('/')
            || path.ends_with(TEMPORARY)
        {
            return false;
        }
        match ChunkId::try_from(path.rsplit('/').next().unwrap_or_default().to_owned()) {
            Ok(id) => used.as_ref().is_none_or(|used| used.contains(&id)) && store.chunk(&id).is_err(),
            Err(_) => !expired.contains(path),
        }
    };
    let mut superseded = Vec::new();
    let mut held = 0;
    for older in restic.snapshots()?.into_iter().filter(|one| one.id != newest && one.tags.iter().any(|tag| tag == key))
    {
        let changes = restic.run("diff", ["--json", &older.id, newest])?;
        if changes.lines().any(|line| serde_json::from_str(line).map_or(true, is_loss)) {
            held += 1;
        } else {
            superseded.push(older.id);
        }
    }
    Ok((superseded, held))
}

/// Fetches one backup, or all with the cluster's, and returns their paths. It keeps the intact files that are there.
pub(super) fn fetch(
    restic: &Restic,
    store: &Store,
    snapshot: Option<&str>,
    which: Option<&str>,
) -> Result<Vec<String>, Failure> {
    let snapshot = snapshot.map_or_else(|| newest_copy(restic), |id| Ok(id.to_owned()))?;
    let staging = store.dir.join(STAGING);
    let _left_by_a_kill = fs::remove_dir_all(&staging);
    let fetched = Fetch { restic, store, snapshot, staged: Store::open(&staging) }.backups(which);
    let _absent = fs::remove_dir_all(&staging);
    fetched
}

fn newest_copy(restic: &Restic) -> Result<String, Failure> {
    let mut complete = restic.snapshots()?;
    complete.retain(|snapshot| snapshot.tags.iter().any(|tag| tag == COMPLETE));
    if complete.len() > 1 {
        note("warning: older copies have something that the newest lacks; see 'restic snapshots' and --snapshot");
    }
    let problem = match complete.last() {
        Some(newest) if complete.iter().all(|other| other.tags == newest.tags) => return Ok(newest.id.clone()),
        Some(_) => "has copies from several plans",
        None => "has no complete copy",
    };
    Err(Failure::Vm(format!("the repository {problem}; choose one of 'restic snapshots' with --snapshot")))
}

struct Fetch<'a> {
    restic: &'a Restic,
    store: &'a Store,
    snapshot: String,
    staged: Store,
}

impl Fetch<'_> {
    fn backups(&self, which: Option<&str>) -> Result<Vec<String>, Failure> {
        let mut paths = Vec::new();
        if which.is_some() {
            self.stage(&[MANIFESTS.to_owned()])?;
            let backup = select(&self.staged, which).map_err(|_| self.not_found())?;
            self.chunks_of(&self.staged.manifest(&backup)?)?;
            paths.push(format!("{MANIFESTS}/{backup}"));
        } else {
            self.stage(&[])?;
            self.adopt_chunks()?;
            for subdirectory in [MANIFESTS, CLUSTERS] {
                paths.extend(self.staged.names(subdirectory)?.iter().map(|name| format!("{subdirectory}/{name}")));
            }
        }
        self.sync()?;
        paths.iter().try_for_each(|path| self.adopt(path))?;
        self.sync().map(|()| paths)
    }

    fn not_found(&self) -> Failure {
        let backups = self.staged.backups().unwrap_or_default();
        let subjects = Vec::from_iter(BTreeSet::from_iter(backups.iter().map(|backup| subject_of(backup))));
        Failure::Vm(format!("the backup was not found; the copy has backups of: {}", subjects.join(" ")))
    }

    fn chunks_of(&self, manifest: &Manifest) -> Result<(), Failure> {
        self.chunks(manifest.files().chain(manifest.indexes().map(|(_, id)| id)))?;
        let indexes =
            manifest.indexes().map(|(segment, id)| self.store.index(*segment, id)).collect::<Result<Vec<_>, _>>()?;
        self.chunks(indexes.iter().flat_map(|index| index.values()))?;
        self.store.verify_chunks(manifest, &mut ChunkSet::default())
    }

    fn chunks<'a>(&self, ids: impl Iterator<Item = &'a ChunkId>) -> Result<(), Failure> {
        // Sorted, so that each batch touches few directories.
        let wanted =
            Vec::from_iter(BTreeSet::from_iter(ids.filter(|id| self.store.chunk(id).is_err()).map(chunk_name)));
        wanted.chunks(PATTERNS_MAX).try_for_each(|batch| self.stage(batch).and_then(|()| self.adopt_chunks()))
    }

    /// Without paths, everything is fetched. It needs no right to write to the repository.
    fn stage(&self, paths: &[String]) -> Result<(), Failure> {
        let patterns = Vec::from_iter(paths.iter().map(|path| format!("--include=/{path}")));
        self.restic
            .run(
                "restore",
                patterns.iter().map(String::as_str).chain([
                    "--no-lock",
                    "--target",
                    &self.staged.dir.to_string_lossy(),
                    "--",
                    &self.snapshot,
                ]),
            )
            .map(drop)
    }

    fn adopt_chunks(&self) -> Result<(), Failure> {
        self.sync()?;
        for prefix in self.staged.names(CHUNKS)? {
            let ids = self.staged.names(&format!("{CHUNKS}/{prefix}"))?.into_iter().flat_map(ChunkId::try_from);
            ids.filter(|id| self.store.chunk(id).is_err()).try_for_each(|id| self.adopt(&chunk_name(&id)))?;
        }
        Ok(())
    }

    fn adopt(&self, name: &str) -> Result<(), Failure> {
        let path = self.store.dir.join(name);
        create_dir(path.parent().unwrap_or(&path))?;
        fs::rename(self.staged.dir.join(name), &path).map_err(file_error(&path))
    }

    /// restic does not sync what it restores.
    fn sync(&self) -> Result<(), Failure> {
        fs::File::open(&self.store.dir)
            .and_then(|dir| Ok(rustix::fs::syncfs(dir)?))
            .map_err(file_error(&self.store.dir))
    }
}
