//! What a node without the authority's key asks of one that has it: a certificate for where it is by now, and, once it votes, the key itself. Else
//! nobody could join any more when those that had it are gone.

use crate::cluster::ca;
use crate::cluster::member_file::Member;
use crate::engine::Engine;
use crate::engine::state::{NodeId, NodeRole};
use crate::ninep::identity::Identity;
use crate::peers::Peer;
use crate::peers::rpc::{Answer, Question, ask};
use crate::text::{Code, Refusal};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// The pause before the others are asked again for the key.
const ASK_AGAIN_AFTER: Duration = Duration::from_secs(2);

/// Has this node certified at this address, by whichever of the others can, and keeps what it is given.
///
/// # Errors
/// None of them could: what each said.
pub(super) async fn certify(
    data: &Path,
    name: &str,
    address: &str,
    identity: &Identity,
    peers: &[Peer],
) -> Result<(), Refusal> {
    let fault = |error: ca::CaError| Refusal::fault(error.to_string());
    let (key, request) = ca::request(name).map_err(fault)?;
    let question = Question::Certify { address: address.to_owned(), request };
    let mut said = Vec::new();
    for peer in peers {
        match ask(identity, &peer.address, &question).await {
            Ok(Answer::Certified { certificates, authority_key }) => {
                return ca::keep(data, &key, &certificates, authority_key.as_deref()).map_err(fault);
            }
            Ok(_other) => said.push(format!("invalid answer of {}", peer.address)),
            Err(refusal) => said.push(refusal.sentence),
        }
    }
    let sentence = format!("no member could certify that this node is at {address}: {}", said.join("; "));
    Err(Refusal::new(Code::HostDown, sentence))
}

/// A member that may come to vote.
#[derive(Clone)]
pub(super) struct Learner {
    pub(super) engine: Engine,
    pub(super) data: PathBuf,
    pub(super) member: Member,
    pub(super) identity: Arc<Identity>,
    pub(super) peers: watch::Sender<Vec<Peer>>,
}

impl Learner {
    /// Until it has the authority's key, or `stop`.
    pub(super) async fn await_key(self, stop: CancellationToken) -> Result<(), String> {
        let own = NodeId(self.member.node);
        let mut changes = self.engine.gathered_changes();
        while !ca::is_here(&self.data) {
            changes.see();
            let votes = self.engine.state().node(own).is_some_and(|node| node.role == NodeRole::Voter);
            if votes && self.ask().await {
                break;
            }
            tokio::select! {
                () = stop.cancelled() => break,
                changed = changes.changed(), if !votes => changed?,
                () = tokio::time::sleep(ASK_AGAIN_AFTER), if votes => {}
            }
        }
        Ok(())
    }

    async fn ask(&self) -> bool {
        let peers = self.peers.borrow().clone();
        let Member { name, address, .. } = &self.member;
        let certified = certify(&self.data, name, address, &self.identity, &peers).await;
        if let Err(refusal) = &certified {
            tracing::warn!(%refusal, "this node votes, and can't let others in yet");
        }
        // One that is behind does not know yet that this node votes.
        ca::is_here(&self.data)
    }
}
