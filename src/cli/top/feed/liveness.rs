//! Detects a silent node and a lost quorum. Both need a probe: an event would need a commit and a working connection.

use super::session::{Session, parse_fields};
use crate::top::model::cluster::Link;
use blixard_api::view::ClusterStatus;
use blixard_ninep::client::ClientError;
use blixard_text::Code;
use std::convert::Infallible;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// After this long without a reply, the node is shown as silent.
const SILENCE: Duration = Duration::from_millis(1500);
/// After this much more, the connection is given up.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);
/// A read of `sync` involves the leader.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);

pub async fn probe(session: &Session<'_>) -> Result<Infallible, ClientError> {
    let path = if session.is_confined() { "me" } else { "status" };
    loop {
        let mut read = std::pin::pin!(session.client.read_first(path));
        let reply = match timeout(SILENCE, &mut read).await {
            Ok(reply) => reply?,
            Err(_overdue) => {
                session.cluster.send_modify(|cluster| cluster.link = Link::Silent);
                timeout(SILENCE_TIMEOUT, read).await.map_err(|_| ClientError::TimedOut(SILENCE + SILENCE_TIMEOUT))??
            }
        };
        let status: Option<ClusterStatus> =
            if session.is_confined() { None } else { Some(parse_fields(&String::from_utf8_lossy(&reply))?) };
        // Lesser changes can wait for the next frame.
        session.cluster.send_if_modified(|cluster| {
            let was_quorum_lost = cluster.is_quorum_lost;
            if let Some(status) = status {
                cluster.is_quorum_lost = !status.quorum;
                cluster.status = Some(status);
            }
            std::mem::replace(&mut cluster.link, Link::Up) != Link::Up || cluster.is_quorum_lost != was_quorum_lost
        });
        // If the connection closes, the next read fails with the reason.
        let _ = timeout(PROBE_INTERVAL, session.client.closed()).await;
    }
}

/// For a confined user, who cannot read `status`: the read barrier fails without a quorum.
pub async fn probe_quorum(session: &Session<'_>) -> Infallible {
    loop {
        if let Ok(read) = timeout(SILENCE, session.client.read_first("sync")).await {
            let is_lost = read.is_err_and(|error| error.is_refused_with(Code::Again));
            session.cluster.send_modify(|cluster| cluster.is_quorum_lost = is_lost);
            sleep(SYNC_INTERVAL).await;
        }
    }
}
