//! The log that all nodes share, with what a real one does and may do to those who use it.
//!
//! Not Raft itself: what it promises, and how it behaves while it keeps that. One order of operations; an operation is committed when
//! whoever leads hears a majority. Requests and answers are lost, late, or come twice. What a leader took and could not commit is dropped, or is
//! committed much later by another. A node lags, is cut off and has old beliefs, installs a snapshot, ends, or loses its store.

mod membership;

use crate::network::Network;
use crate::store::Store;
use crate::world::World;
use blixard::engine::log::{AppendError, Health, LogError, Publisher, Record, Role, Snapshot, Watermark};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::oneshot;

/// What is asked of whoever leads.
#[derive(Debug)]
pub enum LogRequest {
    Append(Vec<Bytes>),
    Newest,
}

pub type LeaderResponse = Result<u64, AppendError>;
/// Where an answer will be, and how long it is waited for, in milliseconds.
pub type PendingResponse = (oneshot::Receiver<LeaderResponse>, u64);

/// So many of a hundred appends come twice.
const DUPLICATE_PERCENT: u64 = 2;
/// So many of a hundred appends that a leader could not commit are committed later, by another one.
const LATE_COMMIT_PERCENT: u64 = 50;
/// The latest of them, in milliseconds.
const LATE_COMMIT_MAX_MS: u64 = 40_000;

struct Request {
    from: usize,
    body: Arc<LogRequest>,
    response: Option<oneshot::Sender<LeaderResponse>>,
}

#[derive(Debug, Clone, Copy)]
enum Event {
    /// A request arrives at the node.
    Arrive(u64, usize),
    /// The leader of this term may have heard a majority by now.
    Commit(u64, usize, u64),
    /// As [`Event::Commit`]; the leader has made sure that it leads, and this was the newest record before.
    Confirm(u64, usize, u64, u64),
    /// What was given up is committed by whoever leads.
    LateCommit(u64),
}

/// One node, as the log knows it.
#[derive(Default)]
pub struct Member {
    pub joined: bool,
    /// It is counted in majorities, and may lead.
    pub votes: bool,
    /// Its process runs.
    pub alive: bool,
    /// It runs, and is stopped: nothing gets an answer from it.
    pub frozen: bool,
    pub run: u64,
    pub store: Store,
    pub watermark: Option<Watermark>,
    publisher: Option<Publisher>,
    /// Nothing is applied before.
    pub lags_until: u64,
    next_delivery: u64,
    /// Records from this one on are announced, and can't be read before this time.
    unreadable: Option<(u64, u64)>,
    /// Who leads, as far as it knows.
    known_leader: Option<usize>,
    last_contact: u64,
    /// Its Raft core has ended; only a fresh store helps.
    pub dead: bool,
    /// Its host is gone for good.
    pub doomed: bool,
    /// Its store is gone, and it has no other one yet.
    store_lost: bool,
}

/// See the module.
pub struct Raft {
    /// What was appended, each time together.
    ops: Vec<Arc<LogRequest>>,
    /// The number of the newest committed record.
    newest: u64,
    /// Who has less than this needs a snapshot.
    retained_from: usize,
    retention: usize,
    leader: Option<usize>,
    term: u64,
    /// Since when the leader has heard no majority.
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

    /// The process of a node begins: what it will see of what is committed goes there.
    pub fn start_node(&mut self, node: usize, run: u64, publisher: Publisher) -> Option<Watermark> {
        let member = &mut self.members[node];
        (member.alive, member.frozen, member.run, member.known_leader) = (true, false, run, None);
        // What was committed shortly before is replayed: it comes again.
        let newest = member.store.records.len().saturating_sub(3);
        publisher.publish(member.store.records.iter().skip(newest).cloned().collect());
        member.publisher = Some(publisher);
        member.watermark
    }

    pub fn stop_node(&mut self, node: usize) {
        let member = &mut self.members[node];
        (member.alive, member.frozen, member.publisher, member.unreadable) = (false, false, None, None);
    }

    /// The node's store is gone.
    pub fn wipe_store(&mut self, node: usize) {
        let member = &mut self.members[node];
        (member.store, member.watermark, member.dead, member.store_lost) = (Store::default(), None, false, true);
    }

    /// A node whose store is not there gets a whole one from whoever leads. False: it can't be had now.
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

    /// Sends a question to whoever leads, as far as the node knows.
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

    /// The answer travels back, if it can.
    fn respond(&mut self, world: &World, id: u64, from: usize, response: LeaderResponse) {
        let Some(request) = self.requests.get_mut(&id) else { return };
        let arrives = self.network.transmit(from, request.from, &mut world.random()).is_some();
        if let Some(sender) = request.response.take_if(|_| arrives) {
            let _gone = sender.send(response);
        }
    }

    /// What is due happens: messages, elections, deliveries.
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
            // One that was deposed and has not heard of it: nobody confirms.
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

    /// Most write it before it is committed, each as what comes next there. Of what is on its way at the same time some are wrong about that.
    fn write_uncommitted(&self, world: &World, records: &[Bytes]) {
        for member in &self.members {
            let Some(publisher) = member.publisher.as_ref().filter(|_| world.random().percent(80)) else { continue };
            let numbered = (member.store.newest() + 1..).zip(records);
            publisher.precommit().send(numbered.map(|(seq, bytes)| Record { seq, bytes: bytes.clone() }).collect());
        }
    }

    /// A leader has taken it, and could not commit it.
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
        // The leader's own copy has it before it answers.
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
            // One that has died is missed sooner than one that is cut off steps down.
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

    /// From now on this one leads.
    fn make_leader(&mut self, world: &World, next: usize) {
        (self.leader, self.no_quorum_since) = (Some(next), None);
        self.term += 1;
        world.trace(format_args!("node {} leads in term {}", next + 1, self.term));
        self.deliver_all(world, next);
    }

    /// Another one leads, though nothing was wrong with the last.
    pub fn change_leader(&mut self, world: &World) {
        self.leader = None;
        self.elect_at = world.now() + world.random().between(0, 800);
    }

    /// Who leads, as far as this node hears.
    fn update_known_leader(&mut self, world: &World, node: usize) {
        if !self.is_up(node) {
            return;
        }
        let now = world.now();
        let reachable = self.leader.filter(|leader| self.is_up(*leader) && self.network.is_connected(*leader, node));
        let member = &mut self.members[node];
        match reachable {
            Some(leader) => (member.known_leader, member.last_contact) = (Some(leader), now),
            // Who led goes on believing it; the others find out that they hear nobody.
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

    /// It was away for too long: it gets the leader's snapshot, and is told up to where that is. Its Raft core may end over it.
    fn install_snapshot(&mut self, world: &World, node: usize, leader: usize, survives: bool) {
        let store = self.members[leader].store.clone();
        let member = &mut self.members[node];
        (member.store, member.dead) = (store, !survives);
        if let Some(publisher) = member.publisher.as_ref().filter(|_| survives) {
            publisher.announce(member.store.newest());
        }
        world.fault(format_args!(
            "node {} installs a snapshot, and {}",
            node + 1,
            if survives { "goes on" } else { "ends" }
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

    /// A node's own copy, while this is still its life.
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
