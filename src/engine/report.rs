//! Submits this node's reports to the log, with retries. An exit that does not commit promptly is shown locally.

use crate::handle::Engine;
use blixard_engine_state::{Command, Principal};
use blixard_text::{Code, Refusal};
use blixard_util::backoff::Backoff;
use std::pin::pin;
use std::time::Duration;

const REPORT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
/// How long an exit may stay hidden while its report is in flight. Readers normally see only committed results, on
/// which they can act at once, and do not see a failure that is about to be retried.
pub const SHOW_EXIT_DELAY: Duration = Duration::from_secs(1);

/// Submits the commands as one entry. Reports are idempotent, so transient errors are retried until the entry commits.
/// Any other refusal is returned.
pub async fn report(engine: &Engine, commands: &[Command]) -> Result<(), Refusal> {
    let mut reported =
        pin!(report_with_retry(engine, commands, |code| matches!(code, Code::Again | Code::TimedOut | Code::NoSpace)));
    if let Some(exit) = commands.last().filter(|command| command.exit_subject().is_some()) {
        match tokio::time::timeout(SHOW_EXIT_DELAY, &mut reported).await {
            Ok(result) => return result,
            Err(_elapsed) => engine.show_exit(exit.clone()),
        }
    }
    reported.await
}

/// Like [`report`], but retries only the codes that `is_transient` accepts.
pub async fn report_with_retry(
    engine: &Engine,
    commands: &[Command],
    is_transient: fn(Code) -> bool,
) -> Result<(), Refusal> {
    let mut backoff = REPORT_BACKOFF;
    loop {
        match engine.submit(Principal::Agent, commands.to_vec()).await {
            Ok(_replies) => return Ok(()),
            Err(refusal) if is_transient(refusal.code) => {
                let command = commands.last().map(Command::to_string);
                blixard_util::warn!(command, %refusal, "report failed; retrying");
                tokio::time::sleep(backoff.next_delay()).await;
            }
            Err(refusal) => return Err(refusal),
        }
    }
}
