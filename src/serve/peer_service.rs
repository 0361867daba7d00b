//! What a node is to other nodes: the port where they come in, the ways by which it reaches them, and the answers to what they ask.

use super::ServeError;
use super::address_change::Moved;
use super::forward_policy::acceptable;
use super::node::start_once;
use crate::cluster::bootstrap;
use crate::cluster::ca;
use crate::cluster::member_file::Member;
use crate::engine::Engine;
use crate::engine::agent::Supervisor;
use crate::engine::log::forward::{Answered, FORWARDED_BYTES_MAX, Forward, Forwarded, Whose};
use crate::engine::log::raft::MESSAGE_BYTES_MAX;
use crate::engine::log::{AppendError, Ear, RaftLog};
use crate::engine::state::node::membership::unknown_token;
use crate::engine::state::{By, Command, Node, NodeId, NodeRole, RaftId, Reply, STATE_FORMAT_MIN, Schedule, State};
use crate::fs::ninep::Door;
use crate::ninep::identity::Identity;
use crate::ninep::tls::cert_info::{Holder, Purpose};
use crate::ninep::tls::revoked_nodes::Removed;
use crate::ninep::tls::{PeerAcceptor, ServerStream};
use crate::peers::leader_client::{Line, Lines, NoAnswer};
use crate::peers::listener;
use crate::peers::listener::Served;
use crate::peers::raft_transport::Wires;
use crate::peers::rpc::{Answer, Question, Welcome};
use crate::peers::{Peer, Service, host_and_port};
use crate::text::dial::ANY_HOST;
use crate::text::{Code, Dial, Refusal};
use futures::future::BoxFuture;
use sha2::{Digest, Sha256};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::timeout;

/// How long it may take until this node has noted who has joined: its own entry, and a file.
const KNOWN_WITHIN: Duration = Duration::from_secs(5);
/// How long a machine that joins waits for the name of a node that leaves: Raft has to do without that one first.
const LEFT_WITHIN: Duration = Duration::from_secs(10);

/// What is there once the log is open.
struct Opened {
    engine: Engine,
    /// None: this machine is a worker, which is no part of Raft.
    store: Option<Arc<RaftLog>>,
}

/// What comes in is served by this; before the log is open, only the members of Raft speak to each other.
#[derive(Clone)]
struct Hall(Arc<Inner>);

struct Inner {
    data: PathBuf,
    ear: Ear,
    /// The others, as the member file has them.
    peers: watch::Sender<Vec<Peer>>,
    moved: Arc<Moved>,
    removed: Removed,
    /// The entry that last changed which nodes there are.
    nodes: watch::Sender<u64>,
    opened: OnceLock<Opened>,
    door: OnceLock<Door>,
}

/// This node among the others.
pub(super) struct Between {
    hall: Hall,
    pub(super) identity: Arc<Identity>,
    /// The others, and where they are.
    pub(super) peers: watch::Sender<Vec<Peer>>,
    /// The port where they come in; 0: none.
    pub(super) port: u16,
}

impl Between {
    /// Opens the port, if the node has an address.
    pub(super) async fn start(
        member: &Member,
        data: &Path,
        listen: &[Dial],
        supervisor: &Supervisor,
    ) -> Result<Between, ServeError> {
        let identity = Arc::new(identity(data, member)?);
        check_identity(&identity, member)?;
        let peers = watch::Sender::new(member.peers.clone());
        let hall = Hall(Arc::new(Inner {
            data: data.to_owned(),
            ear: Ear::default(),
            peers: peers.clone(),
            moved: Arc::default(),
            removed: identity.removed().clone(),
            nodes: watch::Sender::new(0),
            opened: OnceLock::new(),
            door: OnceLock::new(),
        }));
        let mut between = Between { hall, identity, peers, port: 0 };
        if !member.address.is_empty() {
            between.port = between.open_port(member, listen, supervisor).await?;
        }
        Ok(between)
    }

    async fn open_port(&self, member: &Member, listen: &[Dial], supervisor: &Supervisor) -> Result<u16, ServeError> {
        let (listener, port) = bind(&member.address, listen).await?;
        let protocols: Vec<&[u8]> = Service::ALL.iter().map(|service| service.protocol()).collect();
        let hall = self.hall.clone();
        let admit = move |holder: &Holder| hall.admit(holder);
        let acceptor = PeerAcceptor::new(&self.identity, Arc::new(admit), &protocols).map_err(ServeError::Identity)?;
        let served: Arc<dyn Served> = Arc::new(self.hall.clone());
        start_once(supervisor, "peers", move |stop| listener::serve(listener, acceptor, served, stop))?;
        Ok(port)
    }

