//! What a node is to other nodes: the port where they come in, the ways by which it reaches them, and the answers to what they ask.

use super::ServeError;
use super::address_change::AddressOverrides;
use super::forward_policy::check_forwarded;
use super::node::start_once;
use crate::cluster::bootstrap;
use crate::cluster::ca;
use crate::cluster::member_file::Member;
use crate::engine::Engine;
use crate::engine::agent::Supervisor;
use crate::engine::log::forward::{
    LEADER_REQUEST_BYTES_MAX, LeaderRequest, LeaderResponse, MemberTransport, RequestOrigin,
};
use crate::engine::log::raft::MESSAGE_BYTES_MAX;
use crate::engine::log::{AppendError, RaftLog, RaftRpcHandler};
use crate::engine::state::node::membership::unknown_token;
use crate::engine::state::{
    Command, Node, NodeId, NodeRole, NodeScheduleState, Principal, RaftId, Reply, STATE_FORMAT_MIN, State,
};
use crate::fs::ninep::NinepDispatcher;
use crate::ninep::identity::Identity;
use crate::ninep::tls::cert_info::{CertInfo, CertPurpose};
use crate::ninep::tls::revoked_nodes::RevokedNodes;
use crate::ninep::tls::{PeerAcceptor, ServerStream};
use crate::peers::leader_client::{LeaderCallError, LeaderClient, LeaderRequestClass};
use crate::peers::listener;
use crate::peers::listener::PeerHandler;
use crate::peers::raft_transport::RaftTransport;
use crate::peers::rpc::{JoinGrant, PeerRequest, PeerResponse};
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
const MEMBER_RECORDED_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a machine that joins waits for the name of a node that leaves: Raft has to do without that one first.
const NAME_RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

/// What is there once the log is open.
struct OpenLog {
    engine: Engine,
    /// None: this machine is a worker, which is no part of Raft.
    store: Option<Arc<RaftLog>>,
}

/// What comes in is served by this; before the log is open, only the members of Raft speak to each other.
#[derive(Clone)]
struct PeerDispatcher(Arc<PeerDispatcherInner>);

struct PeerDispatcherInner {
    data_dir: PathBuf,
    raft_handler: RaftRpcHandler,
    /// The others, as the member file has them.
    peers: watch::Sender<Vec<Peer>>,
    address_overrides: Arc<AddressOverrides>,
    revoked_nodes: RevokedNodes,
    /// The entry that last changed which nodes there are.
    membership_seq: watch::Sender<u64>,
    opened: OnceLock<OpenLog>,
    ninep_acceptor: OnceLock<NinepDispatcher>,
}

/// This node among the others.
pub(super) struct PeerService {
    dispatcher: PeerDispatcher,
    pub(super) identity: Arc<Identity>,
    /// The others, and where they are.
    pub(super) peers: watch::Sender<Vec<Peer>>,
    /// The port where they come in; 0: none.
    pub(super) port: u16,
}

impl PeerService {
    /// Opens the port, if the node has an address.
    pub(super) async fn start(
        member: &Member,
        data_dir: &Path,
        listen: &[Dial],
        supervisor: &Supervisor,
    ) -> Result<PeerService, ServeError> {
        let identity = Arc::new(load_identity(data_dir, member)?);
        check_identity(&identity, member)?;
        let peers = watch::Sender::new(member.peers.clone());
        let dispatcher = PeerDispatcher(Arc::new(PeerDispatcherInner {
            data_dir: data_dir.to_owned(),
            raft_handler: RaftRpcHandler::default(),
            peers: peers.clone(),
            address_overrides: Arc::default(),
            revoked_nodes: identity.revoked_nodes().clone(),
            membership_seq: watch::Sender::new(0),
            opened: OnceLock::new(),
            ninep_acceptor: OnceLock::new(),
        }));
        let mut service = PeerService { dispatcher, identity, peers, port: 0 };
        if !member.address.is_empty() {
            service.port = service.open_port(member, listen, supervisor).await?;
        }
        Ok(service)
    }

