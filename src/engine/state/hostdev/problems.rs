//! The USB devices that a running guest lacks, as its node reports them.

use super::HostdevProblem;
use crate::support::message::{EVENT_MESSAGE_BYTES_MAX, truncate_message};
use crate::{EventKind, Power, VmDraft, VmTransition};

impl Power {
    pub fn hostdev_problems(&self) -> &[HostdevProblem] {
        &self.run.hostdev_problems
    }
}

impl VmDraft {
    /// Replaces them. A problem of a hostdev that the VM no longer has is dropped.
    pub(crate) fn hostdev_problems_reported(&mut self, reported: &[HostdevProblem]) -> VmTransition {
        let mut problems: Vec<HostdevProblem> = Vec::new();
        for HostdevProblem { name, reason } in reported {
            let is_new = problems.iter().all(|known| known.name != *name);
            if is_new && self.hostdevs().any(|own| own == name) {
                let reason = truncate_message(reason, EVENT_MESSAGE_BYTES_MAX).to_string();
                problems.push(HostdevProblem { name: name.clone(), reason });
            }
        }
        if !self.power.is_active() || problems == self.power.run.hostdev_problems {
            return VmTransition::Unchanged;
        }
        let clauses = Vec::from_iter(problems.iter().map(|one| format!("hostdev {}: {}", one.name, one.reason)));
        self.power.run.hostdev_problems = problems;
        VmTransition::Changed(EventKind::trouble(&clauses.join("; ")))
    }
}
