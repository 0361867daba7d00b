//! Keeps the model current over 9P, and reconnects. All readers of one connection are parts of one future.

mod document;
mod events;
mod liveness;
mod session;
mod tables;
mod usage;

use super::model::cluster::{Cluster, Link};
use super::model::row::Kind;
use super::model::view::Focus;
use blixard_command::failure::Failure;
use blixard_ninep::client::{Client, ClientError, ClientOptions, NodeList};
use blixard_util::backoff::Backoff;
use session::Session;
use std::cell::RefCell;
use std::convert::Infallible;
use std::rc::{Rc, Weak};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::sleep;

const RECONNECT_DELAY: Duration = Duration::from_millis(500);
const RECONNECT_DELAY_MAX: Duration = Duration::from_secs(2);

pub struct Feed {
    cluster: watch::Sender<Cluster>,
    focus: watch::Sender<Focus>,
    client: RefCell<Weak<blixard_client::Cluster>>,
}

impl Feed {
    pub fn new() -> Feed {
        Feed { cluster: watch::Sender::default(), focus: watch::Sender::default(), client: RefCell::default() }
    }

    pub fn subscribe(&self) -> watch::Receiver<Cluster> {
        self.cluster.subscribe()
    }

    pub fn set_focus(&self, focus: Focus) {
        if *self.focus.borrow() != focus {
            self.focus.send_replace(focus);
        }
    }

    /// The connection, while the node answers. A request to a silent node could take effect much later.
    pub fn client(&self) -> Option<Rc<blixard_client::Cluster>> {
        self.client.borrow().upgrade().filter(|_| self.cluster.borrow().link == Link::Up)
    }

    pub async fn run(&self, mut client: Client, nodes: &NodeList, options: &ClientOptions) -> Infallible {
        let report = |reason: String| self.cluster.send_modify(|cluster| cluster.link = Link::Lost(reason));
        loop {
            let Err(error) = self.follow(Rc::new(client.into())).await;
            report(error.to_string());
            let mut backoff = Backoff::new(RECONNECT_DELAY, RECONNECT_DELAY_MAX);
            client = loop {
                sleep(backoff.next_delay()).await;
                match nodes.connect(options).await {
                    Ok(client) => break client,
                    Err(error) => report(error.to_string()),
                }
            };
        }
    }

    /// Runs until the connection fails.
    async fn follow(&self, client: Rc<blixard_client::Cluster>) -> Result<Infallible, ClientError> {
        self.client.replace(Rc::downgrade(&client));
        let session = &Session::start(client.ninep(), &self.cluster, &self.focus).await?;
        tokio::select! {
                    failed = liveness::probe(session) => failed,
                    failed = events::follow(session, &client) => failed.map_err(|failure| match failure {
        Failure::At { error, .. } => error,
        other => ClientError::Closed(other.to_string()),
        }),
                    never = liveness::probe_quorum(session), if session.is_confined() => Ok(never),
                    never = tables::follow(session, Kind::Vms) => Ok(never),
                    never = tables::follow(session, Kind::Nodes) => Ok(never),
                    never = tables::follow(session, Kind::Jobs) => Ok(never),
                    never = usage::follow_nodes(session) => Ok(never),
                    never = usage::follow_vms(session) => Ok(never),
                    never = document::follow(session) => Ok(never),
                }
    }
}