    /// The way to the other members.
    pub(super) fn way(&self) -> Arc<dyn Forward> {
        Arc::new(Way { lines: self.lines(), wires: Wires::new(self.identity.clone(), self.peers.subscribe()) })
    }

    /// What hears them.
    pub(super) fn ear(&self) -> Ear {
        self.hall.0.ear.clone()
    }

    /// Lines for questions to members.
    pub(super) fn lines(&self) -> Lines {
        Lines::new(self.identity.clone(), self.peers.subscribe())
    }

    /// The log is open: from now on questions are answered.
    pub(super) fn opened(&self, engine: &Engine, store: Option<&Arc<RaftLog>>) {
        let _first = self.hall.0.opened.set(Opened { engine: engine.clone(), store: store.cloned() });
    }

    /// To be told of the entry that last changed which nodes there are: what those have open who are none any more ends.
    pub(super) fn nodes(&self) -> watch::Sender<u64> {
        self.hall.0.nodes.clone()
    }

    /// Where members have said that they are.
    pub(super) fn moved(&self) -> Arc<Moved> {
        self.hall.0.moved.clone()
    }

    /// The tree is there: from now on 9P is served at the port as well.
    pub(super) fn open_door(&self, door: Door) {
        let _first = self.hall.0.door.set(door);
    }
}

impl Hall {
    /// Each speaks for itself alone.
    async fn moved(&self, opened: &Opened, raft: u64, address: &str, who: &Holder) -> Result<Answer, Refusal> {
        host_and_port(address)?;
        let node = asker(opened, who, |node| node.raft.0 == raft).await?;
        let Some(node) = node else { return Ok(Answer::Removed) };
        self.0.moved.note(raft, &node.address, address);
        self.0.peers.send_if_modified(|peers| {
            let peer = peers.iter_mut().find(|peer| peer.raft == raft && peer.address != address);
            peer.map(|peer| address.clone_into(&mut peer.address)).is_some()
        });
        Ok(Answer::Noted { peers: self.0.moved.but(raft, members_of(&opened.engine.state())) })
    }

    /// Users are asked about at the tree, and nodes when it is known what they want.
    fn admit(&self, holder: &Holder) -> Result<(), String> {
        match (holder.purpose, self.0.door.get()) {
            (Purpose::User, Some(door)) => door.admit(holder),
            (Purpose::User, None) => Err("the node is starting and has no tree yet; try again".to_owned()),
            _ => Ok(()),
        }
    }

    /// One that has just joined, of which this node has not heard yet, may be the very one from which it is to hear of it.
    fn is_gone(&self, node: &Holder) -> bool {
        let Some(number) = node.node else { return true };
        match self.0.opened.get() {
            Some(opened) => opened.engine.state().node_is_gone(NodeId(number)),
            None => self.0.removed.has(node),
        }
    }

    async fn join(&self, opened: &Opened, question: Question) -> Result<Answer, Refusal> {
        let Question::Join { secret, name, address, entry_format, state_format, release, request } = question else {
            return Err(Refusal::invalid("invalid question"));
        };
        self.has_authority()?;
        // Whether the node reads the newest snapshots follows from its entry format, which `NodeJoin` checks.
        let cluster_format = opened.engine.state().format();
        if !(STATE_FORMAT_MIN..=cluster_format).contains(&state_format) {
            return Err(Refusal::invalid(format!(
                "invalid version: this cluster's snapshots have format {cluster_format}, and blixard {release} knows format {state_format}: \
                 use the version that the others have, {}",
                env!("CARGO_PKG_VERSION")
            )));
        }
        let secret_sha256 = Sha256::digest(secret).into();
        // Whoever reaches the port can ask, so that nothing is signed or written into the log for who holds no token.
        if !opened.engine.state().knows_token(&secret_sha256) {
            opened.engine.sync().await?;
            if !opened.engine.state().knows_token(&secret_sha256) {
                return Err(unknown_token());
            }
        }
        let hosts = bootstrap::hosts_of(&address).map_err(|error| Refusal::invalid(error.to_string()))?;
        // Before anything is decided: a request that can't be granted lets nobody in.
        let request = ca::Request::read(&self.0.data, &hosts, &request);
        let request = request.map_err(|error| Refusal::invalid(format!("invalid request: {error}")))?;
        let command = Command::NodeJoin { secret_sha256, name: name.clone(), address, entry_format, release };
        let replies = match opened.engine.submit(By::Agent, vec![command.clone()]).await {
            Err(refusal) if refusal.code == Code::Exists && is_leaving(opened, &name) => {
                self.has_left(opened, &name).await?;
                opened.engine.submit(By::Agent, vec![command]).await?
            }
            replies => replies?,
        };
        let node = replies.iter().find_map(|reply| match reply {
            Reply::Created(number) => Some(*number),
            _ => None,
        });
        let state = opened.engine.state();
        let gone = || Refusal::fault("the node that has just joined is gone already");
        let node = node.and_then(|id| state.node(NodeId(id))).ok_or_else(gone)?;
        if node.role != NodeRole::Worker {
            self.knows(node.raft.0).await?;
        }
        let certificates = granted(&request, node)?;
        let authority_key = self.authority_key(node)?;
        let secret = (node.role != NodeRole::Worker).then(|| members_secret(opened)).transpose()?;
        Ok(Answer::Welcome(Box::new(Welcome {
            cluster: state.cluster().unwrap_or_default().to_owned(),
            node: node.id.0,
            raft: node.raft.0,
            certificates,
            authority_key,
            secret,
            peers: peers_of(&state, node.id.0),
            removed: state.nodes_gone().collect(),
        })))
    }

