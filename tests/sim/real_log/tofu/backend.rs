//! A node's state backend. It uses the engine and the archive as the tree does, but with small parts in plain text, and
//! reports each result to the oracle, even one that its client never receives.

use super::Tofu;
use super::oracle::Document;
use crate::real_log::cluster::Cluster;
use crate::world::World;
use blixard::engine::Engine;
use blixard::engine::state::secret::WrappedKey;
use blixard::engine::state::tofu::{StateSummary, StateWrite, Version, WorkspaceChanges, WriteIntent};
use blixard::engine::state::{Command, KeyVerb, Principal, Reply, TofuVerb, Workspace};
use blixard::engine::storage::archive::Archive;
use blixard::text::{Code, Refusal};
use bytes::Bytes;
use sha2::{Digest, Sha256};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};

const WORKSPACE: &str = "prod";
const KEY: &str = "simulated";
const PART_BYTES: usize = 200;
const RETRY_DELAY: Duration = Duration::from_millis(100);

#[derive(Debug, Clone)]
pub enum Request {
    Lock(String),
    Unlock(String),
    ForceUnlock,
    Read,
    Write(WriteIntent, Document),
}

/// A read returns the current state and its version number, if there is one.
pub type Response = Result<Option<(Document, u64)>, Refusal>;
pub type Inbox = mpsc::UnboundedSender<(Request, oneshot::Sender<Response>)>;

#[derive(Clone)]
pub struct Backend {
    pub cluster: Arc<Cluster>,
    pub tofu: Arc<Tofu>,
    pub host: usize,
    pub engine: Engine,
    pub archive: Archive,
}

async fn submit(engine: &Engine, verb: TofuVerb) -> Result<Vec<Reply>, Refusal> {
    engine.submit(Principal::User("root".to_owned()), vec![Command::Tofu { name: WORKSPACE.to_owned(), verb }]).await
}

/// Continues where an earlier run of the daemon was interrupted.
pub async fn create_workspace(world: &World, engine: &Engine) -> Result<(), Refusal> {
    engine.submit(Principal::Agent, vec![Command::ClusterKey { verb: KeyVerb::Add { id: KEY.to_owned() } }]).await?;
    if engine.state().workspaces.named(WORKSPACE).is_some() {
        return Ok(());
    }
    let lock_lease_ms = Some(1_000 * world.random().below(3));
    let keep_versions = Some(world.random().between(1, 12) as u32);
    let keep_age_ms = Some(world.random().between(1_000, 40_000));
    let changes = WorkspaceChanges { lock_lease_ms, keep_versions, keep_age_ms, ..WorkspaceChanges::default() };
    submit(engine, TofuVerb::Create(changes)).await.map(drop)
}

impl Backend {
    /// Serves requests until the daemon ends.
    pub async fn run(self) {
        let held = Command::ClusterKey { verb: KeyVerb::Held { ids: vec![KEY.to_owned()] } };
        while self.is_busy() && self.engine.submit(Principal::Agent, vec![held.clone()]).await.is_err() {
            tokio::time::sleep(RETRY_DELAY).await;
        }
        let (inbox, mut requests) = mpsc::unbounded_channel();
        self.tofu.inboxes.lock()[self.host] = Some(inbox);
        while let Some((request, client)) = requests.recv().await {
            let backend = self.clone();
            tokio::spawn(async move {
                let response = backend.serve(&request).await;
                let (world, node) = (&backend.cluster.world, backend.host + 1);
                let code = response.as_ref().map_err(|refusal| refusal.code);
                world.trace(format_args!("node {node} answers {request:?}: {code:?}"));
                // The client may have given up.
                let _ = client.send(response);
            });
        }
    }

    fn is_busy(&self) -> bool {
        self.cluster.world.busy.load(Ordering::Relaxed)
    }

    async fn serve(&self, request: &Request) -> Response {
        let start = self.tofu.oracle().start();
        match request {
            Request::Lock(id) => {
                submit(&self.engine, TofuVerb::Lock { id: id.clone(), info: Bytes::new() }).await?;
                self.tofu.oracle().on_held(id, start);
            }
            Request::Unlock(id) => drop(submit(&self.engine, TofuVerb::Unlock { id: id.clone() }).await?),
            Request::ForceUnlock => drop(submit(&self.engine, TofuVerb::ForceUnlock).await?),
            Request::Read => {
                self.engine.sync().await?;
                let current = self.current().await?;
                self.tofu.oracle().on_read(self.host, current.map(|(document, _)| document), start);
                return Ok(current);
            }
            Request::Write(intent, document) => {
                let is_new = self.write(intent.clone(), *document).await? != [Reply::Unchanged];
                self.tofu.oracle().on_accepted(*document);
                if is_new && let WriteIntent::Update { lock: Some(id) } = intent {
                    self.tofu.oracle().on_held(id, start);
                }
            }
        }
        Ok(None)
    }

