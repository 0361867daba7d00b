//! The channel to the agent in the guest: there as soon as that has answered, and found again by each life of the daemon.

use super::files;
use super::launch::connect;
use crate::engine::hypervisor::HypervisorError;
use crate::guest::client::GuestClient;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio_util::task::AbortOnDropHandle;

/// The pause before a guest is met again: one that comes and goes takes no more of this host.
const RECONNECT_DELAY: Duration = Duration::from_millis(200);
/// So long a guest is not listened to that has talked nonsense.
const FAILURE_DELAY: Duration = Duration::from_secs(5);

/// The host's end.
#[derive(Debug)]
pub(super) struct GuestChannel {
    guest: watch::Receiver<Option<Arc<GuestClient>>>,
    /// How often a guest that had answered has begun anew.
    resets: watch::Receiver<u32>,
    reset: Arc<Notify>,
    _task: AbortOnDropHandle<()>,
}

impl GuestChannel {
    /// By the socket in this run folder.
    pub(super) fn new(dir: OwnedFd) -> GuestChannel {
        let (current, guest) = watch::channel(None);
        let (reset_count, resets) = watch::channel(0);
        let reset = Arc::new(Notify::new());
        let reset_signal = reset.clone();
        let task = tokio::spawn(async move {
            // Until nobody listens there any more: a guest that has started anew is met anew.
            loop {
                let stream = match connect(&dir, files::CHANNEL).await {
                    Err(HypervisorError::Gone) => return,
                    stream => stream.map_err(|error| error.to_string()),
                };
                let guest = match stream {
                    // Whoever was here before may have been cut off in the middle of a message.
                    Ok(stream) => GuestClient::connect(stream, true).await.map_err(|error| error.to_string()),
                    Err(why) => Err(why),
                };
                match guest {
                    Ok(guest) => {
                        let guest = Arc::new(guest);
                        current.send_replace(Some(guest.clone()));
                        let has_reset = tokio::select! {
                            () = guest.closed() => false,
                            () = reset_signal.notified() => true,
                        };
                        current.send_replace(None);
                        reset_count.send_modify(|count| *count += u32::from(has_reset));
                        drop(guest);
                        tokio::time::sleep(RECONNECT_DELAY).await;
                    }
                    Err(why) => {
                        tracing::debug!(why, "a guest's agent can't be talked with");
                        tokio::time::sleep(FAILURE_DELAY).await;
                    }
                }
            }
        });
        GuestChannel { guest, resets, reset, _task: AbortOnDropHandle::new(task) }
    }

    /// Whom to tell that the guest has reset itself: who has answered is not there any more, though nothing has closed the channel.
    pub(super) fn reset(&self) -> Arc<Notify> {
        self.reset.clone()
    }

    /// Resolves when a guest that had answered has reset itself more than so many times: how often.
    pub(super) async fn wait_for_reset(&self, seen: u32) -> u32 {
        let counted = self.resets.clone().wait_for(|count| *count > seen).await.map(|count| *count);
        match counted {
            Ok(count) => count,
            // The channel has ended, and the machine will.
            Err(_) => std::future::pending().await,
        }
    }

    /// Has the guest answered?
    pub(super) fn is_ready(&self) -> bool {
        self.guest.borrow().is_some()
    }

    /// Resolves when the guest has answered.
    pub(super) async fn guest(&self) -> Result<Arc<GuestClient>, HypervisorError> {
        let mut guest = self.guest.clone();
        let current = guest.wait_for(Option::is_some).await.map_err(|_| HypervisorError::Gone)?;
        current.clone().ok_or(HypervisorError::Gone)
    }

    /// Tells the guest's agent something.
    pub(super) async fn send_command(&self, verb: &str, timeout: Duration) -> Result<(), HypervisorError> {
        let request =
            async { self.guest().await?.write_ctl(verb).await.map_err(|e| HypervisorError::Transient(e.to_string())) };
        let timed_out =
            || HypervisorError::Transient(format!("the guest did not answer within {}s", timeout.as_secs()));
        tokio::time::timeout(timeout, request).await.unwrap_or_else(|_elapsed| Err(timed_out()))
    }
}
