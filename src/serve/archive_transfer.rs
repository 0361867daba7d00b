//! Moves the history database between members: serves copies, fetches them, and holds back a Raft snapshot until its
//! database has arrived.

use async_trait::async_trait;
use blixard_engine::snapshot_rules;
use blixard_engine::storage::archive::{Archive, ArchiveFile, ArchiveSource};
use blixard_engine_log::{DISK_RESERVE_BYTES, RaftRpcHandler, Snapshot, SnapshotGate, check_disk_space};
use blixard_ninep::identity::Identity;
use blixard_peers::Peer;
use blixard_peers::archive::{self, ArchiveOffer, ArchiveRequest, CopyHeader, Download};
use blixard_text::Refusal;
use blixard_util::blocking;
use blixard_util::chunk_stream::ChunkReader;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::{Semaphore, watch};

/// The most copies that a member makes and sends at a time. Each takes as much disk space as the database.
const COPIES_MAX: usize = 2;

/// Answers other members' requests. It needs no engine: a leader cannot open its own until a majority has caught up.
pub(super) struct ArchiveServer {
    archive: Archive,
    raft_handler: RaftRpcHandler,
    slots: Arc<Semaphore>,
}

impl ArchiveServer {
    pub(super) fn new(archive: Archive, raft_handler: RaftRpcHandler) -> ArchiveServer {
        ArchiveServer { archive, raft_handler, slots: Arc::new(Semaphore::new(COPIES_MAX)) }
    }

    pub(super) async fn handle(&self, request: ArchiveRequest) -> Result<ArchiveOffer, Refusal> {
        if !self.raft_handler.is_secret(&request.secret) {
            return Err(Refusal::denied("no permission: the caller is not a member, or this node is starting"));
        }
        let Some(at_least) = request.copy_at_least else {
            let fault = self.archive.status().condition.fault();
            return fault.map_or(Ok(ArchiveOffer::Usable), |fault| Err(Refusal::again(format!("busy: {fault}"))));
        };
        let too_many = |_| Refusal::busy(format!("busy: this node is sending {COPIES_MAX} copies already"));
        let slot = self.slots.clone().try_acquire_owned().map_err(too_many)?;
        let copy = self.archive.copy(at_least).await?;
        let header = CopyHeader { seq: copy.seq, bytes: copy.bytes, sha256: copy.sha256 };
        let contents = ChunkReader::spawn(slot, move |out| std::io::copy(&mut copy.reader()?, out).map(drop));
        Ok(ArchiveOffer::Copy(header, contents))
    }
}

/// Reaches the other members' databases.
pub(super) struct ArchiveClient {
    identity: Arc<Identity>,
    peers: watch::Receiver<Vec<Peer>>,
    raft_handler: RaftRpcHandler,
    /// Each fetch starts at another member, in case one keeps sending copies that cannot be installed.
    fetches: AtomicUsize,
}

impl ArchiveClient {
    pub(super) fn new(
        identity: Arc<Identity>,
        peers: watch::Receiver<Vec<Peer>>,
        raft_handler: RaftRpcHandler,
    ) -> Self {
        ArchiveClient { identity, peers, raft_handler, fetches: AtomicUsize::new(0) }
    }

    /// Whether the member with this Raft id responds and has a usable database.
    pub(super) async fn is_usable_on(&self, raft: u64) -> bool {
        let peer = self.peers.borrow().iter().find(|peer| peer.raft == raft).cloned();
        let Some(peer) = peer else { return false };
        self.call(&peer, None).await.is_ok()
    }

    async fn call(&self, peer: &Peer, copy_at_least: Option<u64>) -> Result<Option<Download>, Refusal> {
        let secret = self.raft_handler.secret().ok_or_else(|| Refusal::again("busy: the log is not open yet"))?;
        archive::call(&self.identity, &peer.address, &ArchiveRequest { secret, copy_at_least }).await
    }

    async fn fetch_from(&self, peer: &Peer, at_least: u64, into: &Path) -> Result<ArchiveFile, String> {
        let download = self.call(peer, Some(at_least)).await.map_err(|refusal| refusal.message)?;
        let download = download.ok_or("it sent no copy")?;
        let CopyHeader { seq, bytes, sha256 } = download.header;
        check_disk_space(into.parent().unwrap_or(into), bytes.saturating_add(DISK_RESERVE_BYTES))?;
        blixard_util::info!(from = %peer.address, seq, bytes, "fetching the history database");
        // It owns the file from here on, and deletes it if the transfer fails or is cancelled.
        let copy = ArchiveFile::new(into.to_owned(), seq, bytes, sha256);
        let file = tokio::fs::File::options().write(true).create_new(true).mode(0o600).open(into).await;
        download.save(&mut file.map_err(|error| format!("{}: {error}", into.display()))?).await?;
        Ok(copy)
    }
}

#[async_trait]
impl ArchiveSource for ArchiveClient {
    async fn fetch(&self, at_least: u64, into: &Path) -> Result<ArchiveFile, Refusal> {
        let mut peers = self.peers.borrow().clone();
        let Some(first) = self.fetches.fetch_add(1, Ordering::Relaxed).checked_rem(peers.len()) else {
            return Err(Refusal::again("no other member is known"));
        };
        peers.rotate_left(first);
        let mut errors = Vec::new();
        for peer in &peers {
            match self.fetch_from(peer, at_least, into).await {
                Ok(copy) => return Ok(copy),
                Err(error) => errors.push(format!("from {}: {error}", peer.address)),
            }
        }
        Err(Refusal::again(format!("no member supplied a copy ({})", errors.join("; "))))
    }
}

/// Admits a snapshot once the database has reached it, so that a member which counts as caught up has both.
#[derive(Debug)]
pub(super) struct ArchiveGate(pub(super) Archive);

#[async_trait]
impl SnapshotGate for ArchiveGate {
    async fn admit(&self, snapshot: Snapshot) -> Result<(), String> {
        let seq = snapshot.seq;
        // Under older rules there are no records, and the other members may not know the database.
        if !blocking::run(move || snapshot_rules(&snapshot)).await??.has_archive() {
            return Ok(());
        }
        self.0.ensure(seq).await.map_err(|refusal| refusal.message)
    }
}
