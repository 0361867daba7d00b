//! The connection to the guest agent. It is ready once the agent has responded. Each run of the daemon reconnects.

use super::files;
use super::sockets::connect;
use crate::HypervisorError;
use blixard_guest::client::GuestClient;
use blixard_util::task::{LinkedTask, TaskKind};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};

static GUEST_CHANNEL: TaskKind = TaskKind::new("guest-channel");

/// The delay before reconnecting. It limits the load that a flapping guest puts on the host.
const RECONNECT_DELAY: Duration = Duration::from_millis(200);
/// The delay after a failed connection or handshake.
const FAILURE_DELAY: Duration = Duration::from_secs(5);

/// The host's end of the channel.
#[derive(Debug)]
pub(super) struct GuestChannel {
    guest: watch::Receiver<Option<Arc<GuestClient>>>,
    /// How often the guest has reset after an agent had answered. A reset may count once for each agent.
    resets: watch::Sender<u32>,
    reset: Arc<Notify>,
    start: Arc<Notify>,
    pub(super) task: LinkedTask,
}

impl GuestChannel {
    /// Connects through the socket in this run directory, once [`GuestChannel::start`] is notified.
    pub(super) fn new(dir: OwnedFd) -> GuestChannel {
        let (current, guest) = watch::channel(None);
        let resets = watch::Sender::new(0);
        let reset_count = resets.clone();
        let reset = Arc::new(Notify::new());
        let reset_signal = reset.clone();
        let start = Arc::new(Notify::new());
        let start_signal = start.clone();
        let task = GUEST_CHANNEL.link(async move {
            start_signal.notified().await;
            // Reconnect after each guest restart, until QEMU no longer listens on the socket.
            loop {
                let stream = match connect(&dir, files::CHANNEL).await {
                    Err(HypervisorError::Gone) => return Ok(()),
                    stream => stream.map_err(|error| error.to_string()),
                };
                let guest = match stream {
                    // The previous connection may have been cut in the middle of a message.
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
                        blixard_util::debug!(why, "cannot connect to a guest agent");
                        tokio::time::sleep(FAILURE_DELAY).await;
                    }
                }
            }
        });
        GuestChannel { guest, resets, reset, start, task }
    }

    /// Notify this when the guest may receive input. QEMU would deliver it even to a guest that is partly loaded.
    pub(super) fn start(&self) -> Arc<Notify> {
        self.start.clone()
    }

    /// Notify this when the guest resets. A reset ends the guest agent without closing the channel.
    pub(super) fn reset(&self) -> Arc<Notify> {
        self.reset.clone()
    }

    /// Resolves with the reset count once it exceeds `seen`.
    pub(super) async fn wait_for_reset(&self, seen: u32) -> u32 {
        let counted = self.resets.subscribe().wait_for(|count| *count > seen).await.map(|count| *count);
        match counted {
            Ok(count) => count,
            // It cannot fail, because the sender is a field.
            Err(_) => std::future::pending().await,
        }
    }

    pub(super) fn reset_count(&self) -> watch::Sender<u32> {
        self.resets.clone()
    }

    /// It holds a value while the guest agent is connected.
    pub(super) fn connection(&self) -> watch::Receiver<Option<Arc<GuestClient>>> {
        self.guest.clone()
    }

    /// Whether the guest agent is connected.
    pub(super) fn is_ready(&self) -> bool {
        self.guest.borrow().is_some()
    }

    /// Resolves when the guest agent is connected.
    pub(super) async fn guest(&self) -> Result<Arc<GuestClient>, HypervisorError> {
        let mut guest = self.guest.clone();
        let current = guest.wait_for(Option::is_some).await.map_err(|_| HypervisorError::Gone)?;
        current.clone().ok_or(HypervisorError::Gone)
    }

    /// Sends a command to the guest agent and waits for the acknowledgement.
    pub(super) async fn send_command(&self, verb: &str, timeout: Duration) -> Result<(), HypervisorError> {
        let request =
            async { self.guest().await?.write_ctl(verb).await.map_err(|e| HypervisorError::Transient(e.to_string())) };
        let timed_out =
            || HypervisorError::Transient(format!("the guest did not answer within {}s", timeout.as_secs()));
        tokio::time::timeout(timeout, request).await.unwrap_or_else(|_elapsed| Err(timed_out()))
    }
}
