//! A Raft log with several members in one process, on an in-memory transport that can delay and drop messages.

use crate::support::wait::{TEST_TIMEOUT, wait_for_async, with_timeout};
use async_trait::async_trait;
use blixard::engine::log::forward::{LeaderRequest, LeaderResponse, MemberTransport, RequestOrigin};
use blixard::engine::log::{
    AppendError, CommitReceiver, Log, LogError, MemberChange, RaftLog, RaftMember, RaftOptions, RaftRpcHandler, Record,
    Role, Snapshot,
};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tempfile::TempDir;

/// The in-memory network.
#[derive(Default)]
struct Network {
    handlers: Mutex<BTreeMap<u64, RaftRpcHandler>>,
    logs: Mutex<BTreeMap<u64, Arc<RaftLog>>>,
    /// Partitioned members, which can neither send nor receive.
    partitioned: Mutex<BTreeSet<u64>>,
    /// This member executes forwarded requests, but never responds to them.
    mute: Mutex<Option<u64>>,
    /// The number of responses that it has withheld.
    withheld: Mutex<usize>,
    /// The latency of each message.
    delay: Duration,
    /// How long the response to a vote request takes, as if the voter's disk were slow.
    vote_delay: Mutex<Duration>,
    /// The first bytes are replaced by the second wherever a message has them.
    rewrite: Mutex<Option<(&'static [u8], &'static [u8])>>,
}

impl Network {
    fn is_partitioned(&self, one: u64, other: u64) -> bool {
        let cut = self.partitioned.lock().unwrap();
        cut.contains(&one) || cut.contains(&other)
    }
}

/// One member's transport.
struct MemoryTransport(Arc<Network>, u64);

#[async_trait]
impl MemberTransport for MemoryTransport {
    async fn forward(
        &self,
        leader: u64,
        request: &LeaderRequest,
        _whose: RequestOrigin,
    ) -> Result<LeaderResponse, AppendError> {
        let log = self.0.logs.lock().unwrap().get(&leader).cloned();
        match log.filter(|_| !self.0.is_partitioned(self.1, leader)) {
            Some(log) => {
                let response = log.handle_request(request.clone()).await;
                if *self.0.mute.lock().unwrap() == Some(leader) {
                    *self.0.withheld.lock().unwrap() += 1;
                    std::future::pending::<()>().await;
                }
                Ok(response)
            }
            None => Err(AppendError::NotDone("it is not there".to_owned())),
        }
    }

    async fn send_raft(&self, member: u64, mut message: Vec<u8>, timeout: Duration) -> Result<Vec<u8>, String> {
        tokio::time::sleep(self.0.delay).await;
        let handler = self.0.handlers.lock().unwrap().get(&member).cloned();
        let Some(handler) = handler.filter(|_| !self.0.is_partitioned(self.1, member)) else {
            tokio::time::sleep(timeout).await;
            return Err("it is silent".to_owned());
        };
        if let Some((old, new)) = *self.0.rewrite.lock().unwrap()
            && let Some(at) = message.windows(old.len()).position(|bytes| bytes == old)
        {
            message.splice(at..at + old.len(), new.iter().copied());
        }
        let response = handler.handle(&message).await.ok_or_else(|| "it does not listen".to_owned());
        // The variant's number follows the secret and the recipient.
        if message[40] == 1 {
            let delay = *self.0.vote_delay.lock().unwrap();
            tokio::time::timeout(timeout, tokio::time::sleep(delay)).await.map_err(|error| error.to_string())?;
        }
        response
    }
}

struct Fixture {
    heartbeat: Duration,
    net: Arc<Network>,
    dirs: BTreeMap<u64, TempDir>,
    committed: BTreeMap<u64, CommitReceiver>,
}

impl Fixture {
    /// Bootstraps the first member, then adds the others as voters.
    async fn new(voters: u64) -> Fixture {
        // Slow enough that a loaded host does not trigger elections.
        Fixture::with_timing(voters, Duration::from_millis(500), Duration::ZERO).await
    }

