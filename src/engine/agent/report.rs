//! Submits the agent's reports to the log, with retries.

use crate::engine::Engine;
use crate::engine::state::{Command, Principal};
use crate::text::{Code, Refusal};
use crate::util::backoff::Backoff;
use std::time::Duration;

const REPORT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));

/// Submits the commands as one entry. Reports are idempotent, so transient errors are retried until the entry commits.
/// Any other refusal is returned.
pub(super) async fn report(engine: &Engine, commands: &[Command]) -> Result<(), Refusal> {
    report_with_retry(engine, commands, |code| matches!(code, Code::Again | Code::TimedOut | Code::NoSpace)).await
}

/// Like [`report`], but retries only the codes that `is_transient` accepts.
pub(super) async fn report_with_retry(
    engine: &Engine,
    commands: &[Command],
    is_transient: fn(Code) -> bool,
) -> Result<(), Refusal> {
    let mut backoff = REPORT_BACKOFF;
    loop {
        match engine.submit(Principal::Agent, commands.to_vec()).await {
            Ok(_replies) => return Ok(()),
            Err(refusal) if is_transient(refusal.code) => {
                let command = commands.last().map(tracing::field::display);
                tracing::warn!(command, %refusal, "report failed; retrying");
                tokio::time::sleep(backoff.next_delay()).await;
            }
            Err(refusal) => return Err(refusal),
        }
    }
}
