//! Reconnection for the commands that wait for a job. The job outlives the node that they talk to.

use blixard_client::Cluster;
use blixard_command::failure::{Failure, explained};
use blixard_command::output::warn;
use blixard_ninep::client::{ClientError, ClientOptions, NodeList};
use blixard_text::Code;
use std::cell::RefCell;
use std::sync::OnceLock;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// How long to look for a node. That is enough for a host to reboot.
const RECONNECT_MINUTES: u64 = 5;
const RECONNECT_DELAY: Duration = Duration::from_millis(500);
/// How long a node that is shutting down may refuse reads before it closes the connection.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// The nodes that this process was told to use.
static NODES: OnceLock<(NodeList, ClientOptions)> = OnceLock::new();

pub(crate) fn remember_nodes(nodes: &NodeList, options: &ClientOptions) {
    NODES.get_or_init(|| (nodes.clone(), options.clone()));
}

/// A connection that is replaced when it is lost.
pub(crate) struct Link(RefCell<Cluster>);

impl Link {
    pub(crate) fn new(client: &Cluster) -> Link {
        client.ninep().start_watchdog();
        Link(RefCell::new(client.clone()))
    }

    pub(super) fn client(&self) -> Cluster {
        self.0.borrow().clone()
    }

    /// Runs `work`, and runs it again after each loss of the connection. `work` must keep track of its own progress.
    pub(crate) async fn resuming<T>(
        &self,
        mut work: impl AsyncFnMut(&Cluster) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let mut client = self.client();
        let mut done = work(&client).await;
        while let Err(failure) = &done
            && has_lost_node(&client, failure).await
            && let Some(next) = reconnect().await
        {
            self.0.replace(next.clone());
            client = next;
            // The caller would look for the message of a refusal on the old connection.
            done = explained(&client, work(&client)).await;
        }
        done
    }
}

pub(super) fn is_disconnect(error: &ClientError) -> bool {
    matches!(error, ClientError::Closed(_) | ClientError::Lost(_) | ClientError::TimedOut(_))
}

async fn has_lost_node(client: &Cluster, failure: &Failure) -> bool {
    if failure.is_refused_with(Code::Again) {
        return timeout(SHUTDOWN_TIMEOUT, client.ninep().closed()).await.is_ok();
    }
    matches!(failure, Failure::At { error, .. } if is_disconnect(error))
}

/// Says nothing if a node answers at once, because standard error also carries the job's output.
async fn reconnect() -> Option<Cluster> {
    let (nodes, options) = NODES.get()?;
    let deadline = Instant::now() + Duration::from_secs(60 * RECONNECT_MINUTES);
    let mut has_warned = false;
    while Instant::now() < deadline {
        sleep(RECONNECT_DELAY).await;
        if let Ok(client) = nodes.connect(options).await {
            client.start_watchdog();
            client.catch_up().await;
            return Some(client.into());
        }
        if !has_warned {
            warn(format!("the connection was lost; trying {nodes} for up to {RECONNECT_MINUTES} minutes"));
            has_warned = true;
        }
    }
    None
}

/// The word in the `wait` file of a job that is known to have existed.
pub(crate) async fn await_end(client: &Cluster, job: u64) -> Result<String, Failure> {
    match client.settle(&format!("jobs/{job}")).await {
        Err(error) if error.code() == Some(Code::NotFound) => Ok("deleted".to_owned()),
        state => Ok(state?),
    }
}
