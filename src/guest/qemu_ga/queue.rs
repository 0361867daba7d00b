//! Serves the requests to one qemu-guest-agent, in order.

use super::QemuGaError;
use super::freeze::{self, FreezeRequest};
use super::link::Link;
use tokio::sync::{mpsc, oneshot};

pub(super) enum Request {
    Call {
        message: Vec<u8>,
        reply_bytes_max: usize,
        reply: oneshot::Sender<Result<Vec<u8>, QemuGaError>>,
    },
    /// The agent refuses almost everything while it is frozen, so other requests wait until the thaw.
    Freeze(FreezeRequest),
}

/// Returns when the connection has closed, or has no callers left.
pub(super) async fn serve(mut link: Link, mut queue: mpsc::Receiver<Request>) {
    let mut served = freeze::thaw_leftover(&mut link).await;
    while served != Err(QemuGaError::Closed)
        && let Some(request) = queue.recv().await
    {
        served = serve_one(&mut link, request).await;
    }
}

async fn serve_one(link: &mut Link, request: Request) -> Result<(), QemuGaError> {
    match request {
        Request::Freeze(request) => freeze::serve(link, request).await,
        Request::Call { message, reply_bytes_max, mut reply } => {
            let line = tokio::select! {
                biased;
                // The caller's deadline has passed.
                () = reply.closed() => return Ok(()),
                line = link.exchange(&message, reply_bytes_max) => line,
            };
            let served = line.as_ref().map(drop).map_err(Clone::clone);
            let _has_given_up = reply.send(line);
            served
        }
    }
}
