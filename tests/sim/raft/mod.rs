//! A model of the replicated log, with the guarantees and failure modes of the real one.
//!
//! This is not a Raft implementation. There is one order of operations, and an operation commits when the leader
//! reaches a majority. Requests and responses are lost, delayed or duplicated. An append that a leader accepted but
//! could not commit is dropped, or committed much later by another leader. A node can lag, be partitioned with a stale
//! view of the leader, install a snapshot, crash, or lose its store.

mod membership;

use crate::network::Network;
use crate::store::Store;
use crate::world::World;
use blixard::engine::log::{AppendError, Health, LogError, Publisher, Record, Role, Snapshot, Watermark};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::oneshot;

#[derive(Debug)]
pub enum LogRequest {
    Append(Vec<Bytes>),
    Newest,
}

pub type LeaderResponse = Result<u64, AppendError>;
/// The receiver of a response, and its timeout in milliseconds.
pub type PendingResponse = (oneshot::Receiver<LeaderResponse>, u64);

/// The share of appends that are duplicated.
const DUPLICATE_PERCENT: u64 = 2;
/// The share of a leader's uncommitted appends that a later leader commits.
const LATE_COMMIT_PERCENT: u64 = 50;
/// The longest delay of such a commit.
const LATE_COMMIT_MAX_MS: u64 = 40_000;

struct Request {
    from: usize,
    body: Arc<LogRequest>,
    response: Option<oneshot::Sender<LeaderResponse>>,
}

#[derive(Debug, Clone, Copy)]
enum Event {
    /// (request, node): the request arrives at the node.
    Arrive(u64, usize),
    /// (request, leader, term): the append commits if that leader still has a majority.
    Commit(u64, usize, u64),
    /// Like [`Event::Commit`], for a read. The last field is the newest record when the request arrived.
    Confirm(u64, usize, u64, u64),
    /// The current leader commits an abandoned append.
    LateCommit(u64),
}

/// The log's view of one node.
#[derive(Default)]
pub struct Member {
    pub joined: bool,
    /// The node counts towards majorities and can become leader.
    pub votes: bool,
    /// The daemon is running.
    pub alive: bool,
    /// The daemon is frozen and does not respond.
    pub frozen: bool,
    pub run: u64,
    pub store: Store,
    pub watermark: Option<Watermark>,
    publisher: Option<Publisher>,
    /// The node applies nothing before this time.
    pub lags_until: u64,
    next_delivery: u64,
    /// (seq, time): records from `seq` on are announced but cannot be read before `time`.
    unreadable: Option<(u64, u64)>,
    known_leader: Option<usize>,
    last_contact: u64,
    /// The Raft core has stopped. The node needs an empty store to recover.
    pub dead: bool,
    /// The host is permanently dead.
    pub doomed: bool,
    /// The store is lost and not yet replaced.
    store_lost: bool,
}

pub struct Raft {
    /// The committed appends, one batch each.
    ops: Vec<Arc<LogRequest>>,
    /// The sequence number of the newest committed record.
    newest: u64,
    /// A node that has applied fewer operations needs a snapshot.
    retained_from: usize,
    retention: usize,
    leader: Option<usize>,
    term: u64,
    /// When the leader lost its majority.
    no_quorum_since: Option<u64>,
    elect_at: u64,
    pub members: Vec<Member>,
    requests: BTreeMap<u64, Request>,
    last_id: u64,
    due: BTreeMap<(u64, u64), Event>,
    pub network: Network,
}

impl Raft {
    pub fn new(nodes: usize, retention: usize) -> Raft {
        let mut raft = Raft {
            ops: Vec::new(),
            newest: 0,
            retained_from: 0,
            retention,
            leader: None,
            term: 0,
            no_quorum_since: None,
            elect_at: 0,
            members: (0..nodes).map(|_| Member::default()).collect(),
            requests: BTreeMap::new(),
            last_id: 0,
            due: BTreeMap::new(),
            network: Network::default(),
        };
        raft.network.heal();
        raft
    }

    pub fn leader(&self) -> Option<usize> {
        self.leader
    }

    /// Registers a starting daemon and the publisher that receives its committed records.
    pub fn start_node(&mut self, node: usize, run: u64, publisher: Publisher) -> Option<Watermark> {
        let member = &mut self.members[node];
        (member.alive, member.frozen, member.run, member.known_leader) = (true, false, run, None);
        // Replay the last few records, so that the node sees duplicates.
        let newest = member.store.records.len().saturating_sub(3);
        publisher.publish(member.store.records.iter().skip(newest).cloned().collect());
        member.publisher = Some(publisher);
        member.watermark
    }

