//! What the readers of one connection share.

use crate::top::model::cluster::{Cluster, Link, Table};
use crate::top::model::row::{Kind, PerKind};
use crate::top::model::view::Focus;
use blixard_api::lines;
use blixard_api::view::ClusterStatus;
use blixard_ninep::client::error_log::{ErrorLog, explain};
use blixard_ninep::client::{Client, ClientError};
use blixard_text::Code;
use serde::de::DeserializeOwned;
use std::collections::BTreeSet;
use tokio::sync::watch;

/// The files that one reader has in flight.
pub const CONCURRENT_READS: usize = 16;
/// With more changed objects, reading the list is cheaper than reading each status.
const STALE_ROWS_MAX: usize = 128;
/// The same for jobs, whose list can have millions of lines.
const STALE_JOBS_MAX: usize = 4_096;

/// The rows that have to be read again.
#[derive(Default)]
pub enum Stale {
    #[default]
    All,
    Rows(BTreeSet<u64>),
}

pub struct Session<'a> {
    pub client: &'a Client,
    pub cluster: &'a watch::Sender<Cluster>,
    pub focus: &'a watch::Sender<Focus>,
    /// The VMs of a confined user, who sees no `status`, `events` or `list`. A change closes the connection.
    pub confined_to: Option<BTreeSet<u64>>,
    /// Every list that this session reads includes the changes up to this sequence number.
    pub start_seq: u64,
    stale: PerKind<watch::Sender<Stale>>,
}

impl<'a> Session<'a> {
    pub async fn start(
        client: &'a Client,
        cluster: &'a watch::Sender<Cluster>,
        focus: &'a watch::Sender<Focus>,
    ) -> Result<Session<'a>, ClientError> {
        let me = parse_fields(&read_text(client, "me").await?)?;
        let (status, confined_to) = match read_text(client, "status").await {
            Err(error) if error.is_refused_with(Code::NotFound) => {
                let entries = client.list("vms").await?;
                (None, Some(entries.iter().filter_map(|entry| entry.name.parse::<u64>().ok()).collect()))
            }
            status => (Some(parse_fields::<ClusterStatus>(&status?)?), None),
        };
        let start_seq = status.as_ref().map_or(0, |status| status.seq);
        cluster.send_modify(|cluster| {
            (cluster.link, cluster.me, cluster.status) = (Link::Up, Some(me), status);
            cluster.tables.events = Table { is_loaded: true, ..Table::default() };
            cluster.histories.vms.clear();
        });
        Ok(Session { client, cluster, focus, confined_to, start_seq, stale: PerKind::default() })
    }

    pub fn is_confined(&self) -> bool {
        self.confined_to.is_some()
    }

    /// Adds the server's message to a refusal of `work`, which reads this path.
    pub async fn explained<T>(
        &self,
        path: &str,
        work: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, ClientError> {
        let errors_before = ErrorLog::read(self.client).await;
        match work.await {
            Err(error) => Err(explain(self.client, path, error, &errors_before).await),
            done => done,
        }
    }

    /// Marks one row as stale, or all of them.
    pub fn invalidate(&self, kind: Kind, id: Option<u64>) {
        let limit = if kind == Kind::Jobs { STALE_JOBS_MAX } else { STALE_ROWS_MAX };
        self.stale.get(kind).send_modify(|stale| match (&mut *stale, id) {
            (Stale::Rows(ids), Some(id)) if ids.len() < limit => _ = ids.insert(id),
            _ => *stale = Stale::All,
        });
    }

    /// Waits until rows are stale, and takes them.
    pub async fn take_stale(&self, kind: Kind) -> Stale {
        until(self.stale.get(kind), |stale| !matches!(stale, Stale::Rows(ids) if ids.is_empty())).await;
        self.stale.get(kind).send_replace(Stale::Rows(BTreeSet::new()))
    }
}

pub async fn until<T>(value: &watch::Sender<T>, condition: impl FnMut(&T) -> bool) {
    // The channel stays open while its sender is borrowed.
    let _ = value.subscribe().wait_for(condition).await;
}

pub async fn read_text(client: &Client, path: &str) -> Result<String, ClientError> {
    Ok(String::from_utf8_lossy(&client.read_all(path).await?).into_owned())
}

pub fn parse_fields<T: DeserializeOwned>(text: &str) -> Result<T, ClientError> {
    lines::parse(text).map_err(|error| ClientError::Protocol(error.to_string()))
}

/// Joins the lines that reads have split.
#[derive(Default)]
pub struct LineBuffer(Vec<u8>);

impl LineBuffer {
    /// Returns the lines that are now complete.
    pub fn push(&mut self, chunk: &[u8]) -> String {
        self.0.extend_from_slice(chunk);
        let complete = self.0.iter().rposition(|byte| *byte == b'\n').map_or(0, |last| last + 1);
        String::from_utf8_lossy(self.0.drain(..complete).as_slice()).into_owned()
    }
}
