//! The peer service: the listener for other nodes, the clients that reach them, and the handlers for their requests.

mod credentials;
mod dispatcher;
mod forwarder;
mod join;
mod rpc;

use super::ServeError;
use super::address_change::AddressOverrides;
use super::archive_transfer::{ArchiveClient, ArchiveServer};
use super::tasks::start_once;
use crate::ingress::Relay;
use blixard_cluster::ca;
use blixard_cluster::member_file::Member;
use blixard_engine::Engine;
use blixard_engine::storage::archive::Archive;
use blixard_engine_agent::{Agent, ConnectForMigration};
use blixard_engine_hypervisor::Channel;
use blixard_engine_log::forward::MemberTransport;
use blixard_engine_log::{RaftLog, RaftRpcHandler};
use blixard_engine_state::{Node, NodeRole, State};
use blixard_fs_ninep::NinepDispatcher;
use blixard_ninep::identity::Identity;
use blixard_ninep::tls::PeerAcceptor;
use blixard_ninep::tls::cert_info::CertInfo;
use blixard_ninep::tls::revoked_nodes::RevokedNodes;
use blixard_peers::connect::open_channel;
use blixard_peers::leader_client::LeaderClient;
use blixard_peers::listener::{self, PeerHandler};
use blixard_peers::raft_transport::RaftTransport;
use blixard_peers::{Peer, Service, host_and_port};
use blixard_text::Dial;
use blixard_text::dial::ANY_HOST;
use blixard_util::supervisor::Supervisor;
use dispatcher::PeerDispatcher;
use forwarder::PeerForwarder;
use parking_lot::Mutex;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use tokio::net::TcpListener;
use tokio::sync::{SetOnce, watch};

/// This node's side of all node-to-node communication.
pub(super) struct PeerService {
    state: Arc<ServiceState>,
    pub(super) identity: Arc<Identity>,
    /// The other members and their addresses.
    pub(super) peers: watch::Sender<Vec<Peer>>,
    /// The peer port, or 0 if there is none.
    pub(super) port: u16,
}

/// The state that the handlers of incoming connections share.
struct ServiceState {
    data_dir: PathBuf,
    raft_handler: RaftRpcHandler,
    /// The other members, as in the member file.
    peers: watch::Sender<Vec<Peer>>,
    address_overrides: Arc<AddressOverrides>,
    revoked_nodes: RevokedNodes,
    /// The sequence number of the entry that last added or removed a node.
    membership_seq: watch::Sender<u64>,
    archive_server: OnceLock<ArchiveServer>,
    opened: OnceLock<OpenLog>,
    agent: SetOnce<Agent>,
    relay: OnceLock<Arc<Relay>>,
    ninep_acceptor: OnceLock<NinepDispatcher>,
    /// What users are told until there is a tree.
    wait_text: Mutex<Option<WaitText>>,
}

pub(super) type WaitText = Arc<dyn Fn() -> String + Send + Sync>;

