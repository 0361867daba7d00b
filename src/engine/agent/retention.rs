//! Retention of the history: the leader deletes the oldest rows once they exceed `history-keep=` or `history-size=`.
//!
//! Each step is an entry, so every member deletes the same rows, and is bounded, so no member's writer stalls.

use blixard_engine::Engine;
use blixard_engine::storage::archive::{Archive, OldestRows};
use blixard_engine_state::{ClusterSettings, Command, Principal};
use blixard_text::Refusal;
use blixard_util::backoff::Backoff;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

/// The most rows of each table that one step deletes, apart from rows with equal times.
const STEP_ROWS_MAX: u64 = 20_000;
/// A step has one row per this much of the size limit, so that it deletes a small part of a small history too.
const LIMIT_BYTES_PER_STEP_ROW: u64 = 8_192;
/// Rows may outlive `history-keep=` by a hundredth of it, within these bounds, so that one entry deletes many.
const SLACK_MS: (u64, u64) = (1_000, 3_600_000);
/// The shortest time from an entry to the check that it causes. Its rows are in the store by then.
const CHECK_DELAY: Duration = Duration::from_secs(1);
/// Measuring a large database is slow, so the delay is at least this multiple of the last check's duration.
const CHECK_DELAY_FACTOR: u32 = 20;
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(600));

/// Prunes the history while this node is the leader, until `stop`.
///
/// # Errors
/// The engine has ended.
pub async fn prune_history(engine: Engine, stop: CancellationToken) -> Result<(), String> {
    let run = async {
        match engine.archive() {
            Some(archive) => run(&engine, archive).await,
            None => std::future::pending().await,
        }
    };
    stop.run_until_cancelled(run).await.unwrap_or(Ok(()))
}

async fn run(engine: &Engine, archive: &Archive) -> Result<(), String> {
    let (mut changes, mut backoff) = (engine.coalesced_changes(), RETRY_BACKOFF);
    loop {
        changes.mark_seen();
        if !engine.health().is_leading() {
            // A new leader notices its role at the next entry, such as the renewal of a lease.
            changes.changed().await?;
            continue;
        }
        let (settings, position, started) =
            (engine.state().settings().clone(), archive.status().position, Instant::now());
        let next = step(engine, archive, &settings).await.unwrap_or_else(|refusal| {
            blixard_util::debug!(%refusal, "cannot prune the history");
            Next::Retry
        });
        let wait = match next {
            Next::Retry => backoff.next_delay(),
            Next::After(wait) => {
                backoff.reset();
                wait
            }
        };
        let delay = CHECK_DELAY.max(started.elapsed() * CHECK_DELAY_FACTOR);
        let has_news = || {
            let status = archive.status();
            let may_be_due = wait == Duration::MAX || status.bytes > settings.history_size_bytes();
            *engine.state().settings() != settings || (status.position != position && may_be_due)
        };
        let news = async {
            loop {
                changes.changed().await?;
                sleep(delay).await;
                if has_news() {
                    return Ok::<(), String>(());
                }
            }
        };
        timeout(wait, news).await.unwrap_or(Ok(()))?;
    }
}

/// When to check again, unless the history grows too large or its limits change before.
enum Next {
    /// [`Duration::MAX`] if there is no row that can expire.
    After(Duration),
    /// The step failed or deleted nothing.
    Retry,
}

async fn step(engine: &Engine, archive: &Archive, settings: &ClusterSettings) -> Result<Next, Refusal> {
    let (keep_ms, limit_bytes) = (settings.history_keep_ms(), settings.history_size_bytes());
    let rows = (limit_bytes / LIMIT_BYTES_PER_STEP_ROW).min(STEP_ROWS_MAX);
    let Some(oldest) = archive.oldest_rows(rows).await? else { return Ok(Next::After(Duration::MAX)) };
    let is_too_large = archive.status().bytes > limit_bytes && archive.public_bytes().await? > limit_bytes;
    let clock_ms = engine.time().map_err(|error| Refusal::fault(error.to_string()))?.millis();
    let due_in_ms = expiry_ms(oldest, keep_ms).saturating_sub(clock_ms);
    if due_in_ms > 0 && !is_too_large {
        return Ok(Next::After(Duration::from_millis(due_in_ms)));
    }
    // Only the cluster's time decides what is old, so one wrong clock deletes nothing. In an idle cluster that time
    // stands still, and the first entry serves to advance it.
    let before_ms = cutoff_ms(oldest, if is_too_large { 0 } else { keep_ms }, engine.state().now().millis());
    engine.submit(Principal::Agent, vec![Command::HistoryPrune { before_ms }]).await?;
    Ok(if before_ms > oldest.first_ms { Next::After(Duration::ZERO) } else { Next::Retry })
}

/// When the oldest row is due for deletion.
fn expiry_ms(oldest: OldestRows, keep_ms: u64) -> u64 {
    oldest.first_ms.saturating_add(keep_ms).saturating_add((keep_ms / 100).clamp(SLACK_MS.0, SLACK_MS.1))
}

/// The time before which one step deletes: those of the oldest rows that are at least `age_ms` old.
fn cutoff_ms(oldest: OldestRows, age_ms: u64, now_ms: u64) -> u64 {
    now_ms.saturating_sub(age_ms).min(oldest.last_ms.unwrap_or(u64::MAX)).saturating_add(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_MS: u64 = 86_400_000;

    #[test]
    fn a_step_deletes_only_old_rows_and_only_some() {
        let oldest = |last_ms| OldestRows { first_ms: DAY_MS, last_ms };
        assert_eq!(cutoff_ms(oldest(None), 7 * DAY_MS, 10 * DAY_MS), 3 * DAY_MS + 1);
        assert_eq!(cutoff_ms(oldest(Some(2 * DAY_MS)), 7 * DAY_MS, 10 * DAY_MS), 2 * DAY_MS + 1);
        assert_eq!(cutoff_ms(oldest(Some(DAY_MS)), 0, 10 * DAY_MS), DAY_MS + 1, "equal times do not stop it");
        assert_eq!(cutoff_ms(oldest(None), u64::MAX, 10 * DAY_MS), 1);
        assert_eq!(expiry_ms(oldest(None), 90 * DAY_MS), 91 * DAY_MS + 3_600_000);
        assert_eq!(expiry_ms(oldest(None), u64::MAX), u64::MAX);
    }
}
