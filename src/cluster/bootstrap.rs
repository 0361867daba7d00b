//! Cluster bootstrap, invitations and joining (`blixard cluster`).
//!
//! A join token has everything that a host needs to find and authenticate the cluster: member addresses, the hash of
//! the CA certificate, and a single-use secret.

use super::ca;
use super::ca::CaError;
use super::member_file;
use super::member_file::{Member, MemberError};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use blixard_engine_log::raft::{log_exists, store_secret};
use blixard_ninep::identity::{Identity, IdentityError};
use blixard_peers::host_and_port;
use blixard_peers::rpc::{JoinGrant, PeerRequest, PeerResponse, SECRET_BYTES, call_join};
use blixard_text::{Code, Refusal};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::path::{Path, PathBuf};

/// Identifies a token and its format version.
const TOKEN_PREFIX: &str = "blixard1.";

/// The failure to create or join a cluster.
#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    /// A name, address or token is invalid, or the cluster refused the request.
    #[error("{0}")]
    Refused(Refusal),
    #[error(transparent)]
    Ca(#[from] CaError),
    #[error(transparent)]
    Member(#[from] MemberError),
    /// The data directory has a Raft log but no member file.
    #[error(
        "{} already has the log of an unknown cluster; use another --data, or move the directory away", .0.display())]
    OrphanedLog(PathBuf),
    /// The token is for a different cluster than the data directory.
    #[error(
        "{} is node '{name}' of cluster '{cluster}' already, and the token is for another cluster; use another \
         --data, or move the directory away once nothing runs from it (pgrep -af 'guest={}/vms|blixard shim'); omit \
         --join to stay in the current cluster", .data.display(), .data.display()
    )]
    WrongCluster { data: PathBuf, name: String, cluster: String },
    /// This node's identity file cannot be loaded.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The secret shared by the Raft members cannot be stored.
    #[error("{}: {source}", .path.display())]
    Io { path: PathBuf, source: std::io::Error },
}

/// Checks that the data directory belongs to no cluster, so that it can create or join one.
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

/// Checks that the token is for the cluster to which the data directory belongs. Returns the addresses in it.
pub fn check_token(token: &str, data: &Path, member: &Member) -> Result<Vec<String>, ClusterError> {
    let token = JoinToken::parse(token).map_err(ClusterError::Refused)?;
    let identity = Identity::read(&ca::node_identity(data))?;
    if identity.authority_sha256() == Some(token.authority_sha256) {
        return Ok(token.addresses);
    }
    Err(ClusterError::WrongCluster {
        data: data.to_owned(),
        name: member.name.clone(),
        cluster: member.cluster.clone(),
    })
}

/// Creates a cluster and returns the text to print. A failure leaves at most a CA behind, which the next attempt
/// reuses.
pub fn init(name: &str, data: &Path, node: &str, advertise: Option<&str>) -> Result<String, ClusterError> {
    check_no_cluster(data)?;
    let address = advertise.map(member_file::address).transpose().map_err(ClusterError::Refused)?.unwrap_or_default();
    let member = Member::first(name, node, &address).map_err(ClusterError::Refused)?;
    let hosts = hosts_of(&address)?;
    bootstrap_ca(data, &member, &hosts)?;
    // The member file is the commit point: without it, the CA of an interrupted init belongs to no cluster.
    member.write(data)?;
    let next_step = match address.is_empty() {
        true => "no other node can join until it is started with --advertise HOST".to_owned(),
        false => format!("other nodes will reach it at {address}; add one with 'blixard cluster invite'"),
    };
    let data = data.display();
    Ok(format!(
        "created cluster '{name}' with node '{node}' in {data}: {next_step}\nstart it: blixard serve --data {data}\n"
    ))
}

/// This node as named in its certificate.
pub fn named_node(member: &Member) -> ca::NamedNode<'_> {
    ca::NamedNode { name: &member.name, number: member.node }
}

/// Creates the CA of a new cluster, or reuses one left by an interrupted init.
pub fn bootstrap_ca(data: &Path, member: &Member, hosts: &[String]) -> Result<(), CaError> {
    let node = named_node(member);
    match ca::bootstrap(data, node, hosts) {
        Err(CaError::Exists(_)) => ca::issue_node_identity(data, node, hosts),
        result => result,
    }
}

/// The hosts to put in the certificate for an advertised address.
pub fn hosts_of(address: &str) -> Result<Vec<String>, ClusterError> {
    match address {
        "" => Ok(Vec::new()),
        address => Ok(vec![host_and_port(address).map_err(ClusterError::Refused)?.0]),
    }
}

/// The contents of a join token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct JoinToken {
    authority_sha256: [u8; 32],
    secret: [u8; SECRET_BYTES],
    addresses: Vec<String>,
}

