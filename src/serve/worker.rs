//! A worker's link to the cluster. A worker is not a Raft member: it follows one member's replication feed over 9P
//! (`nodes/NAME/work`), and that member relays its appends to the leader.
//!
//! If the member stops responding, the worker fails over to another one. Its guests keep running meanwhile.

use blixard_engine_log::forward::{LEADER_REQUEST_BYTES_MAX, LeaderRequest, LeaderResponse};
use blixard_engine_log::worker_log::{
    FeedAssembler, FeedBatch, FeedLine, LINE_BYTES_MAX, SNAPSHOT_STEP_TIMEOUT, Upstream,
};
use blixard_engine_log::{AppendError, Publisher};
use blixard_ninep::client::{Client, ClientFile, ClientOptions};
use blixard_ninep::linux::open;
use blixard_peers::Peer;
use blixard_peers::leader_client::{LeaderCallError, LeaderClient, LeaderRequestClass};
use blixard_util::backoff::Backoff;
use parking_lot::Mutex;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

/// After this long without data, the worker checks whether the member is idle or stuck.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for a member's first data. That may be a snapshot that is slow to load, or this member may lag while
/// others do not. So the timeout starts short and doubles with each member that exceeds it.
const FIRST_READ_TIMEOUT: Backoff = Backoff::new(IDLE_TIMEOUT, SNAPSHOT_STEP_TIMEOUT);
/// The timeout for one step of fetching a range of the log.
const FETCH_STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before trying another member.
const FAILOVER_DELAY: Duration = Duration::from_millis(250);

/// A worker's client for the members, one of which it follows at a time.
pub(super) struct WorkerUpstream {
    /// This worker's node name.
    name: String,
    data_dir: PathBuf,
    /// The connection options, with this worker's identity.
    options: ClientOptions,
    leader: LeaderClient,
    peers: watch::Receiver<Vec<Peer>>,
    /// Selects the followed member, modulo the number of members. Incremented on each failover.
    turn: watch::Sender<usize>,
    connected: AtomicBool,
    /// A cached connection for fetching ranges of the log.
    client: Mutex<Option<Arc<Client>>>,
}

impl WorkerUpstream {
    /// Creates the client for the worker with this name and node id.
    pub(super) fn new(
        (name, node): (&str, u64),
        data_dir: &Path,
        options: ClientOptions,
        leader: LeaderClient,
        peers: watch::Receiver<Vec<Peer>>,
    ) -> WorkerUpstream {
        // Start at the node id, which spreads the workers evenly over the members.
        let turn = watch::Sender::new(usize::try_from(node).unwrap_or_default());
        WorkerUpstream {
            name: name.to_owned(),
            data_dir: data_dir.to_owned(),
            options,
            leader,
            peers,
            turn,
            connected: AtomicBool::new(false),
            client: Mutex::default(),
        }
    }

    /// The member selected by `turn`.
    fn member_for(&self, turn: usize) -> Result<Peer, String> {
        let peers = self.peers.borrow();
        let index = turn.checked_rem(peers.len()).unwrap_or_default();
        peers.get(index).cloned().ok_or_else(|| "this worker knows no members".to_owned())
    }

    fn turn(&self) -> usize {
        *self.turn.borrow()
    }

    /// Fails over from the member selected by `failed_turn`. Only the first of several concurrent callers advances; the
    /// others would skip a member that has not been tried.
    fn fail_over(&self, failed_turn: usize) {
        let next = |turn: &mut usize| {
            if *turn != failed_turn {
                return false;
            }
            *turn = failed_turn.wrapping_add(1);
            true
        };
        if self.turn.send_if_modified(next) {
            self.connected.store(false, Ordering::SeqCst);
            self.client.lock().take();
        }
    }

    async fn connect(&self, turn: usize) -> Result<Client, String> {
        let Peer { address, .. } = self.member_for(turn)?;
        let dial = format!("tls!{address}").parse().map_err(|error| format!("{address}: {error}"))?;
        Client::connect_with(&dial, &self.options).await.map_err(|error| error.to_string())
    }

    /// Opens the member's feed, positioned after the record `after`.
    async fn open_feed(&self, client: &Client, after: u64, extra_flags: u32) -> Result<ClientFile, String> {
        let path = format!("nodes/{}/work", self.name);
        let file = client.open(&path, open::READ_WRITE | extra_flags).await.map_err(|error| error.to_string())?;
        seek_feed(&file, after).await?;
        Ok(file)
    }

