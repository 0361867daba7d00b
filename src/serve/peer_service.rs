//! The peer service: the listener for other nodes, the clients that reach them, and the handlers for their requests.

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

/// How long this node may take to record a new member: to apply the entry and write the member file.
const MEMBER_RECORDED_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a join waits for a leaving node to release its name. That node must be removed from Raft first.
const NAME_RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

/// The components that exist once the log is open.
struct OpenLog {
    engine: Engine,
    /// None on a worker, which is not a Raft member.
    store: Option<Arc<RaftLog>>,
}

/// Handles incoming peer connections. Until the log is open, it serves only Raft messages.
#[derive(Clone)]
struct PeerDispatcher(Arc<PeerDispatcherInner>);

struct PeerDispatcherInner {
    data_dir: PathBuf,
    raft_handler: RaftRpcHandler,
    /// The other members, as in the member file.
    peers: watch::Sender<Vec<Peer>>,
    address_overrides: Arc<AddressOverrides>,
    revoked_nodes: RevokedNodes,
    /// The sequence number of the entry that last added or removed a node.
    membership_seq: watch::Sender<u64>,
    opened: OnceLock<OpenLog>,
    ninep_acceptor: OnceLock<NinepDispatcher>,
}

/// This node's side of all node-to-node communication.
pub(super) struct PeerService {
    dispatcher: PeerDispatcher,
    pub(super) identity: Arc<Identity>,
    /// The other members and their addresses.
    pub(super) peers: watch::Sender<Vec<Peer>>,
    /// The peer port, or 0 if there is none.
    pub(super) port: u16,
}

impl PeerService {
    /// Opens the peer port, if the node has an address.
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

    /// Creates the log's client for the other members.
    pub(super) fn forwarder(&self) -> Arc<dyn MemberTransport> {
        Arc::new(PeerForwarder {
            leader: self.leader_client(),
            raft: RaftTransport::new(self.identity.clone(), self.peers.subscribe()),
        })
    }

    /// The handler for incoming Raft messages.
    pub(super) fn raft_handler(&self) -> RaftRpcHandler {
        self.dispatcher.0.raft_handler.clone()
    }

    /// Creates a client for requests to the leader.
    pub(super) fn leader_client(&self) -> LeaderClient {
        LeaderClient::new(self.identity.clone(), self.peers.subscribe())
    }

    /// Enables the requests that need an open log.
    pub(super) fn set_engine(&self, engine: &Engine, store: Option<&Arc<RaftLog>>) {
        let _first = self.dispatcher.0.opened.set(OpenLog { engine: engine.clone(), store: store.cloned() });
    }

    /// The channel for the sequence number of the entry that last added or removed a node. An update closes the
    /// connections of removed nodes.
    pub(super) fn membership_seq(&self) -> watch::Sender<u64> {
        self.dispatcher.0.membership_seq.clone()
    }

    /// The addresses that members have announced.
    pub(super) fn address_overrides(&self) -> Arc<AddressOverrides> {
        self.dispatcher.0.address_overrides.clone()
    }

    /// Enables 9P on the peer port, once the tree exists.
    pub(super) fn enable_ninep(&self, ninep_acceptor: NinepDispatcher) {
        let _first = self.dispatcher.0.ninep_acceptor.set(ninep_acceptor);
    }
}

impl PeerDispatcher {
    /// Records a member's new address. A member can announce only its own.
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

    /// The admission check during the TLS handshake. The 9P server checks users; nodes are checked later, per service.
    fn admit(&self, cert_info: &CertInfo) -> Result<(), String> {
        match (cert_info.purpose, self.0.ninep_acceptor.get()) {
            (CertPurpose::User, Some(ninep_acceptor)) => ninep_acceptor.admit(cert_info),
            (CertPurpose::User, None) => Err("the node is starting and has no tree yet; try again".to_owned()),
            _ => Ok(()),
        }
    }