fn invalid_token(reason: &str) -> Refusal {
    Refusal::invalid(format!("invalid token: {reason}; pass the complete output of 'blixard cluster invite'"))
}

impl JoinToken {
    fn print(&self) -> Result<String, Refusal> {
        let bytes = postcard::to_stdvec(self).map_err(|error| Refusal::fault(error.to_string()))?;
        Ok(format!("{TOKEN_PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes)))
    }

    fn parse(text: &str) -> Result<JoinToken, Refusal> {
        let text = text.trim();
        let body = text.strip_prefix(TOKEN_PREFIX).ok_or_else(|| invalid_token("it has the wrong prefix"))?;
        let bytes = URL_SAFE_NO_PAD.decode(body).map_err(|error| invalid_token(&error.to_string()))?;
        postcard::from_bytes(&bytes).map_err(|_| invalid_token("it is truncated"))
    }
}

/// Creates a join token. Also returns the SHA-256 of its secret, which is all that the cluster stores.
pub fn create_token(identity: &Identity, addresses: Vec<String>) -> Result<(String, [u8; 32]), Refusal> {
    if addresses.is_empty() {
        return Err(Refusal::busy(
            "busy: no node of this cluster advertises an address; start one with --advertise HOST, then invite",
        ));
    }
    let mut secret = [0; SECRET_BYTES];
    rustix::rand::getrandom(&mut secret, rustix::rand::GetRandomFlags::empty())
        .map_err(|error| Refusal::fault(format!("cannot get random bytes from the kernel: {error}")))?;
    let authority_sha256 =
        identity.authority_sha256().ok_or_else(|| Refusal::fault("the node's identity has no CA certificate"))?;
    let token = JoinToken { authority_sha256, secret, addresses };
    Ok((token.print()?, Sha256::digest(secret).into()))
}

/// The node that is joining.
#[derive(Debug, Clone, Copy)]
pub struct Joiner<'a> {
    pub data_dir: &'a Path,
    pub name: &'a str,
    /// The address at which other nodes will reach it.
    pub advertise: Option<&'a str>,
    /// The newest entry format that it supports.
    pub entry_format: u8,
    /// The oldest snapshot format that it reads. The first release admits only nodes that report that release's own
    /// format.
    pub state_format: u8,
}

/// Joins the token's cluster. After a failure the data directory still belongs to no cluster.
pub async fn join(token: &str, joiner: Joiner<'_>) -> Result<Member, ClusterError> {
    let Joiner { data_dir, name, advertise, entry_format, state_format } = joiner;
    let token = JoinToken::parse(token).map_err(ClusterError::Refused)?;
    check_no_cluster(data_dir)?;
    let address = advertise.map(member_file::address).transpose().map_err(ClusterError::Refused)?.ok_or_else(|| {
        ClusterError::Refused(Refusal::invalid(
            "invalid arguments: --advertise HOST is required; give the name or address at which other nodes reach \
             this host",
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
    let member =
        Member { cluster, name, node, raft, address, formed: false, worker, removed, peers, voters: Vec::new() };
    member.write(data_dir)?;
    Ok(member)
}

/// Sends the join request to each member in turn until one responds.
async fn request_join(token: &JoinToken, join_request: &PeerRequest) -> Result<JoinGrant, Refusal> {
    let mut failures = Vec::new();
    for address in &token.addresses {
        match call_join(token.authority_sha256, address, join_request).await {
            Ok(PeerResponse::Welcome(welcome)) => return Ok(*welcome),
            Ok(_other) => return Err(Refusal::fault(format!("invalid response from {address}"))),
            // This member is unreachable or cannot admit nodes right now; try the next.
            Err(refusal) if matches!(refusal.code, Code::HostDown | Code::Again) => failures.push(refusal.message),
            Err(refusal) => return Err(refusal),
        }
    }
    Err(Refusal::new(
        Code::HostDown,
        format!(
            "no member of the cluster could admit this host: {}; check that a member is running, and that its firewall \
             opens that port for TCP",
            failures.join("; ")
        ),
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
        assert!(init("Lab", &data, "alpha", None).is_err(), "bad name");
        assert!(init("lab", &data, "alpha", Some("*")).is_err(), "bad address");
        assert!(!data.exists());
        init("lab", &data, "alpha", Some("localhost")).unwrap();
        let again = init("lab", &data, "alpha", None).unwrap_err().to_string();
        assert!(again.contains("is already node 'alpha' of cluster 'lab'"), "{again}");
        let identity = Identity::read(&ca::node_identity(&data)).unwrap();
        assert!(create_token(&identity, Vec::new()).unwrap_err().message.contains("--advertise"));
        let (text, sha256) = create_token(&identity, vec!["localhost!5640".into()]).unwrap();
        assert_eq!(<[u8; 32]>::from(Sha256::digest(JoinToken::parse(&text).unwrap().secret)), sha256);
    }
}
