//! The dependencies between jobs (`after=`): who waits for whom, and whose dependents remain to be notified.

use super::JobChange;
use crate::{DependencyCondition, Job, JobId, JobSpec, JobState, Jobs};
use blixard_text::Refusal;

impl Jobs {
    /// Registers a new job's dependencies. Returns the number of unfinished ones, plus one if any did not succeed, and
    /// the first that did not.
    pub(super) fn register_dependencies(&mut self, id: JobId, spec: &JobSpec) -> Result<(u32, Option<JobId>), Refusal> {
        let (mut unmet, mut failed) = (0, None);
        for dependency in &spec.after {
            match self.dependency(*dependency, spec.when)? {
                JobState::Succeeded => {}
                state if state.is_final() => failed = failed.or(Some(*dependency)),
                _ => {
                    unmet += 1;
                    self.dependents.insert((*dependency, id));
                }
            }
        }
        Ok((unmet + u32::from(failed.is_some()), failed))
    }

    /// Validates a dependency and returns its state.
    pub(super) fn dependency(&self, id: JobId, when: DependencyCondition) -> Result<JobState, Refusal> {
        let missing = || Refusal::not_found(format!("job {id} was not found, so it cannot be used in after="));
        if self.get(id).is_some_and(|job| job.spec.schedule.is_some()) && when == DependencyCondition::AllOk {
            return Err(Refusal::invalid(format!(
                "invalid after={id}: that job is a schedule, which never succeeds; name one of its runs, or use \
                 when=any-end"
            )));
        }
        self.state_of(id).ok_or_else(missing)
    }

    /// The jobs that wait for this one.
    pub(super) fn dependents_of(&self, id: JobId) -> impl Iterator<Item = JobId> {
        self.dependents.range((id, JobId(0))..=(id, JobId(u64::MAX))).map(|(_, dependents)| *dependents)
    }

    /// A finished job must not change until all its dependents have been notified of its outcome.
    pub(super) fn check_dependents_notified(&self, id: JobId) -> Result<(), Refusal> {
        if self.notifying.contains(&id) {
            let message = format!("job {id} is busy: its dependents are being notified; try again");
            return Err(Refusal::busy(message));
        }
        Ok(())
    }

    pub(super) fn deletion_of(&self, job: &Job) -> Result<JobChange, Refusal> {
        self.check_dependents_notified(job.id)?;
        job.delete()
    }
}
