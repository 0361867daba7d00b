//! The arguments of the commands that need a node's code, which `blixard-cli-node` runs. Every build parses them, so
//! that a client can say where they run.

pub use super::users::AddArgs;
use blixard_backup::directory::Fetch;
use clap::{Args, Subcommand};
use std::path::PathBuf;

#[derive(Debug)]
pub enum NodeCommand {
    Serve(ServeArgs),
    CheckConfig(NodeFlags),
    Doctor(DoctorArgs),
    Init { name: String, first: InitArgs },
    Join(JoinArgs),
    ExportKeys { out: Option<PathBuf>, data: Option<String> },
    Restore(RestoreArgs),
    ForceQuorum(ForceQuorumArgs),
    FinishUpgrade(FinishUpgradeArgs),
    FetchBackups(Fetch),
    Ca(CaCommand),
    AddUser(AddArgs),
}

#[derive(Debug, Args)]
pub struct ServeArgs {
    #[command(flatten)]
    pub flags: NodeFlags,
    /// Start even though the log has lost acknowledged commands; the damaged part is set aside
    #[arg(long)]
    pub accept_loss: bool,
    /// Join a cluster with a token from 'blixard cluster invite'; ignored once joined. Use '-' to read the token
    /// from the first line of stdin, which hides it from other local users
    #[arg(long, value_name = "TOKEN")]
    pub join: Option<String>,
    /// The host name or address at which other nodes reach this one, such as alpha or 10.0.0.1!5640
    #[arg(long, value_name = "HOST[!PORT]")]
    pub advertise: Option<String>,
}

/// Node options. A flag overrides the environment (BLIXARD_NAME, BLIXARD_DATA, ...), which overrides the configuration
/// file.
#[derive(Debug, Args)]
pub struct NodeFlags {
    /// The configuration file; default: /etc/blixard.toml if it exists
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// The node's name; default: the host name
    #[arg(long, value_name = "NODE")]
    pub name: Option<String>,
    /// The data directory; default: /var/lib/blixard
    #[arg(long, value_name = "DIR")]
    pub data: Option<String>,
    /// The tree's mount point; default: /n/blixard
    #[arg(long, value_name = "DIR")]
    pub mount: Option<String>,
    /// An address to serve 9P on, such as unix!/run/blixard/sock, tls!*!5640 or tcp!127.0.0.1!564; may be repeated
    #[arg(long, value_name = "DIAL")]
    pub listen: Vec<String>,
    /// An address to serve 9P on without authentication, such as tcp!*!564; every client is the user none
    #[arg(long, value_name = "DIAL")]
    pub insecure_listen: Vec<String>,
    /// An address to serve HTTP on, such as 127.0.0.1:5680: plain on loopback, and with TLS elsewhere
    #[arg(long, value_name = "ADDRESS:PORT")]
    pub http: Option<String>,
    /// The hypervisor: qemu; none, for a witness; or simulated, which only pretends to run VMs and all kinds of jobs
    #[arg(long, value_name = "HYPERVISOR")]
    pub hypervisor: Option<String>,
    /// The image directory; default: /var/lib/blixard/images
    #[arg(long, value_name = "DIR")]
    pub images: Option<String>,
    /// The log filter, such as info, debug or blixard::fs=debug
    #[arg(long, value_name = "LEVEL")]
    pub trace: Option<String>,
    /// Log in JSON
    #[arg(long)]
    pub json: bool,
}

/// The arguments of `blixard doctor`. Those with a value mean the same as for `blixard serve`.
#[derive(Debug, Args)]
pub struct DoctorArgs {
    /// The configuration file; default: /etc/blixard.toml if it exists
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// The data directory; default: /var/lib/blixard
    #[arg(long, value_name = "DIR")]
    pub data: Option<String>,
    /// The tree's mount point; default: /n/blixard
    #[arg(long, value_name = "DIR")]
    pub mount: Option<String>,
    /// An address that the node serves 9P on; may be repeated
    #[arg(long, value_name = "DIAL")]
    pub listen: Vec<String>,
    /// The image directory; default: /var/lib/blixard/images
    #[arg(long, value_name = "DIR")]
    pub images: Option<String>,
    /// Print a JSON array with the fields `check`, `level`, `detail`, `remedy` and `fix`
    #[arg(long)]
    pub json: bool,
    /// Show the commands that make Docker, iptables, ufw and firewalld pass the node's traffic, ask, and run them
    #[arg(long, conflicts_with = "json")]
    pub fix: bool,
    /// Do not ask; without this and without a terminal, --fix changes nothing
    #[arg(long, short, requires = "fix")]
    pub yes: bool,
}

