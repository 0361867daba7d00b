//! The log of several members in one process: the messages go from one to the other by hand, and can be held up.

use async_trait::async_trait;
use blixard::engine::log::forward::{Answered, Forward, Forwarded, Whose};
use blixard::engine::log::{
    AppendError, Committed, Ear, Log, LogError, Member, MemberChange, OpenOptions, RaftLog, Record, Role, Snapshot,
};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// How long anything may take that takes some elections.
const PATIENCE: Duration = Duration::from_secs(30);

/// What is between them.
#[derive(Default)]
struct Net {
    ears: Mutex<BTreeMap<u64, Ear>>,
    logs: Mutex<BTreeMap<u64, Arc<RaftLog>>>,
    /// Nothing comes from these, or to them.
    cut: Mutex<BTreeSet<u64>>,
    /// How long a message takes.
    delay: Duration,
    /// No message passes while somebody has it for himself.
    gate: tokio::sync::RwLock<()>,
}

impl Net {
    fn is_cut(&self, one: u64, other: u64) -> bool {
        let cut = self.cut.lock().unwrap();
        cut.contains(&one) || cut.contains(&other)
    }
}

/// The ways of one of them.
struct Ways(Arc<Net>, u64);

#[async_trait]
impl Forward for Ways {
    async fn forward(&self, leader: u64, question: &Forwarded, _whose: Whose) -> Result<Answered, AppendError> {
        let log = self.0.logs.lock().unwrap().get(&leader).cloned();
        match log.filter(|_| !self.0.is_cut(self.1, leader)) {
            Some(log) => Ok(log.take(question.clone()).await),
            None => Err(AppendError::NotDone("it is not there".to_owned())),
        }
    }

    async fn tell(&self, member: u64, message: Vec<u8>, within: Duration) -> Result<Vec<u8>, String> {
        tokio::time::sleep(self.0.delay).await;
        drop(self.0.gate.read().await);
        let ear = self.0.ears.lock().unwrap().get(&member).cloned();
        let Some(ear) = ear.filter(|_| !self.0.is_cut(self.1, member)) else {
            tokio::time::sleep(within).await;
            return Err("it is silent".to_owned());
        };
        ear.hear(&message).await.ok_or_else(|| "it does not listen".to_owned())
    }
}

struct Bed {
    heartbeat: Duration,
    net: Arc<Net>,
    folders: BTreeMap<u64, TempDir>,
    committed: BTreeMap<u64, Committed>,
}

impl Bed {
    /// The first one founds the cluster, the others come in; all of them vote.
    async fn of(voters: u64) -> Bed {
        // Slow enough that a busy host is no reason for an election.
        Bed::with(voters, Duration::from_millis(500), Duration::ZERO).await
    }

    async fn with(voters: u64, heartbeat: Duration, delay: Duration) -> Bed {
        let net = Arc::new(Net { delay, ..Net::default() });
        let mut bed = Bed { heartbeat, net, folders: BTreeMap::new(), committed: BTreeMap::new() };
        for raft in 1..=voters {
            bed.start(raft).await;
            if raft > 1 {
                bed.promote(raft).await;
            }
        }
        bed
    }

    async fn start(&mut self, raft: u64) {
        self.try_start(raft).await.unwrap();
    }

    async fn try_start(&mut self, raft: u64) -> Result<(), LogError> {
        let folder = self.folders.entry(raft).or_insert_with(|| tempfile::tempdir().unwrap());
        std::fs::write(folder.path().join("secret"), "ab".repeat(32)).unwrap();
        let ear = Ear::default();
        self.net.ears.lock().unwrap().insert(raft, ear.clone());
        let ways: Arc<dyn Forward> = Arc::new(Ways(self.net.clone(), raft));
        let others = (1..raft).collect();
        let member = Member { raft, others, forward: Some(ways), ear };
        let is_first = raft == 1 && self.committed.is_empty();
        let options =
            OpenOptions { alone: is_first, raft_log_keep: 10, heartbeat: self.heartbeat, ..OpenOptions::default() };
        let (log, committed) = RaftLog::open(folder.path(), &member, options).await?;
        self.net.logs.lock().unwrap().insert(raft, Arc::new(log));
        self.committed.insert(raft, committed);
        Ok(())
    }