    async fn cached_client(&self, turn: usize) -> Result<Arc<Client>, String> {
        let cached = self.client.lock().clone();
        if let Some(client) = cached {
            return Ok(client);
        }
        let client = Arc::new(self.connect(turn).await?);
        *self.client.lock() = Some(client.clone());
        Ok(client)
    }

    async fn fetch_range(
        &self,
        turn: usize,
        after: u64,
        max: usize,
        wants_snapshot: bool,
    ) -> Result<FeedBatch, String> {
        let client = self.cached_client(turn).await?;
        let file = self.open_feed(&client, after, open::NONBLOCK).await?;
        let (mut collector, mut lines) = (FeedAssembler::default(), LineSplitter::default());
        let mut is_complete = false;
        while !is_complete && collector.records() < max {
            // Until the first line has arrived, it may be a snapshot.
            let may_be_snapshot = lines.offset == 0 || collector.is_snapshot();
            let limit = if may_be_snapshot { SNAPSHOT_STEP_TIMEOUT } else { FETCH_STEP_TIMEOUT };
            let data = file.read_some(lines.offset, u32::MAX, Some(limit)).await;
            let data = data.map_err(|error| error.to_string())?;
            self.connected.store(true, Ordering::SeqCst);
            if data.is_empty() {
                break;
            }
            for line in lines.push(&data)? {
                match line {
                    FeedLine::Snapshot(seq, ..) if !wants_snapshot => return Ok(FeedBatch::Compacted(seq)),
                    line => is_complete |= collector.push(line)?,
                }
            }
        }
        collector.finish()
    }

    /// Sends a request to the followed member, and fails over if it does not respond.
    async fn call_followed(&self, request: &LeaderRequest) -> Result<LeaderResponse, AppendError> {
        let turn = self.turn();
        let member = self.member_for(turn).map_err(AppendError::NotDone)?;
        let bytes = postcard::to_stdvec(request).map_err(|error| AppendError::NotDone(error.to_string()))?;
        let is_read = request.is_read();
        let class = if is_read { LeaderRequestClass::Read } else { LeaderRequestClass::Append };
        let error = match self.leader.call(member.raft, class, &bytes, LEADER_REQUEST_BYTES_MAX).await {
            Ok(response) => {
                return postcard::from_bytes(&response).map_err(|error| AppendError::Unknown(error.to_string()));
            }
            Err(LeaderCallError::NotSent(why)) => AppendError::NotDone(why),
            // A lost read has no effect.
            Err(LeaderCallError::Lost(why)) if is_read => AppendError::NotDone(why),
            Err(LeaderCallError::Lost(why)) => AppendError::Unknown(why),
        };
        self.fail_over(turn);
        Err(error)
    }

    /// Whether `last` is the newest record, according to the leader, queried through the followed member.
    async fn is_caught_up(&self, last: u64) -> bool {
        let response = self.call_followed(&LeaderRequest::Relayed(Box::new(LeaderRequest::Newest))).await;
        matches!(response, Ok(LeaderResponse::Newest(newest)) if newest <= last)
    }

    /// Follows one member's feed after the record `last`, until the member stops responding.
    /// `timeouts` counts the members that have timed out since data last arrived.
    async fn follow_one(
        &self,
        turn: usize,
        last: &mut u64,
        publisher: &Publisher,
        timeouts: &mut u32,
    ) -> Result<(), String> {
        let client = self.connect(turn).await?;
        let file = self.open_feed(&client, *last, 0).await?;
        let mut lines = LineSplitter::default();
        loop {
            let limit = if lines.offset == 0 {
                FIRST_READ_TIMEOUT.delay_after(timeouts.saturating_add(1))
            } else {
                IDLE_TIMEOUT
            };
            let mut reading = std::pin::pin!(file.read(lines.offset));
            let data = loop {
                match timeout(limit, &mut reading).await {
                    Ok(data) => break data.map_err(|error| error.to_string())?,
                    Err(_elapsed) if self.is_caught_up(*last).await => {}
                    Err(_elapsed) => {
                        *timeouts = timeouts.saturating_add(1);
                        return Err(format!("it has sent nothing for {} s", limit.as_secs()));
                    }
                }
            };
            if data.is_empty() {
                return Err("it closed its replication feed".to_owned());
            }
            self.connected.store(true, Ordering::SeqCst);
            *timeouts = 0;
            blixard_util::failpoint::reach(&self.data_dir, "worker-feed").await;
            let mut records = Vec::new();
            for line in lines.push(&data)? {
                match line {
                    FeedLine::Record(record) => {
                        *last = record.seq;
                        records.push(record);
                    }
                    // Skip the snapshot. The applier sees the gap in the records and fetches the snapshot itself.
                    FeedLine::Snapshot(seq, ..) => {
                        publisher.publish(std::mem::take(&mut records));
                        *last = seq;
                        seek_feed(&file, seq).await?;
                        lines = LineSplitter { offset: lines.offset, ..LineSplitter::default() };
                        break;
                    }
                }
            }
            publisher.publish(records);
        }
    }