    pub fn stop_node(&mut self, node: usize) {
        let member = &mut self.members[node];
        (member.alive, member.frozen, member.publisher, member.unreadable) = (false, false, None, None);
    }

    /// Destroys the node's store.
    pub fn wipe_store(&mut self, node: usize) {
        let member = &mut self.members[node];
        (member.store, member.watermark, member.dead, member.store_lost) = (Store::default(), None, false, true);
    }

    /// Replaces a lost store with a copy of the leader's. Returns false if no leader is reachable.
    pub fn ensure_store(&mut self, node: usize) -> bool {
        if !self.members[node].store_lost {
            return true;
        }
        let Some(leader) = self.leader.filter(|leader| self.network.is_connected(*leader, node)) else { return false };
        let store = self.members[leader].store.clone();
        (self.members[node].store, self.members[node].store_lost) = (store, false);
        true
    }

    fn is_up(&self, node: usize) -> bool {
        let member = &self.members[node];
        member.joined && member.alive && !member.frozen && !member.dead
    }

    fn has_majority(&self, node: usize) -> bool {
        let is_reachable_voter =
            |other: &usize| self.members[*other].votes && self.is_up(*other) && self.network.is_connected(node, *other);
        self.is_up(node) && 2 * (0..self.members.len()).filter(is_reachable_voter).count() > self.voters()
    }

    fn schedule(&mut self, at: u64, event: Event) {
        self.last_id += 1;
        self.due.insert((at, self.last_id), event);
    }

    /// Sends a request to the leader that the node knows.
    pub fn send(
        &mut self,
        world: &World,
        node: usize,
        run: u64,
        body: &Arc<LogRequest>,
    ) -> Result<PendingResponse, AppendError> {
        let (now, mut random) = (world.now(), world.random());
        let member = &self.members[node];
        if member.run != run || member.dead {
            return Err(AppendError::Fatal("its core has ended".to_owned()));
        }
        let Some(leader) = member.known_leader else {
            return Err(AppendError::NotDone("no quorum: there is no leader".to_owned()));
        };
        let (sender, receiver) = oneshot::channel();
        self.last_id += 1;
        let id = self.last_id;
        self.requests.insert(id, Request { from: node, body: body.clone(), response: Some(sender) });
        let duplicate = matches!(**body, LogRequest::Append(_)) && random.percent(DUPLICATE_PERCENT);
        for _ in 0..1 + u64::from(duplicate) {
            if let Some(delay) = self.network.transmit(node, leader, &mut random) {
                self.schedule(now + delay, Event::Arrive(id, leader));
            }
        }
        Ok((receiver, random.between(1_000, 5_000)))
    }

    /// Sends the response, which the network may lose.
    fn respond(&mut self, world: &World, id: u64, from: usize, response: LeaderResponse) {
        let Some(request) = self.requests.get_mut(&id) else { return };
        let arrives = self.network.transmit(from, request.from, &mut world.random()).is_some();
        if let Some(sender) = request.response.take_if(|_| arrives) {
            let _gone = sender.send(response);
        }
    }

    /// Processes the messages, elections and deliveries that are due.
    pub fn step(&mut self, world: &World) {
        let now = world.now();
        while let Some(entry) = self.due.first_entry().filter(|entry| entry.key().0 <= now) {
            let event = entry.remove();
            self.handle(world, event);
        }
        self.elect(world);
        for node in 0..self.members.len() {
            self.update_known_leader(world, node);
            self.deliver(world, node);
        }
        let needed = self.ops.len().saturating_sub(self.retention);
        self.retained_from = self.retained_from.max(needed);
    }

    fn handle(&mut self, world: &World, event: Event) {
        let now = world.now();
        match event {
            Event::Arrive(id, at) => self.arrive(world, id, at),
            Event::Commit(id, leader, term) => {
                if self.leader == Some(leader) && self.term == term && self.has_majority(leader) {
                    self.commit(world, id);
                    self.respond(world, id, leader, Ok(0));
                } else {
                    self.abandon(world, id);
                }
            }
            Event::Confirm(id, leader, term, newest) => {
                if self.leader == Some(leader) && self.term == term && self.has_majority(leader) {
                    self.respond(world, id, leader, Ok(newest));
                }
            }
            Event::LateCommit(id) => match self.leader {
                Some(leader) if self.has_majority(leader) => {
                    world.trace(format_args!("late commit of request {id}"));
                    self.commit(world, id);
                }
                _ => self.schedule(now + 1_000, Event::LateCommit(id)),
            },
        }
    }