    fn has_authority(&self) -> Result<(), Refusal> {
        if ca::is_here(&self.0.data) {
            return Ok(());
        }
        Err(Refusal::again("busy: this node has not the authority's key and can't let others in; another voter can"))
    }

    /// For who votes: it may have to let others in when nobody else is left.
    fn authority_key(&self, of: &Node) -> Result<Option<String>, Refusal> {
        let key = (of.role == NodeRole::Voter).then(|| ca::authority_key(&self.0.data));
        key.transpose().map_err(|error| Refusal::fault(error.to_string()))
    }

    /// Each for itself alone.
    fn certify(&self, opened: &Opened, address: &str, request: &str, who: &Holder) -> Result<Answer, Refusal> {
        self.has_authority()?;
        let invalid = |error: &dyn std::fmt::Display| Refusal::invalid(error.to_string());
        let hosts = bootstrap::hosts_of(address).map_err(|error| invalid(&error))?;
        let state = opened.engine.state();
        let node = certified(&state, who).ok_or_else(|| gone(who))?;
        if state.nodes().any(|other| other.id != node.id && other.up && other.address == address) {
            return Err(Refusal::denied(format!("no permission: another node is at {address}")));
        }
        let request = ca::Request::read(&self.0.data, &hosts, request).map_err(|error| invalid(&error))?;
        Ok(Answer::Certified { certificates: granted(&request, node)?, authority_key: self.authority_key(node)? })
    }

    /// Until the member file of this node names the new member. Before that nobody is told that it is in: a node whose file says that it is
    /// alone would begin a store of its own from what it has.
    async fn knows(&self, raft: u64) -> Result<(), Refusal> {
        let mut peers = self.0.peers.subscribe();
        let known = peers.wait_for(|peers| peers.iter().any(|peer| peer.raft == raft));
        match timeout(KNOWN_WITHIN, known).await {
            Ok(Ok(_known)) => Ok(()),
            _ => Err(Refusal::again("busy: the node could not note who is in; join again with the same token")),
        }
    }

    /// Until the node of this name is none any more.
    async fn has_left(&self, opened: &Opened, name: &str) -> Result<(), Refusal> {
        let mut nodes = self.0.nodes.subscribe();
        let left = nodes.wait_for(|_changed| !is_leaving(opened, name));
        match timeout(LEFT_WITHIN, left).await {
            Ok(Ok(_left)) => Ok(()),
            _ => Err(Refusal::busy(format!(
                "node '{name}' is busy leaving: join again when 'nodes/list' has it no more, or under another --name; the token is still good"
            ))),
        }
    }

    async fn new_raft(&self, opened: &Opened, (node, was): (u64, u64), who: &Holder) -> Result<Answer, Refusal> {
        let Some(Node { id, .. }) = asker(opened, who, |known| known.id.0 == node).await? else {
            return Ok(Answer::Removed);
        };
        // Before anything is decided.
        let secret = members_secret(opened)?;
        let command = Command::NodeRaftNew { node: id, was: RaftId(was) };
        let replies = opened.engine.submit(By::Agent, vec![command]).await?;
        match replies.first() {
            Some(Reply::Created(raft)) => {
                let peers = self.0.moved.but(*raft, members_of(&opened.engine.state()));
                Ok(Answer::Raft { raft: *raft, peers, secret })
            }
            other => Err(Refusal::fault(format!("invalid answer of the log: {other:?}"))),
        }
    }
}

