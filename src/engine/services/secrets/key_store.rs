//! This node's copy of the cluster keys: it creates keys, fetches them from other nodes, and reports which it has.
//!
//! The file is read at each use, so damage is noticed, and a repair takes effect, without a restart.

use blixard_engine::Engine;
use blixard_engine::keyring::{Key, KeyFileError, KeyRing};
use blixard_engine_state::{Command, KeyVerb, NodeId, Principal, Reply, State};
use blixard_text::{Code, Refusal};
use blixard_util::blocking;
use futures::future::BoxFuture;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;

/// How long a writer waits for a second node to fetch a new key.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(10);

/// Requests the keys of the node at this address. The daemon's wiring supplies it.
pub type FetchKeys = Arc<dyn Fn(String) -> BoxFuture<'static, Result<KeyRing, Refusal>> + Send + Sync>;

pub struct KeyStore {
    pub(super) engine: Engine,
    pub(super) node: NodeId,
    path: PathBuf,
    fetch: FetchKeys,
    /// Held from reading the file until a change is reported, so that no report is out of date.
    update_lock: Mutex<()>,
    /// The problem with the file at its last use.
    fault: parking_lot::Mutex<Option<String>>,
}

impl KeyStore {
    pub fn new(engine: Engine, node: NodeId, data_dir: &Path, fetch: FetchKeys) -> KeyStore {
        let path = KeyRing::path(data_dir);
        KeyStore { engine, node, path, fetch, update_lock: Mutex::new(()), fault: parking_lot::Mutex::default() }
    }

    /// The problem with this node's key file, if its last use found one.
    pub fn fault(&self) -> Option<String> {
        self.fault.lock().clone()
    }

    fn set_fault(&self, fault: Option<String>) {
        *self.fault.lock() = fault;
    }

    /// The key for new data, once it is on a second node. Creates one if the cluster has none that is usable.
    pub async fn key_for_writing(&self) -> Result<Key, Refusal> {
        let id = self.ensure_key().await?;
        let ring = self.ring_with(&id).await?;
        let key = ring.get(&id).cloned();
        let key = key.ok_or_else(|| Refusal::again("busy: the cluster key has just been lost; try again"))?;
        self.wait_until(REPLICATION_TIMEOUT, |state| state.secrets.is_key_replicated(&state.nodes, &id)).await;
        self.engine.state().secrets.check_key_replicated(&self.engine.state().nodes, &id).map(|()| key)
    }

    /// This node's keys. They include the key `id`, unless no node has it.
    ///
    /// # Errors
    /// EAGAIN if only unreachable nodes have it. EIO if the key file is unusable and no node can supply the key.
    pub async fn ring_with(&self, id: &str) -> Result<KeyRing, Refusal> {
        if let Ok(ring) = self.read().await
            && ring.get(id).is_some()
            && self.engine.state().secrets.keys.is_held_by(id, self.node)
        {
            return Ok(ring);
        }
        let refreshed = self.refresh().await;
        let has_key = refreshed.as_ref().is_ok_and(|ring| ring.get(id).is_some());
        let state = self.engine.state();
        let others: Vec<&str> = state
            .secrets
            .key_holders(&state.nodes, id)
            .filter(|node| node.id != self.node)
            .map(|node| node.name.as_str())
            .collect();
        if has_key || others.is_empty() {
            return refreshed;
        }
        let cause = refreshed.err().map(|refusal| format!(" ({refusal})")).unwrap_or_default();
        Err(Refusal::again(format!(
            "busy: this node cannot get the cluster key {id}{cause}; start a node that has it: {}",
            others.join(", ")
        )))
    }

    /// Waits until the state satisfies the condition, or for the timeout.
    pub(super) async fn wait_until(&self, timeout: Duration, condition: impl Fn(&State) -> bool) {
        let mut changes = self.engine.changes();
        let satisfied = async { while !condition(&self.engine.state()) && changes.changed().await.is_ok() {} };
        let _elapsed = tokio::time::timeout(timeout, satisfied).await;
    }

