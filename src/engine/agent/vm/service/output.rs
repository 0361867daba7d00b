//! Copies a service's output from the guest's agent to the console and its log.

use std::convert::Infallible;
use std::time::Duration;

use blixard_engine_hypervisor::Instance;
use blixard_guest::client::{ClientError, GuestClient, is_unsupported};
use blixard_guest::service::FRAME_BYTES_MAX;

use super::RECONNECT_BACKOFF;

/// The guest collects its output meanwhile. A round trip for each line would cost more than the serial port.
const BATCH_DELAY: Duration = Duration::from_millis(50);
/// After a full frame. It bounds the load that a guest can put on the daemon.
const FULL_FRAME_DELAY: Duration = Duration::from_millis(5);

/// The caller notices the loss of the agent.
pub(super) async fn relay(guest: &GuestClient, instance: &dyn Instance) -> Infallible {
    let mut backoff = RECONNECT_BACKOFF;
    loop {
        let Err(error) = copy(guest, instance).await;
        if is_unsupported(&error) {
            // An older agent's supervisor writes to the serial port.
            return std::future::pending().await;
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

async fn copy(guest: &GuestClient, instance: &dyn Instance) -> Result<Infallible, ClientError> {
    let output = guest.service_output().await?;
    loop {
        let frame = output.next().await?;
        let added = instance.add_to_console(with_carriage_returns(&frame).into()).await;
        added.map_err(|error| ClientError::Closed(error.to_string()))?;
        output.acknowledge().await?;
        tokio::time::sleep(if frame.len() == FRAME_BYTES_MAX { FULL_FRAME_DELAY } else { BATCH_DELAY }).await;
    }
}

/// As the serial port's driver does for a terminal.
fn with_carriage_returns(output: &[u8]) -> Vec<u8> {
    Vec::from_iter(output.split(|byte| *byte == b'\n')).join(&b"\r\n"[..])
}
