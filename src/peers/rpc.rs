//! What one machine asks another beside the log: to be let in, for a new identity in Raft, for a certificate.
//!
//! One question a connection, one answer: a length of four bytes (big-endian), then JSON. What is in an answer can be secret, so it
//! goes to whoever has proved who they are, by a certificate or by a token, and never into the tree.

use super::{CONNECT_TIMEOUT, Peer, Service, connect};
use crate::ninep::identity::Identity;
use crate::ninep::tls;
use crate::text::{Code, Refusal};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

/// Length of the secret in a token, in bytes.
pub const SECRET_BYTES: usize = 16;
/// The longest question or answer, in bytes: a key, a few certificates, and a hundred members.
const MESSAGE_BYTES_MAX: u32 = 256 * 1024;
/// How long an answer may take: an entry of the log, elections included.
pub const RPC_TIMEOUT: Duration = Duration::from_secs(30);

/// What is asked.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerRequest {
    /// To be let in.
    Join {
        /// The secret of the token.
        secret: [u8; SECRET_BYTES],
        /// How the node is to be called.
        name: String,
        /// Where others will reach it.
        address: String,
        /// The highest format of entries that it knows.
        entry_format: u8,
        /// The oldest format of snapshots that it reads. The first release admits only nodes that name its own.
        state_format: u8,
        /// The version of its blixard.
        release: String,
        /// A request for a certificate (PKCS #10), in PEM.
        request: String,
    },
    /// For a new identity in Raft: the store is lost.
    NewRaft {
        /// The asker's number among the nodes: another machine may have its name by now.
        node: u64,
        /// The identity that it had.
        was: u64,
    },
    /// To be reached here, which may be elsewhere than before.
    Moved {
        /// The asker's identity in Raft.
        raft: u64,
        /// Where the asker is by now.
        address: String,
    },
    /// For a new certificate of the asker; one that votes gets the authority's key with it.
    Certify {
        /// Where the asker is by now.
        address: String,
        /// A request for a certificate (PKCS #10), in PEM.
        request: String,
    },
}

/// What is answered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerResponse {
    /// Come in.
    Welcome(Box<JoinGrant>),
    /// The new identity, and who else is there.
    Raft {
        /// The identity.
        raft: u64,
        /// The other members.
        peers: Vec<Peer>,
        /// The secret of Raft's members, which may be lost with the store.
        secret: String,
    },
    /// It is known; these are the other members.
    Noted {
        /// Where they are.
        peers: Vec<Peer>,
    },
    /// The asker is no member any more.
    Removed,
    /// What was asked for.
    Certified {
        /// The certificate and the authority's, in PEM.
        certificates: String,
        /// The authority's key, for who may let others in.
        authority_key: Option<String>,
    },
    /// No.
    Refused(Refusal),
}

/// What a machine is given that comes in.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinGrant {
    /// The cluster's name.
    pub cluster: String,
    /// The node's number.
    pub node: u64,
    /// Its identity in Raft.
    pub raft: u64,
    /// Its certificate and the authority's, in PEM.
    pub certificates: String,
    /// The authority's key, for who may let others in.
    pub authority_key: Option<String>,
    /// The secret of Raft's members, for who is to be one.
    pub secret: Option<String>,
    /// The other members.
    pub peers: Vec<Peer>,
    /// The numbers of the nodes that were removed.
    pub removed: BTreeSet<u64>,
}

/// Asks a member. `identity` is this node's.
///
/// # Errors
/// It could not be reached, or refused.
pub async fn call(identity: &Identity, address: &str, request: &PeerRequest) -> Result<PeerResponse, Refusal> {
    let stream = connect::connect(identity, address, Service::Rpc).await.map_err(unreachable)?;
    exchange(stream, request).await
}

/// Asks a member to let this machine in, which has no certificate yet; the member's authority must be the one of the token.
///
/// # Errors
/// It could not be reached, is another cluster's, or refused.
pub async fn call_join(
    authority_sha256: [u8; 32],
    address: &str,
    request: &PeerRequest,
) -> Result<PeerResponse, Refusal> {
    let (host, stream) = connect::dial(address).await.map_err(unreachable)?;
    let handshake = tls::connect_pinned(authority_sha256, &host, stream, Service::Join.protocol());
    let timed_out = |_| unreachable(format!("{address} has not answered within {} s", CONNECT_TIMEOUT.as_secs()));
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
        |_| Refusal::timed_out(format!("no answer within {} s; what became of it is not known", RPC_TIMEOUT.as_secs()));
    match result.map_err(timed_out)?.map_err(unreachable)? {
        PeerResponse::Refused(refusal) => Err(refusal),
        response => Ok(response),
    }
}

/// Reads one message.
///
/// # Errors
/// As a sentence.
pub(super) async fn read<T: DeserializeOwned>(stream: &mut (impl AsyncRead + Unpin)) -> Result<T, String> {
    let size = stream
        .read_u32()
        .await
        .map_err(|error| format!("the connection has ended: {}", tls::describe_disconnect(&error)))?;
    if size > MESSAGE_BYTES_MAX {
        return Err(format!("invalid message of {size} bytes: at most {MESSAGE_BYTES_MAX} are taken"));
    }
    let mut text = Vec::new();
    let read = stream.take(u64::from(size)).read_to_end(&mut text).await;
    read.map_err(|error| format!("the connection has ended: {error}"))?;
    serde_json::from_slice(&text)
        .map_err(|error| format!("invalid message: {error}; is it another version of blixard?"))
}

/// Writes one message.
///
/// # Errors
/// As a sentence.
pub(super) async fn write(stream: &mut (impl AsyncWrite + Unpin), message: &impl Serialize) -> Result<(), String> {
    let text = serde_json::to_vec(message).map_err(|error| error.to_string())?;
    let size = u32::try_from(text.len()).map_err(|error| error.to_string())?;
    let written = async {
        stream.write_u32(size).await?;
        stream.write_all(&text).await?;
        stream.flush().await
    };
    written.await.map_err(|error| format!("the connection has ended: {error}"))
}