    /// Whether the node is known to have been removed. An unknown node is not rejected: it may have just joined, and be
    /// the one that replicates its own join entry to this node.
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
            return Err(Refusal::invalid("invalid request"));
        };
        self.check_has_ca_key()?;
        // Whether the node reads the newest snapshots follows from its entry format, which `NodeJoin` checks.
        let cluster_format = opened.engine.state().format();
        if !(STATE_FORMAT_MIN..=cluster_format).contains(&state_format) {
            return Err(Refusal::invalid(format!(
                "invalid version: this cluster's snapshots have format {cluster_format}, but blixard {release} \
                 supports format {state_format}: use the same version as the other nodes, {}",
                env!("CARGO_PKG_VERSION")
            )));
        }
        let secret_sha256 = Sha256::digest(secret).into();
        // Any peer that reaches the port can request a join, so sign and log nothing without a valid token.
        if !opened.engine.state().knows_token(&secret_sha256) {
            opened.engine.sync().await?;
            if !opened.engine.state().knows_token(&secret_sha256) {
                return Err(unknown_token());
            }
        }
        let hosts = bootstrap::hosts_of(&address).map_err(|error| Refusal::invalid(error.to_string()))?;
        // Validate first: a signing request that cannot be granted must not add a node.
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
        let gone = || Refusal::fault("the node was removed right after it joined");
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
        Err(Refusal::again("busy: this node does not have the CA key and cannot admit nodes; try another voter"))
    }

    /// The CA key, if `node` is a voter. It may have to admit nodes when no other voter is left.
    fn authority_key(&self, subject: &Node) -> Result<Option<String>, Refusal> {
        let key = (subject.role == NodeRole::Voter).then(|| ca::authority_key(&self.0.data_dir));
        key.transpose().map_err(|error| Refusal::fault(error.to_string()))
    }

    /// Issues a new certificate. A node can request only its own.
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
            return Err(Refusal::denied(format!("no permission: another node has the address {address}")));
        }
        let request = ca::SigningRequest::parse(&self.0.data_dir, &hosts, request).map_err(|error| invalid(&error))?;
        Ok(PeerResponse::Certified {
            certificates: sign_certificate(&request, node)?,
            authority_key: self.authority_key(node)?,
        })
    }

    /// Waits until this node's member file lists the new member. The join must not be confirmed earlier: a node whose
    /// file lists no peers would rebuild a single-member store from its own data.
    async fn wait_until_recorded(&self, raft: u64) -> Result<(), Refusal> {
        let mut peers = self.0.peers.subscribe();
        let known = peers.wait_for(|peers| peers.iter().any(|peer| peer.raft == raft));
        match timeout(MEMBER_RECORDED_TIMEOUT, known).await {
            Ok(Ok(_known)) => Ok(()),
            _ => Err(Refusal::again("busy: this node could not record the new member; join again with the same token")),
        }
    }

    /// Waits until the leaving node with this name has been removed.
    async fn wait_until_left(&self, opened: &OpenLog, name: &str) -> Result<(), Refusal> {
        let mut nodes = self.0.membership_seq.subscribe();
        let left = nodes.wait_for(|_changed| !is_leaving(opened, name));
        match timeout(NAME_RELEASE_TIMEOUT, left).await {
            Ok(Ok(_left)) => Ok(()),
            _ => Err(Refusal::busy(format!(
                "node '{name}' is busy leaving: join again when it is gone from 'nodes/list', or use another --name; \
                 the token is still valid"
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
        // Fetch this first, so that a failure commits nothing.
        let secret = members_secret(opened)?;
        let command = Command::NodeRaftNew { node: id, previous: RaftId(previous_raft_id) };
        let replies = opened.engine.submit(Principal::Agent, vec![command]).await?;
        match replies.first() {
            Some(Reply::Created(raft)) => {
                let peers = self.0.address_overrides.peers_for(*raft, members_of(&opened.engine.state()));
                Ok(PeerResponse::Raft { raft: *raft, peers, secret })
            }
            other => Err(Refusal::fault(format!("invalid reply from the log: {other:?}"))),
        }
    }
}

/// Whether a node with this name is being removed.
fn is_leaving(opened: &OpenLog, name: &str) -> bool {
    opened.engine.state().node_named(name).is_some_and(|node| node.schedule == NodeScheduleState::Leaving)
}

/// The Raft members' shared secret.
fn members_secret(opened: &OpenLog) -> Result<String, Refusal> {
    let store = opened.store.as_ref().ok_or_else(|| Refusal::again("busy: this node is a worker; try a member"))?;
    store.secret().map_err(|error| Refusal::fault(error.to_string()))
}

/// Signs the node's certificate request.
fn sign_certificate(request: &ca::SigningRequest, node: &Node) -> Result<String, Refusal> {
    let certificate = request.sign(ca::NamedNode { name: &node.name, number: node.id.0 });
    // Retryable, because another member may succeed.
    certificate.map_err(|error| Refusal::again(format!("interrupted: {error}")))
}

/// The node that owns this certificate. None if it was removed, even if another node now has its name.
fn node_of_certificate<'s>(state: &'s State, cert_info: &CertInfo) -> Option<&'s Node> {
    state.node_for_certificate(&cert_info.name, cert_info.node)
}

/// The calling node, if it still exists and satisfies `predicate`.
async fn find_caller(
    opened: &OpenLog,
    caller: &CertInfo,
    predicate: impl Fn(&Node) -> bool,
) -> Result<Option<Node>, Refusal> {
    let find = || node_of_certificate(&opened.engine.state(), caller).filter(|node| predicate(node)).cloned();
    if let Some(node) = find() {
        return Ok(Some(node));
    }
    // This node's state may be stale.
    opened.engine.sync().await?;
    Ok(find())
}

fn node_removed_error(caller: &CertInfo) -> Refusal {
    Refusal::not_found(format!("node '{}' was not found: it has been removed", caller.name))
}

/// Loads this node's TLS identity, which rejects the removed nodes listed in the member file.
pub(super) fn load_identity(data_dir: &Path, member: &Member) -> Result<Identity, ServeError> {
    let identity = Identity::read(&ca::node_identity(data_dir)).map_err(ServeError::Identity)?;
    Ok(identity.with_revoked_nodes(RevokedNodes::new(member.removed.clone())))
}

/// Checks that the certificate is this node's. With another node's certificate, it would be treated as removed and
/// would stop its VMs.
fn check_identity(identity: &Identity, member: &Member) -> Result<(), ServeError> {
    let CertInfo { name, node, .. } = identity.cert_info();
    if (name, *node) == (&member.name, Some(member.node)) {
        return Ok(());
    }
    let node_id = node.map_or("no node id".to_owned(), |number| format!("id {number}"));
    Err(ServeError::Failed(format!(
        "the certificate ca/node.pem belongs to '{name}' with {node_id}, but this is node '{}' with id {number}: \
         install the right certificate, or issue one on a voter with 'blixard ca issue {} --node {number} --host \
         HOST'",
        member.name,
        member.name,
        number = member.node
    )))
}

/// Binds the peer port, and returns the listener and the port number.
pub(super) async fn bind(address: &str, listen: &[Dial]) -> Result<(TcpListener, u16), ServeError> {
    let (host, port) = host_and_port(address).map_err(|refusal| ServeError::Failed(refusal.message))?;
    let bound = TcpListener::bind(&bind_addresses(&host, port, listen)[..]).await;
    bound.map(|listener| (listener, port)).map_err(|source| ServeError::Port { port, source })
}

/// The addresses to bind: that of a TLS `listen` entry for this port, or else the advertised address. A host name could
/// resolve to anything, so it binds all interfaces.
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

/// All members that have an address.
fn members_of(state: &State) -> Vec<Peer> {
    /// Node ids start at 1.
    const NO_NODE: u64 = 0;
    peers_of(state, NO_NODE)
}

/// The members that have an address, except the node `own`.
pub(super) fn peers_of(state: &State, own: u64) -> Vec<Peer> {
    let is_member = |node: &&Node| node.role != NodeRole::Worker && !node.address.is_empty();
    let others = state.nodes().filter(|node| node.id.0 != own).filter(is_member);
    others.map(|node| Peer { raft: node.raft.0, address: node.address.clone() }).collect()
}

/// Carries forwarded requests to the leader, and Raft messages to the other members.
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
            // A lost read has no effect.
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
                (Err(error), _) => LeaderResponse::NotDone(format!(
                    "invalid request: {error}; is the peer running another version of blixard?"
                )),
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
                return PeerResponse::Refused(Refusal::again("busy: the node is starting; retry, or try another node"));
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
                    Err(Refusal::denied("no permission: this request needs a node certificate"))
                }
            };
            response.unwrap_or_else(PeerResponse::Refused)
        })
    }
}
