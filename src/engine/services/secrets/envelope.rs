//! Envelope encryption of a secret's value: a data key encrypts the chunks, and a cluster key wraps the data key.
//!
//! The authenticated context names the secret and the chunk's position, so ciphertext that is moved does not open.

use blixard_engine::keyring::{CryptoError, Key, KeyRing, Plaintext};
use blixard_engine_state::secret::{SealedValue, Secret, SecretVerb, WrappedKey};

fn key_context(secret: &Secret, upload: u64) -> String {
    format!("secret {} {} upload {upload}", secret.id, secret.name)
}

fn chunk_context(key_context: &str, index: usize) -> String {
    format!("{key_context} chunk {index}")
}

fn wrap(cluster_key: &Key, context: &str, data_key: &Key) -> Result<WrappedKey, CryptoError> {
    Ok(WrappedKey { key_id: cluster_key.id(), sealed: cluster_key.wrap_key(context, data_key)?.into() })
}

fn data_key_of(ring: &KeyRing, context: &str, value: &SealedValue) -> Result<Key, CryptoError> {
    ring.get(&value.data_key.key_id).ok_or(CryptoError)?.unwrap_key(context, &value.data_key.sealed)
}

/// Encrypts one new value, chunk by chunk.
pub struct ValueSealer {
    upload: u64,
    context: String,
    data_key: Key,
    chunks: usize,
}

impl ValueSealer {
    /// Also returns the verb that starts the value.
    pub fn begin(cluster_key: &Key, secret: &Secret) -> Result<(ValueSealer, SecretVerb), CryptoError> {
        let mut random = [0; 8];
        aws_lc_rs::rand::fill(&mut random)?;
        let upload = u64::from_le_bytes(random);
        let (context, data_key) = (key_context(secret, upload), Key::generate()?);
        let begin = SecretVerb::Begin { id: secret.id, upload, data_key: wrap(cluster_key, &context, &data_key)? };
        Ok((ValueSealer { upload, context, data_key, chunks: 0 }, begin))
    }

    pub fn upload(&self) -> u64 {
        self.upload
    }

    /// The verb that appends the next chunk.
    pub fn append(&mut self, plaintext: &[u8]) -> Result<SecretVerb, CryptoError> {
        let index = self.chunks;
        let chunk = self.data_key.seal(&chunk_context(&self.context, index), plaintext)?.into();
        self.chunks += 1;
        Ok(SecretVerb::Append { upload: self.upload, index, chunk })
    }
}

/// Decrypts a value of this secret.
pub fn open(ring: &KeyRing, secret: &Secret, value: &SealedValue) -> Result<Plaintext, CryptoError> {
    let context = key_context(secret, value.upload);
    let data_key = data_key_of(ring, &context, value)?;
    // Growing the buffer would leave copies that are not wiped.
    let mut plaintext = Plaintext::new(Vec::with_capacity(value.chunks.iter().map(|chunk| chunk.len()).sum()));
    for (index, chunk) in value.chunks.iter().enumerate() {
        plaintext.extend_from_slice(&data_key.open(&chunk_context(&context, index), chunk)?);
    }
    Ok(plaintext)
}

/// The verb that moves a value to another cluster key.
pub(super) fn rewrap(
    ring: &KeyRing,
    to: &Key,
    secret: &Secret,
    value: &SealedValue,
) -> Result<SecretVerb, CryptoError> {
    let context = key_context(secret, value.upload);
    let data_key = wrap(to, &context, &data_key_of(ring, &context, value)?)?;
    Ok(SecretVerb::Rewrap { upload: value.upload, data_key })
}
