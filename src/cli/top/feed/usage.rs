//! Reads the usage files at the rate at which nodes take samples.

use super::session::{CONCURRENT_READS, Session, read_text, until};
use crate::top::model::cluster::Cluster;
use crate::top::model::row::Row;
use crate::top::model::usage::{self, SAMPLE_SECONDS, Sample};
use futures::{StreamExt, stream};
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout, timeout_at};

const INTERVAL: Duration = Duration::from_secs(SAMPLE_SECONDS);
/// The reads are forwarded, and an unreachable node must not hold up the others for long.
const READ_TIMEOUT: Duration = Duration::from_secs(3);
/// Rows that scroll past within this time are not read.
const SCROLL_DELAY: Duration = Duration::from_millis(100);

pub async fn follow_nodes(session: &Session<'_>) -> Infallible {
    loop {
        let (files, due) = (node_files(&session.cluster.borrow(), "usage"), Instant::now() + INTERVAL);
        let histories = read_histories(session, &files).await;
        session.cluster.send_modify(|cluster| cluster.histories.nodes = histories);
        let _ = timeout_at(due, until(session.cluster, |cluster| node_files(cluster, "usage") != files)).await;
    }
}

/// A VM's history is read when it comes onto the screen, and then extended from its node's `vm-usage`.
pub async fn follow_vms(session: &Session<'_>) -> Infallible {
    until(session.cluster, |cluster| cluster.tables.nodes.is_loaded).await;
    let mut due = Instant::now();
    loop {
        let shown = session.focus.borrow().vms.clone();
        let wanted = session.confined_to.as_ref().unwrap_or(&shown);
        session.cluster.send_modify(|cluster| cluster.histories.vms.retain(|id, _| wanted.contains(id)));
        if shown.is_empty() {
            until(session.focus, |focus| !focus.vms.is_empty()).await;
            continue;
        }
        let is_due = due <= Instant::now();
        // A confined user cannot read `vm-usage`.
        let files = vm_files(&session.cluster.borrow(), wanted, is_due && session.is_confined());
        let histories = read_histories(session, &files).await;
        session.cluster.send_modify(|cluster| cluster.histories.vms.extend(histories));
        if is_due {
            due = Instant::now() + INTERVAL;
            read_newest(session).await;
        }
        if timeout_at(due, until(session.focus, |focus| focus.vms != shown)).await.is_ok() {
            sleep(SCROLL_DELAY).await;
        }
    }
}

async fn read_newest(session: &Session<'_>) {
    let files = node_files(&session.cluster.borrow(), "vm-usage");
    let texts = read_files(session, &files).await;
    let rows = texts.iter().flat_map(|(_, text)| usage::parse(text));
    session.cluster.send_modify(|cluster| {
        cluster.vm_usage = rows.filter_map(|(vm, sample)| Some((vm?, sample))).collect();
        for (id, history) in &mut cluster.histories.vms {
            if let Some(sample) = cluster.vm_usage.get(id) {
                usage::append(history, *sample);
            }
        }
    });
}

fn node_files(cluster: &Cluster, file: &str) -> Vec<(u64, String)> {
    let nodes = cluster.tables.nodes.rows.values().filter(|node| node.is_active()).filter_map(Row::node);
    nodes.map(|node| (node.id, format!("nodes/{}/{file}", node.name))).collect()
}

fn vm_files(cluster: &Cluster, ids: &BTreeSet<u64>, rereads: bool) -> Vec<(u64, String)> {
    let vms = ids.iter().filter_map(|id| cluster.tables.vms.rows.get(id));
    let needed = vms.filter(|vm| vm.is_active() && (rereads || !cluster.histories.vms.contains_key(&vm.id)));
    needed.map(|vm| (vm.id, format!("vms/{}/usage", vm.id))).collect()
}

async fn read_histories(session: &Session<'_>, files: &[(u64, String)]) -> BTreeMap<u64, Vec<Sample>> {
    let texts = read_files(session, files).await;
    texts.iter().map(|(id, text)| (*id, usage::history(text))).collect()
}

/// A file that cannot be read counts as empty: its node may be unreachable.
async fn read_files(session: &Session<'_>, files: &[(u64, String)]) -> Vec<(u64, String)> {
    let reads = stream::iter(files).map(|(id, path)| async move {
        let text = timeout(READ_TIMEOUT, read_text(session.client, path)).await;
        (*id, text.ok().and_then(Result::ok).unwrap_or_default())
    });
    reads.buffer_unordered(CONCURRENT_READS).collect().await
}
