//! The exit report of a VM job: details that an exit status cannot carry. The VM's process writes it to a file in the
//! sandbox, and the shim reads it.
//!
//! A guest that escapes its VM can write the file too, so it is untrusted: it is read with a size limit and without
//! following links, and it affects only this job's result.

use crate::{AttemptOutcome, Shortage};
use rustix::fs::{Mode, OFlags};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::Read;

/// The path inside the job's sandbox.
const PATH: &str = "/tmp/.verdict";
/// The size limit of the file.
const BYTES_MAX: u64 = 64 << 10;
/// The limit of one message. All messages must fit in the file even if JSON escapes each byte as six.
const MESSAGE_BYTES_MAX: usize = 4 << 10;

/// The outcome of a command that ran in a VM.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VmExitReport {
    /// The error message if a fault of the host prevented the start. Another host may run the job.
    pub host_fault: Option<String>,
    /// The error message if the command could not be started or its VM failed.
    pub refused: Option<String>,
    /// The error message if the outcome is unknown.
    pub lost: Option<String>,
    /// The signal that killed the command.
    pub signal: Option<u8>,
    /// The outcome, if the command exited before it was told to stop. A later timeout or cancellation is then not the
    /// command's.
    #[serde(rename = "by_itself")]
    pub unforced_exit: Option<AttemptOutcome>,
    /// The guest's OOM killer killed a process.
    pub out_of_memory: bool,
    /// The command's CPU time in milliseconds and peak memory in bytes, as reported by the guest.
    #[serde(rename = "used")]
    pub usage: Option<(u64, u64)>,
    /// Messages about files of the working directory that could not be saved.
    pub files_lost: Vec<String>,
    /// As in [`crate::AttemptExit`], as reported by the guest.
    #[serde(default)]
    pub leftover_processes: u32,
    #[serde(default)]
    pub oom_kills: u32,
    #[serde(default)]
    pub shortage: Option<Shortage>,
}

impl VmExitReport {
    /// Writes the report. On failure, the job's outcome is the process's exit status.
    pub(crate) fn write(&mut self) {
        let messages = [&mut self.host_fault, &mut self.refused, &mut self.lost].into_iter().flatten();
        for message in messages.chain(&mut self.files_lost) {
            message.truncate(message.floor_char_boundary(MESSAGE_BYTES_MAX));
        }
        let _ = serde_json::to_vec(self).map_err(std::io::Error::from).and_then(|text| std::fs::write(PATH, text));
    }

    /// The outcome, if the command exited before it was told to stop.
    pub(super) fn unforced_exit(&self) -> Option<AttemptOutcome> {
        self.unforced_exit
            .clone()
            .filter(|outcome| matches!(outcome, AttemptOutcome::Code(_) | AttemptOutcome::Signal(_)))
    }

    /// The outcome, if the process's exit status cannot express it.
    pub(crate) fn outcome(&self) -> Option<AttemptOutcome> {
        let host_fault = self.host_fault.clone().map(AttemptOutcome::HostFault);
        let refused = || self.refused.clone().map(AttemptOutcome::NotStarted);
        let lost = || self.lost.clone().map(AttemptOutcome::Lost);
        host_fault.or_else(refused).or_else(lost).or_else(|| self.signal.map(AttemptOutcome::Signal))
    }

    /// Reads the report. A missing or malformed one is empty.
    pub(crate) fn read() -> VmExitReport {
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let mut text = Vec::new();
        let read = rustix::fs::open(PATH, flags, Mode::empty())
            .map_err(std::io::Error::from)
            .and_then(|file| File::from(file).take(BYTES_MAX).read_to_end(&mut text));
        read.ok().and_then(|_| serde_json::from_slice(&text).ok()).unwrap_or_default()
    }
}
