//! Envelope encryption of OpenTofu states: a data key encrypts the parts of one version, and a cluster key wraps it.
//!
//! The authenticated context names the workspace, the state's hash and the part's position, so ciphertext that is moved
//! does not open. The version's number cannot be part of it, because it is assigned after the encryption.

use blixard_engine::keyring::{CryptoError, Key, KeyRing, Plaintext};
use blixard_engine_state::secret::WrappedKey;
use blixard_engine_state::tofu::{StateSummary, Version};
use blixard_text::hex;

/// The data key of one version.
pub struct StateKey {
    key: Key,
    context: String,
}

fn context(workspace: &str, summary: &StateSummary) -> String {
    format!("tofu {workspace} {}", hex(summary.sha256))
}

impl StateKey {
    pub fn generate(workspace: &str, summary: &StateSummary) -> Result<StateKey, CryptoError> {
        Ok(StateKey { key: Key::generate()?, context: context(workspace, summary) })
    }

    /// The key of a stored version. Fails if the ring lacks the cluster key that wraps it.
    pub fn of(ring: &KeyRing, workspace: &str, version: &Version) -> Result<StateKey, CryptoError> {
        let (context, WrappedKey { key_id, sealed }) = (context(workspace, &version.summary), &version.data_key);
        Ok(StateKey { key: ring.get(key_id).ok_or(CryptoError)?.unwrap_key(&context, sealed)?, context })
    }

    pub fn wrapped_by(&self, cluster_key: &Key) -> Result<WrappedKey, CryptoError> {
        Ok(WrappedKey { key_id: cluster_key.id(), sealed: cluster_key.wrap_key(&self.context, &self.key)?.into() })
    }

    pub fn seal(&self, index: u32, part: &[u8]) -> Result<Vec<u8>, CryptoError> {
        self.key.seal(&self.part_context(index), part)
    }

    pub fn open(&self, index: u32, sealed: &[u8]) -> Result<Plaintext, CryptoError> {
        self.key.open(&self.part_context(index), sealed)
    }

    fn part_context(&self, index: u32) -> String {
        format!("{} part {index}", self.context)
    }
}
