//! The decision whether a state may replace the current one: first the lock, then the lineage, then the serial.

use super::limits::{STATE_BYTES_MAX, check_identifier, state_too_long};
use super::{AcceptedChange, StateSummary, Workspace, WriteIntent};
use blixard_text::Refusal;

/// The effect of a write that is not refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteEffect {
    NewVersion,
    /// The current version has the same content, as after a retry.
    Unchanged,
}

impl Workspace {
    /// Decides a write by a user who has write access. `apply` calls this, and a submitter can call it beforehand to
    /// avoid sending a large state in vain.
    pub fn decide_write(&self, user: &str, intent: &WriteIntent, new: &StateSummary) -> Result<WriteEffect, Refusal> {
        if new.size_bytes > STATE_BYTES_MAX as u64 {
            return Err(state_too_long());
        }
        check_identifier("lineage", &new.lineage)?;
        let is_current = self.versions.current().is_some_and(|current| current.summary.sha256 == new.sha256);
        match intent {
            // The client lost the answer, and then its lock. Its state has been saved all the same.
            WriteIntent::Update { lock: Some(_) } if is_current && self.lock.holder().is_none() => {}
            WriteIntent::Update { lock: Some(id) } | WriteIntent::Rollback { lock: Some(id), .. } => {
                self.lock.check_held(id, user)?
            }
            WriteIntent::Update { lock: None } => self.check_unlocked_write()?,
            WriteIntent::Rollback { lock: None, .. } => self.lock.check_free()?,
        }
        if is_current {
            return Ok(WriteEffect::Unchanged);
        }
        match intent {
            WriteIntent::Update { lock } => {
                self.check_successor(new)?;
                lock.as_deref().map_or(Ok(()), |id| self.check_not_repeated(id, new))?;
            }
            WriteIntent::Rollback { replaces, .. } => self.check_current(*replaces)?,
        }
        Ok(WriteEffect::NewVersion)
    }

    fn check_unlocked_write(&self) -> Result<(), Refusal> {
        self.lock.check_free()?;
        if self.spec.require_lock {
            return Err(Refusal::busy(
                "the workspace is busy for writers without a lock: it has require-lock=yes; lock it first",
            ));
        }
        Ok(())
    }

    fn check_successor(&self, new: &StateSummary) -> Result<(), Refusal> {
        let Some(old) = self.versions.current().map(|current| &current.summary) else { return Ok(()) };
        let is_related = old.lineage == new.lineage || old.lineage.is_empty() || new.lineage.is_empty();
        let (change, conflict) = if !is_related {
            (AcceptedChange::Lineage, format!("lineage '{}' is not the current one, '{}'", new.lineage, old.lineage))
        } else if new.serial <= old.serial {
            (AcceptedChange::Serial, format!("serial {} is not above the current one, {}", new.serial, old.serial))
        } else {
            return Ok(());
        };
        if self.accepted.contains(&change) {
            return Ok(());
        }
        Err(Refusal::stale(format!(
            "the state was not saved: its {conflict}; to replace the current state anyway, first write \
             'accept change={change}' to tofu/{}/ctl",
            self.name
        )))
    }

    /// Refuses the late duplicate of an earlier write of this holder, which an `accept` could otherwise let through.
    fn check_not_repeated(&self, lock: &str, new: &StateSummary) -> Result<(), Refusal> {
        let mut own = self.versions.iter().rev().take_while(|version| version.lock.as_deref() == Some(lock));
        own.find(|version| version.summary.sha256 == new.sha256).map_or(Ok(()), |version| {
            Err(Refusal::stale(format!(
                "the state was not saved: lock '{lock}' has written it as version {} and then replaced it; to return \
                 to it, take a new lock or use rollback",
                version.number
            )))
        })
    }

    fn check_current(&self, expected: Option<u64>) -> Result<(), Refusal> {
        if self.versions.current().map(|current| current.number) == expected {
            return Ok(());
        }
        Err(Refusal::stale("the state was not rolled back: it has changed meanwhile; see its history, and try again"))
    }
}
