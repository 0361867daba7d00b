//! A worker's simulated connection to the members. It follows one member's log and switches to another when that one
//! goes silent. It carries the real feed text, subject to the faults of the simulated network.

use crate::log::SimLog;
use crate::raft::LogRequest;
use crate::world::World;
use async_trait::async_trait;
use blixard::engine::log::feed::{FeedResponse, ReplicationFeed, encode_records};
use blixard::engine::log::forward::{LeaderRequest, LeaderResponse};
use blixard::engine::log::worker_log::{FeedAssembler, FeedBatch, Upstream};
use blixard::engine::log::{AppendError, Publisher, Snapshot};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

/// How long a member may stay silent, as on a real worker.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before the next member is tried.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// Records per response.
const RECORDS_MAX: usize = 256;

pub struct SimUpstream {
    pub world: Arc<World>,
    pub worker: usize,
    /// Selects the member to follow. Incremented when that member goes silent.
    turn: AtomicUsize,
    connected: AtomicBool,
}

impl SimUpstream {
    pub fn new(world: &Arc<World>, worker: usize) -> SimUpstream {
        let turn = AtomicUsize::new(world.random().index(world.nodes));
        SimUpstream { world: world.clone(), worker, turn, connected: AtomicBool::new(false) }
    }

    fn turn(&self) -> usize {
        self.turn.load(Ordering::SeqCst)
    }

    fn switch_member(&self, was: usize) {
        if self.turn.compare_exchange(was, was + 1, Ordering::SeqCst, Ordering::SeqCst).is_ok() {
            self.connected.store(false, Ordering::SeqCst);
        }
    }

    fn followed(&self, turn: usize) -> Option<usize> {
        self.world.raft().nth_member(turn)
    }

    /// Simulates a round trip, which may fail.
    async fn round_trip(&self, member: usize) -> Result<(), String> {
        let round_trip = self.world.raft().round_trip_ms(&self.world, self.worker, member);
        match round_trip {
            Some(round_trip_ms) => sleep(Duration::from_millis(round_trip_ms)).await,
            None => {
                let refused = self.world.random().percent(50);
                sleep(if refused { Duration::from_millis(5) } else { SILENCE_TIMEOUT }).await;
                return Err(format!("node {} does not answer", member + 1));
            }
        }
        Ok(())
    }

    /// Fetches the part of a member's log that follows record `after`.
    async fn fetch_part(
        &self,
        member: usize,
        after: u64,
        max: usize,
        wants_snapshot: bool,
    ) -> Result<FeedBatch, String> {
        self.round_trip(member).await?;
        let (watermark_at_open, run) = (None, self.world.raft().members[member].run);
        let log = SimLog { world: self.world.clone(), node: member, run, watermark_at_open };
        let fetched =
            ReplicationFeed::new(Arc::new(log)).read_after(after, max).await.map_err(|error| error.to_string())?;
        let mut gathering = FeedAssembler::default();
        let mut gather = |text: &str| text.lines().try_for_each(|line| gathering.push(line.parse()?).map(drop));
        match fetched {
            FeedResponse::Records(records) => gather(&encode_records(&records))?,
            FeedResponse::Snapshot(reader) if !wants_snapshot => return Ok(FeedBatch::Compacted(reader.seq())),
            FeedResponse::Snapshot(reader) => {
                let mut index = Some(0);
                while let Some(part) = index {
                    let (text, next) = reader.text(part).await.map_err(|refusal| refusal.to_string())?;
                    gather(&text)?;
                    index = next;
                }
            }
        }
        self.connected.store(true, Ordering::SeqCst);
        gathering.finish()
    }

