//! A node's requests for data that other members have. They are its own, so it checks the user's rights itself.

use super::peer_pool::PeerKey;
use crate::core::server::Server;
use blixard_engine_state::{ANONYMOUS_USER, Node, NodeRole, State};
use blixard_ninep::client::ClientError;
use blixard_ninep::linux::open as flags;
use blixard_text::{Code, Refusal};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// How long one member may take before the next is asked.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(10);
const LARGE_FILE_TIMEOUT: Duration = Duration::from_secs(60);

/// Writes a request to a file of a member, and reads the response.
///
/// # Errors
/// EIO if that is the answer of every member, as for damaged data. Otherwise EAGAIN, since one of them may yet succeed.
pub(crate) async fn ask_any_member(server: &Server, path: &str, request: &str) -> Result<Vec<u8>, Refusal> {
    on_any_member(server, path, MEMBER_TIMEOUT, |member| ask(server, member, path, request)).await
}

/// Reads a file of up to 64 MiB on a member that has applied everything committed. Fails like [`ask_any_member`].
pub(crate) async fn read_on_any_member(server: &Server, path: &str) -> Result<Vec<u8>, Refusal> {
    let read_current = |member: PeerKey| async move {
        read(server, &member, "sync").await?;
        read(server, &member, path).await
    };
    on_any_member(server, path, LARGE_FILE_TIMEOUT, read_current).await
}

/// The voters and learners, live ones first.
pub(crate) fn members_to_try(state: &State) -> Vec<&Node> {
    let mut members: Vec<&Node> = state.nodes.iter().filter(|node| node.role != NodeRole::Worker).collect();
    members.sort_by_key(|node| !node.is_live());
    members
}

async fn on_any_member<Response: Future<Output = Result<Vec<u8>, Arc<ClientError>>>>(
    server: &Server,
    path: &str,
    limit: Duration,
    attempt: impl Fn(PeerKey) -> Response,
) -> Result<Vec<u8>, Refusal> {
    let state = server.state();
    let (mut failures, mut faults) = (Vec::new(), 0);
    for node in members_to_try(&state).into_iter().filter(|node| node.id != server.node()) {
        let Ok(dial) = format!("tls!{}", node.address).parse() else { continue };
        let key = PeerKey { dial, user: ANONYMOUS_USER.to_owned(), removed: state.nodes.removed_ids().collect() };
        match timeout(limit, attempt(key.clone())).await {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(error)) => {
                faults += usize::from(error.is_refused_with(Code::Fault));
                failures.push(format!("{}: {error}", node.name));
            }
            Err(_elapsed) => {
                server.peer_pool().forget(&key);
                failures.push(format!("{}: timed out", node.name));
            }
        }
    }
    let message = format!("this node cannot read {path} on any member ({})", failures.join("; "));
    if faults > 0 && faults == failures.len() {
        return Err(Refusal::fault(message));
    }
    Err(Refusal::again(format!("{message}; try again")))
}

async fn ask(server: &Server, member: PeerKey, path: &str, request: &str) -> Result<Vec<u8>, Arc<ClientError>> {
    let (_connection, file) = server.peer_pool().open(&member, server.identity(), path, flags::READ_WRITE).await?;
    file.write(0, request.as_bytes()).await?;
    Ok(file.read_all().await?)
}

async fn read(server: &Server, member: &PeerKey, path: &str) -> Result<Vec<u8>, Arc<ClientError>> {
    let (_connection, file) = server.peer_pool().open(member, server.identity(), path, flags::READ_ONLY).await?;
    Ok(file.read_all().await?)
}
