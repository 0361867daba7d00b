//! What a writer is told: the losses of the write, and the risks that it has added.

use crate::losses::LOSSES;
use crate::object::Object;
use crate::standing::{Finding, findings};
use crate::touched;
use crate::write::Write;
use blixard_engine_state::Subject;

/// One warning in the reply to a write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Remark {
    /// The name of its rule.
    pub name: &'static str,
    pub message: String,
    /// A person is asked before such a write.
    pub is_loss: bool,
}

pub fn losses_of(write: &Write<'_>) -> Vec<Remark> {
    let mut remarks = Vec::new();
    for rule in LOSSES {
        for warning in (rule.find)(write) {
            remarks.push(Remark { name: rule.name, message: warning.to_string(), is_loss: rule.asks });
        }
    }
    remarks
}

/// With `repeats`, this includes the risks that the command's own object already had.
pub fn added_risks(write: &Write<'_>, repeats: bool) -> Vec<Remark> {
    let touched = touched::by(write);
    let mut remarks = Vec::new();
    if let Some(own) = &touched.own {
        // The cluster stands in for every kind without rules of its own, and such a write did not ask for its risks.
        let repeats = repeats && *own != Subject::Cluster;
        for finding in new_findings(write, own, repeats) {
            // A report covers many objects.
            remarks.push(remark(&finding, write.is_from_spec_file));
        }
    }
    for (subjects, repeats) in [(&touched.repeated, true), (&touched.others, false)] {
        for finding in subjects.iter().flat_map(|subject| new_findings(write, subject, repeats)) {
            remarks.push(remark(&finding, true));
        }
    }
    remarks
}

fn new_findings(write: &Write<'_>, subject: &Subject, repeats: bool) -> Vec<Finding> {
    let Some(object) = Object::find(write.after, subject) else { return Vec::new() };
    if !write.after.is_visible_to(write.user, object.access_target()) {
        return Vec::new();
    }
    let mut found = findings(write.after, object);
    found.retain(|finding| !finding.is_accepted);
    if !repeats
        && !found.is_empty()
        && let Some(old) = Object::find(write.before, subject)
    {
        let known = findings(write.before, old);
        found.retain(|finding| known.iter().all(|old| old.warning != finding.warning));
    }
    found
}

fn remark(finding: &Finding, names_subject: bool) -> Remark {
    let message = match &finding.object {
        Some(name) if names_subject => format!("{} '{name}': {}", finding.kind, finding.warning),
        _ => finding.warning.to_string(),
    };
    Remark { name: finding.name, message, is_loss: false }
}