    fn arrive(&mut self, world: &World, id: u64, at: usize) {
        let now = world.now();
        let Some(request) = self.requests.get(&id) else { return };
        let (body, member) = (request.body.clone(), &self.members[at]);
        if member.alive && member.frozen {
            return self.schedule(now + 50, Event::Arrive(id, at));
        }
        if !self.is_up(at) || (self.leader != Some(at) && member.known_leader != Some(at)) {
            let responds = self.is_up(at) || world.random().percent(50);
            if responds {
                self.respond(world, id, at, Err(AppendError::NotDone("this node does not lead".to_owned())));
            }
            return;
        }
        let later = now + world.random().between(1, 12);
        let leads = self.leader == Some(at);
        match &*body {
            // Only the real leader confirms a read. A deposed leader that is unaware of it never responds.
            LogRequest::Newest if leads => {
                let newest = self.newest;
                self.schedule(later, Event::Confirm(id, at, self.term, newest));
            }
            LogRequest::Newest => {}
            LogRequest::Append(records) => {
                self.write_uncommitted(world, records);
                if leads {
                    self.schedule(later, Event::Commit(id, at, self.term));
                } else {
                    self.abandon(world, id);
                }
            }
        }
    }

    /// Most nodes write the records before the commit, numbered as the next in their own log. With concurrent appends
    /// some of these numbers are wrong.
    fn write_uncommitted(&self, world: &World, records: &[Bytes]) {
        for member in &self.members {
            let Some(publisher) = member.publisher.as_ref().filter(|_| world.random().percent(80)) else { continue };
            let numbered = (member.store.newest() + 1..).zip(records);
            publisher.precommit().send(numbered.map(|(seq, bytes)| Record { seq, bytes: bytes.clone() }).collect());
        }
    }

    /// Handles an append that a leader accepted but could not commit.
    fn abandon(&mut self, world: &World, id: u64) {
        let mut random = world.random();
        let later = random.percent(LATE_COMMIT_PERCENT).then(|| random.between(200, LATE_COMMIT_MAX_MS));
        drop(random);
        match later {
            Some(later) => self.schedule(world.now() + later, Event::LateCommit(id)),
            None => drop(self.requests.remove(&id)),
        }
    }

    fn commit(&mut self, world: &World, id: u64) {
        let Some(request) = self.requests.get(&id) else { return };
        let body = request.body.clone();
        let LogRequest::Append(records) = &*body else { return };
        self.newest += records.len() as u64;
        world.reference().on_commit(world, records);
        self.ops.push(body);
        // The leader applies the append before it responds.
        if let Some(leader) = self.leader {
            self.deliver_all(world, leader);
        }
    }

    fn elect(&mut self, world: &World) {
        let now = world.now();
        if let Some(leader) = self.leader {
            if self.has_majority(leader) {
                self.no_quorum_since = None;
                return;
            }
            let since = *self.no_quorum_since.get_or_insert(now);
            // Replace the leader only after a delay. A dead leader is detected sooner than a partitioned one steps
            // down.
            if now < since + 300 {
                return;
            }
            (self.leader, self.no_quorum_since) = (None, None);
            self.elect_at = now + world.random().between(100, 1_500);
        }
        if now < self.elect_at {
            return;
        }
        let eligible = |node: &usize| self.members[*node].votes && self.has_majority(*node);
        let mut eligible: Vec<usize> = (0..self.members.len()).filter(eligible).collect();
        world.random().shuffle(&mut eligible);
        let Some(next) = eligible.first().copied() else { return };
        self.make_leader(world, next);
    }

    fn make_leader(&mut self, world: &World, next: usize) {
        (self.leader, self.no_quorum_since) = (Some(next), None);
        self.term += 1;
        world.trace(format_args!("node {} leads in term {}", next + 1, self.term));
        self.deliver_all(world, next);
    }

    /// Forces an election although the leader is healthy.
    pub fn change_leader(&mut self, world: &World) {
        self.leader = None;
        self.elect_at = world.now() + world.random().between(0, 800);
    }

    /// Updates the node's view of the leader.
    fn update_known_leader(&mut self, world: &World, node: usize) {
        if !self.is_up(node) {
            return;
        }
        let now = world.now();
        let reachable = self.leader.filter(|leader| self.is_up(*leader) && self.network.is_connected(*leader, node));
        let member = &mut self.members[node];
        match reachable {
            Some(leader) => (member.known_leader, member.last_contact) = (Some(leader), now),
            // A partitioned leader still considers itself leader. Followers time out.
            None if member.known_leader != Some(node) && now > member.last_contact + 1_000 => {
                member.known_leader = None
            }
            None => {}
        }
    }