    async fn open_port(&self, member: &Member, listen: &[Dial], supervisor: &Supervisor) -> Result<u16, ServeError> {
        let (listener, port) = bind(&member.address, listen).await?;
        let protocols: Vec<&[u8]> = Service::ALL.iter().map(|service| service.protocol()).collect();
        let dispatcher = self.dispatcher.clone();
        let admit = move |cert_info: &CertInfo| dispatcher.admit(cert_info);
        let acceptor = PeerAcceptor::new(&self.identity, Arc::new(admit), &protocols).map_err(ServeError::Identity)?;
        let handler: Arc<dyn PeerHandler> = Arc::new(self.dispatcher.clone());
        start_once(supervisor, "peers", move |stop| listener::serve(listener, acceptor, handler, stop))?;
        Ok(port)
    }

    /// The way to the other members.
    pub(super) fn forwarder(&self) -> Arc<dyn MemberTransport> {
        Arc::new(PeerForwarder {
            leader: self.leader_client(),
            raft: RaftTransport::new(self.identity.clone(), self.peers.subscribe()),
        })
    }

    /// What hears them.
    pub(super) fn raft_handler(&self) -> RaftRpcHandler {
        self.dispatcher.0.raft_handler.clone()
    }

    /// Lines for questions to members.
    pub(super) fn leader_client(&self) -> LeaderClient {
        LeaderClient::new(self.identity.clone(), self.peers.subscribe())
    }

    /// The log is open: from now on questions are answered.
    pub(super) fn set_engine(&self, engine: &Engine, store: Option<&Arc<RaftLog>>) {
        let _first = self.dispatcher.0.opened.set(OpenLog { engine: engine.clone(), store: store.cloned() });
    }

    /// To be told of the entry that last changed which nodes there are: what those have open who are none any more ends.
    pub(super) fn membership_seq(&self) -> watch::Sender<u64> {
        self.dispatcher.0.membership_seq.clone()
    }

    /// Where members have said that they are.
    pub(super) fn address_overrides(&self) -> Arc<AddressOverrides> {
        self.dispatcher.0.address_overrides.clone()
    }

    /// The tree is there: from now on 9P is served at the port as well.
    pub(super) fn enable_ninep(&self, ninep_acceptor: NinepDispatcher) {
        let _first = self.dispatcher.0.ninep_acceptor.set(ninep_acceptor);
    }
}

impl PeerDispatcher {
    /// Each speaks for itself alone.
    async fn handle_address_change(
        &self,
        opened: &OpenLog,
        raft: u64,
        address: &str,
        caller: &CertInfo,
    ) -> Result<PeerResponse, Refusal> {
        host_and_port(address)?;
        let node = find_caller(opened, caller, |node| node.raft.0 == raft).await?;
        let Some(node) = node else { return Ok(PeerResponse::Removed) };
        self.0.address_overrides.record(raft, &node.address, address);
        self.0.peers.send_if_modified(|peers| {
            let peer = peers.iter_mut().find(|peer| peer.raft == raft && peer.address != address);
            peer.map(|peer| address.clone_into(&mut peer.address)).is_some()
        });
        Ok(PeerResponse::Noted { peers: self.0.address_overrides.peers_for(raft, members_of(&opened.engine.state())) })
    }

    /// Users are asked about at the tree, and nodes when it is known what they want.
    fn admit(&self, cert_info: &CertInfo) -> Result<(), String> {
        match (cert_info.purpose, self.0.ninep_acceptor.get()) {
            (CertPurpose::User, Some(ninep_acceptor)) => ninep_acceptor.admit(cert_info),
            (CertPurpose::User, None) => Err("the node is starting and has no tree yet; try again".to_owned()),
            _ => Ok(()),
        }
    }

