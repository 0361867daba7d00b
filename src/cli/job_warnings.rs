//! The warnings of a job's status.

use blixard_client::Cluster;
use blixard_client::view::Job;
use blixard_command::output::warn;

/// The status of a job that has ended; the default if the job is gone.
pub(crate) async fn read_ended(client: &Cluster, job: u64) -> Job {
    client.view(&format!("jobs/{job}")).await.unwrap_or_default()
}

pub(crate) fn warn_of_end(job: &Job) {
    for warning in of_end(job) {
        warn(format!("job {}: {warning}", job.id));
    }
}

/// What the job's state does not say, such as that its background processes were killed.
pub(crate) fn of_end(job: &Job) -> Vec<String> {
    let mut warnings = Vec::from_iter(job.warning.clone());
    if let Some(reason) = job.exit.as_ref().and_then(|exit| exit.files_lost.as_ref()) {
        warnings.push(format!("its 'get' lacks some of its files: {reason}"));
    }
    warnings
}
