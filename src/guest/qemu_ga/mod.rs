//! A client for qemu-guest-agent: JSON lines over a virtio-serial port (QEMU's qga/qapi-schema.json). The agent serves
//! one request at a time, and every reply is untrusted.
//!
//! - `link`: one exchange, and the resynchronisation before it
//! - `queue`: the task that owns the connection; `freeze` is its part that never leaves a guest frozen
//! - `queries`: file systems, addresses and files
//! - `command`: exec sessions

mod command;
mod freeze;
mod link;
mod queries;
mod queue;
#[cfg(test)]
mod tests;

pub use command::{Finished, QemuGaCommand, unsupported_part};
pub use freeze::Frozen;

use crate::client::ClientError;
use blixard_text::Code;
use freeze::{FREEZE_TIMEOUT, FreezeRequest};
use link::{Link, message, parse_reply};
use queue::Request;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Value, json};
use std::time::Duration;
use tokio::net::UnixStream;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

/// The name of the port in the guest.
pub const PORT_NAME: &str = "org.qemu.guest_agent.0";

/// It includes the wait behind other requests, and allows for an emulated guest on a busy host.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Enough for the interfaces or the mounts of a guest with a thousand containers.
const REPLY_BYTES_MAX: usize = 1 << 20;
/// Further callers wait, within their deadlines.
const QUEUED_REQUESTS_MAX: usize = 4;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum QemuGaError {
    #[error("the connection to qemu-guest-agent has closed")]
    Closed,
    #[error("qemu-guest-agent did not answer within {}s", .0.as_secs())]
    TimedOut(Duration),
    #[error("qemu-guest-agent refused: {0}")]
    Refused(String),
    #[error("qemu-guest-agent sent a malformed reply")]
    Malformed,
    #[error("qemu-guest-agent sent a reply that is too long")]
    ReplyTooLong,
    #[error("the command's {0} exceeds 4M, which is the limit with qemu-guest-agent")]
    StreamTooLong(&'static str),
    #[error("{0} is not supported with only qemu-guest-agent")]
    Unsupported(&'static str),
    #[error("cannot start the process that would thaw the guest: {0}")]
    NoGuard(String),
}

impl From<QemuGaError> for ClientError {
    fn from(error: QemuGaError) -> ClientError {
        let code = match error {
            QemuGaError::Closed => return ClientError::Lost(error.to_string()),
            QemuGaError::TimedOut(limit) => return ClientError::TimedOut(limit),
            QemuGaError::Unsupported(_) => Code::Unsupported,
            _ => Code::Fault,
        };
        ClientError::explained(code.errno(), error.to_string())
    }
}

/// A connection to the agent. Every call has a deadline, and may be cancelled.
#[derive(Debug, Clone)]
pub struct QemuGa {
    requests: mpsc::Sender<Request>,
}

impl QemuGa {
    /// The future serves the calls until the connection closes. It first thaws a guest that was left frozen.
    pub fn new(stream: UnixStream) -> (QemuGa, impl Future<Output = ()> + Send) {
        let (requests, queue) = mpsc::channel(QUEUED_REQUESTS_MAX);
        (QemuGa { requests }, queue::serve(Link::new(stream), queue))
    }

    /// Makes a round trip. Unlike `guest-ping`, it leaves no line in the guest's log.
    pub async fn ping(&self) -> Result<(), QemuGaError> {
        self.exchange(Vec::new(), 0, REQUEST_TIMEOUT).await.map(drop)
    }

    pub async fn set_clock(&self, wall_ms: u64) -> Result<(), QemuGaError> {
        self.call::<IgnoredAny>("guest-set-time", json!({"time": wall_ms.saturating_mul(1_000_000)})).await.map(drop)
    }

    /// Asks the guest to power off. Does not wait for the shutdown.
    pub async fn power_off(&self) -> Result<(), QemuGaError> {
        // The agent answers `guest-shutdown` only if it fails, so the first reply tells which happened.
        let request = [message("guest-shutdown", &json!({"mode": "powerdown"})), message("guest-ping", &json!({}))];
        parse_reply::<IgnoredAny>(&self.exchange(request.concat(), REPLY_BYTES_MAX, REQUEST_TIMEOUT).await?).map(drop)
    }

    /// Flushes and freezes the guest's file systems, for at most `limit`. After an error they are thawed too.
    pub async fn freeze(&self, limit: Duration) -> Result<Frozen, QemuGaError> {
        // A hung agent must not hold up the caller for as long as a slow freeze may.
        self.ping().await?;
        let (reply, replied) = oneshot::channel();
        let (request, frozen) = FreezeRequest::new(limit, reply);
        self.request(Request::Freeze(request), replied, FREEZE_TIMEOUT).await.map(|()| frozen)
    }

    async fn call<T: DeserializeOwned>(&self, name: &str, arguments: Value) -> Result<T, QemuGaError> {
        parse_reply(&self.exchange(message(name, &arguments), REPLY_BYTES_MAX, REQUEST_TIMEOUT).await?)
    }

    async fn exchange(
        &self,
        message: Vec<u8>,
        reply_bytes_max: usize,
        limit: Duration,
    ) -> Result<Vec<u8>, QemuGaError> {
        let (reply, replied) = oneshot::channel();
        self.request(Request::Call { message, reply_bytes_max, reply }, replied, limit).await
    }

    async fn request<T>(
        &self,
        request: Request,
        replied: oneshot::Receiver<Result<T, QemuGaError>>,
        limit: Duration,
    ) -> Result<T, QemuGaError> {
        let requesting = async {
            self.requests.send(request).await.map_err(|_| QemuGaError::Closed)?;
            replied.await.map_err(|_| QemuGaError::Closed)?
        };
        within(limit, requesting).await
    }
}

async fn within<T>(limit: Duration, work: impl Future<Output = Result<T, QemuGaError>>) -> Result<T, QemuGaError> {
    timeout(limit, work).await.unwrap_or(Err(QemuGaError::TimedOut(limit)))
}
