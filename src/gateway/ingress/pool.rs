//! Idle connections to a guest.

use crate::proxy::Upstream;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::timeout;

/// Shorter than that of common servers, so that no request crosses their close. Gunicorn's is 2 s.
const IDLE_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Each has a channel to the task that times it.
#[derive(Default)]
pub(super) struct Pool(Mutex<Vec<(Upstream, oneshot::Sender<()>)>>);

impl Pool {
    pub(super) async fn take(&self) -> Option<Upstream> {
        loop {
            let (mut upstream, _timer) = self.0.lock().pop()?;
            if upstream.ready().await {
                return Some(upstream);
            }
        }
    }

    /// Offers the connection once its response has ended.
    pub(super) async fn keep(self: Arc<Pool>, mut upstream: Upstream) {
        if !upstream.ready().await {
            return;
        }
        let (timer, taken) = oneshot::channel();
        self.0.lock().push((upstream, timer));
        if timeout(IDLE_TIMEOUT, taken).await.is_err() {
            self.0.lock().retain(|(_, timer)| !timer.is_closed());
        }
    }
}
