//! The retry policy: whether a failed message is sent again, and when. It is pure: the caller passes the time.

use super::error::SendError;
use blixard_engine_adapters::breaker::Breaker;
use blixard_engine_state::hook::FailureAction;
use blixard_util::backoff::Backoff;
use reqwest::StatusCode;
use std::time::{Duration, SystemTime};
use tokio::time::Instant;

/// The delays before the breaker opens. From then on, its own longer ones apply.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(5));
/// The longest `Retry-After` that is honoured.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(3_600);
/// The responses that reject one message. Any other error would strike the following messages too.
const REJECTIONS: [StatusCode; 3] =
    [StatusCode::BAD_REQUEST, StatusCode::PAYLOAD_TOO_LARGE, StatusCode::UNPROCESSABLE_ENTITY];

/// Parses the value of `Retry-After`: a number of seconds, or a date.
pub(super) fn parse_retry_after(value: &str, now: SystemTime) -> Option<Duration> {
    let until_date = || httpdate::parse_http_date(value).ok()?.duration_since(now).ok();
    Some(value.parse().ok().map(Duration::from_secs).or_else(until_date)?.min(RETRY_AFTER_MAX))
}

/// The recent failures of one hook.
#[derive(Default)]
pub(super) struct RetryState {
    breaker: Breaker,
    /// The failed attempts of the current message.
    attempts: u32,
}

impl RetryState {
    pub(super) fn is_breaker_open(&self) -> bool {
        self.breaker.open().is_some()
    }

    /// Returns the fate of the message, and the time of the hook's next attempt.
    pub(super) fn record_failure(
        &mut self,
        error: &SendError,
        attempts_max: Option<u32>,
        now: Instant,
    ) -> (FailureAction, Instant) {
        // While the breaker is open, each attempt is its probe.
        if self.is_breaker_open() {
            self.breaker.record_probe(Err(error.to_string()), now);
        } else {
            self.breaker.record_fault(&error.to_string(), now);
        }
        let (status, retry_after) = match error {
            SendError::Status { status, retry_after } => (Some(*status), *retry_after),
            SendError::Local(_) | SendError::Transport(_) => (None, None),
        };
        self.attempts = self.attempts.saturating_add(u32::from(!matches!(error, SendError::Local(_))));
        let delay = RETRY_BACKOFF.delay_after(self.attempts).max(retry_after.unwrap_or_default());
        let is_rejected = status.is_some_and(|status| REJECTIONS.contains(&status));
        let action = if status == Some(StatusCode::GONE) {
            FailureAction::Pause
        } else if is_rejected || attempts_max.is_some_and(|max| self.attempts >= max) {
            self.attempts = 0;
            FailureAction::GiveUp
        } else {
            FailureAction::Retry
        };
        (action, self.breaker.next_probe().unwrap_or(now).max(now + delay))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hooks::error::LocalError;
    use FailureAction::{GiveUp, Pause, Retry};

    fn answered(status: u16) -> SendError {
        SendError::Status { status: StatusCode::from_u16(status).unwrap(), retry_after: None }
    }

    /// The action and the delay in milliseconds after each error.
    fn outcomes(errors: impl IntoIterator<Item = SendError>, attempts_max: Option<u32>) -> Vec<(FailureAction, u128)> {
        let (mut retries, now) = (RetryState::default(), Instant::now());
        let outcomes = errors.into_iter().map(|error| retries.record_failure(&error, attempts_max, now));
        outcomes.map(|(action, at)| (action, (at - now).as_millis())).collect()
    }

    #[test]
    fn delays_grow_and_the_third_failure_opens_the_breaker() {
        let delays = [250, 500, 10_000, 20_000, 40_000, 80_000, 160_000, 320_000, 600_000, 600_000];
        assert_eq!(outcomes([500; 10].map(answered), None), delays.map(|delay| (Retry, delay)));
    }

    #[test]
    fn only_a_rejection_or_the_limit_on_attempts_gives_a_message_up() {
        for (status, action) in [(400, GiveUp), (422, GiveUp), (410, Pause), (301, Retry), (401, Retry), (404, Retry)] {
            assert_eq!(outcomes([answered(status)], None), [(action, 250)], "{status}");
        }
        let errors = [answered(500), SendError::Local(LocalError::NoSendmail), answered(500), answered(500)];
        let actions: Vec<_> = outcomes(errors, Some(2)).into_iter().map(|(action, _)| action).collect();
        assert_eq!(actions, [Retry, Retry, GiveUp, Retry]);
    }

    #[test]
    fn retry_after_extends_the_delay_up_to_a_limit() {
        let now = httpdate::parse_http_date("Thu, 01 Jan 2026 00:00:00 GMT").unwrap();
        for (value, delay) in [
            ("7", 7_000),
            ("Thu, 01 Jan 2026 00:01:00 GMT", 60_000),
            ("18446744073709551615", 3_600_000),
            ("Wed, 31 Dec 2025 00:00:00 GMT", 250),
            ("-1", 250),
            ("soon", 250),
        ] {
            let retry_after = parse_retry_after(value, now);
            let error = SendError::Status { status: StatusCode::TOO_MANY_REQUESTS, retry_after };
            assert_eq!(outcomes([error], None), [(Retry, delay)], "{value}");
        }
    }
}