/// Options for the first node of a cluster.
#[derive(Debug, Clone, Args)]
pub struct InitArgs {
    /// The node's configuration file; default: /etc/blixard.toml if it exists
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// The data directory; default: as configured, else /var/lib/blixard
    #[arg(long, value_name = "DIR")]
    pub data: Option<String>,
    /// The node's name; default: as configured, else the host name
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
    /// The name or address at which other nodes reach this one, such as alpha or 10.0.0.1!5640; without it, no node can
    /// join
    #[arg(long, value_name = "HOST[!PORT]")]
    pub advertise: Option<String>,
}

/// The arguments of `blixard cluster join`.
#[derive(Debug, Clone, Args)]
pub struct JoinArgs {
    /// From 'blixard cluster invite'. Use '-' to read it from stdin, which hides it from other local users
    pub token: String,
    /// The name or address at which other nodes reach this one, such as beta or 10.0.0.2!5640
    #[arg(long, value_name = "HOST[!PORT]")]
    pub advertise: String,
    /// The node's configuration file; default: /etc/blixard.toml if it exists
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// The data directory; default: as configured, else /var/lib/blixard
    #[arg(long, value_name = "DIR")]
    pub data: Option<String>,
    /// The tree's mount point, which is checked first; default: as configured, else /n/blixard
    #[arg(long, value_name = "DIR")]
    pub mount: Option<String>,
    /// The node's name; default: as configured, else the host name
    #[arg(long, visible_alias = "name", value_name = "NODE")]
    pub node: Option<String>,
}

/// The subcommands of `blixard cluster`.
#[derive(Debug, Clone, Subcommand)]
pub enum ClusterCommand {
    /// Create a cluster with this host as its first node
    Init {
        /// The cluster's name
        name: String,
        /// Options for the first node
        #[command(flatten)]
        first: InitArgs,
    },
    /// Print a single-use join token; on the new host, run blixard cluster join TOKEN --advertise HOST
    #[command(arg = crate::yes::flag())]
    Invite {
        /// The new node's role: voter, learner or worker
        #[arg(long, default_value = "voter")]
        role: String,
        /// How long the token is valid
        #[arg(long, default_value = "1h")]
        expires: String,
    },
    /// Make this host a node of an existing cluster; start the node afterwards
    Join(JoinArgs),
    /// Create a new cluster from a backup of its state, with this host as its only node
    Restore(RestoreArgs),
    /// Make this stopped node the only voter, when the other voters are gone for good
    ForceQuorum(ForceQuorumArgs),
    /// Let a cluster from before 0.7.0 start without the nodes that have not returned from its upgrade
    FinishUpgrade(FinishUpgradeArgs),
    /// Change the settings of the whole cluster, which 'blixard status' shows
    #[command(arg = crate::yes::flag())]
    Set {
        /// Settings such as domain=apps.example
        #[arg(required = true, value_name = "ATTR=VALUE")]
        attrs: Vec<String>,
    },
    /// Export or rotate the cluster key, which encrypts secrets
    #[command(subcommand)]
    Key(KeyCommand),
}

/// The subcommands of `blixard cluster key`.
#[derive(Debug, Clone, Subcommand)]
pub enum KeyCommand {
    /// Print this node's cluster keys, which 'blixard cluster restore --key' needs to open the secrets in a backup
    Export {
        /// Write them to this new file, with mode 0600
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
        /// The node's data directory; default: as configured, else /var/lib/blixard
        #[arg(long, value_name = "DIR")]
        data: Option<String>,
    },
    /// Create a new cluster key, and wait until every secret has moved to it
    #[command(arg = crate::yes::flag())]
    Rotate,
}

