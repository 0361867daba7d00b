//! The reasons for which the daemon fails to start, stops or restarts.

use blixard_cluster::bootstrap::ClusterError;
use blixard_cluster::member_file::MemberError;
use blixard_ninep::identity::IdentityError;
use blixard_text::Refusal;
use std::process::ExitCode;

/// EX_CONFIG of sysexits(3).
const EXIT_NO_CLUSTER: u8 = 78;

/// The reason that a node failed to start or stopped. The messages are for the operator.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    #[error("{0}")]
    Config(#[from] blixard_config::ConfigErrors),
    #[error(transparent)]
    DataDir(#[from] blixard_engine::DataDirError),
    #[error(transparent)]
    Log(#[from] blixard_engine_log::LogError),
    /// Bootstrapping the cluster failed.
    #[error("cannot create the cluster: {0}")]
    Init(Refusal),
    #[error("cannot finish the upgrade: {0}")]
    Upgrade(Refusal),
    #[error(transparent)]
    Agent(#[from] blixard_engine_agent::AgentError),
    #[error(transparent)]
    Listen(#[from] blixard_fs_ninep::ListenError),
    #[error("cannot serve HTTP on {address} (--http): {reason}")]
    Http { address: std::net::SocketAddr, reason: String },
    #[error(transparent)]
    Mount(#[from] blixard_fs_fuse::FuseError),
    #[error("{0}: {1}")]
    Io(&'static str, std::io::Error),
    #[error(transparent)]
    Member(#[from] MemberError),
    #[error("{0}")]
    Join(#[from] ClusterError),
    /// The node's TLS identity is unusable.
    #[error(transparent)]
    Identity(IdentityError),
    /// The peer port could not be bound.
    #[error("cannot listen on port {port} for the other nodes (--advertise): {source}{}", bind_hint(source, *port))]
    Port { port: u16, source: std::io::Error },
    /// The log store is unusable. The next start rejoins with an empty store and catches up from the other members.
    #[error("{0}; restarting with an empty store")]
    StaleStore(String),
    /// The log cannot continue in this process, but a restart can recover it.
    #[error("{0}; restarting")]
    Restart(String),
    #[error("the node cannot continue: {0}; restart it; its guests keep running")]
    Engine(blixard_engine::EngineFailure),
    /// The node was removed from the cluster.
    #[error(
        "this node has been removed from the cluster, and its VMs and jobs have been stopped; their disks stay \
         in its data directory; to join again, run 'blixard node forget NAME' on a member if that still lists this \
         node, then 'blixard cluster invite' there, and 'blixard cluster join TOKEN --advertise HOST' here"
    )]
    Removed,
    /// An essential task ended.
    #[error("the node cannot continue: {0}; restart it; its guests keep running")]
    Failed(String),
}

impl ServeError {
    /// The process's exit status. A node without a cluster gets a distinct one, because restarting it automatically
    /// would not help.
    pub fn exit_code(&self) -> ExitCode {
        match self {
            ServeError::Removed | ServeError::Member(MemberError::Missing(_)) => ExitCode::from(EXIT_NO_CLUSTER),
            _ => ExitCode::FAILURE,
        }
    }
}

/// Advice for a bind error whose remedy is not obvious.
fn bind_hint(why: &std::io::Error, port: u16) -> String {
    match why.kind() {
        std::io::ErrorKind::AddrNotAvailable => format!(
            "; this host does not have that address: if its address has changed, start it once with 'blixard serve \
             --advertise HOST'; if it is behind NAT, set the address to listen on, such as listen = [\"tls!*!{port}\"]"
        ),
        _ => String::new(),
    }
}

/// A condition, detected by the node itself, that ends its process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NodeExitReason {
    /// The node was removed from the cluster.
    Removed,
    /// The node cannot continue, but may after a restart: its disk is full, or it receives no entries.
    Restart,
}
