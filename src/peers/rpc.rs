//! Membership RPCs outside the log: joining, getting a new Raft id, announcing an address, renewing a certificate,
//! fetching the cluster keys and finishing an upgrade.
//!
//! Each connection carries one request and one response, each a 4-byte big-endian length followed by JSON. Responses
//! can contain secrets, so they go only to peers authenticated by a certificate or token, and never into the tree.

use super::{CONNECT_TIMEOUT, Peer, Service, connect};
use blixard_ninep::identity::Identity;
use blixard_ninep::tls;
use blixard_text::{Code, Refusal};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

/// The length of the secret in a join token.
pub const SECRET_BYTES: usize = 16;
/// The maximum message size: enough for a key, a few certificates and a hundred members.
const MESSAGE_BYTES_MAX: u32 = 256 * 1024;
/// The RPC timeout: enough to commit a log entry, including elections.
pub const RPC_TIMEOUT: Duration = Duration::from_secs(30);

/// A membership request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerRequest {
    /// Join the cluster.
    Join {
        /// The secret from the join token.
        secret: [u8; SECRET_BYTES],
        /// The new node's name.
        name: String,
        /// The node's advertised address.
        address: String,
        /// The newest log entry format that the node supports.
        entry_format: u8,
        /// The oldest snapshot format that the node reads.
        state_format: u8,
        /// The node's Blixard version.
        release: String,
        /// A certificate signing request (PKCS #10), in PEM.
        request: String,
    },
    /// Request a new Raft id, because the log store was lost.
    NewRaft {
        /// The caller's node id. Its name is not enough: another node may have taken it.
        node: u64,
        /// The caller's previous Raft id.
        was: u64,
    },
    /// Announce the caller's address, which may have changed.
    Moved {
        /// The caller's Raft id.
        raft: u64,
        /// The caller's current address.
        address: String,
    },
    /// Request a new certificate. A voter also receives the CA key.
    Certify {
        /// The caller's current address.
        address: String,
        /// A certificate signing request (PKCS #10), in PEM.
        request: String,
    },
    /// Request the keys that encrypt secrets.
    ClusterKeys,
    /// Raise the rules of a cluster that waits for the upgrade of these members. It has no tree until then.
    FinishUpgrade { without: Vec<String> },
}

/// The response to a membership request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerResponse {
    /// The join was accepted.
    Welcome(Box<JoinGrant>),
    /// The new Raft id and the current members.
    Raft {
        raft: u64,
        /// The other members.
        peers: Vec<Peer>,
        /// The Raft members' shared secret, which may have been lost with the store.
        secret: String,
    },
    /// The address was recorded.
    Noted {
        /// The other members.
        peers: Vec<Peer>,
    },
    /// The caller has been removed from the cluster.
    Removed,
    /// The caller's log was replaced by a forced quorum. It must rejoin with an empty store.
    Rejoin,
    /// The new certificate.
    Certified {
        /// The node's certificate and the CA certificate, in PEM.
        certificates: String,
        /// The CA key, for a node that may admit others.
        authority_key: Option<String>,
    },
    Refused(Refusal),
    /// The text of the node's key file.
    ClusterKeys {
        text: String,
    },
    /// The rules have risen.
    Upgraded,
}

/// The credentials and membership that a joining node receives.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinGrant {
    /// The cluster's name.
    pub cluster: String,
    /// The new node's id.
    pub node: u64,
    /// The new node's Raft id.
    pub raft: u64,
    /// The node's certificate and the CA certificate, in PEM.
    pub certificates: String,
    /// The CA key, for a node that may admit others.
    pub authority_key: Option<String>,
    /// The Raft members' shared secret, for a node that will be a member.
    pub secret: Option<String>,
    /// The other members.
    pub peers: Vec<Peer>,
    /// The ids of removed nodes.
    pub removed: BTreeSet<u64>,
}

/// Sends a request to the member at `address`, authenticated with this node's `identity`. A refusal is returned as an
/// error.
pub async fn call(identity: &Identity, address: &str, request: &PeerRequest) -> Result<PeerResponse, Refusal> {
    let stream = connect::connect(identity, address, Service::Rpc).await.map_err(unreachable)?;
    exchange(stream, request).await
}

/// Sends a join request, without a client certificate. The member's CA must match the hash from the token.
///
/// # Errors
/// The member is unreachable, belongs to another cluster or refuses.
pub async fn call_join(
    authority_sha256: [u8; 32],
    address: &str,
    request: &PeerRequest,
) -> Result<PeerResponse, Refusal> {
    let (host, stream) = connect::dial(address).await.map_err(unreachable)?;
    let handshake = tls::connect_pinned(authority_sha256, &host, stream, Service::Join.protocol());
    let timed_out = |_| unreachable(format!("{address} did not respond within {} s", CONNECT_TIMEOUT.as_secs()));
    let stream = timeout(CONNECT_TIMEOUT, handshake).await.map_err(timed_out)?.map_err(unreachable)?;
    exchange(stream, request).await
}

fn unreachable(reason: String) -> Refusal {
    Refusal::new(Code::HostDown, reason)
}

async fn exchange(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    request: &PeerRequest,
) -> Result<PeerResponse, Refusal> {
    let round_trip = async {
        write(&mut stream, request).await?;
        read(&mut stream).await
    };
    let result = timeout(RPC_TIMEOUT, round_trip).await;
    let timed_out =
        |_| Refusal::timed_out(format!("no response within {} s; the outcome is unknown", RPC_TIMEOUT.as_secs()));
    match result.map_err(timed_out)?.map_err(unreachable)? {
        PeerResponse::Refused(refusal) => Err(refusal),
        response => Ok(response),
    }
}

/// Reads one length-prefixed JSON message.
pub(super) async fn read<T: DeserializeOwned>(stream: &mut (impl AsyncRead + Unpin)) -> Result<T, String> {
    let size = stream
        .read_u32()
        .await
        .map_err(|error| format!("the connection closed: {}", tls::describe_disconnect(&error)))?;
    if size > MESSAGE_BYTES_MAX {
        return Err(format!("invalid message of {size} bytes: the limit is {MESSAGE_BYTES_MAX}"));
    }
    let mut text = Vec::new();
    let read = stream.take(u64::from(size)).read_to_end(&mut text).await;
    read.map_err(|error| format!("the connection closed: {error}"))?;
    serde_json::from_slice(&text)
        .map_err(|error| format!("invalid message: {error}; is the peer running another version of blixard?"))
}

/// Writes one length-prefixed JSON message.
pub(super) async fn write(stream: &mut (impl AsyncWrite + Unpin), message: &impl Serialize) -> Result<(), String> {
    let text = serde_json::to_vec(message).map_err(|error| error.to_string())?;
    let size = u32::try_from(text.len()).map_err(|error| error.to_string())?;
    let written = async {
        stream.write_u32(size).await?;
        stream.write_all(&text).await?;
        stream.flush().await
    };
    written.await.map_err(|error| format!("the connection closed: {error}"))
}
