//! `blixard backup fetch`: adds the backups in an off-site copy to a directory. It keeps the intact files that are
//! there, and all that is intact in a damaged copy.

use super::COMPLETE;
use super::access::{check_version, parse_credentials, with_older_password};
use super::restic::Restic;
use crate::note;
use crate::verify_cluster;
use blixard_backup::catalog::{Catalog, ChoiceError};
use blixard_backup::directory::Fetch;
use blixard_backup::inventory::Inventory;
use blixard_backup::manifest::{ChunkId, Manifest, now_ms, parse_ms};
use blixard_backup::source::backups_for;
use blixard_backup::store::{CLUSTERS, ChunkSet, MANIFESTS, Store, TEMPORARY, chunk_name, create_dir, file_error};
use blixard_command::failure::Failure;
use blixard_command::output::{print, warn};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;

/// Where a fetch puts files until they are complete.
const STAGING: &str = "fetching";
/// restic compares every file with every pattern, and the patterns must fit on its command line.
const PATTERNS_MAX: usize = 4096;

pub fn fetch(arguments: &Fetch) -> Result<(), Failure> {
    let restic = restic_for(arguments)?;
    let store = Store::create_exclusive(&arguments.dir)?;
    let snapshot = arguments.snapshot.clone().map_or_else(|| newest_copy(&restic), Ok)?;
    let staging = store.dir.join(STAGING);
    let _left_by_a_kill = fs::remove_dir_all(&staging);
    let mut transfer = Transfer { restic, store, snapshot, staged: Store::open(&staging), error: None };
    let fetched = transfer.run(arguments.backup.as_deref());
    let _absent = fs::remove_dir_all(&staging);
    fetched
}

fn restic_for(arguments: &Fetch) -> Result<Restic, Failure> {
    if std::env::vars_os().all(|(name, _)| !name.to_string_lossy().starts_with("RESTIC_PASSWORD")) {
        return Err(Failure::InvalidArguments("set RESTIC_PASSWORD or RESTIC_PASSWORD_FILE"));
    }
    let mut restic = Restic {
        dir: ".".into(),
        repository: arguments.repository.clone(),
        password: None,
        variables: BTreeMap::new(),
    };
    if let Some(path) = &arguments.credentials {
        let text = fs::read(path).and_then(|bytes| Ok(blixard_text::decode(&bytes)?.into_owned()));
        let file = parse_credentials(&text.map_err(file_error(path))?)?;
        file.warnings().for_each(|warning| warn(format!("{}: {warning}", path.display())));
        restic.variables = file.variables;
    }
    check_version(&restic)?;
    let text = match std::env::var_os("RESTIC_PASSWORD_FILE").map(PathBuf::from) {
        // A pipe can be read only once.
        Some(path) if path.is_file() => fs::read_to_string(path).unwrap_or_default(),
        _ => String::new(),
    };
    Ok(with_older_password(&restic, &text).unwrap_or(restic))
}

fn newest_copy(restic: &Restic) -> Result<String, Failure> {
    let mut complete = restic.snapshots()?;
    complete.retain(|snapshot| snapshot.has_tag(COMPLETE));
    if complete.len() > 1 {
        note("warning: older copies have something that the newest lacks; see 'restic snapshots' and --snapshot");
    }
    let problem = match complete.last() {
        Some(last) if complete.len() > 1 && parse_ms(&last.time) > Some(now_ms()) => {
            "has a copy that is dated in the future"
        }
        Some(newest) if complete.iter().all(|other| other.tags == newest.tags) => return Ok(newest.id.clone()),
        Some(_) => "has copies from several plans",
        None => "has no complete copy",
    };
    Err(Failure::Vm(format!("the repository {problem}; choose one of 'restic snapshots' with --snapshot")))
}

struct Transfer {
    restic: Restic,
    store: Store,
    snapshot: String,
    staged: Store,
    /// restic restores all that it can before it fails.
    error: Option<Failure>,
}

impl Transfer {
    fn run(&mut self, which: Option<&str>) -> Result<(), Failure> {
        let paths = match which {
            Some(which) => self.stage_one(which)?,
            None => self.stage_all()?,
        };
        self.sync()?;
        let mut intact = ChunkSet::default();
        let outcomes = Vec::from_iter(paths.iter().map(|path| (path, self.adopt_backup(path, &mut intact))));
        self.sync()?;
        let mut damaged = 0;
        for (path, outcome) in outcomes {
            match outcome {
                Ok(()) => print(format!("{}\n", self.store.dir.join(path).display()).as_bytes())?,
                Err(failure) => {
                    note(format!("{path} cannot be restored: {failure}"));
                    damaged += 1;
                }
            }
        }
        match self.error.take() {
            Some(error) if paths.is_empty() => return Err(error),
            Some(error) => warn(error.to_string()),
            None => {}
        }
        match damaged {
            0 => Ok(()),
            _ => Err(Failure::Vm(format!(
                "{damaged} of {} backups are incomplete; all that is intact was fetched",
                paths.len()
            ))),
        }
    }