    async fn with_timing(voters: u64, heartbeat: Duration, delay: Duration) -> Fixture {
        let net = Arc::new(Network { delay, ..Network::default() });
        let mut fixture = Fixture { heartbeat, net, dirs: BTreeMap::new(), committed: BTreeMap::new() };
        for raft in 1..=voters {
            fixture.start(raft).await;
            if raft > 1 {
                fixture.promote(raft).await;
            }
        }
        fixture
    }

    async fn start(&mut self, raft: u64) {
        self.try_start(raft).await.unwrap();
    }

    async fn try_start(&mut self, raft_id: u64) -> Result<(), LogError> {
        let dir = self.dirs.entry(raft_id).or_insert_with(|| tempfile::tempdir().unwrap());
        std::fs::write(dir.path().join("secret"), "ab".repeat(32)).unwrap();
        let handler = RaftRpcHandler::default();
        self.net.handlers.lock().unwrap().insert(raft_id, handler.clone());
        let transport: Arc<dyn MemberTransport> = Arc::new(MemoryTransport(self.net.clone(), raft_id));
        let others = (1..raft_id).collect();
        let member = RaftMember { raft_id, others, transport: Some(transport), rpc_handler: handler };
        let is_first = raft_id == 1 && self.committed.is_empty();
        let options = RaftOptions {
            standalone: is_first,
            raft_log_keep: 10,
            heartbeat: self.heartbeat,
            ..RaftOptions::default()
        };
        let (log, committed) = RaftLog::open(dir.path(), &member, options).await?;
        self.net.logs.lock().unwrap().insert(raft_id, Arc::new(log));
        self.committed.insert(raft_id, committed);
        Ok(())
    }

    async fn stop(&mut self, raft: u64) {
        let log = self.net.logs.lock().unwrap().remove(&raft).unwrap();
        self.net.handlers.lock().unwrap().remove(&raft);
        log.close().await;
    }

    fn log(&self, raft: u64) -> Arc<RaftLog> {
        self.net.logs.lock().unwrap()[&raft].clone()
    }

    /// Waits for a leader with a quorum among the connected members.
    async fn leader(&self) -> u64 {
        let mut leader_id = 0;
        wait_for_async("a leader", || {
            let cut = self.net.partitioned.lock().unwrap().clone();
            let logs = self.net.logs.lock().unwrap();
            let found = logs.iter().find(|(id, log)| {
                let health = log.health();
                !cut.contains(id) && health.role == Role::Leader && health.quorum
            });
            leader_id = found.map_or(0, |(id, _)| *id);
            leader_id != 0
        })
        .await;
        leader_id
    }

    async fn promote(&self, raft: u64) {
        let leader = self.log(self.leader().await);
        wait_for_async("the learner to catch up", || {
            leader.membership().is_some_and(|all| all.caught_up.contains(&raft))
        })
        .await;
        leader.change_members(MemberChange::Promote(raft)).await.unwrap();
    }
}

fn bytes(number: u64) -> Bytes {
    Bytes::from(format!("record {number}"))
}

