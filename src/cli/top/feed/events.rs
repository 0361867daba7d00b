//! Follows the event streams, and marks the rows that they are about as stale.

use super::session::{LineBuffer, Session, until};
use crate::top::model::row::{Kind, Row};
use blixard_ninep::client::ClientError;
use blixard_ninep::linux::open;
use blixard_text::Code;
use futures::future::try_join_all;
use std::convert::Infallible;
use std::time::Duration;
use tokio::time::sleep;

/// The events of this many earlier log entries are shown at the start.
const PAST_ENTRIES: u64 = 2_000;
/// The pause after a small read, so that a busy node sends its events in batches.
const BATCH_DELAY: Duration = Duration::from_millis(20);
const SMALL_READ_BYTES: usize = 4096;

pub async fn follow(session: &Session<'_>) -> Result<Infallible, ClientError> {
    // The first screen comes first. The streams start in the past, so nothing is missed.
    until(session.cluster, |cluster| cluster.tables.vms.is_loaded).await;
    let Some(vms) = &session.confined_to else {
        read_stream(session, "events", Some(session.start_seq.saturating_sub(PAST_ENTRIES) + 1)).await?;
        return Err(ClientError::Closed("the node has ended its events".to_owned()));
    };
    try_join_all(vms.iter().map(|id| follow_vm(session, *id))).await?;
    std::future::pending().await
}

/// Returns when the VM has been deleted.
async fn follow_vm(session: &Session<'_>, id: u64) -> Result<(), ClientError> {
    let ended = read_stream(session, &format!("vms/{id}/events"), None).await;
    session.invalidate(Kind::Vms, Some(id));
    ended.or_else(|error| if error.is_refused_with(Code::NotFound) { Ok(()) } else { Err(error) })
}

async fn read_stream(session: &Session<'_>, path: &str, mut from: Option<u64>) -> Result<(), ClientError> {
    let (file, mut buffer) = (session.client.open(path, open::READ_WRITE).await?, LineBuffer::default());
    loop {
        if let Some(seq) = from {
            file.write(0, format!("from={seq}\n").as_bytes()).await?;
        }
        let chunk = file.read(0).await?;
        if chunk.is_empty() {
            return Ok(());
        }
        let text = buffer.push(&chunk);
        text.lines().filter_map(Row::from_event).for_each(|event| record(session, event));
        from = text.lines().find_map(resumption_after_loss);
        if from.is_some_and(|seq| seq > session.start_seq + 1) {
            Kind::ALL.into_iter().for_each(|kind| session.invalidate(kind, None));
        }
        if from.is_none() && chunk.len() < SMALL_READ_BYTES {
            sleep(BATCH_DELAY).await;
        }
    }
}

/// The oldest sequence number that the node still has, if the line reports lost events.
fn resumption_after_loss(line: &str) -> Option<u64> {
    let (_, rest) = line.strip_prefix("# lost")?.split_once("from=")?;
    rest.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}

fn record(session: &Session<'_>, event: Row) {
    if event.id > session.start_seq {
        match event.get("object").split_once('/').map(|(directory, entry)| (directory, entry.parse::<u64>())) {
            Some(("vms", Ok(id))) => session.invalidate(Kind::Vms, Some(id)),
            Some(("jobs", Ok(id))) => session.invalidate(Kind::Jobs, Some(id)),
            // The loss or return of a node affects its VMs.
            Some(("nodes", _)) => session.invalidate(Kind::Vms, None),
            _ => {}
        }
        // Most events change an allocation.
        session.invalidate(Kind::Nodes, None);
    }
    session.cluster.send_modify(|cluster| cluster.add_event(event));
}