    async fn write(&self, intent: WriteIntent, document: Document) -> Result<Vec<Reply>, Refusal> {
        let (text, upload) = (document.encode(), self.cluster.world.random().u64());
        let (sha256, size_bytes) = (Sha256::digest(&text).into(), text.len() as u64);
        let summary = StateSummary { serial: document.serial, lineage: "sim".into(), sha256, md5: [0; 16], size_bytes };
        let mut parts: Vec<Bytes> = text.chunks(PART_BYTES).map(Bytes::copy_from_slice).collect();
        let (count, last_part) = (parts.len() as u32, parts.pop().unwrap_or_default());
        for (index, part) in (0..).zip(parts) {
            submit(&self.engine, TofuVerb::Append { upload, index, part }).await?;
        }
        let data_key = WrappedKey { key_id: KEY.to_owned(), sealed: Bytes::new() };
        let write = StateWrite { intent, summary, data_key, upload, parts: count, last_part };
        let result = submit(&self.engine, TofuVerb::Write(Box::new(write))).await;
        // After an unknown outcome, the abort races with the write.
        if result.is_err() && count > 1 {
            let _best_effort = submit(&self.engine, TofuVerb::Abort { upload }).await;
        }
        result
    }

    fn workspace(&self) -> Result<Arc<Workspace>, Refusal> {
        self.engine.state().workspaces.named(WORKSPACE).cloned().ok_or_else(|| self.damage("has no workspace"))
    }

    async fn current(&self) -> Response {
        let workspace = self.workspace()?;
        let Some(version) = workspace.versions.current() else { return Ok(None) };
        Ok(Some((self.load(version).await?, version.number)))
    }

    async fn load(&self, version: &Version) -> Result<Document, Refusal> {
        let (mut text, number) = (Vec::new(), version.number);
        for index in 0..version.parts {
            match self.archive.part(version.blob, index).await {
                Ok(Some(part)) => text.extend_from_slice(&part),
                Ok(None) => {
                    // A copy from a peer can be ahead of this node.
                    self.engine.sync().await?;
                    return Err(match self.workspace()?.versions.get(number) {
                        Some(_) => self.damage(&format!("lacks part {index} of version {number}")),
                        None => Refusal::again("the version was dropped during the read"),
                    });
                }
                Err(refusal) if refusal.code == Code::Again => return Err(refusal),
                Err(refusal) => return Err(self.damage(&format!("cannot read version {number}: {refusal}"))),
            }
        }
        let is_intact = <[u8; 32]>::from(Sha256::digest(&text)) == version.summary.sha256;
        let document = Document::decode(&text).filter(|_| is_intact);
        document.ok_or_else(|| self.damage(&format!("has other bytes for version {number} than were written")))
    }

    /// The simulated disk never alters data, so damage is a violation.
    fn damage(&self, description: &str) -> Refusal {
        self.cluster.violation_on(self.host, format_args!("{description}"));
        Refusal::fault(description)
    }

    /// Once the load has ended, audits each new state, and passes its sequence number to `audited`.
    pub async fn audit_when_idle(self, audited: impl Fn(u64)) {
        loop {
            tokio::time::sleep(RETRY_DELAY).await;
            let seq = self.engine.state().seq();
            if !self.is_busy() && self.audit(seq).await.is_ok() {
                audited(seq);
            }
        }
    }

    /// Checks that the archive has every version that is kept, and nothing else.
    async fn audit(&self, seq: u64) -> Result<(), Refusal> {
        let start = self.tofu.oracle().start();
        self.engine.sync().await?;
        let workspace = self.workspace()?;
        let mut current = None;
        for version in workspace.versions.iter() {
            let document = self.load(version).await?;
            self.tofu.oracle().on_accepted(document);
            current = Some(document);
        }
        self.tofu.oracle().on_read(self.host, current, start);
        // Any read waits for the archive's feed.
        self.archive.part(0, 0).await?;
        let (store, mut blobs) = (self.tofu.archives[self.host].store(), workspace.blobs().collect::<Vec<u64>>());
        if self.engine.state().seq() != seq || store.position().seq > seq {
            return Err(Refusal::again("the log has grown"));
        }
        blobs.sort_unstable();
        if store.blob_ids() != blobs {
            return Err(self.damage(&format!("stores the blobs {:?} instead of {blobs:?}", store.blob_ids())));
        }
        Ok(())
    }
}
