//! The verbs and reports of jobs. Their order and serde names are part of the stored format, as for commands.

use crate::engine::state::JobExit;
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
