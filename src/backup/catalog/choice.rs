//! What the name of a backup means. Every command that takes one asks here.

use super::{Catalog, SavedDisk};
use crate::inventory::Identity;
use crate::manifest::{parse_ms, subject_of, time_of};
use blixard_api::dump::LATEST;
use blixard_command::failure::Failure;
use blixard_text::attrs::shown;
use blixard_text::backup_order;
use std::collections::BTreeSet;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChoiceError {
    #[error("the backup '{}' was not found; 'blixard backup list' shows them, and volume_NAME is a volume", shown(.0))]
    NotFound(String),
    #[error("the directory has no backup that records it; try --backup NAME --replace")]
    NeverSaved,
    #[error("the directory has backups of several VMs: choose one with --backup; 'blixard backup list' shows them")]
    SeveralSubjects,
    #[error("{count} backups match '{}', from {oldest} to {newest}; give more of the time", shown(.name))]
    Ambiguous { name: String, count: usize, oldest: String, newest: String },
    #[error("{0}")]
    Unreadable(String),
    #[error("{problem}, and it may be the newest; to take an older one, give --backup {older}")]
    NewestUnreadable { problem: String, older: String },
    #[error("{future} is dated in the future, so {other} may be newer; choose one with --backup")]
    FutureDate { future: String, other: String },
    #[error("{newer} is newer than {known}, but may be of another disk with that name; choose one with --backup")]
    Unidentified { newer: String, known: String },
}

impl From<ChoiceError> for Failure {
    fn from(error: ChoiceError) -> Failure {
        Failure::Vm(error.to_string())
    }
}

/// False for a name that stands for the newest backup.
pub fn names_a_time(which: &str) -> bool {
    which.split_once('@').is_some_and(|(_, time)| time != LATEST)
}

impl Catalog {
    /// `which` is `SUBJECT@TIME`, or `SUBJECT` or `SUBJECT@latest` for the newest backup. The time is any unique start
    /// of a backup's, with or without dashes and colons. `which` can be left out if all backups have the same subject.
    pub fn select(&self, which: Option<&str>) -> Result<&SavedDisk, ChoiceError> {
        let which = which.map_or_else(|| self.only_subject(), Ok)?;
        let (subject, time) = which.split_once('@').unwrap_or((which, LATEST));
        let start = if time == LATEST { String::new() } else { time.trim_end_matches('Z').replace(['-', ':'], "") };
        let found = if time == LATEST { self.newest_named(subject)? } else { self.at_time(which, subject, &start)? };
        if let Some(saved) = found {
            return Ok(saved);
        }
        let is_meant = |backup: &str| subject_of(backup) == subject && time_of(backup).starts_with(&start);
        match self.unreadable.iter().rfind(|(backup, _)| is_meant(backup)) {
            Some((_, problem)) => Err(ChoiceError::Unreadable(problem.clone())),
            None => Err(ChoiceError::NotFound(which.to_owned())),
        }
    }

    /// The backups of the VM or volume that has this name now. If it has none, those of the last one that had the name.
    pub fn named(&self, subject: &str) -> Vec<&SavedDisk> {
        let present = self.cluster.named(subject).map(|disk| self.lineage(disk)).unwrap_or_default();
        if !present.is_empty() {
            return present;
        }
        let last_bearer = self.disks().filter(|saved| saved.subject == subject).max_by_key(|saved| saved.rank);
        last_bearer.map(|saved| self.lineage(&saved.identity)).unwrap_or_default()
    }

    fn newest_named(&self, subject: &str) -> Result<Option<&SavedDisk>, ChoiceError> {
        if self.cluster.named(subject).is_none_or(|disk| self.lineage(disk).is_empty()) {
            // A wrong clock may hide which disk has had the name last.
            newest_of(self.disks().filter(|saved| saved.subject == subject))?;
        }
        let best = self.named(subject).into_iter().max_by_key(|saved| saved.preference());
        best.map(|saved| self.newest(&saved.identity)).transpose()
    }