    async fn stop(&mut self, raft: u64) {
        let log = self.net.logs.lock().unwrap().remove(&raft).unwrap();
        self.net.ears.lock().unwrap().remove(&raft);
        log.close().await;
    }

    fn log(&self, raft: u64) -> Arc<RaftLog> {
        self.net.logs.lock().unwrap()[&raft].clone()
    }

    /// The one that leads, as those that are not cut off know it.
    async fn leader(&self) -> u64 {
        let mut leads = 0;
        until("a leader", || {
            let cut = self.net.cut.lock().unwrap().clone();
            let logs = self.net.logs.lock().unwrap();
            let led = logs.iter().find(|(id, log)| {
                let health = log.health();
                !cut.contains(id) && health.role == Role::Leader && health.quorum
            });
            leads = led.map_or(0, |(id, _)| *id);
            leads != 0
        })
        .await;
        leads
    }

    async fn promote(&self, raft: u64) {
        let leader = self.log(self.leader().await);
        until("a learner that has nearly all", || leader.voters().is_some_and(|all| all.near.contains(&raft))).await;
        leader.change_members(MemberChange::Promote(raft)).await.unwrap();
    }
}

async fn until(what: &str, mut so: impl FnMut() -> bool) {
    let begun = Instant::now();
    while !so() {
        assert!(begun.elapsed() < PATIENCE, "{what} did not come about");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

fn bytes(number: u64) -> Bytes {
    Bytes::from(format!("record {number}"))
}

fn records(numbers: std::ops::RangeInclusive<u64>) -> Vec<Record> {
    numbers.map(|seq| Record { seq, bytes: bytes(seq) }).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_appended_anywhere_is_everywhere_also_when_another_one_leads() {
    let mut bed = Bed::of(3).await;
    for number in 1..=30 {
        if number % 10 == 0 {
            let leads = bed.leader().await;
            bed.log(leads).hand_over().await;
            assert_ne!(bed.leader().await, leads);
        }
        bed.log(1 + number % 3).append(vec![bytes(number)]).await.unwrap();
    }
    for raft in 1..=3 {
        assert_eq!(bed.log(raft).newest().await.unwrap(), 30);
        let mut came = Vec::new();
        while came.len() < 30 {
            let committed = bed.committed.get_mut(&raft).unwrap();
            assert!(tokio::time::timeout(PATIENCE, committed.receive(&mut came, 30)).await.unwrap());
        }
        assert_eq!(came, records(1..=30));
        assert_eq!(bed.log(raft).read(0, 99).await.unwrap(), records(1..=30));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn who_lacks_what_is_cut_gets_a_snapshot_and_is_told_of_it() {
    let mut bed = Bed::of(3).await;
    let away = 1 + bed.leader().await % 3;
    bed.stop(away).await;
    for number in 1..=100 {
        bed.log(bed.leader().await).append(vec![bytes(number)]).await.unwrap();
    }
    let there: Vec<u64> = (1..=3).filter(|raft| *raft != away).collect();
    for raft in &there {
        let log = bed.log(*raft);
        until("that it has all", || log.health().lag == 0).await;
        assert_eq!(log.newest().await.unwrap(), 100);
        let state = Snapshot { seq: 90, bytes: Bytes::from_static(b"the state") };
        log.save_snapshot(state).await.unwrap();
        let begun = Instant::now();
        while log.read(0, 1).await.is_ok() {
            log.cut(90).await.unwrap();
            assert!(begun.elapsed() < PATIENCE, "nothing was cut");
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }
    bed.start(away).await;
    let committed = bed.committed.get_mut(&away).unwrap();
    let mut came = Vec::new();
    let told = async {
        while committed.newest_when_empty().is_none_or(|newest| newest < 100) {
            committed.receive(&mut came, 100).await;
        }
    };
    tokio::time::timeout(PATIENCE, told).await.expect("it is not told of what it lacks");
    let log = bed.log(away);
    assert!(log.read(0, 1).await.is_err());
    assert_eq!(log.snapshot().await.unwrap().unwrap().bytes, &b"the state"[..]);
    assert_eq!(log.read(90, 99).await.unwrap(), records(91..=100));
}

#[tokio::test(flavor = "multi_thread")]
async fn members_that_are_far_apart_have_one_leader_who_knows_that_it_leads() {
    let bed = Bed::with(3, Duration::from_millis(500), Duration::from_millis(250)).await;
    let leads = bed.leader().await;
    let term = bed.log(leads).health().term;
    for number in 1..=10 {
        bed.log(1 + number % 3).append(vec![bytes(number)]).await.unwrap();
        assert_eq!(bed.log(1 + (number + 1) % 3).newest().await.unwrap(), number);
    }
    assert_eq!((bed.leader().await, bed.log(leads).health().term), (leads, term));
}

/// A change of the members is two entries, and the second is written by whoever has asked for the change.
#[tokio::test(flavor = "multi_thread")]
async fn a_change_of_the_members_whose_leader_ends_half_way_is_finished_by_the_next() {
    let mut bed = Bed::of(3).await;
    bed.start(4).await;
    let leads = bed.leader().await;
    let leader = bed.log(leads);
    until("a learner that has nearly all", || leader.voters().is_some_and(|all| all.near.contains(&4))).await;
    let held = bed.net.gate.write().await;
    // Whoever has asked is gone before he could write the second.
    tokio::select! {
        changed = leader.change_members(MemberChange::Promote(4)) => panic!("with nobody's word: {changed:?}"),
        () = until("the first half", || leader.voters().is_none()) => {}
    }
    drop(held);
    until("that it is committed", || leader.is_halfway()).await;
    bed.net.cut.lock().unwrap().insert(leads);
    let next = bed.log(bed.leader().await);
    until("that it knows", || next.is_halfway() || next.voters().is_some()).await;
    assert!(next.is_halfway() && next.voters().is_none(), "{:?}", next.voters());
    next.change_members(MemberChange::Finish).await.unwrap();
    until("that it is done", || next.voters().is_some_and(|all| all.voters == BTreeSet::from([1, 2, 3, 4]))).await;
    assert!(!next.is_halfway());
}

#[tokio::test(flavor = "multi_thread")]
async fn who_hears_no_leader_does_not_say_that_there_is_a_majority() {
    let mut bed = Bed::of(3).await;
    let deaf = 1 + bed.leader().await % 3;
    until("that all are well", || bed.log(deaf).health().quorum).await;
    bed.net.cut.lock().unwrap().insert(deaf);
    until("that it notices", || !bed.log(deaf).health().quorum).await;
    // Nor does it think so when it begins anew, with the vote that it gave.
    bed.stop(deaf).await;
    let late = tokio::time::timeout(Duration::from_secs(2), bed.try_start(deaf)).await;
    assert!(late.is_err(), "it has begun without a leader");
    bed.net.cut.lock().unwrap().clear();
    bed.start(deaf).await;
    until("that it is well again", || bed.log(deaf).health().quorum).await;
}

/// The kernel has said that it was on the disk, and it was not: in the middle of the log there are the zeros that were there before.
#[tokio::test(flavor = "multi_thread")]
async fn whose_disk_has_lost_what_it_had_said_votes_for_nobody() {
    let mut bed = Bed::of(3).await;
    let loser = 1 + bed.leader().await % 3;
    for number in 1..=300 {
        bed.log(bed.leader().await).append(vec![Bytes::from(vec![7; 100]), bytes(number)]).await.unwrap();
    }
    let log = bed.log(loser);
    let late = tokio::time::Instant::now() + PATIENCE;
    while log.read(599, 1).await.unwrap().is_empty() {
        assert!(tokio::time::Instant::now() < late, "the last record does not come");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    // Only then all is on its disk, and no mark is set before that.
    bed.stop(loser).await;
    log.mark(blixard::engine::log::Watermark { seq: 600, ..Default::default() }).unwrap();
    drop(log);
    let folder = bed.folders[&loser].path().join("raft");
    let newest = std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()).min().unwrap();
    let mut bytes = std::fs::read(&newest).unwrap();
    let page = bytes.iter().rposition(|byte| *byte != 0).unwrap() / 2 / 4096 * 4096;
    bytes[page..page + 4096].fill(0);
    std::fs::write(&newest, bytes).unwrap();
    let refused = bed.try_start(loser).await.unwrap_err();
    assert!(matches!(refused, LogError::Damaged { .. }) && refused.to_string().contains("600"), "{refused}");
}
