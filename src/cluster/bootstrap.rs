//! `blixard cluster`: the beginning of a cluster, invitations; and how a machine joins one.
//!
//! A token says everything that a machine needs to find the cluster and to know that it is the right one: where members are, the
//! hash of the authority's certificate, and a secret that works once. Knows `ca`, `member`, `peers`, `ninep` (identities) and `text`.

use super::ca;
use super::ca::CaError;
use super::member_file;
use super::member_file::{Member, MemberError};
use crate::engine::log::raft::{log_exists, store_secret};
use crate::ninep::identity::{Identity, IdentityError};
use crate::ninep::tls;
use crate::peers::host_and_port;
use crate::peers::rpc::{JoinGrant, PeerRequest, PeerResponse, SECRET_BYTES, call_join};
use crate::text::{Code, Refusal};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use clap::{Args, Subcommand};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::path::{Path, PathBuf};

/// What a token begins with: what it is, and in which form.
const TOKEN_PREFIX: &str = "blixard1.";

/// The first node of a cluster.
#[derive(Debug, Clone, Args)]
pub struct InitArgs {
    /// The configuration that the node will have; default: /etc/blixard.toml if it is there
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Where everything is to be kept; default: as configured, else /var/lib/blixard
    #[arg(long, value_name = "DIR")]
    pub data: Option<String>,
    /// The node's name; default: as configured, else the machine's
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
    /// The name or address of this machine by which other nodes will reach it, as alpha or 10.0.0.1!5640; without, it stays alone
    #[arg(long, value_name = "HOST[!PORT]")]
    pub advertise: Option<String>,
}

/// What to do.
#[derive(Debug, Clone, Subcommand)]
pub enum ClusterCommand {
    /// Begin a cluster with this machine as its first node
    Init {
        /// The cluster's name
        name: String,
        /// Where and as what
        #[command(flatten)]
        first: InitArgs,
    },
    /// Print a token with which one machine may join: there, blixard serve --join TOKEN --advertise HOST
    Invite {
        /// What it is to be: voter, learner or worker
        #[arg(long, default_value = "voter")]
        role: String,
        /// How long the token is good
        #[arg(long, default_value = "1h")]
        expires: String,
    },
}

/// Why it can't be done. Each message says what would be right.
#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    /// A name, an address, a token, or the cluster said no.
    #[error("{0}")]
    Refused(Refusal),
    /// The authority.
    #[error(transparent)]
    Ca(#[from] CaError),
    /// The member file.
    #[error(transparent)]
    Member(#[from] MemberError),
    /// There is a log, and nothing that says whose.
    #[error("{} has a log already, of a cluster that is not known any more: name another --data, or move it away", .0.display())]
    OrphanedLog(PathBuf),
    /// A token of another cluster.
    #[error(
        "{} is node '{name}' of cluster '{cluster}' already, and the token is another cluster's: name another --data, or move that one away once \
         nothing runs from there (pgrep -af 'guest={}/vms|blixard shim'); without --join it goes on where it is", .data.display(), .data.display()
    )]
    WrongCluster {
        /// The data folder.
        data: PathBuf,
        /// The node there.
        name: String,
        /// Its cluster.
        cluster: String,
    },
    /// The node's own certificate.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The secret of Raft's members.
    #[error("{}: {source}", .path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// What the system said.
        source: std::io::Error,
    },
}

/// Is this folder no cluster's, so that one may begin in it, or it may join one?
///
/// # Errors
/// What is there.
pub fn check_no_cluster(data: &Path) -> Result<(), ClusterError> {
    match Member::read(data) {
        Err(MemberError::Missing(_)) if log_exists(&data.join("log")) => {
            Err(ClusterError::OrphanedLog(data.to_owned()))
        }
        Err(MemberError::Missing(_)) => Ok(()),
        Ok(Member { name, cluster, .. }) => Err(MemberError::Exists { path: data.to_owned(), name, cluster }.into()),
        Err(error) => Err(error.into()),
    }
}

/// Is this token one of the cluster that this folder belongs to?
///
/// # Errors
/// It is another's, or it can't be told.
pub fn check_token(token: &str, data: &Path, member: &Member) -> Result<(), ClusterError> {
    let token = JoinToken::parse(token).map_err(ClusterError::Refused)?;
    let identity = Identity::read(&ca::node_identity(data))?;
    if tls::authority_sha256(&identity) == Some(token.authority_sha256) {
        return Ok(());
    }
    Err(ClusterError::WrongCluster {
        data: data.to_owned(),
        name: member.name.clone(),
        cluster: member.cluster.clone(),
    })
}