    /// One that has just joined, of which this node has not heard yet, may be the very one from which it is to hear of it.
    fn is_removed(&self, node: &CertInfo) -> bool {
        let Some(number) = node.node else { return true };
        match self.0.opened.get() {
            Some(opened) => opened.engine.state().is_node_removed(NodeId(number)),
            None => self.0.revoked_nodes.contains(node),
        }
    }

    async fn join(&self, opened: &OpenLog, peer_request: PeerRequest) -> Result<PeerResponse, Refusal> {
        let PeerRequest::Join { secret, name, address, entry_format, state_format, release, request } = peer_request
        else {
            return Err(Refusal::invalid("invalid question"));
        };
        self.check_has_ca_key()?;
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
        let request = ca::SigningRequest::parse(&self.0.data_dir, &hosts, &request);
        let request = request.map_err(|error| Refusal::invalid(format!("invalid request: {error}")))?;
        let command = Command::NodeJoin { secret_sha256, name: name.clone(), address, entry_format, release };
        let replies = match opened.engine.submit(Principal::Agent, vec![command.clone()]).await {
            Err(refusal) if refusal.code == Code::Exists && is_leaving(opened, &name) => {
                self.wait_until_left(opened, &name).await?;
                opened.engine.submit(Principal::Agent, vec![command]).await?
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
            self.wait_until_recorded(node.raft.0).await?;
        }
        let certificates = sign_certificate(&request, node)?;
        let authority_key = self.authority_key(node)?;
        let secret = (node.role != NodeRole::Worker).then(|| members_secret(opened)).transpose()?;
        Ok(PeerResponse::Welcome(Box::new(JoinGrant {
            cluster: state.cluster().unwrap_or_default().to_owned(),
            node: node.id.0,
            raft: node.raft.0,
            certificates,
            authority_key,
            secret,
            peers: peers_of(&state, node.id.0),
            removed: state.removed_node_ids().collect(),
        })))
    }

    fn check_has_ca_key(&self) -> Result<(), Refusal> {
        if ca::has_authority_key(&self.0.data_dir) {
            return Ok(());
        }
        Err(Refusal::again("busy: this node has not the authority's key and can't let others in; another voter can"))
    }

    /// For who votes: it may have to let others in when nobody else is left.
    fn authority_key(&self, subject: &Node) -> Result<Option<String>, Refusal> {
        let key = (subject.role == NodeRole::Voter).then(|| ca::authority_key(&self.0.data_dir));
        key.transpose().map_err(|error| Refusal::fault(error.to_string()))
    }

    /// Each for itself alone.
    fn certify(
        &self,
        opened: &OpenLog,
        address: &str,
        request: &str,
        caller: &CertInfo,
    ) -> Result<PeerResponse, Refusal> {
        self.check_has_ca_key()?;
        let invalid = |error: &dyn std::fmt::Display| Refusal::invalid(error.to_string());
        let hosts = bootstrap::hosts_of(address).map_err(|error| invalid(&error))?;
        let state = opened.engine.state();
        let node = node_of_certificate(&state, caller).ok_or_else(|| node_removed_error(caller))?;
        if state.nodes().any(|other| other.id != node.id && other.up && other.address == address) {
            return Err(Refusal::denied(format!("no permission: another node is at {address}")));
        }
        let request = ca::SigningRequest::parse(&self.0.data_dir, &hosts, request).map_err(|error| invalid(&error))?;
        Ok(PeerResponse::Certified {
            certificates: sign_certificate(&request, node)?,
            authority_key: self.authority_key(node)?,
        })
    }

    /// Until the member file of this node names the new member. Before that nobody is told that it is in: a node whose file says that it is
    /// alone would begin a store of its own from what it has.
    async fn wait_until_recorded(&self, raft: u64) -> Result<(), Refusal> {
        let mut peers = self.0.peers.subscribe();
        let known = peers.wait_for(|peers| peers.iter().any(|peer| peer.raft == raft));
        match timeout(MEMBER_RECORDED_TIMEOUT, known).await {
            Ok(Ok(_known)) => Ok(()),
            _ => Err(Refusal::again("busy: the node could not note who is in; join again with the same token")),
        }
    }

    /// Until the node of this name is none any more.
    async fn wait_until_left(&self, opened: &OpenLog, name: &str) -> Result<(), Refusal> {
        let mut nodes = self.0.membership_seq.subscribe();
        let left = nodes.wait_for(|_changed| !is_leaving(opened, name));
        match timeout(NAME_RELEASE_TIMEOUT, left).await {
            Ok(Ok(_left)) => Ok(()),
            _ => Err(Refusal::busy(format!(
                "node '{name}' is busy leaving: join again when 'nodes/list' has it no more, or under another --name; the token is still good"
            ))),
        }
    }

    async fn assign_new_raft_id(
        &self,
        opened: &OpenLog,
        (node, previous_raft_id): (u64, u64),
        caller: &CertInfo,
    ) -> Result<PeerResponse, Refusal> {
        let Some(Node { id, .. }) = find_caller(opened, caller, |known| known.id.0 == node).await? else {
            return Ok(PeerResponse::Removed);
        };
        // Before anything is decided.
        let secret = members_secret(opened)?;
        let command = Command::NodeRaftNew { node: id, previous: RaftId(previous_raft_id) };
        let replies = opened.engine.submit(Principal::Agent, vec![command]).await?;
        match replies.first() {
            Some(Reply::Created(raft)) => {
                let peers = self.0.address_overrides.peers_for(*raft, members_of(&opened.engine.state()));
                Ok(PeerResponse::Raft { raft: *raft, peers, secret })
            }
            other => Err(Refusal::fault(format!("invalid answer of the log: {other:?}"))),
        }
    }
}

/// Is there a node of this name that is to be none any more?
fn is_leaving(opened: &OpenLog, name: &str) -> bool {
    opened.engine.state().node_named(name).is_some_and(|node| node.schedule == NodeScheduleState::Leaving)
}

/// The secret of Raft's members.
fn members_secret(opened: &OpenLog) -> Result<String, Refusal> {
    let store = opened.store.as_ref().ok_or_else(|| Refusal::again("busy: this node is a worker; ask a member"))?;
    store.secret().map_err(|error| Refusal::fault(error.to_string()))
}

/// The certificate that a node asks for.
fn sign_certificate(request: &ca::SigningRequest, node: &Node) -> Result<String, Refusal> {
    let certificate = request.sign(ca::NamedNode { name: &node.name, number: node.id.0 });
    // Another member may be able to.
    certificate.map_err(|error| Refusal::again(format!("interrupted: {error}")))
}

/// The node whose certificate this is: none if it was removed, also when another has its name by now.
fn node_of_certificate<'s>(state: &'s State, cert_info: &CertInfo) -> Option<&'s Node> {
    state.node_for_certificate(&cert_info.name, cert_info.node)
}

