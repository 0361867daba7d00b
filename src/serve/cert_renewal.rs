//! Certificate renewal. A node with the CA key renews its own certificate before it expires, and any other node asks a
//! member that has the key. A node also requests the key itself once it is a voter. Otherwise no node could join after
//! the original key holders are gone.

use super::ServeError;
use super::peer_service::PeerService;
use blixard_cluster::bootstrap::named_node;
use blixard_cluster::ca;
use blixard_cluster::member_file::Member;
use blixard_engine::Engine;
use blixard_engine_state::{NodeId, NodeRole};
use blixard_ninep::identity::Identity;
use blixard_peers::Peer;
use blixard_peers::rpc::{PeerRequest, PeerResponse, call};
use blixard_text::{Code, Refusal, time::rfc3339};
use blixard_util::backoff::Backoff;
use blixard_util::blocking;
use blixard_util::clock::system_millis;
use blixard_util::supervisor::{RestartPolicy, Supervisor};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// The delay before requesting the CA key again.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// How often the expiry dates are compared with the wall clock. A timer would miss a step of that clock, or a suspend.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The delay after a failed renewal, each of which is logged.
const RENEWAL_BACKOFF: Backoff = Backoff::new(CHECK_INTERVAL, Duration::from_secs(60 * 60));

/// Renews the certificate of a node with the CA key before it is loaded, since it may have expired while the node was
/// off.
pub(super) fn renew_at_start(data_dir: &Path, member: &Member) {
    if ca::has_authority_key(data_dir)
        && let Err(error) = ca::renew_if_due(data_dir, named_node(member))
    {
        blixard_util::warn!(%error, "cannot renew this node's certificate");
    }
}

/// Starts the task that renews this node's certificate.
pub(super) fn start(
    data_dir: &Path,
    member: &Member,
    peer_service: &PeerService,
    supervisor: &Supervisor,
) -> Result<(), ServeError> {
    let renewer = CertRenewer {
        data_dir: data_dir.to_owned(),
        member: member.clone(),
        identity: peer_service.identity.clone(),
        peers: peer_service.peers.subscribe(),
    };
    let run = move |stop: CancellationToken| {
        let renewer = renewer.clone();
        async move {
            stop.run_until_cancelled(renewer.run()).await;
            Ok(())
        }
    };
    supervisor.start("certificate", RestartPolicy::VITAL, run).map_err(ServeError::Failed)
}

#[derive(Clone)]
struct CertRenewer {
    data_dir: PathBuf,
    member: Member,
    identity: Arc<Identity>,
    peers: watch::Receiver<Vec<Peer>>,
}

impl CertRenewer {
    async fn run(self) {
        let mut backoff = RENEWAL_BACKOFF;
        loop {
            let delay = match self.renew_if_due().await {
                Ok(()) => {
                    backoff.reset();
                    CHECK_INTERVAL
                }
                Err(error) => {
                    blixard_util::warn!(error, "cannot renew this node's certificate; retrying");
                    if let Some(warning) = self.identity.expiry_warning() {
                        blixard_util::warn!("{warning}");
                    }
                    backoff.next_delay()
                }
            };
            tokio::time::sleep(delay).await;
        }
    }

    fn is_due(&self) -> bool {
        let expiry = self.identity.expiry();
        system_millis().is_ok_and(|now_ms| {
            expiry.is_due(now_ms) || (expiry.is_authority_due(now_ms) && ca::has_authority_key(&self.data_dir))
        })
    }

    async fn renew_if_due(&self) -> Result<(), String> {
        if !self.is_due() {
            return Ok(());
        }
        // The operator may have installed a new certificate.
        if self.identity.reload().is_err() || self.is_due() {
            self.renew().await?;
            self.identity.reload().map_err(|error| error.to_string())?;
        }
        if self.is_due() {
            return Err("the new certificate is already due: check the clocks, and upgrade the voters".to_owned());
        }
        let expires = rfc3339(self.identity.expiry().certificate_ms);
        blixard_util::info!(expires, "renewed this node's certificate");
        Ok(())
    }

    async fn renew(&self) -> Result<(), String> {
        if ca::has_authority_key(&self.data_dir) {
            let (data_dir, member) = (self.data_dir.clone(), self.member.clone());
            let renewed = blocking::run(move || ca::renew_if_due(&data_dir, named_node(&member))).await;
            return renewed?.map_err(|error| error.to_string());
        }
        let peers = self.peers.borrow().clone();
        let Member { name, address, .. } = &self.member;
        renew_certificate(&self.data_dir, name, address, &self.identity, &peers)
            .await
            .map_err(|refusal| refusal.message)
    }
}

/// Obtains a certificate for `address` from the first peer that can issue one, and stores it. The error lists every
/// peer's failure.
pub(super) async fn renew_certificate(
    data_dir: &Path,
    name: &str,
    address: &str,
    identity: &Identity,
    peers: &[Peer],
) -> Result<(), Refusal> {
    let fault = |error: ca::CaError| Refusal::fault(error.to_string());
    let (key, request) = ca::create_signing_request(name).map_err(fault)?;
    let peer_request = PeerRequest::Certify { address: address.to_owned(), request };
    let mut errors = Vec::new();
    for peer in peers {
        match call(identity, &peer.address, &peer_request).await {
            Ok(PeerResponse::Certified { certificates, authority_key }) => {
                return ca::store_credentials(data_dir, &key, &certificates, authority_key.as_deref()).map_err(fault);
            }
            Ok(_other) => errors.push(format!("invalid response from {}", peer.address)),
            Err(refusal) => errors.push(refusal.message),
        }
    }
    let message = format!("no member could issue a certificate for this node at {address}: {}", errors.join("; "));
    Err(Refusal::new(Code::HostDown, message))
}

/// Fetches the CA key when this member becomes a voter.
#[derive(Clone)]
pub(super) struct CaKeyFetcher {
    pub(super) engine: Engine,
    pub(super) data_dir: PathBuf,
    pub(super) member: Member,
    pub(super) identity: Arc<Identity>,
    pub(super) peers: watch::Sender<Vec<Peer>>,
}

impl CaKeyFetcher {
    /// Runs until this node has the CA key, or until `stop`.
    pub(super) async fn await_key(self, stop: CancellationToken) -> Result<(), String> {
        let own = NodeId(self.member.node);
        let mut changes = self.engine.coalesced_changes();
        while !ca::has_authority_key(&self.data_dir) {
            changes.mark_seen();
            let is_voter = self.engine.state().nodes.get(own).is_some_and(|node| node.role == NodeRole::Voter);
            if is_voter && self.try_fetch().await {
                break;
            }
            tokio::select! {
                () = stop.cancelled() => break,
                changed = changes.changed(), if !is_voter => changed?,
                () = tokio::time::sleep(RETRY_DELAY), if is_voter => {}
            }
        }
        Ok(())
    }

    async fn try_fetch(&self) -> bool {
        let peers = self.peers.borrow().clone();
        let Member { name, address, .. } = &self.member;
        let renewed = renew_certificate(&self.data_dir, name, address, &self.identity, &peers).await;
        match renewed.map(|()| self.identity.reload()) {
            Ok(Ok(())) => {}
            Ok(Err(error)) => blixard_util::warn!(%error, "cannot use the new certificate"),
            Err(refusal) => blixard_util::warn!(%refusal, "this node is a voter but cannot admit nodes yet"),
        }
        // A lagging peer may not know yet that this node is a voter, and then sends no key.
        ca::has_authority_key(&self.data_dir)
    }
}