    /// The id of the usable key, which is created if necessary.
    pub(super) async fn ensure_key(&self) -> Result<String, Refusal> {
        let usable = || self.engine.state().secrets.usable_key(&self.engine.state().nodes).map(str::to_owned);
        if let Some(id) = usable() {
            return Ok(id);
        }
        let _lock = self.update_lock.lock().await;
        // This fails without a quorum, before a key is written that could not be announced.
        self.engine.sync().await?;
        let mut ring = self.refresh_locked().await?;
        if let Some(id) = usable() {
            return Ok(id);
        }
        let key = Key::generate()?;
        let id = key.id();
        ring.insert(key);
        self.write(&ring).await?;
        let added = self.submit(KeyVerb::Add { id: id.clone() }).await;
        // After a timeout the key may still be added, so it must stay.
        let may_be_used = added.as_ref().map_or_else(|refusal| refusal.code == Code::TimedOut, |is_added| *is_added);
        if !may_be_used {
            ring.remove(&id);
            self.write(&ring).await?;
        }
        added?;
        usable().ok_or_else(|| Refusal::again("busy: the cluster key is being replaced; try again"))
    }

    /// Fetches the keys that this node lacks, as far as they are available, and reports those that it has.
    pub(super) async fn refresh(&self) -> Result<KeyRing, Refusal> {
        let _lock = self.update_lock.lock().await;
        self.refresh_locked().await
    }

    async fn refresh_locked(&self) -> Result<KeyRing, Refusal> {
        let (mut ring, mut damage) = match self.read().await {
            Ok(ring) => (ring, None),
            Err(error @ KeyFileError::Damaged { .. }) => (KeyRing::default(), Some(error)),
            Err(error) => return Err(error.into()),
        };
        let state = self.engine.state();
        if self.fetch_missing(&state, &mut ring).await {
            if let Some(error) = damage.take() {
                let aside = self.path.with_extension("key.damaged");
                blixard_util::warn!(%error, aside = %aside.display(), "replacing the key file with other nodes' keys");
                let renamed = std::fs::rename(&self.path, aside);
                renamed.map_err(|source| KeyFileError::Io { path: self.path.clone(), source })?;
            }
            self.write(&ring).await?;
        }
        let keys = &state.secrets.keys;
        if keys.ids().any(|id| keys.is_held_by(id, self.node) != ring.get(id).is_some()) {
            let ids = keys.ids().filter(|id| ring.get(id).is_some()).map(str::to_owned).collect();
            self.submit(KeyVerb::Held { ids }).await?;
        }
        damage.map_or(Ok(ring), |error| Err(error.into()))
    }

    /// Returns true if the ring has gained a key. Each node is asked at most once.
    async fn fetch_missing(&self, state: &State, ring: &mut KeyRing) -> bool {
        let (mut asked, mut has_gained) = (BTreeSet::from([self.node]), false);
        let ids: Vec<&str> = state.secrets.keys.ids().collect();
        for id in &ids {
            let holders: Vec<_> = state.secrets.key_holders(&state.nodes, id).filter(|node| node.is_live()).collect();
            for holder in holders {
                if ring.get(id).is_some() || !asked.insert(holder.id) {
                    continue;
                }
                match (self.fetch)(holder.address.clone()).await {
                    Ok(theirs) => {
                        let is_new = |key: &&Key| ring.get(&key.id()).is_none();
                        let new: Vec<Key> =
                            ids.iter().filter_map(|id| theirs.get(id)).filter(is_new).cloned().collect();
                        has_gained |= !new.is_empty();
                        new.into_iter().for_each(|key| ring.insert(key));
                    }
                    Err(refusal) => blixard_util::warn!(node = %holder.name, %refusal, "cannot fetch the cluster keys"),
                }
            }
        }
        has_gained
    }

    /// Returns true if the verb changed the state.
    async fn submit(&self, verb: KeyVerb) -> Result<bool, Refusal> {
        let replies = self.engine.submit(Principal::Agent, vec![Command::ClusterKey { verb }]).await?;
        Ok(replies.contains(&Reply::Done))
    }

    async fn read(&self) -> Result<KeyRing, KeyFileError> {
        let path = self.path.clone();
        let read = blocking::run(move || KeyRing::read_or_empty(&path))
            .await
            .unwrap_or_else(|reason| Err(KeyFileError::Task { path: self.path.clone(), reason }));
        self.set_fault(read.as_ref().err().map(ToString::to_string));
        read
    }

    async fn write(&self, ring: &KeyRing) -> Result<(), Refusal> {
        let (ring, path) = (ring.clone(), self.path.clone());
        let written = blocking::run(move || ring.write(&path)).await.map_err(Refusal::fault)?;
        self.set_fault(written.as_ref().err().map(ToString::to_string));
        Ok(written?)
    }
}