/// The node that asks, if it is still the one that `predicate` tells.
async fn find_caller(
    opened: &OpenLog,
    caller: &CertInfo,
    predicate: impl Fn(&Node) -> bool,
) -> Result<Option<Node>, Refusal> {
    let find = || node_of_certificate(&opened.engine.state(), caller).filter(|node| predicate(node)).cloned();
    if let Some(node) = find() {
        return Ok(Some(node));
    }
    // This node may not have heard of it yet.
    opened.engine.sync().await?;
    Ok(find())
}

fn node_removed_error(caller: &CertInfo) -> Refusal {
    Refusal::not_found(format!("node '{}' was not found: it has been removed", caller.name))
}

/// Who this node is to others, and whom it refuses as far as its member file knows.
pub(super) fn load_identity(data_dir: &Path, member: &Member) -> Result<Identity, ServeError> {
    let identity = Identity::read(&ca::node_identity(data_dir)).map_err(ServeError::Identity)?;
    Ok(identity.with_revoked_nodes(RevokedNodes::new(member.removed.clone())))
}

/// Whoever came as another node would be told that it has been removed, and would end what it has.
fn check_identity(identity: &Identity, member: &Member) -> Result<(), ServeError> {
    let CertInfo { name, node, .. } = identity.cert_info();
    if (name, *node) == (&member.name, Some(member.node)) {
        return Ok(());
    }
    let node_id = node.map_or("no number".to_owned(), |number| format!("number {number}"));
    Err(ServeError::Failed(format!(
        "the certificate ca/node.pem is one of '{name}' with {node_id}, and this is node '{}', number {number}: put the right one there, or have it \
         issued by 'blixard ca issue {} --node {number} --host HOST' on a node that votes",
        member.name,
        member.name,
        number = member.node
    )))
}