    /// Returns the paths of the backups.
    fn stage_all(&mut self) -> Result<Vec<String>, Failure> {
        self.stage(&[]);
        self.adopt_chunks()?;
        self.mark_unfetched()?;
        let mut paths =
            Vec::from_iter(self.staged.possible_manifests()?.iter().map(|name| format!("{MANIFESTS}/{name}")));
        paths.extend(self.staged.names(CLUSTERS)?.iter().map(|name| format!("{CLUSTERS}/{name}")));
        paths.retain(|path| !path.ends_with(TEMPORARY));
        Ok(paths)
    }

    fn stage_one(&mut self, which: &str) -> Result<Vec<String>, Failure> {
        self.stage(&[MANIFESTS.to_owned()]);
        self.mark_unfetched()?;
        let catalog = Catalog::read(&self.staged, Inventory::default())?;
        if let Err(ChoiceError::NotFound(_)) = catalog.select(Some(which)) {
            let subjects = Vec::from_iter(BTreeSet::from_iter(catalog.disks().map(|disk| &*disk.subject))).join(" ");
            return Err(Failure::Vm(format!("the backup was not found; the copy has backups of: {subjects}")));
        }
        let backups = backups_for(&self.staged, &catalog, which)?;
        for backup in &backups {
            self.chunks_of(&self.staged.manifest(backup)?)?;
        }
        Ok(backups.iter().map(|backup| format!("{MANIFESTS}/{backup}")).collect())
    }

    /// Puts an empty file in the place of each backup that restic could not restore.
    fn mark_unfetched(&self) -> Result<(), Failure> {
        if self.error.is_none() {
            return Ok(());
        }
        let listing = self.restic.run("ls", &["--no-lock", "--", &self.snapshot, "/manifests", "/clusters"])?;
        for line in listing.lines() {
            if let ["", subdirectory @ (MANIFESTS | CLUSTERS), name] = Vec::from_iter(line.split('/')).as_slice() {
                let dir = self.staged.dir.join(subdirectory);
                create_dir(&dir)?;
                fs::File::options().append(true).create(true).open(dir.join(name)).map_err(file_error(&dir))?;
            }
        }
        Ok(())
    }

    /// Fails if the backup is not whole afterwards.
    fn adopt_backup(&self, path: &str, intact: &mut ChunkSet) -> Result<(), Failure> {
        let Some((MANIFESTS, backup)) = path.split_once('/') else {
            if verify_cluster(&self.store.dir.join(path)).is_ok() {
                return Ok(());
            }
            verify_cluster(&self.staged.dir.join(path))?;
            return self.adopt(path);
        };
        // Even a damaged manifest keeps a restore from taking an older backup for the newest.
        if self.store.manifest(backup).is_err() {
            self.adopt(path)?;
        }
        self.store.verify_chunks(&self.store.manifest(backup)?, intact)
    }

    fn chunks_of(&mut self, manifest: &Manifest) -> Result<(), Failure> {
        self.chunks(manifest.files().chain(manifest.indexes().map(|(_, id)| id)))?;
        let indexes = Vec::from_iter(manifest.indexes().flat_map(|(segment, id)| self.store.index(*segment, id)));
        self.chunks(indexes.iter().flat_map(|index| index.values()))
    }

    fn chunks<'a>(&mut self, ids: impl Iterator<Item = &'a ChunkId>) -> Result<(), Failure> {
        // Sorted, so that each batch touches few directories.
        let wanted = BTreeSet::from_iter(ids.filter(|id| self.store.chunk(id).is_err()).map(chunk_name));
        for batch in Vec::from_iter(wanted).chunks(PATTERNS_MAX) {
            self.stage(batch);
            self.adopt_chunks()?;
        }
        Ok(())
    }

    /// Without paths, everything is fetched. It needs no right to write to the repository.
    fn stage(&mut self, paths: &[String]) {
        let patterns = Vec::from_iter(paths.iter().map(|path| format!("--include=/{path}")));
        let target = self.staged.dir.to_string_lossy();
        let mut arguments = Vec::from_iter(patterns.iter().map(String::as_str));
        arguments.extend(["--no-lock", "--target", &target, "--", &self.snapshot]);
        if let Err(error) = self.restic.run("restore", &arguments) {
            self.error = Some(error.into());
        }
    }

    fn adopt_chunks(&self) -> Result<(), Failure> {
        self.sync()?;
        for subdirectory in self.staged.chunk_directories()? {
            for id in self.staged.names(&subdirectory)?.into_iter().flat_map(ChunkId::try_from) {
                // An incremental backup would rely on a file that restic has left incomplete.
                let is_complete = self.error.is_none() || self.staged.chunk(&id).is_ok();
                if is_complete && self.store.chunk(&id).is_err() {
                    self.adopt(&chunk_name(&id))?;
                }
            }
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
