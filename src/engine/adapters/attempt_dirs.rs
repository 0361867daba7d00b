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
pub(super) struct Place {
    pub(super) job: u64,
    pub(super) attempt: u64,
    pub(super) adapter: ArcStr,
}

impl Place {
    fn name(&self) -> String {
        format!("{}-{}-{}", self.job, self.attempt, self.adapter)
    }

    /// None: it is the name of something else, as of a machine that waits for a job.
    fn named(name: &str) -> Option<Place> {
        let mut parts = name.splitn(3, '-');
        let (job, attempt) = (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?);
        Some(Place { job, attempt, adapter: parts.next()?.into() }).filter(|place| place.name() == name)
    }
}

/// All of this host: one for each job that runs here or whose result is kept here, and those that are being removed.
#[derive(Debug)]
pub(super) struct Places {
    folder: PathBuf,
    known: Mutex<BTreeSet<Place>>,
}

impl Places {
    /// Those in this folder, which is made if need be. One that has only a job's number for its name is an error: what runs in it would be
    /// taken for never begun.
    pub(super) fn open(folder: PathBuf) -> io::Result<Places> {
        std::fs::create_dir_all(&folder)?;
        let (mut known, mut adapters) = (BTreeSet::new(), BTreeSet::<ArcStr>::new());
        for entry in std::fs::read_dir(&folder)? {
            let Ok(name) = entry?.file_name().into_string() else { continue };
            if name.parse::<u64>().is_ok() {
                return Err(io::Error::other(format!(
                    "the folder {name} is that of a job of an older blixard, which this one can't take back: delete the job with that version, or remove the folder if nothing of it runs"
                )));
            }
            let Some(mut place) = Place::named(&name) else { continue };
            // One copy of each name: there may be a million places.
            place.adapter = adapters.take(&place.adapter).unwrap_or(place.adapter);
            adapters.insert(place.adapter.clone());
            known.insert(place);
        }
        Ok(Places { folder, known: Mutex::new(known) })
    }

    fn known(&self) -> MutexGuard<'_, BTreeSet<Place>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The jobs that have any.
    pub(super) fn jobs(&self) -> BTreeSet<u64> {
        self.known().iter().map(|place| place.job).collect()
    }

    /// Those of one job, by attempt.
    pub(super) fn of(&self, job: u64) -> Vec<Place> {
        let first = Place { job, attempt: 0, adapter: ArcStr::new() };
        self.known().range(first..).take_while(|place| place.job == job).cloned().collect()
    }

    /// Its folder, whether that is there or not.
    pub(super) fn folder(&self, place: &Place) -> PathBuf {
        self.folder.join(place.name())
    }

    /// Something may be there from now on.
    pub(super) fn note(&self, place: Place) {
        self.known().insert(place);
    }

    /// Nothing is there any more.
    pub(super) fn forget(&self, place: &Place) {
        self.known().remove(place);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_life_finds_the_attempts_and_takes_nothing_else_for_one() {
        let folder = tempfile::tempdir().unwrap();
        let others = ["warm-1-2", "probe-7", "7-1", "07-1-vm", "7-+1-vm"];
        for name in ["7-10-vm", "7-2-process", "70-1-a-later-one"].into_iter().chain(others) {
            std::fs::create_dir(folder.path().join(name)).unwrap();
        }
        let places = Places::open(folder.path().to_owned()).unwrap();
        assert_eq!(places.jobs(), BTreeSet::from([7, 70]));
        let names = |job| places.of(job).iter().map(Place::name).collect::<Vec<_>>();
        assert_eq!(names(7), ["7-2-process", "7-10-vm"]);
        assert_eq!(names(70), ["70-1-a-later-one"]);
        assert!(names(8).is_empty() && places.of(7).iter().all(|place| places.folder(place).is_dir()));
        std::fs::create_dir(folder.path().join("7")).unwrap();
        let refused = Places::open(folder.path().to_owned()).unwrap_err().to_string();
        assert!(refused.starts_with("the folder 7 is that of a job of an older blixard"), "{refused}");
    }
}