    fn at_time(&self, which: &str, subject: &str, start: &str) -> Result<Option<&SavedDisk>, ChoiceError> {
        let has_time = |saved: &&SavedDisk| time_of(&saved.backup).starts_with(start);
        let mut matching = Vec::from_iter(self.named(subject).into_iter().filter(has_time));
        // A backup keeps the name that it was saved under, whichever disk has that name now.
        if matching.is_empty() {
            matching.extend(self.disks().filter(|saved| saved.subject == subject).filter(has_time));
        }
        match matching.as_slice() {
            [] => Ok(None),
            [only] => Ok(Some(only)),
            [oldest, .., newest] => Err(ChoiceError::Ambiguous {
                name: which.to_owned(),
                count: matching.len(),
                oldest: oldest.name(),
                newest: newest.name(),
            }),
        }
    }

    /// The newest abandoned backup that `which` would otherwise have selected instead of `chosen`.
    pub fn passed_over(&self, which: &str, chosen: &SavedDisk) -> Option<String> {
        let newer =
            self.named(subject_of(which)).into_iter().rfind(|saved| saved.is_abandoned && saved.rank > chosen.rank);
        newer.filter(|_| !names_a_time(which)).map(SavedDisk::name)
    }

    /// What the user must know about this choice.
    pub fn warnings(&self, which: &str, chosen: &SavedDisk) -> Vec<String> {
        let mut warnings =
            Vec::from_iter(self.passed_over(which, chosen).map(|newer| backup_order::passed_over(&newer)));
        warnings.extend(chosen.is_abandoned.then(|| backup_order::abandoned(&chosen.name())));
        warnings
    }

    fn only_subject(&self) -> Result<&str, ChoiceError> {
        let backups = self.disks().map(|disk| &disk.backup).chain(self.unreadable.keys());
        let subjects = BTreeSet::from_iter(backups.map(|backup| subject_of(backup)));
        subjects.first().copied().filter(|_| subjects.len() == 1).ok_or(ChoiceError::SeveralSubjects)
    }

    /// The newest backup of this very disk. Fails if another one may be newer.
    pub fn newest(&self, disk: &Identity) -> Result<&SavedDisk, ChoiceError> {
        let has_data = self.has_data_of(disk);
        let newest = newest_of(self.history(disk).iter().filter(|saved| saved.has_data == has_data))?;
        let newest = newest.ok_or(ChoiceError::NeverSaved)?;
        let subjects = self.subjects_that_hold(disk);
        for (backup, problem) in &self.unreadable {
            if subjects.contains(subject_of(backup)) && parse_ms(time_of(backup)) > Some(newest.created_ms) {
                return Err(ChoiceError::NewestUnreadable { problem: problem.clone(), older: newest.name() });
            }
        }
        for other in self.disks().filter(|other| other.identity != *disk && other.subject == newest.subject) {
            if matches!(other.identity, Identity::Unknown { .. }) && other.rank > newest.rank {
                return Err(ChoiceError::Unidentified { newer: other.name(), known: newest.name() });
            }
        }
        Ok(newest)
    }

    /// The names under which the disk has been saved, or would be now.
    fn subjects_that_hold(&self, disk: &Identity) -> BTreeSet<String> {
        let mut subjects = BTreeSet::new();
        for saved in self.history(disk) {
            subjects.extend([saved.subject.clone(), subject_of(&saved.backup).to_owned()]);
        }
        let attached_to = self.cluster.volumes.get(disk).and_then(|volume| volume.vm);
        for (identity, vm) in &self.cluster.vms {
            if identity == disk || attached_to == Some(vm.id) {
                subjects.insert(vm.label());
            }
        }
        subjects
    }
}

fn newest_of<'a>(disks: impl Iterator<Item = &'a SavedDisk>) -> Result<Option<&'a SavedDisk>, ChoiceError> {
    let mut disks = Vec::from_iter(disks);
    disks.sort_by_key(|disk| disk.preference());
    let Some(newest) = disks.pop() else { return Ok(None) };
    if newest.has_doubtful_rank()
        && let Some(other) = disks.iter().rfind(|other| !other.has_doubtful_rank())
    {
        return Err(ChoiceError::FutureDate { future: newest.name(), other: other.name() });
    }
    Ok(Some(newest))
}