/// Is there a node of this name that is to be none any more?
fn is_leaving(opened: &Opened, name: &str) -> bool {
    opened.engine.state().node_named(name).is_some_and(|node| node.schedule == Schedule::Leaving)
}

/// The secret of Raft's members.
fn members_secret(opened: &Opened) -> Result<String, Refusal> {
    let store = opened.store.as_ref().ok_or_else(|| Refusal::again("busy: this node is a worker; ask a member"))?;
    store.secret().map_err(|error| Refusal::fault(error.to_string()))
}

/// The certificate that a node asks for.
fn granted(request: &ca::Request, node: &Node) -> Result<String, Refusal> {
    let certificate = request.grant(ca::NamedNode { name: &node.name, number: node.id.0 });
    // Another member may be able to.
    certificate.map_err(|error| Refusal::again(format!("interrupted: {error}")))
}

/// The node whose certificate this is: none if it was removed, also when another has its name by now.
fn certified<'s>(state: &'s State, holder: &Holder) -> Option<&'s Node> {
    state.node_certified(&holder.name, holder.node)
}

/// The node that asks, if it is still the one that `is` tells.
async fn asker(opened: &Opened, who: &Holder, is: impl Fn(&Node) -> bool) -> Result<Option<Node>, Refusal> {
    let find = || certified(&opened.engine.state(), who).filter(|node| is(node)).cloned();
    if let Some(node) = find() {
        return Ok(Some(node));
    }
    // This node may not have heard of it yet.
    opened.engine.sync().await?;
    Ok(find())
}

fn gone(who: &Holder) -> Refusal {
    Refusal::not_found(format!("node '{}' was not found: it has been removed", who.name))
}

/// Who this node is to others, and whom it refuses as far as its member file knows.
pub(super) fn identity(data: &Path, member: &Member) -> Result<Identity, ServeError> {
    let identity = Identity::read(&ca::node_identity(data)).map_err(ServeError::Identity)?;
    Ok(identity.refusing(Removed::new(member.removed.clone())))
}

/// Whoever came as another node would be told that it has been removed, and would end what it has.
fn check_identity(identity: &Identity, member: &Member) -> Result<(), ServeError> {
    let Holder { name, node, .. } = identity.holder();
    if (name, *node) == (&member.name, Some(member.node)) {
        return Ok(());
    }
    let its = node.map_or("no number".to_owned(), |number| format!("number {number}"));
    Err(ServeError::Failed(format!(
        "the certificate ca/node.pem is one of '{name}' with {its}, and this is node '{}', number {number}: put the right one there, or have it \
         issued by 'blixard ca issue {} --node {number} --host HOST' on a node that votes",
        member.name,
        member.name,
        number = member.node
    )))
}

/// The port where other nodes come in, and its number.
pub(super) async fn bind(address: &str, listen: &[Dial]) -> Result<(TcpListener, u16), ServeError> {
    let (host, port) = host_and_port(address).map_err(|refusal| ServeError::Failed(refusal.sentence))?;
    let bound = TcpListener::bind(&places(&host, port, listen)[..]).await;
    bound.map(|listener| (listener, port)).map_err(|source| ServeError::Port { port, source })
}

/// Where the port is opened: where TLS is to be listened for at this port; else at the address by which others reach it; else, as a name
/// may stand for anything, everywhere.
fn places(host: &str, port: u16, listen: &[Dial]) -> Vec<SocketAddr> {
    let everywhere = vec![(Ipv6Addr::UNSPECIFIED, port).into(), (Ipv4Addr::UNSPECIFIED, port).into()];
    let told = listen.iter().find_map(|dial| match dial {
        Dial::Tls { host, port: at } if *at == port => Some(host.as_str()),
        _ => None,
    });
    match told.unwrap_or(host) {
        ANY_HOST => everywhere,
        host => host.parse::<IpAddr>().map_or(everywhere, |ip| vec![(ip, port).into()]),
    }
}

/// The members that can be reached.
fn members_of(state: &State) -> Vec<Peer> {
    /// Nodes count from 1.
    const NOBODY: u64 = 0;
    peers_of(state, NOBODY)
}

/// The members other than this node that can be reached.
pub(super) fn peers_of(state: &State, own: u64) -> Vec<Peer> {
    let is_member = |node: &&Node| node.role != NodeRole::Worker && !node.address.is_empty();
    let others = state.nodes().filter(|node| node.id.0 != own).filter(is_member);
    others.map(|node| Peer { raft: node.raft.0, address: node.address.clone() }).collect()
}

