//! What the exit of a process can't say: a machine leaves it to its shim in a file of their sandbox.
//!
//! Whoever breaks out of the guest may write there, too. So it is read like anything from a job: not through links, and not without a limit;
//! and nothing in it is more than words about this job.

use crate::engine::adapters::AttemptOutcome;
use rustix::fs::{Mode, OFlags};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::Read;

/// In the sandbox of the job.
const PATH: &str = "/tmp/.verdict";
/// The longest, in bytes.
const BYTES_MAX: u64 = 64 << 10;
/// The longest sentence in it, in bytes: of all that there may be, each letter may take six.
const MESSAGE_BYTES_MAX: usize = 4 << 10;

/// What became of the command.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VmExitReport {
    /// It never ran, by no fault of its own: a sentence. Another host may begin it.
    pub host_fault: Option<String>,
    /// It never ran, or its machine has failed: a sentence.
    pub refused: Option<String>,
    /// Nobody knows how it has ended: a sentence.
    pub lost: Option<String>,
    /// The signal that has ended it.
    pub signal: Option<u8>,
    /// It had ended like this before anybody told it to: whatever was too late after that was not the command.
    #[serde(rename = "by_itself")]
    pub unforced_exit: Option<AttemptOutcome>,
    /// The guest's kernel ended processes for want of memory.
    pub out_of_memory: bool,
    /// What the command has used, as its guest says: time on CPUs in milliseconds, and memory in bytes.
    #[serde(rename = "used")]
    pub usage: Option<(u64, u64)>,
    /// What of the job's folder could not be kept.
    pub files_lost: Vec<String>,
}

impl VmExitReport {
    /// Without it the job's end is what its process says.
    pub(crate) fn write(&mut self) {
        let messages = [&mut self.host_fault, &mut self.refused, &mut self.lost].into_iter().flatten();
        for message in messages.chain(&mut self.files_lost) {
            message.truncate(message.floor_char_boundary(MESSAGE_BYTES_MAX));
        }
        let _ = serde_json::to_vec(self).map_err(std::io::Error::from).and_then(|text| std::fs::write(PATH, text));
    }

    /// How it had ended before it was told to.
    pub(super) fn unforced_exit(&self) -> Option<AttemptOutcome> {
        self.unforced_exit
            .clone()
            .filter(|outcome| matches!(outcome, AttemptOutcome::Code(_) | AttemptOutcome::Signal(_)))
    }

    /// How it has ended, if its process can't say that.
    pub(crate) fn outcome(&self) -> Option<AttemptOutcome> {
        let host_fault = self.host_fault.clone().map(AttemptOutcome::HostFault);
        let refused = || self.refused.clone().map(AttemptOutcome::NotStarted);
        let lost = || self.lost.clone().map(AttemptOutcome::Lost);
        host_fault.or_else(refused).or_else(lost).or_else(|| self.signal.map(AttemptOutcome::Signal))
    }

    /// What is there; nothing, if there is nothing that makes sense.
    pub(crate) fn read() -> VmExitReport {
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let mut text = Vec::new();
        let read = rustix::fs::open(PATH, flags, Mode::empty())
            .map_err(std::io::Error::from)
            .and_then(|file| File::from(file).take(BYTES_MAX).read_to_end(&mut text));
        read.ok().and_then(|_| serde_json::from_slice(&text).ok()).unwrap_or_default()
    }
}