    fn deliver(&mut self, world: &World, node: usize) {
        let now = world.now();
        let Some(leader) = self.leader else { return };
        let member = &self.members[node];
        let waits = now < member.lags_until.max(member.next_delivery);
        if node == leader || waits || !self.is_up(node) || !self.network.is_connected(leader, node) {
            return;
        }
        if member.store.applied >= self.ops.len() {
            return;
        }
        let mut random = world.random();
        let (max, pause) = (random.between(1, 64) as usize, random.below(self.network.delay_max_ms + 1));
        let survives = random.percent(60);
        drop(random);
        if member.store.applied < self.retained_from {
            let survives = survives || !self.can_spare(node);
            return self.install_snapshot(world, node, leader, survives);
        }
        self.members[node].next_delivery = now + pause;
        self.deliver_some(world, node, max);
    }

    /// Installs the leader's snapshot on a node that is too far behind, and announces its position. The install may
    /// stop the node's Raft core.
    fn install_snapshot(&mut self, world: &World, node: usize, leader: usize, survives: bool) {
        let store = self.members[leader].store.clone();
        let member = &mut self.members[node];
        (member.store, member.dead) = (store, !survives);
        if let Some(publisher) = member.publisher.as_ref().filter(|_| survives) {
            publisher.announce(member.store.newest());
        }
        world.fault(format_args!(
            "node {} installs a snapshot and {}",
            node + 1,
            if survives { "continues" } else { "exits" }
        ));
    }

    fn deliver_all(&mut self, world: &World, node: usize) {
        self.deliver_some(world, node, usize::MAX);
    }

    fn deliver_some(&mut self, world: &World, node: usize, max: usize) {
        let member = &mut self.members[node];
        let ops: Vec<Arc<LogRequest>> = self.ops.iter().skip(member.store.applied).take(max).cloned().collect();
        for op in ops {
            let LogRequest::Append(records) = &*op else { continue };
            let records = member.store.apply(records);
            let Some(first) = records.first() else { continue };
            if world.random().percent(10) {
                member.unreadable = Some((first.seq, world.now() + world.random().below(40)));
            }
            if let Some(publisher) = &member.publisher {
                publisher.publish(records);
            }
        }
    }

    pub fn read(&self, node: usize, now: u64, after: u64, max: usize) -> Result<Vec<Record>, LogError> {
        let Member { store, unreadable, .. } = &self.members[node];
        if after < store.cut {
            return Err(LogError::Failed(format!("records up to {} have been cut", store.cut)));
        }
        let readable = |record: &&Record| unreadable.is_none_or(|(from, until)| record.seq < from || now >= until);
        let skip = usize::try_from(after - store.cut).unwrap_or(usize::MAX);
        Ok(store.records.iter().skip(skip).take(max).take_while(readable).cloned().collect())
    }

    /// The node's store, if `run` is still its current run.
    fn store_of(&mut self, node: usize, run: u64) -> Result<&mut Store, AppendError> {
        let member = &mut self.members[node];
        let is_current = member.run == run && member.alive && !member.dead;
        is_current.then_some(&mut member.store).ok_or_else(|| AppendError::Fatal("its core has ended".to_owned()))
    }

    pub fn save(&mut self, node: usize, run: u64, snapshot: Snapshot) -> Result<(), AppendError> {
        self.store_of(node, run).map(|store| store.save(snapshot))
    }

    pub fn cut(&mut self, node: usize, run: u64, upto: u64) -> Result<(), AppendError> {
        self.store_of(node, run).map(|store| store.cut(upto))
    }

    pub fn snapshot(&self, node: usize) -> Option<Snapshot> {
        self.members[node].store.snapshots.last().cloned()
    }

    pub fn set_watermark(&mut self, node: usize, run: u64, mark: Watermark) {
        let member = &mut self.members[node];
        if member.run == run && member.alive {
            member.watermark = Some(mark);
        }
    }

    pub fn health(&self, node: usize) -> Health {
        let member = &self.members[node];
        let role = match member.known_leader {
            Some(leader) if leader == node => Role::Leader,
            Some(_) => Role::Follower,
            None => Role::Candidate,
        };
        let quorum = if role == Role::Leader { self.has_majority(node) } else { member.known_leader.is_some() };
        Health {
            role,
            term: self.term,
            leader: member.known_leader.map(|leader| leader as u64 + 1),
            quorum,
            voters: self.voters(),
            lag: 0,
            fatal_error: member.dead.then(|| "its core has ended".to_owned()),
        }
    }
}