/// The way of questions to the node that leads, and of what Raft says to the others.
struct Way {
    lines: Lines,
    wires: Wires,
}

#[async_trait::async_trait]
impl Forward for Way {
    async fn forward(&self, leader: u64, question: &Forwarded, whose: Whose) -> Result<Answered, AppendError> {
        let bytes = postcard::to_stdvec(question).map_err(|error| AppendError::NotDone(error.to_string()))?;
        let line = match whose {
            _ if question.is_read() => Line::Read,
            Whose::Own => Line::Append,
            Whose::Relayed => Line::Relayed,
        };
        match self.lines.ask(leader, line, &bytes, FORWARDED_BYTES_MAX).await {
            Ok(answer) => postcard::from_bytes(&answer).map_err(|error| AppendError::Unknown(error.to_string())),
            Err(NoAnswer::NotSent(why)) => Err(AppendError::NotDone(why)),
            // A read has changed nothing.
            Err(NoAnswer::Lost(why)) if question.is_read() => Err(AppendError::NotDone(why)),
            Err(NoAnswer::Lost(why)) => Err(AppendError::Unknown(why)),
        }
    }

    async fn tell(&self, member: u64, message: Vec<u8>, within: Duration) -> Result<Vec<u8>, String> {
        self.wires.ask(member, message, within, MESSAGE_BYTES_MAX).await
    }
}

impl Served for Hall {
    fn gone(&self, holder: Holder) -> BoxFuture<'static, ()> {
        let (hall, mut nodes) = (self.clone(), self.0.nodes.subscribe());
        Box::pin(async move {
            let is_out = |_changed: &u64| hall.is_gone(&holder);
            if nodes.wait_for(is_out).await.is_err() {
                std::future::pending().await
            }
        })
    }

    fn raft(&self, message: Vec<u8>) -> BoxFuture<'static, Option<Vec<u8>>> {
        let ear = self.0.ear.clone();
        Box::pin(async move { ear.hear(&message).await })
    }

    fn raft_bytes_max(&self) -> u32 {
        MESSAGE_BYTES_MAX
    }

    fn lead(&self, question: Vec<u8>, of: Holder) -> BoxFuture<'static, Option<Vec<u8>>> {
        let hall = self.clone();
        Box::pin(async move {
            let opened = hall.0.opened.get()?;
            let answer = match (postcard::from_bytes(&question), &opened.store) {
                (Ok(question), Some(store)) => match acceptable(&opened.engine.state(), &of, &question) {
                    Ok(()) => store.take(question).await,
                    Err(why) => Answered::NotDone(why),
                },
                (Ok(_), None) => Answered::NotDone("a worker has no log".to_owned()),
                (Err(error), _) => {
                    Answered::NotDone(format!("invalid question: {error}; is it another version of blixard?"))
                }
            };
            postcard::to_stdvec(&answer).ok()
        })
    }

    fn lead_bytes_max(&self) -> u32 {
        FORWARDED_BYTES_MAX
    }

    fn ninep(&self, stream: ServerStream, holder: Holder, from: SocketAddr) -> BoxFuture<'static, ()> {
        let door = self.0.door.get().cloned();
        Box::pin(async move {
            match door {
                Some(door) => door.serve(stream, holder, from).await,
                None => tracing::warn!(%from, "a connection was refused: the node is starting and has no tree yet"),
            }
        })
    }

    fn answer(&self, question: Question, who: Option<Holder>) -> BoxFuture<'static, Answer> {
        let hall = self.clone();
        Box::pin(async move {
            let Some(opened) = hall.0.opened.get() else {
                return Answer::Refused(Refusal::again("busy: the node is starting; ask again, or ask another"));
            };
            let answer = match (question, &who) {
                (question @ Question::Join { .. }, _) => hall.join(opened, question).await,
                (Question::NewRaft { node, was }, Some(who)) => hall.new_raft(opened, (node, was), who).await,
                (Question::Moved { raft, address }, Some(who)) => hall.moved(opened, raft, &address, who).await,
                (Question::Certify { address, request }, Some(who)) => hall.certify(opened, &address, &request, who),
                (Question::NewRaft { .. } | Question::Moved { .. } | Question::Certify { .. }, None) => {
                    Err(Refusal::denied("no permission: only a node asks this"))
                }
            };
            answer.unwrap_or_else(Answer::Refused)
        })
    }
}
