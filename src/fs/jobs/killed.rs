//! The warning of a job that has succeeded although some of its processes were killed.

use blixard_engine_state::{Job, JobState};

/// A job that has failed needs none: its `error` names the memory limit, and nobody trusts its result.
pub(super) fn warning(job: &Job) -> Option<String> {
    let exit = job.exit.as_ref().filter(|_| job.state == JobState::Succeeded)?;
    let mut parts = Vec::new();
    if exit.leftover_processes > 0 {
        parts.push(format!(
            "the end of the command killed {} in the background; end the script with 'wait'",
            processes(exit.leftover_processes)
        ));
    }
    // Since rules 29, such a job fails.
    if exit.out_of_memory {
        // An older guest agent does not count them.
        let killed = if exit.oom_kills == 0 { "a process".to_owned() } else { processes(exit.oom_kills) };
        let remedy = if job.spec.vm.is_some() { "raise the VM's memory=" } else { "raise memory=" };
        parts.push(format!("the memory limit killed {killed}, so the result may be incomplete; {remedy}"));
    }
    (!parts.is_empty()).then(|| parts.join("; "))
}

fn processes(count: u32) -> String {
    if count == 1 { "1 process".to_owned() } else { format!("{count} processes") }
}
