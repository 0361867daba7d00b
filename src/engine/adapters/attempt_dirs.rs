//! Where the attempts of a host are: one folder each, `DATA/jobs/JOB-ATTEMPT-ADAPTER`, 0700. What is in one is its adapter's.
//!
//! The folders are what a later life of the daemon knows. It reads their names once; from then on it asks the file system for nothing that it
//! has done itself. Invariant: no folder is there that is not known here. A place is noted before its folder is made, and forgotten after it has gone.

use arcstr::ArcStr;
use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// One attempt, with the adapter that was to begin it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct AttemptDir {
    pub(super) job: u64,
    pub(super) attempt: u64,
    pub(super) adapter: ArcStr,
}

impl AttemptDir {
    fn name(&self) -> String {
        format!("{}-{}-{}", self.job, self.attempt, self.adapter)
    }

    /// None: it is the name of something else, as of a machine that waits for a job.
    fn parse(name: &str) -> Option<AttemptDir> {
        let mut parts = name.splitn(3, '-');
        let (job, attempt) = (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?);
        Some(AttemptDir { job, attempt, adapter: parts.next()?.into() })
            .filter(|attempt_dir| attempt_dir.name() == name)
    }
}

/// All of this host: one for each job that runs here or whose result is kept here, and those that are being removed.
#[derive(Debug)]
pub(super) struct AttemptDirs {
    dir: PathBuf,
    known: Mutex<BTreeSet<AttemptDir>>,
}

impl AttemptDirs {
    /// Those in this folder, which is made if need be. One that has only a job's number for its name is an error: what runs in it would be
    /// taken for never begun.
    pub(super) fn open(dir: PathBuf) -> io::Result<AttemptDirs> {
        std::fs::create_dir_all(&dir)?;
        let (mut known, mut adapters) = (BTreeSet::new(), BTreeSet::<ArcStr>::new());
        for entry in std::fs::read_dir(&dir)? {
            let Ok(name) = entry?.file_name().into_string() else { continue };
            if name.parse::<u64>().is_ok() {
                return Err(io::Error::other(format!(
                    "the folder {name} is that of a job of an older blixard, which this one can't take back: delete the job with that version, or remove the folder if nothing of it runs"
                )));
            }
            let Some(mut attempt_dir) = AttemptDir::parse(&name) else { continue };
            // One copy of each name: there may be a million places.
            attempt_dir.adapter = adapters.take(&attempt_dir.adapter).unwrap_or(attempt_dir.adapter);
            adapters.insert(attempt_dir.adapter.clone());
            known.insert(attempt_dir);
        }
        Ok(AttemptDirs { dir, known: Mutex::new(known) })
    }

    fn known(&self) -> MutexGuard<'_, BTreeSet<AttemptDir>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The jobs that have any.
    pub(super) fn jobs(&self) -> BTreeSet<u64> {
        self.known().iter().map(|attempt_dir| attempt_dir.job).collect()
    }

    /// Those of one job, by attempt.
    pub(super) fn of_job(&self, job: u64) -> Vec<AttemptDir> {
        let first = AttemptDir { job, attempt: 0, adapter: ArcStr::new() };
        self.known().range(first..).take_while(|attempt_dir| attempt_dir.job == job).cloned().collect()
    }

    /// Its folder, whether that is there or not.
    pub(super) fn dir(&self, attempt_dir: &AttemptDir) -> PathBuf {
        self.dir.join(attempt_dir.name())
    }

    /// Something may be there from now on.
    pub(super) fn insert(&self, attempt_dir: AttemptDir) {
        self.known().insert(attempt_dir);
    }

    /// Nothing is there any more.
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
        assert!(refused.starts_with("the folder 7 is that of a job of an older blixard"), "{refused}");
    }
}
