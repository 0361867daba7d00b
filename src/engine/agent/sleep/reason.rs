//! Reports what keeps a VM awake, for the line `kept-awake-by` of its status.

use super::gate::submit;
use crate::AgentShared;
use blixard_engine_state::{Vm, VmReport};
use std::time::Duration;
use tokio::time::Instant;

/// Each report is an entry in the log, so the pause between two grows with the run, up to this.
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// The pause is this fraction of the run so far.
const PAUSE_DIVISOR: u32 = 8;

pub(super) struct Reporter {
    began: Instant,
    next_report: Instant,
    /// The current or last reason.
    reason: String,
}

impl Reporter {
    pub(super) fn new() -> Reporter {
        let now = Instant::now();
        Reporter { began: now, next_report: now, reason: "the start of its idle time".to_owned() }
    }

    /// Takes the reasons that hold now, the most telling first.
    pub(super) async fn update(&mut self, shared: &AgentShared, vm: &Vm, reasons: &[String]) {
        let recorded = vm.power.run().kept_awake_by.as_deref();
        // A recorded reason stays while it holds, however others come and go.
        if let Some(reason) = reasons.iter().find(|reason| Some(reason.as_str()) == recorded).or(reasons.first()) {
            self.reason.clone_from(reason);
        }
        let can_report = shared.engine.health().quorum;
        if recorded == Some(self.reason.as_str()) || !can_report || Instant::now() < self.next_report {
            return;
        }
        self.next_report = Instant::now() + PAUSE_MAX.min(self.began.elapsed() / PAUSE_DIVISOR);
        // After a failure the state still differs, so a later call reports again.
        let _submitted = submit(shared, vm, VmReport::KeptAwake { by: self.reason.clone() }).await;
    }
}
