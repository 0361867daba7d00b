//! Reads the stale rows of VMs, nodes and jobs.

use super::session::{CONCURRENT_READS, LineBuffer, Session, Stale, read_text, until};
use crate::top::model::cluster::Table;
use crate::top::model::row::{Kind, Row};
use blixard_api::lines::Heading;
use blixard_ninep::client::ClientError;
use blixard_ninep::linux::open;
use blixard_text::Code;
use futures::{StreamExt, TryStreamExt, stream};
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The least pause between refreshes, during which changes are coalesced.
const REFRESH_GAP: Duration = Duration::from_millis(100);
/// The pause is this many times as long as the refresh, which bounds the load on a busy node.
const GAP_FACTOR: u32 = 3;
const REFRESH_GAP_MAX: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_secs(2);
const READ_TIMEOUT: Duration = Duration::from_secs(10);

pub async fn follow(session: &Session<'_>, kind: Kind) -> Infallible {
    loop {
        until(session.focus, |focus| kind != Kind::Jobs || focus.shows_jobs).await;
        let stale = session.take_stale(kind).await;
        let started = Instant::now();
        let refreshed = match stale {
            Stale::All => reload(session, kind).await,
            Stale::Rows(ids) => refresh(session, kind, &ids).await,
        };
        let Err(error) = refreshed else {
            sleep((started.elapsed() * GAP_FACTOR).clamp(REFRESH_GAP, REFRESH_GAP_MAX)).await;
            continue;
        };
        session.cluster.send_modify(|cluster| {
            let table = cluster.tables.get_mut(kind);
            (table.is_loaded, table.error) = (true, Some(error.to_string()));
        });
        if !error.is_refused_with(Code::Denied) {
            session.invalidate(kind, None);
        }
        sleep(RETRY_DELAY).await;
    }
}

async fn reload(session: &Session<'_>, kind: Kind) -> Result<(), ClientError> {
    let mut table = Table { is_loaded: true, ..Table::default() };
    match &session.confined_to {
        None => session.explained(&kind.path(), read_list(session, kind, &mut table)).await?,
        Some(vms) if kind == Kind::Vms => table.extend(kind, read_rows(session, kind, vms).await?),
        Some(_) => table.error = Some(format!("you are confined to certain VMs, and cannot see {}", kind.path())),
    }
    session.cluster.send_modify(|cluster| *cluster.tables.get_mut(kind) = table);
    Ok(())
}

async fn refresh(session: &Session<'_>, kind: Kind, ids: &BTreeSet<u64>) -> Result<(), ClientError> {
    let rows = read_rows(session, kind, ids).await?;
    session.cluster.send_modify(|cluster| {
        let table = cluster.tables.get_mut(kind);
        for id in ids {
            table.rows.remove(id);
        }
        table.extend(kind, rows);
    });
    Ok(())
}

/// The rows of those objects that still exist.
async fn read_rows(session: &Session<'_>, kind: Kind, ids: &BTreeSet<u64>) -> Result<Vec<Row>, ClientError> {
    let read = |id: u64| async move {
        match read_text(session.client, &format!("{}/{id}/status", kind.path())).await {
            Err(error) if error.is_refused_with(Code::NotFound) => Ok(None),
            status => status.map(|status| Row::from_status(kind, &status)),
        }
    };
    let reads = stream::iter(ids.iter().copied()).map(read).buffer_unordered(CONCURRENT_READS);
    Ok(reads.try_collect::<Vec<_>>().await?.into_iter().flatten().collect())
}

/// Parses the list as it arrives, because that of the jobs may be too long to keep.
async fn read_list(session: &Session<'_>, kind: Kind, table: &mut Table) -> Result<(), ClientError> {
    let file = session.client.open(&format!("{}/list", kind.path()), open::READ_ONLY).await?;
    let (mut offset, mut buffer, mut heading) = (0, LineBuffer::default(), None);
    loop {
        let chunk = file.read_some(offset, u32::MAX, Some(READ_TIMEOUT)).await?;
        if chunk.is_empty() {
            return Ok(());
        }
        offset += chunk.len() as u64;
        let text = buffer.push(&chunk);
        let mut lines = text.lines();
        heading = heading.or_else(|| lines.next().map(Heading::parse));
        table.extend(kind, lines.filter_map(|line| Row::from_list(kind, heading.as_ref()?, line)));
    }
}
