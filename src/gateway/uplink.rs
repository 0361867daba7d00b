//! The gateway's link to whichever daemon runs now. Questions wait while there is none.

use crate::link::{Call, Link, is_cut};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};

/// How long the gateway trusts a daemon's last word on who may do what.
pub(crate) const ABSENCE_MAX: Duration = Duration::from_secs(60);
/// How long visitors wait for the next daemon. The package allows as much for a restart.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(120);

#[derive(Default)]
pub(crate) struct Uplink(watch::Sender<Option<Arc<Link>>>);

impl Uplink {
    pub(crate) fn attach(&self, link: Arc<Link>) {
        self.0.send_replace(Some(link));
    }

    pub(crate) fn detach(&self) {
        self.0.send_replace(None);
    }

    /// If a daemon ends before it has answered, the next one is asked. The caller sets the deadline.
    pub(crate) async fn ask<T: DeserializeOwned>(&self, question: &impl Serialize) -> io::Result<(T, Call)> {
        let mut links = self.0.subscribe();
        loop {
            let current = links.borrow_and_update().clone();
            if let Some(link) = current {
                match ask_once(&link, question).await {
                    Err(error) if is_cut(&error) => {}
                    answered => return answered,
                }
            }
            links.changed().await.map_err(io::Error::other)?;
        }
    }
}

async fn ask_once<T: DeserializeOwned>(link: &Link, question: &impl Serialize) -> io::Result<(T, Call)> {
    let mut call = link.begin(question, &[]).await?;
    Ok((call.answer().await?, call))
}

/// Limits a wait for the daemon, if there is a limit.
pub(crate) async fn within<T>(limit: Option<Duration>, asking: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    match limit {
        Some(limit) => timeout(limit, asking).await?,
        None => asking.await,
    }
}

/// Never resolves without a deadline.
pub(crate) async fn until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}
