//! Freezing file systems through qemu-guest-agent, which keeps them frozen until it is told otherwise.
//!
//! The host therefore thaws in every case:
//! - The connection's task does, when the caller is done or gone or its time is up. It repeats that until the agent
//!   answers, which a paused guest does once it runs.
//! - A guard process does, if the daemon dies or drops the connection.
//! - Each new connection does, for a guest that was migrated or saved while it was frozen.

use super::link::{Link, sync_id};
use super::{QemuGaError, REQUEST_TIMEOUT, within};
use blixard_util::backoff::Backoff;
use serde::de::DeserializeOwned;
use std::io;
use std::process::Stdio;
use std::time::Duration;
use tokio::process::{Child, Command};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until, timeout};

/// The agent first runs the guest's hooks, or Windows' VSS writers. It cannot be interrupted, so a shorter wait would
/// not shorten the freeze.
pub(super) const FREEZE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long each attempt at a call that must succeed waits for its answer.
const ATTEMPT_BACKOFF: Backoff = Backoff::new(REQUEST_TIMEOUT, Duration::from_secs(60));
const THAW_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Receives whether the file systems stayed frozen until the thaw.
type Verdict = oneshot::Sender<bool>;

pub(super) struct FreezeRequest {
    limit: Duration,
    reply: oneshot::Sender<Result<(), QemuGaError>>,
    release: oneshot::Receiver<Verdict>,
}

/// A freeze that has begun. Dropping it thaws.
#[derive(Debug)]
pub struct Frozen(oneshot::Sender<Verdict>);

impl FreezeRequest {
    /// The second value is valid once `reply` has reported success.
    pub(super) fn new(limit: Duration, reply: oneshot::Sender<Result<(), QemuGaError>>) -> (FreezeRequest, Frozen) {
        let (frozen, release) = oneshot::channel();
        (FreezeRequest { limit, reply, release }, Frozen(frozen))
    }
}

impl Frozen {
    /// Returns whether the file systems have been frozen until now.
    pub async fn thaw(self) -> Result<bool, QemuGaError> {
        let (verdict, judged) = oneshot::channel();
        if self.0.send(verdict).is_err() {
            // The time was up.
            return Ok(false);
        }
        within(REQUEST_TIMEOUT, async { Ok(judged.await.unwrap_or(false)) }).await
    }
}

/// Fails only if the connection has closed.
pub(super) async fn serve(link: &mut Link, request: FreezeRequest) -> Result<(), QemuGaError> {
    let FreezeRequest { limit, mut reply, release } = request;
    if reply.is_closed() {
        return Ok(());
    }
    let guard = match Guard::spawn(link) {
        Ok(guard) => guard,
        Err(error) => {
            let _has_given_up = reply.send(Err(QemuGaError::NoGuard(error.to_string())));
            return Ok(());
        }
    };
    let frozen = tokio::select! {
        count = link.call::<u64>("guest-fsfreeze-freeze") => count.map(drop),
        () = reply.closed() => Err(QemuGaError::TimedOut(FREEZE_TIMEOUT)),
    };
    // After an error the caller drops its end of `release`.
    let _has_given_up = reply.send(frozen);
    let released = timeout(limit, release).await;
    let was_frozen = thaw(link).await?;
    guard.dismiss();
    if let Ok(Ok(verdict)) = released {
        let _has_given_up = verdict.send(was_frozen);
    }
    Ok(())
}

/// Waits for the agent's first answer, and thaws the guest if an earlier connection has left it frozen.
pub(super) async fn thaw_leftover(link: &mut Link) -> Result<(), QemuGaError> {
    // An unconditional thaw would run the guest's hooks, and end a freeze by Blixard's own agent.
    if is_frozen(link).await? {
        thaw(link).await?;
    }
    Ok(())
}

/// Returns whether the first attempt found frozen file systems. Windows thaws by itself after ten seconds, and its
/// agent then reports an error.
async fn thaw(link: &mut Link) -> Result<bool, QemuGaError> {
    let mut is_first = true;
    loop {
        let next_attempt = Instant::now() + THAW_RETRY_DELAY;
        match insist::<u64>(link, "guest-fsfreeze-thaw").await {
            Ok(count) => return Ok(is_first && count > 0),
            Err(QemuGaError::Closed) => return Err(QemuGaError::Closed),
            Err(_) if !is_frozen(link).await? => return Ok(false),
            Err(error) => blixard_util::debug!(%error, "cannot thaw a guest; retrying"),
        }
        is_first = false;
        sleep_until(next_attempt).await;
    }
}

async fn is_frozen(link: &mut Link) -> Result<bool, QemuGaError> {
    match insist::<String>(link, "guest-fsfreeze-status").await {
        Ok(status) => Ok(status == "frozen"),
        Err(QemuGaError::Closed) => Err(QemuGaError::Closed),
        // This agent cannot freeze.
        Err(_) => Ok(false),
    }
}

/// Repeats a call until the agent answers.
async fn insist<T: DeserializeOwned>(link: &mut Link, name: &str) -> Result<T, QemuGaError> {
    let mut limits = ATTEMPT_BACKOFF;
    loop {
        if let Ok(answer) = timeout(limits.next_delay(), link.call(name)).await {
            return answer;
        }
    }
}

/// A process that thaws the guest once its input closes. Dropping it sets it off.
struct Guard(Child);

impl Guard {
    fn spawn(link: &Link) -> io::Result<Guard> {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", include_str!("thaw-guard.sh"), "thaw-guard", &sync_id().to_string()]);
        command.stdin(Stdio::piped()).stdout(link.share_socket()?).stderr(Stdio::null()).process_group(0);
        command.spawn().map(Guard)
    }

    /// The signal comes before the input closes.
    fn dismiss(mut self) {
        let _exited = self.0.start_kill();
    }
}