/// Begins a cluster; the answer is what to print.
///
/// # Errors
/// See [`ClusterError`]; nothing is half made but an authority, which the next try finds.
pub fn init(name: &str, data: &Path, node: &str, advertise: Option<&str>) -> Result<String, ClusterError> {
    check_no_cluster(data)?;
    let address = advertise.map(member_file::address).transpose().map_err(ClusterError::Refused)?.unwrap_or_default();
    let member = Member::first(name, node, &address).map_err(ClusterError::Refused)?;
    let hosts = hosts_of(&address)?;
    bootstrap_ca(data, &member, &hosts)?;
    // It comes last: without it the authority of an interrupted beginning is nobody's.
    member.write(data)?;
    let next_step = match address.is_empty() {
        true => "it is alone until it is started with --advertise HOST".to_owned(),
        false => format!("others will reach it at {address}; 'blixard cluster invite' lets one in"),
    };
    let data = data.display();
    Ok(format!(
        "cluster '{name}' begins with node '{node}' in {data}: {next_step}\nstart it: blixard serve --data {data}\n"
    ))
}

/// This machine as its certificate is to name it.
pub fn named_node(member: &Member) -> ca::NamedNode<'_> {
    ca::NamedNode { name: &member.name, number: member.node }
}

/// Begins the authority of a new cluster; one that an interrupted beginning has left is taken.
///
/// # Errors
/// The authority's.
pub fn bootstrap_ca(data: &Path, member: &Member, hosts: &[String]) -> Result<(), CaError> {
    let node = named_node(member);
    match ca::bootstrap(data, node, hosts) {
        Err(CaError::Exists(_)) => ca::issue_node_identity(data, node, hosts),
        result => result,
    }
}

/// The hosts of a certificate for an address.
///
/// # Errors
/// It is no address.
pub fn hosts_of(address: &str) -> Result<Vec<String>, ClusterError> {
    match address {
        "" => Ok(Vec::new()),
        address => Ok(vec![host_and_port(address).map_err(ClusterError::Refused)?.0]),
    }
}

/// What a token says.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct JoinToken {
    authority_sha256: [u8; 32],
    secret: [u8; SECRET_BYTES],
    addresses: Vec<String>,
}

fn invalid_token(reason: &str) -> Refusal {
    Refusal::invalid(format!("invalid token: {reason}; it is the whole of what 'blixard cluster invite' prints"))
}

