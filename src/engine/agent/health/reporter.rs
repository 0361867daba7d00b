//! Chooses which results of a VM's checks go to the log, so that it does not get an entry for each round. Pure.

use super::machine::Input;
use blixard_engine_state::vm::VmHealth;
use blixard_engine_state::{HealthState, VmReport};
use blixard_text::duration;

/// A guest that boots fails in a few ways in turn. One that alternates between two must not fill the log.
const EARLY_FAILURES_MAX: u32 = 8;

pub(super) struct Round {
    pub(super) input: Input,
    /// Empty if it has passed.
    pub(super) reason: String,
    /// The health that it has led to.
    pub(super) state: HealthState,
}

pub(super) struct Reporter {
    /// `check-grace=`, if the checks began within it and no round has passed since.
    unmet_grace_ms: Option<u64>,
    last_report: Option<VmReport>,
    early_failures: u32,
}

impl Reporter {
    /// `grace_ms` is None if the grace period is over already.
    pub(super) fn new(grace_ms: Option<u64>) -> Reporter {
        Reporter { unmet_grace_ms: grace_ms, last_report: None, early_failures: 0 }
    }

    /// The report of this round, if the log lacks its result.
    pub(super) fn news(&mut self, logged: &VmHealth, round: Round) -> Option<VmReport> {
        let Round { input, mut reason, state } = round;
        if input == Input::Passed {
            self.unmet_grace_ms = None;
        }
        if state == HealthState::Unknown {
            return self.news_while_unknown(logged, input, reason);
        }
        // Another reason for the same state is no news.
        if state == logged.state {
            return None;
        }
        if let Some(grace_ms) = self.unmet_grace_ms {
            reason += &format!("; if it starts slowly, raise check-grace= above {}", duration::print(grace_ms));
        }
        Some(VmReport::Health { state, reason })
    }

    fn news_while_unknown(&self, logged: &VmHealth, input: Input, reason: String) -> Option<VmReport> {
        let unknown = |reason| VmReport::Health { state: HealthState::Unknown, reason };
        let has_reason = logged.state == HealthState::Unknown && !logged.reason.is_empty();
        // A pause or a reset of the guest voids what was reported.
        let shown = self.last_report.as_ref().filter(|_| has_reason);
        let shows_unavailable = matches!(shown, Some(VmReport::Health { .. }));
        if input == Input::Unavailable {
            return (!shows_unavailable).then(|| unknown(reason));
        }
        let may_report = self.early_failures < EARLY_FAILURES_MAX;
        if input != Input::Passed && logged.state == HealthState::Unknown && may_report {
            let failure = VmReport::EarlyCheckFailure { reason };
            return (shown != Some(&failure)).then_some(failure);
        }
        // The checks can be made again. The last failure, in contrast, stays until they have come to a result.
        let is_outdated = shows_unavailable || logged.state != HealthState::Unknown;
        is_outdated.then(|| unknown(String::new()))
    }

    /// The log has accepted this report.
    pub(super) fn record(&mut self, report: VmReport) {
        if matches!(report, VmReport::EarlyCheckFailure { .. }) {
            self.early_failures += 1;
        }
        self.last_report = Some(report);
    }
}

#[cfg(test)]
mod tests {
    use super::super::machine::HealthMachine;
    use super::*;
    use Input::{Failed, FailedInGrace, Passed, Unavailable};

    /// The reports of these rounds after a boot, with `check-rise=2 check-fall=2`.
    fn reports(rounds: &[(Input, &str)]) -> Vec<String> {
        let (mut reporter, mut machine) =
            (Reporter::new(Some(120_000)), HealthMachine::new(HealthState::Unknown, 2, 2));
        let (mut logged, mut lines) = (VmHealth::default(), Vec::new());
        for (input, reason) in rounds.iter().copied() {
            let round = Round { input, reason: reason.to_owned(), state: machine.step(input) };
            let Some(report) = reporter.news(&logged, round) else { continue };
            let (word, state, reason) = match &report {
                VmReport::Health { state, reason } => (state.to_string(), *state, reason),
                VmReport::EarlyCheckFailure { reason } => ("early".to_owned(), logged.state, reason),
                other => panic!("{other:?}"),
            };
            lines.push(format!("{word}: {reason}"));
            (logged.state, logged.reason) = (state, reason.as_str().into());
            reporter.record(report);
        }
        lines
    }

    #[test]
    fn an_early_failure_is_reported_when_it_changes() {
        let (refused, busy, passed) = ((FailedInGrace, "refused"), (FailedInGrace, "503"), (Passed, ""));
        let rounds = [refused, refused, busy, passed, busy, passed, passed, passed];
        assert_eq!(reports(&rounds), ["early: refused", "early: 503", "healthy: "]);
        assert_eq!(reports(&[refused, busy].repeat(50)).len(), EARLY_FAILURES_MAX as usize);
    }

    #[test]
    fn only_a_start_that_has_never_passed_names_the_grace() {
        let failed = (Failed, "refused");
        let slow = reports(&[(FailedInGrace, "refused"), failed, failed, failed]);
        assert_eq!(slow, ["early: refused", "unhealthy: refused; if it starts slowly, raise check-grace= above 2m"]);
        assert_eq!(reports(&[(Passed, ""), failed, failed]), ["early: refused", "unhealthy: refused"]);
    }

    #[test]
    fn a_check_that_cannot_be_made_is_reported_until_it_can() {
        let (refused, down) = ((FailedInGrace, "refused"), (Unavailable, "no bridge"));
        let rounds = [refused, down, down, refused, down, (Passed, "")];
        let expected = ["early: refused", "unknown: no bridge", "early: refused", "unknown: no bridge", "unknown: "];
        assert_eq!(reports(&rounds), expected);
    }
}