/// The arguments of `blixard cluster restore`.
#[derive(Debug, Clone, Args)]
pub struct RestoreArgs {
    /// A backup (cat /n/blixard/backup > FILE), or the data directory of a node whose cluster is permanently lost
    pub file: PathBuf,
    /// The new node's data directory, name and address
    #[command(flatten)]
    pub first: InitArgs,
    /// If the data directory's log or history is damaged, restore what is left. This modifies it, so keep a copy
    #[arg(long)]
    pub accept_loss: bool,
    /// Only verify the backup and summarize its contents
    #[arg(long, conflicts_with_all = ["node", "advertise"])]
    pub check: bool,
    /// The output of 'blixard cluster key export', which opens secrets and states; a data directory has its own key
    #[arg(long, value_name = "FILE")]
    pub key: Option<PathBuf>,
}

/// The arguments of `blixard cluster force-quorum`.
#[derive(Debug, Clone, Args)]
pub struct ForceQuorumArgs {
    /// The node's data directory; default: as configured, else /var/lib/blixard
    #[arg(long, value_name = "DIR")]
    pub data: Option<String>,
    /// State that the other voters' hosts are powered off; required with a shared directory or Ceph
    #[arg(long)]
    pub host_off: bool,
    /// Do not ask; without this and without a terminal, nothing changes
    #[arg(long, short)]
    pub yes: bool,
}

/// The arguments of `blixard cluster finish-upgrade`.
#[derive(Debug, Clone, Args)]
pub struct FinishUpgradeArgs {
    /// The nodes that the cluster waits for. They stay in it, and can return once they are upgraded
    #[arg(long, required = true, value_name = "NODE,...", value_delimiter = ',')]
    pub without: Vec<String>,
    /// The data directory of this host's running node; default: as configured, else /var/lib/blixard
    #[arg(long, value_name = "DIR")]
    pub data: Option<String>,
}

/// Location of the certificate authority.
#[derive(Debug, Clone, Args)]
pub struct CaLocation {
    /// The node's data directory; default: as configured, else /var/lib/blixard
    #[arg(long, value_name = "DIR")]
    data: Option<String>,
}

/// The subcommands of `blixard ca`.
#[derive(Debug, Clone, Subcommand)]
pub enum CaCommand {
    /// Issue a certificate for a user or for another node
    Issue {
        /// Location of the certificate authority
        #[command(flatten)]
        place: CaLocation,
        /// The name of the user or node
        name: String,
        /// Issue a node certificate for this node number, as shown in nodes/list
        #[arg(long, value_name = "NUMBER", requires = "host")]
        node: Option<u64>,
        /// A host name or address at which the node is reachable; may be repeated
        #[arg(long, value_name = "HOST", requires = "node")]
        host: Vec<String>,
        /// Validity in days; default: 365 for a user, 3650 for a node; never beyond the CA's own
        #[arg(long, value_parser = clap::value_parser!(u64).range(1..=3650))]
        days: Option<u64>,
        /// The output file, which must not exist, or '-' for standard output; default: NAME.pem
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
    },
    /// List the certificates issued on this node
    List {
        /// Location of the certificate authority
        #[command(flatten)]
        place: CaLocation,
        /// Print a JSON array
        #[arg(long)]
        json: bool,
    },
    /// Revoke one or all of a user's certificates, whichever voter issued them, and close their connections
    #[command(arg = crate::yes::flag())]
    Revoke {
        /// Location of the certificate authority
        #[command(flatten)]
        place: CaLocation,
        /// The user's name
        name: String,
        /// The serial number, as shown by `blixard ca list`; default: all of the user's certificates
        serial: Option<String>,
    },
}

impl CaCommand {
    /// The value of `--data`.
    pub fn data(&self) -> Option<&String> {
        let (CaCommand::Issue { place, .. } | CaCommand::List { place, .. } | CaCommand::Revoke { place, .. }) = self;
        place.data.as_ref()
    }
}
