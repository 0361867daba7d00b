//! The channel to the agent in the guest: there as soon as that has answered, and found again by each life of the daemon.

use super::files;
use super::launch::connect;
use crate::engine::hypervisor::HypervisorError;
use crate::guest::client::Guest;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio_util::task::AbortOnDropHandle;

/// The pause before a guest is met again: one that comes and goes takes no more of this host.
const AGAIN_PAUSE: Duration = Duration::from_millis(200);
/// So long a guest is not listened to that has talked nonsense.
const NONSENSE_PAUSE: Duration = Duration::from_secs(5);

/// The host's end.
#[derive(Debug)]
pub(super) struct Channel {
    guest: watch::Receiver<Option<Arc<Guest>>>,
    /// How often a guest that had answered has begun anew.
    resets: watch::Receiver<u32>,
    reset: Arc<Notify>,
    _task: AbortOnDropHandle<()>,
}

impl Channel {
    /// By the socket in this run folder.
    pub(super) fn new(folder: OwnedFd) -> Channel {
        let (met, guest) = watch::channel(None);
        let (counts, resets) = watch::channel(0);
        let reset = Arc::new(Notify::new());
        let is_reset = reset.clone();
        let task = tokio::spawn(async move {
            // Until nobody listens there any more: a guest that has started anew is met anew.
            loop {
                let stream = match connect(&folder, files::CHANNEL).await {
                    Err(HypervisorError::Gone) => return,
                    stream => stream.map_err(|error| error.to_string()),
                };
                let guest = match stream {
                    // Whoever was here before may have been cut off in the middle of a message.
                    Ok(stream) => Guest::meet(stream, true).await.map_err(|error| error.to_string()),
                    Err(why) => Err(why),
                };
                match guest {
                    Ok(guest) => {
                        let guest = Arc::new(guest);
                        met.send_replace(Some(guest.clone()));
                        let has_reset = tokio::select! {
                            () = guest.ended() => false,
                            () = is_reset.notified() => true,
                        };
                        met.send_replace(None);
                        counts.send_modify(|count| *count += u32::from(has_reset));
                        drop(guest);
                        tokio::time::sleep(AGAIN_PAUSE).await;
                    }
                    Err(why) => {
                        tracing::debug!(why, "a guest's agent can't be talked with");
                        tokio::time::sleep(NONSENSE_PAUSE).await;
                    }
                }
            }
        });
        Channel { guest, resets, reset, _task: AbortOnDropHandle::new(task) }
    }

    /// Whom to tell that the guest has reset itself: who has answered is not there any more, though nothing has closed the channel.
    pub(super) fn reset(&self) -> Arc<Notify> {
        self.reset.clone()
    }

    /// Resolves when a guest that had answered has reset itself more than so many times: how often.
    pub(super) async fn resets_beyond(&self, seen: u32) -> u32 {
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
    pub(super) async fn guest(&self) -> Result<Arc<Guest>, HypervisorError> {
        let mut guest = self.guest.clone();
        let met = guest.wait_for(Option::is_some).await.map_err(|_| HypervisorError::Gone)?;
        met.clone().ok_or(HypervisorError::Gone)
    }

    /// Tells the guest's agent something.
    pub(super) async fn tell(&self, verb: &str, within: Duration) -> Result<(), HypervisorError> {
        let asked =
            async { self.guest().await?.tell(verb).await.map_err(|e| HypervisorError::Transient(e.to_string())) };
        let late = || HypervisorError::Transient(format!("the guest did not answer within {}s", within.as_secs()));
        tokio::time::timeout(within, asked).await.unwrap_or_else(|_elapsed| Err(late()))
    }
}