impl JoinToken {
    fn print(&self) -> Result<String, Refusal> {
        let bytes = postcard::to_stdvec(self).map_err(|error| Refusal::fault(error.to_string()))?;
        Ok(format!("{TOKEN_PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes)))
    }

    fn parse(text: &str) -> Result<JoinToken, Refusal> {
        let text = text.trim();
        let body = text.strip_prefix(TOKEN_PREFIX).ok_or_else(|| invalid_token("it does not begin as one"))?;
        let bytes = URL_SAFE_NO_PAD.decode(body).map_err(|error| invalid_token(&error.to_string()))?;
        postcard::from_bytes(&bytes).map_err(|_| invalid_token("it is not whole"))
    }
}

/// A new token, and the SHA-256 of its secret, which is what the cluster knows of it.
///
/// # Errors
/// No address to give, no random bytes, no identity.
pub fn create_token(identity: &Identity, addresses: Vec<String>) -> Result<(String, [u8; 32]), Refusal> {
    if addresses.is_empty() {
        return Err(Refusal::busy(
            "no node of this cluster can be reached by others (busy with itself): start one with --advertise HOST, then invite",
        ));
    }
    let mut secret = [0; SECRET_BYTES];
    rustix::rand::getrandom(&mut secret, rustix::rand::GetRandomFlags::empty())
        .map_err(|error| Refusal::fault(format!("no random bytes from the kernel: {error}")))?;
    let authority_sha256 =
        tls::authority_sha256(identity).ok_or_else(|| Refusal::fault("the node's identity names no authority"))?;
    let token = JoinToken { authority_sha256, secret, addresses };
    Ok((token.print()?, Sha256::digest(secret).into()))
}

/// Who joins.
#[derive(Debug, Clone, Copy)]
pub struct Joiner<'a> {
    /// Its data folder.
    pub data_dir: &'a Path,
    /// How it is to be called.
    pub name: &'a str,
    /// Where others will reach it.
    pub advertise: Option<&'a str>,
    /// The highest format of entries that it knows.
    pub entry_format: u8,
    /// The oldest format of snapshots that it reads. The first release admits only nodes that name its own.
    pub state_format: u8,
}

/// Joins the cluster of a token. When this fails the data folder belongs to no cluster, as before.
///
/// # Errors
/// See [`ClusterError`].
pub async fn join(token: &str, joiner: Joiner<'_>) -> Result<Member, ClusterError> {
    let Joiner { data_dir, name, advertise, entry_format, state_format } = joiner;
    let token = JoinToken::parse(token).map_err(ClusterError::Refused)?;
    check_no_cluster(data_dir)?;
    let address = advertise.map(member_file::address).transpose().map_err(ClusterError::Refused)?.ok_or_else(|| {
        ClusterError::Refused(Refusal::invalid(
            "invalid: --advertise HOST is missing: the name or address of this machine by which the other nodes reach it",
        ))
    })?;
    let (key, request) = ca::create_signing_request(name)?;
    let join_request = PeerRequest::Join {
        secret: token.secret,
        name: name.to_owned(),
        address: address.clone(),
        entry_format,
        state_format,
        release: env!("CARGO_PKG_VERSION").to_owned(),
        request,
    };
    let welcome = request_join(&token, &join_request).await.map_err(ClusterError::Refused)?;
    if let Some(secret) = &welcome.secret {
        let dir = data_dir.join("log");
        store_secret(&dir, secret).map_err(|source| ClusterError::Io { path: dir, source })?;
    }
    ca::store_credentials(data_dir, &key, &welcome.certificates, welcome.authority_key.as_deref())?;
    let JoinGrant { cluster, node, raft, secret, peers, removed, .. } = welcome;
    let (name, worker) = (name.to_owned(), secret.is_none());
    let member = Member { cluster, name, node, raft, address, formed: false, worker, removed, peers };
    member.write(data_dir)?;
    Ok(member)
}

/// Asks one member after the other until one answers.
async fn request_join(token: &JoinToken, join_request: &PeerRequest) -> Result<JoinGrant, Refusal> {
    let mut failures = Vec::new();
    for address in &token.addresses {
        match call_join(token.authority_sha256, address, join_request).await {
            Ok(PeerResponse::Welcome(welcome)) => return Ok(*welcome),
            Ok(_other) => return Err(Refusal::fault(format!("invalid answer of {address}"))),
            // It can't be reached, or is none that can let others in at this moment: another may be.
            Err(refusal) if matches!(refusal.code, Code::HostDown | Code::Again) => failures.push(refusal.message),
            Err(refusal) => return Err(refusal),
        }
    }
    Err(Refusal::new(
        Code::HostDown,
        format!("no member of the cluster could let this machine in: {}", failures.join("; ")),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_round_trip_and_malformed_ones_are_rejected() {
        let token = JoinToken { authority_sha256: [7; 32], secret: [9; 16], addresses: vec!["alpha!5640".into()] };
        let text = token.print().unwrap();
        assert_eq!(JoinToken::parse(&format!(" {text}\n")).unwrap(), token);
        let cut = &text[..text.len() - 8];
        for wrong in ["", "blixard1.", "blixard2.AAAA", "hello", cut] {
            assert!(JoinToken::parse(wrong).unwrap_err().message.starts_with("invalid token"), "{wrong}");
        }
    }

    #[test]
    fn a_cluster_is_initialized_only_once() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        assert!(init("Lab", &data, "alpha", None).is_err(), "not a name");
        assert!(init("lab", &data, "alpha", Some("*")).is_err(), "not an address");
        assert!(!data.exists());
        init("lab", &data, "alpha", Some("localhost")).unwrap();
        let again = init("lab", &data, "alpha", None).unwrap_err().to_string();
        assert!(again.contains("is node 'alpha' of cluster 'lab' already"), "{again}");
        let identity = Identity::read(&ca::node_identity(&data)).unwrap();
        assert!(create_token(&identity, Vec::new()).unwrap_err().message.contains("--advertise"));
        let (text, sha256) = create_token(&identity, vec!["localhost!5640".into()]).unwrap();
        assert_eq!(<[u8; 32]>::from(Sha256::digest(JoinToken::parse(&text).unwrap().secret)), sha256);
    }
}