/// The port where other nodes come in, and its number.
pub(super) async fn bind(address: &str, listen: &[Dial]) -> Result<(TcpListener, u16), ServeError> {
    let (host, port) = host_and_port(address).map_err(|refusal| ServeError::Failed(refusal.message))?;
    let bound = TcpListener::bind(&bind_addresses(&host, port, listen)[..]).await;
    bound.map(|listener| (listener, port)).map_err(|source| ServeError::Port { port, source })
}

/// Where the port is opened: where TLS is to be listened for at this port; else at the address by which others reach it; else, as a name
/// may stand for anything, everywhere.
fn bind_addresses(host: &str, port: u16, listen: &[Dial]) -> Vec<SocketAddr> {
    let all_interfaces = vec![(Ipv6Addr::UNSPECIFIED, port).into(), (Ipv4Addr::UNSPECIFIED, port).into()];
    let configured = listen.iter().find_map(|dial| match dial {
        Dial::Tls { host, port: listen_port } if *listen_port == port => Some(host.as_str()),
        _ => None,
    });
    match configured.unwrap_or(host) {
        ANY_HOST => all_interfaces,
        host => host.parse::<IpAddr>().map_or(all_interfaces, |ip| vec![(ip, port).into()]),
    }
}

/// The members that can be reached.
fn members_of(state: &State) -> Vec<Peer> {
    /// Nodes count from 1.
    const NO_NODE: u64 = 0;
    peers_of(state, NO_NODE)
}

/// The members other than this node that can be reached.
pub(super) fn peers_of(state: &State, own: u64) -> Vec<Peer> {
    let is_member = |node: &&Node| node.role != NodeRole::Worker && !node.address.is_empty();
    let others = state.nodes().filter(|node| node.id.0 != own).filter(is_member);
    others.map(|node| Peer { raft: node.raft.0, address: node.address.clone() }).collect()
}

/// The way of questions to the node that leads, and of what Raft says to the others.
struct PeerForwarder {
    leader: LeaderClient,
    raft: RaftTransport,
}

#[async_trait::async_trait]
impl MemberTransport for PeerForwarder {
    async fn forward(
        &self,
        leader: u64,
        peer_request: &LeaderRequest,
        whose: RequestOrigin,
    ) -> Result<LeaderResponse, AppendError> {
        let bytes = postcard::to_stdvec(peer_request).map_err(|error| AppendError::NotDone(error.to_string()))?;
        let class = match whose {
            _ if peer_request.is_read() => LeaderRequestClass::Read,
            RequestOrigin::Own => LeaderRequestClass::Append,
            RequestOrigin::Relayed => LeaderRequestClass::Relayed,
        };
        match self.leader.call(leader, class, &bytes, LEADER_REQUEST_BYTES_MAX).await {
            Ok(response) => postcard::from_bytes(&response).map_err(|error| AppendError::Unknown(error.to_string())),
            Err(LeaderCallError::NotSent(reason)) => Err(AppendError::NotDone(reason)),
            // A read has changed nothing.
            Err(LeaderCallError::Lost(reason)) if peer_request.is_read() => Err(AppendError::NotDone(reason)),
            Err(LeaderCallError::Lost(reason)) => Err(AppendError::Unknown(reason)),
        }
    }

