//! Connections to other nodes, one for each node and user who asks, or a few: whoever reads a thousand files there, or keeps as many open, takes one
//! place among those that the other node has for this one.

use crate::ninep::client::{Client, ClientError, File, Options};
use crate::ninep::tls::revoked_nodes::Removed;
use crate::text::Dial;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use std::collections::{BTreeSet, VecDeque};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Connections that are kept though nothing is open over them: whoever asks each ten seconds is not to greet each time.
const KEPT_MAX: usize = 64;
/// Files that are open over one: half as many as can wait for an answer there.
const FILES_MAX: usize = 480;

/// Where a connection leads, and for whom.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct To {
    pub dial: Dial,
    pub user: String,
    /// The nodes that it must not lead to. So none that was made before a node was removed is used after.
    pub removed: BTreeSet<u64>,
}

/// A connection, or its beginning: all who wait for it hear of its failure together.
pub(crate) struct Line(Shared<BoxFuture<'static, Result<Arc<Client>, Arc<ClientError>>>>);

impl Line {
    fn new(to: &To, identity: &Path) -> Line {
        let (dial, uname, identity) = (to.dial.clone(), to.user.clone(), Some(identity.to_owned()));
        let removed = Removed::new(to.removed.clone());
        let connecting = async move {
            let options = Options { identity, uname, removed, ..Options::default() };
            Client::connect_with(&dial, &options).await.map(Arc::new).map_err(Arc::new)
        };
        Line(connecting.boxed().shared())
    }

    /// Has it come to nothing, or ended?
    fn has_ended(&self) -> bool {
        self.0
            .peek()
            .is_some_and(|client| client.as_ref().map_or(true, |client| client.ended().now_or_never().is_some()))
    }

    async fn open(&self, path: &str, flags: u32) -> Result<File, Arc<ClientError>> {
        Ok(self.0.clone().await?.open(path, flags).await?)
    }
}

/// Those that were used last, the newest at the end.
#[derive(Default)]
pub(crate) struct Lines(Mutex<VecDeque<(To, Arc<Line>)>>);

impl Lines {
    fn lines(&self) -> MutexGuard<'_, VecDeque<(To, Arc<Line>)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The line that leads there.
    fn of(&self, to: &To, identity: &Path) -> Arc<Line> {
        let mut lines = self.lines();
        lines.retain(|(_, line)| !line.has_ended());
        let has_room = |line: &Arc<Line>| Arc::strong_count(line) <= FILES_MAX;
        let there = lines.iter().position(|(other, line)| other == to && has_room(line));
        let there = there.and_then(|at| lines.remove(at)).map(|(_, line)| line);
        let line = there.unwrap_or_else(|| Arc::new(Line::new(to, identity)));
        lines.push_back((to.clone(), line.clone()));
        // Over one that is dropped here files may be open still: it lasts as long as they do.
        let too_many = lines.len().saturating_sub(KEPT_MAX);
        lines.drain(..too_many);
        line
    }

    /// Whoever goes there next begins anew.
    pub fn forget(&self, to: &To) {
        self.lines().retain(|(other, _)| other != to);
    }

    /// Opens a file there. It lasts no longer than the line that comes with it.
    ///
    /// # Errors
    /// As for [`Client::open`] and [`Client::connect_with`].
    pub async fn open(
        &self,
        to: &To,
        identity: &Path,
        path: &str,
        flags: u32,
    ) -> Result<(Arc<Line>, File), Arc<ClientError>> {
        let line = self.of(to, identity);
        let opened = line.open(path, flags).await;
        match opened.as_ref().err().map(AsRef::as_ref) {
            // It has ended since it was used last, and that is heard of only now.
            Some(ClientError::Closed(_) | ClientError::Lost(_)) => {
                let line = self.of(to, identity);
                let file = line.open(path, flags).await?;
                return Ok((line, file));
            }
            // Nobody knows yet whether it has: others are to try another one.
            Some(ClientError::TimedOut(_)) => self.lines().retain(|(_, other)| !Arc::ptr_eq(other, &line)),
            _ => {}
        }
        Ok((line, opened?))
    }
}
