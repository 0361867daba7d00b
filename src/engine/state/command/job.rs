//! The verbs and reports of jobs. Their order and serde names are part of the stored format, as for commands.

use crate::{JobExit, NodeId};
use serde::{Deserialize, Serialize};

/// The ctl verbs of a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobVerb {
    /// Closes the job's input.
    Go,
    Cancel,
    /// Runs an unsuccessful job again.
    Retry,
    /// Deletes the job; rejected until it has finished.
    Delete,
    /// Like `Retry`, and also retries the jobs that were cancelled because this one did not succeed.
    RetryWithDependents,
    /// Runs a job again whose results are on a lost node, or those members of an array. They may have succeeded.
    RetryLost,
}

impl JobVerb {
    pub fn is_retry(self) -> bool {
        matches!(self, JobVerb::Retry | JobVerb::RetryWithDependents | JobVerb::RetryLost)
    }
}

/// An agent's report about one attempt of a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobReport {
    /// The process is running.
    Started {
        /// For display only.
        pid: u32,
        adapter: String,
    },
    /// The process has exited.
    Ended { exit: JobExit },
    /// The attempt could not be started and left nothing behind.
    Refused {
        /// The cause and the remedy.
        #[serde(rename = "sentence")]
        message: String,
        /// False if retrying cannot help until the user changes something.
        may_retry: bool,
    },
    /// A problem with the node, not the job, prevented the start, so another node may run it. The attempt left nothing
    /// behind.
    Returned {
        /// The node's problem.
        #[serde(rename = "sentence")]
        message: String,
    },
    /// The attempt was started, but its outcome cannot be determined. None of its processes is running.
    Lost {
        /// How the loss was detected.
        #[serde(rename = "sentence")]
        message: String,
    },
}

/// A range of a job's input that is one blob in the content store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InputPart {
    /// Its offset in the input.
    pub start: u64,
    pub bytes: u64,
    /// In hexadecimal.
    pub sha256: String,
}

impl InputPart {
    /// The offset of the next part.
    pub fn end(&self) -> u64 {
        self.start.saturating_add(self.bytes)
    }
}

/// A step in moving a job's input to the content store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum InputStep {
    /// The submitting node has stored the next part. It replaces any other staged part.
    Stage {
        part: InputPart,
        /// The length of the tail that the part begins with.
        tail_bytes: u64,
        /// The node that must copy it.
        target: Option<NodeId>,
    },
    /// Makes the staged part input, in place of the tail.
    Commit { part: InputPart },
    /// The submitting node has gained or lost its copies of the parts with these hashes.
    Copies { hashes: Vec<String>, present: bool },
    /// A write could not be stored, so the input cannot be completed and the job fails.
    Fail { message: String },
}
