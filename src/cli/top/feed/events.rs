//! Follows the event streams, and marks the rows that they are about as stale.

use super::session::{Session, until};
use crate::top::model::row::{Item, Kind, Row};
use blixard_client::{Cluster, Code, Error, Event};
use blixard_command::failure::Failure;
use futures::FutureExt;
use futures::future::try_join_all;
use std::convert::Infallible;
use std::time::Duration;
use tokio::time::sleep;

/// The events of this many earlier log entries are shown at the start.
const PAST_ENTRIES: u64 = 2_000;
/// The pause after a small read, so that a busy node sends its events in batches.
const BATCH_DELAY: Duration = Duration::from_millis(20);
const SMALL_READ_EVENTS: usize = 80;

pub async fn follow(session: &Session<'_>, client: &Cluster) -> Result<Infallible, Failure> {
    // The first screen comes first. The streams start in the past, so nothing is missed.
    until(session.cluster, |cluster| cluster.tables.vms.is_loaded).await;
    let Some(vms) = &session.confined_to else {
        read_stream(session, client, "", Some(session.start_seq.saturating_sub(PAST_ENTRIES) + 1)).await?;
        return Err(Failure::Object("the node has ended its events".to_owned()));
    };
    try_join_all(vms.iter().map(|id| follow_vm(session, client, *id))).await?;
    std::future::pending().await
}

/// Returns when the VM has been deleted.
async fn follow_vm(session: &Session<'_>, client: &Cluster, id: u64) -> Result<(), Error> {
    let ended = read_stream(session, client, &format!("vms/{id}"), None).await;
    session.invalidate(Kind::Vms, Some(id));
    ended.or_else(|error| if error.code() == Some(Code::NotFound) { Ok(()) } else { Err(error) })
}

async fn read_stream(session: &Session<'_>, client: &Cluster, directory: &str, from: Option<u64>) -> Result<(), Error> {
    let mut events = client.events(directory).await?;
    if let Some(seq) = from {
        events.resume(seq).await?;
    }
    let mut batch_size = 0;
    loop {
        match paced(events.next(), &mut batch_size).await {
            Ok(Some(event)) => record(session, event),
            Ok(None) => return Ok(()),
            Err(Error::EventsLost { oldest, .. }) => {
                if oldest > session.start_seq + 1 {
                    Kind::ALL.into_iter().for_each(|kind| session.invalidate(kind, None));
                }
                events.resume(oldest).await?;
            }
            Err(error) => return Err(error),
        }
    }
}

/// Awaits the next event, with a pause if a small batch has just run out.
async fn paced<T>(next: impl Future<Output = T>, batch_size: &mut usize) -> T {
    let mut next = std::pin::pin!(next);
    if let Some(buffered) = next.as_mut().now_or_never() {
        *batch_size += 1;
        return buffered;
    }
    if std::mem::take(batch_size) < SMALL_READ_EVENTS {
        sleep(BATCH_DELAY).await;
    }
    next.await
}

fn record(session: &Session<'_>, event: Event) {
    if event.seq > session.start_seq {
        match event.object.split_once('/').map(|(directory, entry)| (directory, entry.parse::<u64>())) {
            Some(("vms", Ok(id))) => session.invalidate(Kind::Vms, Some(id)),
            Some(("jobs", Ok(id))) => session.invalidate(Kind::Jobs, Some(id)),
            // The loss or return of a node affects its VMs.
            Some(("nodes", _)) => session.invalidate(Kind::Vms, None),
            _ => {}
        }
        // Most events change an allocation.
        session.invalidate(Kind::Nodes, None);
    }
    let item = Item::Event { time: event.time, object: event.object, text: event.text };
    session.cluster.send_modify(|cluster| cluster.add_event(Row { kind: Kind::Events, id: event.seq, item }));
}