    async fn send_raft(&self, member: u64, message: Vec<u8>, within: Duration) -> Result<Vec<u8>, String> {
        self.raft.call(member, message, within, MESSAGE_BYTES_MAX).await
    }
}

impl PeerHandler for PeerDispatcher {
    fn wait_for_removal(&self, cert_info: CertInfo) -> BoxFuture<'static, ()> {
        let (dispatcher, mut nodes) = (self.clone(), self.0.membership_seq.subscribe());
        Box::pin(async move {
            let is_removed = |_changed: &u64| dispatcher.is_removed(&cert_info);
            if nodes.wait_for(is_removed).await.is_err() {
                std::future::pending().await
            }
        })
    }

    fn handle_raft(&self, message: Vec<u8>) -> BoxFuture<'static, Option<Vec<u8>>> {
        let raft_handler = self.0.raft_handler.clone();
        Box::pin(async move { raft_handler.handle(&message).await })
    }

    fn raft_bytes_max(&self) -> u32 {
        MESSAGE_BYTES_MAX
    }

    fn handle_leader_request(&self, peer_request: Vec<u8>, subject: CertInfo) -> BoxFuture<'static, Option<Vec<u8>>> {
        let dispatcher = self.clone();
        Box::pin(async move {
            let opened = dispatcher.0.opened.get()?;
            let response = match (postcard::from_bytes(&peer_request), &opened.store) {
                (Ok(peer_request), Some(store)) => {
                    match check_forwarded(&opened.engine.state(), &subject, &peer_request) {
                        Ok(()) => store.handle_request(peer_request).await,
                        Err(reason) => LeaderResponse::NotDone(reason),
                    }
                }
                (Ok(_), None) => LeaderResponse::NotDone("a worker has no log".to_owned()),
                (Err(error), _) => {
                    LeaderResponse::NotDone(format!("invalid question: {error}; is it another version of blixard?"))
                }
            };
            postcard::to_stdvec(&response).ok()
        })
    }

    fn leader_bytes_max(&self) -> u32 {
        LEADER_REQUEST_BYTES_MAX
    }

    fn serve_ninep(&self, stream: ServerStream, cert_info: CertInfo, from: SocketAddr) -> BoxFuture<'static, ()> {
        let ninep_acceptor = self.0.ninep_acceptor.get().cloned();
        Box::pin(async move {
            match ninep_acceptor {
                Some(ninep_acceptor) => ninep_acceptor.serve(stream, cert_info, from).await,
                None => tracing::warn!(%from, "a connection was refused: the node is starting and has no tree yet"),
            }
        })
    }

    fn handle_rpc(&self, peer_request: PeerRequest, caller: Option<CertInfo>) -> BoxFuture<'static, PeerResponse> {
        let dispatcher = self.clone();
        Box::pin(async move {
            let Some(opened) = dispatcher.0.opened.get() else {
                return PeerResponse::Refused(Refusal::again("busy: the node is starting; ask again, or ask another"));
            };
            let response = match (peer_request, &caller) {
                (peer_request @ PeerRequest::Join { .. }, _) => dispatcher.join(opened, peer_request).await,
                (PeerRequest::NewRaft { node, was: previous_raft_id }, Some(caller)) => {
                    dispatcher.assign_new_raft_id(opened, (node, previous_raft_id), caller).await
                }
                (PeerRequest::Moved { raft, address }, Some(caller)) => {
                    dispatcher.handle_address_change(opened, raft, &address, caller).await
                }
                (PeerRequest::Certify { address, request }, Some(caller)) => {
                    dispatcher.certify(opened, &address, &request, caller)
                }
                (PeerRequest::NewRaft { .. } | PeerRequest::Moved { .. } | PeerRequest::Certify { .. }, None) => {
                    Err(Refusal::denied("no permission: only a node asks this"))
                }
            };
            response.unwrap_or_else(PeerResponse::Refused)
        })
    }
}