    /// Follows the log through any available member until `stop`. Starts once `follows` gives the record to resume
    /// after.
    pub(super) async fn follow(
        self: Arc<WorkerUpstream>,
        mut follows: watch::Receiver<Option<u64>>,
        publisher: Publisher,
        stop: CancellationToken,
    ) -> Result<(), String> {
        let start_seq = tokio::select! {
            start_seq = follows.wait_for(Option::is_some) => start_seq.ok().and_then(|seq| *seq),
            () = stop.cancelled() => return Ok(()),
        };
        let mut last = start_seq.ok_or("the worker's log was closed")?;
        let mut timeouts = 0;
        loop {
            let turn = self.turn();
            let mut turns = self.turn.subscribe();
            let followed = tokio::select! {
                followed = self.follow_one(turn, &mut last, &publisher, &mut timeouts) => followed,
                // A failed request caused a failover. Switch at once, so that entries appended through the new member
                // become visible quickly.
                _turned = turns.wait_for(|now| *now != turn) => Err("it does not respond".to_owned()),
                () = stop.cancelled() => return Ok(()),
            };
            if let Err(why) = followed {
                let member = self.member_for(turn).map(|peer| peer.address).unwrap_or_default();
                blixard_util::warn!(member, why, "stopped following a member; trying another");
            }
            self.fail_over(turn);
            tokio::select! {
                () = tokio::time::sleep(FAILOVER_DELAY) => {}
                () = stop.cancelled() => return Ok(()),
            }
        }
    }
}

/// Positions a member's feed after the record `after`.
async fn seek_feed(feed: &ClientFile, after: u64) -> Result<(), String> {
    let from = format!("from={}\n", after + 1);
    feed.write(0, from.as_bytes()).await.map(drop).map_err(|error| error.to_string())
}

/// Splits the feed into parsed lines.
#[derive(Default)]
struct LineSplitter {
    /// The number of bytes read so far.
    offset: u64,
    rest: Vec<u8>,
}

impl LineSplitter {
    fn push(&mut self, data: &[u8]) -> Result<Vec<FeedLine>, String> {
        self.offset += data.len() as u64;
        self.rest.extend_from_slice(data);
        let Some(end) = self.rest.iter().rposition(|byte| *byte == b'\n') else {
            if self.rest.len() > LINE_BYTES_MAX {
                return Err(format!("a line of its log has more than {LINE_BYTES_MAX} bytes"));
            }
            return Ok(Vec::new());
        };
        let complete: Vec<u8> = self.rest.drain(..=end).collect();
        let text = String::from_utf8(complete).map_err(|error| error.to_string())?;
        text.lines().map(str::parse).collect()
    }
}

#[async_trait::async_trait]
impl Upstream for WorkerUpstream {
    async fn fetch(&self, after: u64, max: usize, wants_snapshot: bool) -> Result<FeedBatch, String> {
        let turn = self.turn();
        let part = self.fetch_range(turn, after, max, wants_snapshot).await;
        if part.is_err() {
            self.fail_over(turn);
        }
        part
    }

    /// One dead member must not fail a request, so a request that was not applied is retried on the next member.
    async fn request(&self, request: LeaderRequest) -> Result<LeaderResponse, AppendError> {
        let (started, members) = (Instant::now(), self.peers.borrow().len());
        for _ in 1..members {
            match self.call_followed(&request).await {
                Err(AppendError::NotDone(_)) if started.elapsed() < FETCH_STEP_TIMEOUT => {}
                response => return response,
            }
        }
        self.call_followed(&request).await
    }

    fn is_reachable(&self) -> bool {
        self.connected.load(Ordering::SeqCst)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_reassembled_across_reads() {
        let mut lines = LineSplitter::default();
        assert_eq!(lines.push(b"1 Y").unwrap(), []);
        assert_eq!(lines.push(b"Q\n2 YQ\n3").unwrap().len(), 2);
        assert_eq!(lines.offset, 11);
        assert!(lines.push(b" *\n").is_err());
        assert!(LineSplitter::default().push(&vec![b'x'; LINE_BYTES_MAX + 1]).is_err());
    }
}