fn records(numbers: std::ops::RangeInclusive<u64>) -> Vec<Record> {
    numbers.map(|seq| Record { seq, bytes: bytes(seq) }).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn appends_replicate_from_any_member_across_leader_changes() {
    let mut fixture = Fixture::new(3).await;
    for number in 1..=30 {
        if number % 10 == 0 {
            let leader_id = fixture.leader().await;
            fixture.log(leader_id).transfer_leadership().await;
            assert_ne!(fixture.leader().await, leader_id);
        }
        fixture.log(1 + number % 3).append(vec![bytes(number)]).await.unwrap();
    }
    for raft in 1..=3 {
        assert_eq!(fixture.log(raft).newest().await.unwrap(), 30);
        let mut received = Vec::new();
        while received.len() < 30 {
            let committed = fixture.committed.get_mut(&raft).unwrap();
            assert!(tokio::time::timeout(TEST_TIMEOUT, committed.receive(&mut received, 30)).await.unwrap());
        }
        assert_eq!(received, records(1..=30));
        assert_eq!(fixture.log(raft).read(0, 99).await.unwrap(), records(1..=30));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn member_behind_the_compacted_log_installs_a_snapshot() {
    let mut fixture = Fixture::new(3).await;
    let lagging = 1 + fixture.leader().await % 3;
    fixture.stop(lagging).await;
    for number in 1..=100 {
        fixture.log(fixture.leader().await).append(vec![bytes(number)]).await.unwrap();
    }
    let others: Vec<u64> = (1..=3).filter(|raft| *raft != lagging).collect();
    for raft in &others {
        let log = fixture.log(*raft);
        wait_for_async("the member to catch up", || log.health().lag == 0).await;
        assert_eq!(log.newest().await.unwrap(), 100);
        let state = Snapshot { seq: 90, bytes: Bytes::from_static(b"the state") };
        log.save_snapshot(state).await.unwrap();
        with_timeout("the compaction", async {
            while log.read(0, 1).await.is_ok() {
                log.compact(90).await.unwrap();
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        })
        .await;
    }
    fixture.start(lagging).await;
    let committed = fixture.committed.get_mut(&lagging).unwrap();
    let mut received = Vec::new();
    let notified = async {
        while committed.newest_when_empty().is_none_or(|newest| newest < 100) {
            committed.receive(&mut received, 100).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, notified).await.expect("the member was not notified of the new records");
    let log = fixture.log(lagging);
    assert!(log.read(0, 1).await.is_err());
    assert_eq!(log.snapshot().await.unwrap().unwrap().bytes, &b"the state"[..]);
    assert_eq!(log.read(90, 99).await.unwrap(), records(91..=100));
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_is_stable_under_high_latency() {
    let fixture = Fixture::with_timing(3, Duration::from_millis(500), Duration::from_millis(250)).await;
    let leader_id = fixture.leader().await;
    let term = fixture.log(leader_id).health().term;
    for number in 1..=10 {
        fixture.log(1 + number % 3).append(vec![bytes(number)]).await.unwrap();
        assert_eq!(fixture.log(1 + (number + 1) % 3).newest().await.unwrap(), number);
    }
    assert_eq!((fixture.leader().await, fixture.log(leader_id).health().term), (leader_id, term));
}

#[tokio::test(flavor = "multi_thread")]
async fn votes_slower_than_the_election_timeout_elect_a_leader() {
    let fixture = Fixture::with_timing(3, Duration::from_millis(200), Duration::ZERO).await;
    let old = fixture.leader().await;
    fixture.log(old).append(vec![bytes(1)]).await.unwrap();
    *fixture.net.vote_delay.lock().unwrap() = Duration::from_millis(650);
    fixture.net.partitioned.lock().unwrap().insert(old);
    let next = fixture.log(fixture.leader().await);
    next.append(vec![bytes(2)]).await.unwrap();
    assert_eq!(next.read(0, 9).await.unwrap(), records(1..=2));
}

/// This transport has no timeout, so only the change of leader can end the requests.
#[tokio::test(flavor = "multi_thread")]
async fn forwarded_requests_move_on_when_the_leader_changes() {
    let fixture = Fixture::with_timing(3, Duration::from_millis(200), Duration::ZERO).await;
    let old = fixture.leader().await;
    let follower = fixture.log(1 + old % 3);
    follower.append(vec![bytes(1)]).await.unwrap();
    *fixture.net.mute.lock().unwrap() = Some(old);
    let depose = async {
        wait_for_async("the requests to arrive", || *fixture.net.withheld.lock().unwrap() == 3).await;
        fixture.net.partitioned.lock().unwrap().insert(old);
    };
    let requests =
        async { tokio::join!(follower.append(vec![bytes(2)]), follower.newest(), follower.leader_clock(), depose) };
    let (appended, newest, clock, ()) = with_timeout("the requests to move on", requests).await;
    assert!(matches!(appended, Err(AppendError::Unknown(_))), "it was committed, so not a refusal: {appended:?}");
    // The read is retried, unless the election has outlasted its timeout.
    assert!(matches!(newest, Ok(2) | Err(AppendError::NotDone(_))), "{newest:?}");
    assert!(matches!(clock, Err(AppendError::NotDone(_))), "{clock:?}");
    follower.append(vec![bytes(3)]).await.unwrap();
    assert_eq!(follower.newest().await, Ok(3));
    // A follower may learn of the commit later.
    assert_eq!(fixture.log(fixture.leader().await).read(0, 9).await.unwrap(), records(1..=3));
}

/// A leader that has removed itself leads for a moment longer.
#[tokio::test(flavor = "multi_thread")]
async fn a_removed_leader_changes_no_other_member() {
    let fixture = Fixture::new(3).await;
    let removed = fixture.leader().await;
    let others = BTreeSet::from_iter((1..=3).filter(|id| *id != removed));
    let leader = fixture.log(removed);
    leader.append(vec![bytes(1)]).await.unwrap();
    leader.change_members(MemberChange::Remove(removed)).await.unwrap();
    let other = *others.first().unwrap();
    let refusal = leader.change_members(MemberChange::Remove(other)).await.unwrap_err();
    assert!(refusal.to_string().contains("no longer a member"), "{refusal}");
    let has_both = |id: &u64| fixture.log(*id).membership().is_some_and(|all| all.voters == others);
    wait_for_async("the others to remain", || others.iter().any(has_both)).await;
}

/// The joining node sees itself as a member in an entry that the next leader discards.
#[tokio::test(flavor = "multi_thread")]
async fn a_join_survives_the_loss_of_the_leader_that_accepted_it() {
    let mut fixture = Fixture::new(3).await;
    let old = fixture.leader().await;
    let net = fixture.net.clone();
    let others: Vec<Arc<RaftLog>> = (1..=3).filter(|id| *id != old).map(|id| fixture.log(id)).collect();
    *net.partitioned.lock().unwrap() = (1..=3).filter(|id| *id != old).collect();
    let heartbeat = fixture.heartbeat;
    let replace_leader = async {
        // Enough for the entry to reach the joining node. If it does not, the test merely shows less.
        tokio::time::sleep(2 * heartbeat).await;
        *net.partitioned.lock().unwrap() = [old].into();
        wait_for_async("another leader", || others.iter().any(|log| log.health().role == Role::Leader)).await;
        others[0].append(vec![bytes(1)]).await.unwrap();
        net.partitioned.lock().unwrap().clear();
    };
    tokio::join!(with_timeout("the join", fixture.start(4)), replace_leader);
    let is_learner = || others[0].membership().is_some_and(|all| all.learners.contains(&4));
    wait_for_async("the others to know the new member", is_learner).await;
}

/// Earlier releases change even one voter in two entries, through joint consensus, and may stop between them.
#[tokio::test(flavor = "multi_thread")]
async fn next_leader_finishes_an_interrupted_membership_change() {
    let mut fixture = Fixture::new(3).await;
    fixture.start(4).await;
    let leader_id = fixture.leader().await;
    let leader = fixture.log(leader_id);
    wait_for_async("the learner to catch up", || leader.membership().is_some_and(|all| all.caught_up.contains(&4)))
        .await;
    // The followers get the first of those entries: the voter sets in the wire's encoding, and then the members.
    let uniform = &[1, 4, 1, 2, 3, 4, 4, 1, 2, 3, 4];
    let joint = &[2, 3, 1, 2, 3, 4, 1, 2, 3, 4, 4, 1, 2, 3, 4];
    *fixture.net.rewrite.lock().unwrap() = Some((uniform, joint));
    leader.change_members(MemberChange::Promote(4)).await.unwrap();
    let followers = || (1..=4).filter(|id| *id != leader_id).map(|id| fixture.log(id));
    wait_for_async("the joint configuration to commit", || followers().all(|log| log.is_in_joint_consensus())).await;
    *fixture.net.rewrite.lock().unwrap() = None;
    fixture.net.partitioned.lock().unwrap().insert(leader_id);
    let next = fixture.log(fixture.leader().await);
    wait_for_async("the new leader to learn the configuration", || {
        next.is_in_joint_consensus() || next.membership().is_some()
    })
    .await;
    assert!(next.is_in_joint_consensus() && next.membership().is_none(), "{:?}", next.membership());
    // A new leader changes the membership only after it has committed an entry.
    next.append(vec![bytes(1)]).await.unwrap();
    next.change_members(MemberChange::Finish).await.unwrap();
    wait_for_async("the final configuration", || {
        next.membership().is_some_and(|all| all.voters == BTreeSet::from([1, 2, 3, 4]))
    })
    .await;
    assert!(!next.is_in_joint_consensus());
}

#[tokio::test(flavor = "multi_thread")]
async fn partitioned_member_reports_no_quorum() {
    let mut fixture = Fixture::new(3).await;
    let isolated = 1 + fixture.leader().await % 3;
    wait_for_async("a quorum", || fixture.log(isolated).health().quorum).await;
    fixture.net.partitioned.lock().unwrap().insert(isolated);
    wait_for_async("the loss of the quorum", || !fixture.log(isolated).health().quorum).await;
    // After a restart, its stored vote does not make it assume a leader either.
    fixture.stop(isolated).await;
    let late = tokio::time::timeout(Duration::from_secs(2), fixture.try_start(isolated)).await;
    assert!(late.is_err(), "the log opened without a leader");
    fixture.net.partitioned.lock().unwrap().clear();
    fixture.start(isolated).await;
    wait_for_async("the quorum to return", || fixture.log(isolated).health().quorum).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_of_a_leader_without_a_majority_reports_no_quorum() {
    let fixture = Fixture::with_timing(4, Duration::from_millis(200), Duration::ZERO).await;
    let leader_id = fixture.leader().await;
    let follower = fixture.log(1 + leader_id % 4);
    fixture.net.partitioned.lock().unwrap().extend([1 + (leader_id + 1) % 4, 1 + (leader_id + 2) % 4]);
    wait_for_async("the leader to lose its quorum", || !fixture.log(leader_id).health().quorum).await;
    let refused = follower.append(vec![bytes(1)]).await;
    assert!(matches!(refused, Err(AppendError::NotDone(_))), "{refused:?}");
    assert!(!follower.health().quorum);
    fixture.net.partitioned.lock().unwrap().clear();
    // Any member's commit shows that the quorum is back.
    fixture.log(fixture.leader().await).append(vec![bytes(1)]).await.unwrap();
    wait_for_async("the quorum to return", || follower.health().quorum).await;
}

/// Simulates a lost write: the disk acknowledged a page in the middle of the log, but it still holds zeros.
#[tokio::test(flavor = "multi_thread")]
async fn member_with_lost_disk_writes_refuses_to_start() {
    let mut fixture = Fixture::new(3).await;
    let victim = 1 + fixture.leader().await % 3;
    for number in 1..=300 {
        fixture.log(fixture.leader().await).append(vec![Bytes::from(vec![7; 100]), bytes(number)]).await.unwrap();
    }
    let log = fixture.log(victim);
    with_timeout("the last record", async {
        while log.read(599, 1).await.unwrap().is_empty() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await;
    // Only after the stop is everything on disk, and the watermark may not be set earlier.
    fixture.stop(victim).await;
    log.store_watermark(blixard::engine::log::Watermark { seq: 600, ..Default::default() }).unwrap();
    drop(log);
    let dir = fixture.dirs[&victim].path().join("raft");
    let newest = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).min().unwrap();
    let mut bytes = std::fs::read(&newest).unwrap();
    let page = bytes.iter().rposition(|byte| *byte != 0).unwrap() / 2 / 4096 * 4096;
    bytes[page..page + 4096].fill(0);
    std::fs::write(&newest, bytes).unwrap();
    let refused = fixture.try_start(victim).await.unwrap_err();
    assert!(matches!(refused, LogError::Damaged { .. }) && refused.to_string().contains("600"), "{refused}");
}
