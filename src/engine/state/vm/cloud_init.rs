//! A VM's cloud-init user data, and the result that its guest reported.

use super::{Actual, Change, ERROR_BYTES_MAX, Vm};
use crate::engine::state::What;
use crate::engine::state::event::bounded;
use crate::engine::state::words::words;
use crate::text::{Code, Refusal, size};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The most user data of one VM, in bytes. Every node keeps it in memory.
pub const USERDATA_BYTES_MAX: usize = 64 * 1024;

words!(
    /// How far cloud-init got in the current boot.
    CloudInitStatus: "cloud-init status" {
        /// It has not finished.
        Running = "running",
        /// It finished without errors.
        Done = "done",
        /// It finished with errors.
        Error = "error",
    }
);

/// What the guest reported about cloud-init.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CloudInit {
    /// How far it got.
    pub status: CloudInitStatus,
    /// Its error messages on one line; empty if there are none.
    pub errors: Arc<str>,
}

impl Vm {
    /// Replaces the user data; an empty text removes it. The seed is rebuilt at the next start.
    pub(in crate::engine::state) fn set_userdata(&mut self, text: &str) -> Result<Change, Refusal> {
        if self.actual == Actual::Deleting {
            return self.being_deleted();
        }
        if self.boot.is_none() && !text.is_empty() {
            let image = &self.spec.image;
            return Err(Refusal::invalid(format!(
                "invalid userdata: it needs a disk image with cloud-init, and '{image}' is a kernel image"
            )));
        }
        if text.len() > USERDATA_BYTES_MAX {
            let limit = size::print(USERDATA_BYTES_MAX as u64);
            return Err(Refusal::new(Code::TooLong, format!("userdata is too long: the limit is {limit}")));
        }
        if self.userdata.as_deref().unwrap_or_default() == text {
            return Ok(Change::Nothing);
        }
        self.userdata = (!text.is_empty()).then(|| text.into());
        Ok(Change::Now(What::Set))
    }

    pub(super) fn cloud_init_reported(&mut self, report: &CloudInit) -> Change {
        let report = CloudInit { status: report.status, errors: bounded(&report.errors, ERROR_BYTES_MAX) };
        if self.started.is_none() || self.cloud_init.as_ref() == Some(&report) {
            return Change::Nothing;
        }
        Change::Now(What::CloudInit(self.cloud_init.insert(report).status))
    }
}
