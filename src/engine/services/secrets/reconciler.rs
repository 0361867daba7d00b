//! The reconciler of cluster keys. Every node fetches the keys that it lacks. The live node with the lowest id also
//! carries out rotations: it creates the new key, and rewraps each value once that key is on a second node.

use super::envelope;
use super::key_store::KeyStore;
use super::state_envelope::StateKey;
use blixard_engine::EngineStopped;
use blixard_engine::keyring::{Key, KeyRing};
use blixard_engine_state::{Command, NodeId, ObjectKind, Principal, Reply, State, TofuVerb};
use blixard_text::Refusal;
use blixard_util::backoff::Backoff;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

/// Values rewrapped in one entry.
const BATCH_MAX: usize = 256;
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(30));

/// The parts of the state on which a pass depends. None in a cluster that has never needed a key.
fn inputs_of(state: &State) -> Option<(u64, Vec<(NodeId, bool)>)> {
    let keys = &state.secrets.keys;
    let nodes = || state.nodes.iter().map(|node| (node.id, node.is_live())).collect();
    (keys.current().is_some() || keys.wants_new()).then(|| (state.directory(ObjectKind::Secret).objects.seq, nodes()))
}

impl KeyStore {
    /// Reconciles until `stop`.
    ///
    /// # Errors
    /// The engine has ended.
    pub async fn run(self: Arc<Self>, stop: CancellationToken) -> Result<(), EngineStopped> {
        tokio::select! {
            () = stop.cancelled() => Ok(()),
            ended = self.reconcile() => ended,
        }
    }

    async fn reconcile(&self) -> Result<(), EngineStopped> {
        let (mut changes, mut backoff) = (self.engine.coalesced_changes(), RETRY_BACKOFF);
        loop {
            let seen = inputs_of(&self.engine.state());
            let passed = if seen.is_some() { self.pass().await } else { Ok(()) };
            let retry_at = match passed {
                Ok(()) => {
                    backoff.reset();
                    None
                }
                Err(refusal) => {
                    blixard_util::warn!(%refusal, "cannot bring the cluster keys up to date; retrying");
                    Some(Instant::now() + backoff.next_delay())
                }
            };
            loop {
                changes.mark_seen();
                if inputs_of(&self.engine.state()) != seen {
                    break;
                }
                tokio::select! {
                    changed = changes.changed() => changed?,
                    () = sleep_until(retry_at.unwrap_or_else(Instant::now)), if retry_at.is_some() => break,
                }
            }
        }
    }

    /// Any change that a pass makes to the state causes another pass.
    async fn pass(&self) -> Result<(), Refusal> {
        let ring = self.refresh().await?;
        let state = self.engine.state();
        if state.nodes.iter().find(|node| node.is_live()).is_some_and(|first| first.id == self.node) {
            if state.secrets.keys.wants_new() {
                return self.ensure_key().await.map(drop);
            }
            let commands = rewraps(&state, &ring);
            if !commands.is_empty() {
                self.engine.submit(Principal::Agent, commands).await?;
            }
            self.rewrap_states(&ring).await?;
        }
        let is_available = |id: &&str| state.secrets.key_holders(&state.nodes, id).any(|node| node.is_live());
        match state.secrets.keys.ids().filter(is_available).find(|id| ring.get(id).is_none()) {
            Some(id) => Err(Refusal::again(format!("the key {id} has not been fetched yet"))),
            None => Ok(()),
        }
    }

    /// Rewraps all OpenTofu states in one pass, because changes of workspaces are too frequent to cause passes.
    async fn rewrap_states(&self, ring: &KeyRing) -> Result<(), Refusal> {
        loop {
            let commands = state_rewraps(&self.engine.state(), ring);
            if commands.is_empty() || !self.engine.submit(Principal::Agent, commands).await?.contains(&Reply::Done) {
                return Ok(());
            }
        }
    }
}

/// The current key and its id, once data may be moved to it.
fn target_key<'k>(state: &'k State, ring: &'k KeyRing) -> Option<(&'k str, &'k Key)> {
    let id = state.secrets.usable_key(&state.nodes).filter(|id| state.secrets.is_key_replicated(&state.nodes, id))?;
    Some((id, ring.get(id)?))
}

/// The next batch of commands that move values to the current key.
fn rewraps(state: &State, ring: &KeyRing) -> Vec<Command> {
    let Some((id, key)) = target_key(state, ring) else { return Vec::new() };
    let commands = state.secrets.iter().filter_map(|secret| {
        let value = secret.value.as_ref()?;
        ring.get(&value.data_key.key_id).filter(|_| value.data_key.key_id != id)?;
        let verb = envelope::rewrap(ring, key, secret, value);
        let verb =
            verb.inspect_err(|error| blixard_util::warn!(secret = %secret.name, %error, "cannot rewrap a value"));
        Some(Command::Secret { name: secret.name.clone(), verb: verb.ok()? })
    });
    commands.take(BATCH_MAX).collect()
}

/// Like [`rewraps`], for the versions of OpenTofu states.
fn state_rewraps(state: &State, ring: &KeyRing) -> Vec<Command> {
    let Some((id, key)) = target_key(state, ring) else { return Vec::new() };
    let commands = state.workspaces.versions().filter_map(|(workspace, version)| {
        ring.get(&version.data_key.key_id).filter(|_| version.data_key.key_id != id)?;
        let name = workspace.name.to_string();
        let data_key = StateKey::of(ring, &name, version).and_then(|data_key| data_key.wrapped_by(key));
        let data_key =
            data_key.inspect_err(|error| blixard_util::warn!(workspace = %name, %error, "cannot rewrap a state"));
        Some(Command::Tofu { name, verb: TofuVerb::Rewrap { version: version.number, data_key: data_key.ok()? } })
    });
    commands.take(BATCH_MAX).collect()
}