/// The components that exist once the log is open.
struct OpenLog {
    engine: Engine,
    /// None on a worker, which is not a Raft member.
    store: Option<Arc<RaftLog>>,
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
        let state = Arc::new(ServiceState {
            data_dir: data_dir.to_owned(),
            raft_handler: RaftRpcHandler::default(),
            peers: peers.clone(),
            address_overrides: Arc::default(),
            revoked_nodes: identity.revoked_nodes().clone(),
            membership_seq: watch::Sender::new(0),
            archive_server: OnceLock::new(),
            opened: OnceLock::new(),
            agent: SetOnce::new(),
            relay: OnceLock::new(),
            ninep_acceptor: OnceLock::new(),
            wait_text: Mutex::default(),
        });
        let mut service = PeerService { state, identity, peers, port: 0 };
        if !member.address.is_empty() {
            service.port = service.open_port(member, listen, supervisor).await?;
        }
        Ok(service)
    }

    async fn open_port(&self, member: &Member, listen: &[Dial], supervisor: &Supervisor) -> Result<u16, ServeError> {
        let (listener, port) = bind(&member.address, listen).await?;
        let protocols: Vec<&[u8]> = Service::ALL.iter().map(|service| service.protocol()).collect();
        let dispatcher = PeerDispatcher(self.state.clone());
        let admit = move |cert_info: &CertInfo| dispatcher.admit(cert_info);
        let acceptor = PeerAcceptor::new(&self.identity, Arc::new(admit), &protocols).map_err(ServeError::Identity)?;
        let handler: Arc<dyn PeerHandler> = Arc::new(PeerDispatcher(self.state.clone()));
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
        self.state.raft_handler.clone()
    }

    /// Creates a client for requests to the leader.
    pub(super) fn leader_client(&self) -> LeaderClient {
        LeaderClient::new(self.identity.clone(), self.peers.subscribe())
    }

    /// Creates a client for the other members' history databases.
    pub(super) fn archive_client(&self) -> Arc<ArchiveClient> {
        Arc::new(ArchiveClient::new(self.identity.clone(), self.peers.subscribe(), self.raft_handler()))
    }

    /// Lets the other members fetch this node's history database.
    pub(super) fn serve_archive(&self, archive: Archive) {
        let _first = self.state.archive_server.set(ArchiveServer::new(archive, self.raft_handler()));
    }

    /// Creates the agent's callback that opens migration channels.
    pub(super) fn migration_connector(&self, engine: &Engine) -> ConnectForMigration {
        let (identity, engine) = (self.identity.clone(), engine.clone());
        Arc::new(move |node| {
            let identity = identity.clone();
            let address = engine.state().nodes.get(node).map(|node| node.address.clone());
            Box::pin(async move {
                let address = address.ok_or_else(|| format!("node {node} is no longer in this cluster"))?;
                Ok(Box::new(open_channel(&identity, &address, node.0, Service::Migration).await?) as Channel)
            })
        })
    }

    /// Lets other nodes open migration channels to this agent.
    pub(super) fn serve_migrations(&self, agent: &Agent) {
        let _first = self.state.agent.set(agent.clone());
    }

    /// Lets other nodes connect to the web servers of this one's guests.
    pub(super) fn serve_guests(&self, relay: Arc<Relay>) {
        let _first = self.state.relay.set(relay);
    }

    /// Enables the requests that need an open log.
    pub(super) fn set_engine(&self, engine: &Engine, store: Option<&Arc<RaftLog>>) {
        let _first = self.state.opened.set(OpenLog { engine: engine.clone(), store: store.cloned() });
    }

    /// The channel for the sequence number of the entry that last added or removed a node. An update closes the
    /// connections of removed nodes.
    pub(super) fn membership_seq(&self) -> watch::Sender<u64> {
        self.state.membership_seq.clone()
    }

    /// The addresses that members have announced.
    pub(super) fn address_overrides(&self) -> Arc<AddressOverrides> {
        self.state.address_overrides.clone()
    }

    pub(super) fn explain_wait(&self, text: WaitText) {
        *self.state.wait_text.lock() = Some(text);
    }

    /// Enables 9P on the peer port, once the tree exists.
    pub(super) fn enable_ninep(&self, ninep_acceptor: NinepDispatcher) {
        let _first = self.state.ninep_acceptor.set(ninep_acceptor);
    }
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
    if (&name, node) == (&member.name, Some(member.node)) {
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
pub fn bind_addresses(host: &str, port: u16, listen: &[Dial]) -> Vec<SocketAddr> {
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

/// The members that have an address, except the node `own`.
pub(super) fn peers_of(state: &State, own: u64) -> Vec<Peer> {
    let is_member = |node: &&Node| node.role != NodeRole::Worker && !node.address.is_empty() && !node.is_dropped();
    let others = state.nodes.iter().filter(|node| node.id.0 != own).filter(is_member);
    others.map(|node| Peer { raft: node.raft.0, address: node.address.clone() }).collect()
}