    async fn follow_one(&self, member: usize, last: &mut u64, publisher: &Publisher) -> Result<(), String> {
        let mut last_progress = Instant::now();
        loop {
            let pause = self.world.random().between(1, 20);
            sleep(Duration::from_millis(pause)).await;
            let fetched = timeout(SILENCE_TIMEOUT, self.fetch_part(member, *last, RECORDS_MAX, false)).await;
            let fetched = fetched.map_err(|_| format!("node {} is silent", member + 1))??;
            match fetched {
                FeedBatch::Records(records) => {
                    if !records.is_empty() {
                        last_progress = Instant::now();
                    }
                    *last = records.last().map_or(*last, |newest| newest.seq);
                    publisher.publish(records);
                }
                // The applier sees the gap and requests the snapshot.
                FeedBatch::Compacted(seq) | FeedBatch::Snapshot(Snapshot { seq, .. }) => {
                    self.world.upstream_switches.fetch_add(1, Ordering::Relaxed);
                    self.world.trace(format_args!("worker {} is referred to a snapshot", self.worker + 1));
                    *last = seq;
                }
            }
            if last_progress.elapsed() > SILENCE_TIMEOUT {
                return Err(format!("node {} has sent nothing for too long", member + 1));
            }
        }
    }

    /// Follows the log of any available member, once `follows` gives the position to start from.
    pub async fn follow(self: Arc<SimUpstream>, mut follows: watch::Receiver<Option<u64>>, publisher: Publisher) {
        let Some(mut last) = follows.wait_for(Option::is_some).await.ok().and_then(|seq| *seq) else { return };
        loop {
            let turn = self.turn();
            if let Some(member) = self.followed(turn)
                && let Err(reason) = self.follow_one(member, &mut last, &publisher).await
            {
                self.world.upstream_switches.fetch_add(1, Ordering::Relaxed);
                self.world.trace(format_args!("worker {} switches to another member: {reason}", self.worker + 1));
            }
            self.switch_member(turn);
            sleep(RETRY_DELAY).await;
        }
    }
}

#[async_trait]
impl Upstream for SimUpstream {
    async fn fetch(&self, after: u64, max: usize, wants_snapshot: bool) -> Result<FeedBatch, String> {
        let turn = self.turn();
        let member = self.followed(turn).ok_or("this worker knows no member")?;
        let part = timeout(SILENCE_TIMEOUT, self.fetch_part(member, after, max, wants_snapshot)).await;
        let part = part.unwrap_or_else(|_| Err(format!("node {} is silent", member + 1)));
        if part.is_err() {
            self.switch_member(turn);
        }
        part
    }

    async fn request(&self, request: LeaderRequest) -> Result<LeaderResponse, AppendError> {
        let turn = self.turn();
        let member = self.followed(turn).ok_or_else(|| AppendError::NotDone("it knows no member".to_owned()))?;
        let relayed = match request {
            LeaderRequest::Relayed(of_leader) => *of_leader,
            other => return Err(AppendError::NotDone(format!("a worker asks the leader itself: {other:?}"))),
        };
        let (request, is_read) = match relayed {
            LeaderRequest::Append(records) => {
                self.world.reference().on_submit(&self.world, self.worker, &records);
                (LogRequest::Append(records), false)
            }
            _ => (LogRequest::Newest, true),
        };
        if let Err(reason) = self.round_trip(member).await {
            self.switch_member(turn);
            // A real request might have arrived unless it was refused. In the simulation it never has.
            return Err(AppendError::NotDone(reason));
        }
        let run = self.world.raft().members[member].run;
        let response = self.world.raft().send(&self.world, member, run, &Arc::new(request));
        let (response, timeout_ms) = response.map_err(|error| match error {
            AppendError::Fatal(reason) => AppendError::NotDone(reason),
            other => other,
        })?;
        let response = timeout(Duration::from_millis(timeout_ms), response).await;
        // The member's response to the worker may be lost too.
        let arrives = self.world.raft().round_trip_ms(&self.world, self.worker, member).is_some();
        match response {
            Ok(Ok(response)) if arrives => {
                response.map(|newest| if is_read { LeaderResponse::Newest(newest) } else { LeaderResponse::Appended })
            }
            _ => {
                self.switch_member(turn);
                let reason = "no answer".to_owned();
                Err(if is_read { AppendError::NotDone(reason) } else { AppendError::Unknown(reason) })
            }
        }
    }

    fn is_reachable(&self) -> bool {
        self.connected.load(Ordering::SeqCst)
    }
}
