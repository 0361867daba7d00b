//! The warnings of a job's status, and the one about input that `blixard run` does not send.

use blixard_client::Cluster;
use blixard_client::view::Job;
use blixard_command::output::warn;
use rustix::fs::{FileType, SeekFrom, fstat, seek};
use std::io;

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

pub(crate) fn warn_of_unread_input() {
    if has_unread_input() {
        warn("standard input has data, but the job's input is empty; --stdin sends it, and in=none says to ignore it");
    }
}

/// Reads nothing, because the data may be meant for a later command.
fn has_unread_input() -> bool {
    let input = io::stdin();
    let Ok(file) = fstat(&input) else { return false };
    match FileType::from_raw_mode(file.st_mode) {
        // A shell that reads its script or a loop's lines from the file has read a part of it already.
        FileType::RegularFile => file.st_size > 0 && seek(&input, SeekFrom::Current(0)) == Ok(0),
        FileType::Fifo => rustix::io::ioctl_fionread(&input).is_ok_and(|bytes| bytes > 0),
        _ => false,
    }
}
