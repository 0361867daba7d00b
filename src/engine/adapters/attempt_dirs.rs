//! The index of this host's attempt directories, `DATA/jobs/JOB-ATTEMPT-ADAPTER` (mode 0700). Each adapter owns the
//! contents of its directories.
//!
//! The directories are the daemon's only record of attempts across restarts. Their names are read once, at startup, and
//! then tracked in memory. Invariant: every attempt directory on disk is in the index. An entry is added before its
//! directory is created, and removed after it is deleted.

use crate::saved_output::SAVED_OUTPUT;
use arcstr::ArcStr;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;

/// Identifies an attempt and the adapter chosen to start it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct AttemptDir {
    pub(super) job: u64,
    pub(super) attempt: u64,
    pub(super) adapter: ArcStr,
}

impl AttemptDir {
    /// True if the directory has only the output of an earlier attempt, and belongs to no adapter.
    pub(super) fn is_saved_output(&self) -> bool {
        self.adapter == SAVED_OUTPUT
    }

    fn name(&self) -> String {
        format!("{}-{}-{}", self.job, self.attempt, self.adapter)
    }

    /// Parses a directory name. Returns `None` for other directories, such as that of a warm VM.
    fn parse(name: &str) -> Option<AttemptDir> {
        let mut parts = name.splitn(3, '-');
        let (job, attempt) = (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?);
        Some(AttemptDir { job, attempt, adapter: parts.next()?.into() })
            .filter(|attempt_dir| attempt_dir.name() == name)
    }
}

/// All attempt directories on this host: those of running jobs, of retained results, and those being removed.
#[derive(Debug)]
pub(super) struct AttemptDirs {
    dir: PathBuf,
    known: Mutex<BTreeSet<AttemptDir>>,
}

impl AttemptDirs {
    /// Scans the directory, creating it if necessary. A subdirectory in the old layout, named by a job number alone, is
    /// an error: its attempt would be treated as never started.
    pub(super) fn open(dir: PathBuf) -> io::Result<AttemptDirs> {
        std::fs::create_dir_all(&dir)?;
        let (mut known, mut adapters) = (BTreeSet::new(), BTreeSet::<ArcStr>::new());
        for entry in std::fs::read_dir(&dir)? {
            let Ok(name) = entry?.file_name().into_string() else { continue };
            if name.parse::<u64>().is_ok() {
                return Err(io::Error::other(format!(
                    "the directory {name} belongs to a job of an older blixard, which this version cannot adopt; \
                     delete the job with the older version, or remove the directory if the job is not running"
                )));
            }
            let Some(mut attempt_dir) = AttemptDir::parse(&name) else { continue };
            // Intern the adapter names: there may be a million entries.
            attempt_dir.adapter = adapters.take(&attempt_dir.adapter).unwrap_or(attempt_dir.adapter);
            adapters.insert(attempt_dir.adapter.clone());
            known.insert(attempt_dir);
        }
        Ok(AttemptDirs { dir, known: Mutex::new(known) })
    }

    fn known(&self) -> MutexGuard<'_, BTreeSet<AttemptDir>> {
        self.known.lock()
    }

    /// The jobs that have at least one entry.
    pub(super) fn jobs(&self) -> BTreeSet<u64> {
        self.known().iter().map(|attempt_dir| attempt_dir.job).collect()
    }

    /// A job's entries, in order of attempt.
    pub(super) fn of_job(&self, job: u64) -> Vec<AttemptDir> {
        let first = AttemptDir { job, attempt: 0, adapter: ArcStr::new() };
        self.known().range(first..).take_while(|attempt_dir| attempt_dir.job == job).cloned().collect()
    }

    /// The attempt's directory, which may not exist.
    pub(super) fn dir(&self, attempt_dir: &AttemptDir) -> PathBuf {
        self.dir.join(attempt_dir.name())
    }

    /// Call this before creating the directory.
    pub(super) fn insert(&self, attempt_dir: AttemptDir) {
        self.known().insert(attempt_dir);
    }

    /// Call this after deleting the directory.
    pub(super) fn remove(&self, attempt_dir: &AttemptDir) {
        self.known().remove(attempt_dir);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scan_finds_attempt_directories_and_ignores_others() {
        let dir = tempfile::tempdir().unwrap();
        let others = ["warm-1-2", "probe-7", "7-1", "07-1-vm", "7-+1-vm"];
        for name in ["7-10-vm", "7-2-process", "70-1-a-later-one"].into_iter().chain(others) {
            std::fs::create_dir(dir.path().join(name)).unwrap();
        }
        let attempt_dirs = AttemptDirs::open(dir.path().to_owned()).unwrap();
        assert_eq!(attempt_dirs.jobs(), BTreeSet::from([7, 70]));
        let names = |job| attempt_dirs.of_job(job).iter().map(AttemptDir::name).collect::<Vec<_>>();
        assert_eq!(names(7), ["7-2-process", "7-10-vm"]);
        assert_eq!(names(70), ["70-1-a-later-one"]);
        assert!(
            names(8).is_empty()
                && attempt_dirs.of_job(7).iter().all(|attempt_dir| attempt_dirs.dir(attempt_dir).is_dir())
        );
        std::fs::create_dir(dir.path().join("7")).unwrap();
        let refused = AttemptDirs::open(dir.path().to_owned()).unwrap_err().to_string();
        assert!(refused.starts_with("the directory 7 belongs to a job of an older blixard"), "{refused}");
    }
}
