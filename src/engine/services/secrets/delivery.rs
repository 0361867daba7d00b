//! Decrypts the secrets of a job, just before an attempt starts, and those of VMs and hooks.

use super::envelope;
use super::key_store::KeyStore;
use blixard_engine::keyring::Plaintext;
use blixard_engine_adapters::AdapterError;
use blixard_engine_adapters::secrets::AttemptSecret;
use blixard_engine_state::State;
use blixard_engine_state::job::spec::JobSecret;
use blixard_engine_state::secret::Secret;
use blixard_gateway::egress::placeholder;
use blixard_text::{Code, Refusal, decode};
use std::sync::Arc;
use std::time::Duration;

/// How long an attempt waits for a value that is being written. close(2) returns before the value is committed, so a
/// job that is submitted right after it would otherwise get the previous value.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);
/// The limit on all values in a job's variables. The request that starts a command in a guest must fit in 64 KiB.
const VARIABLE_BYTES_MAX: usize = 16 << 10;

/// The values for an attempt or a VM. The error is [`AdapterError::Failed`] if another attempt may succeed.
pub async fn open_secrets(
    store: Option<&KeyStore>,
    owner: &str,
    wanted: &[JobSecret],
) -> Result<Vec<AttemptSecret>, AdapterError> {
    let (mut secrets, mut variable_bytes) = (Vec::new(), 0);
    for JobSecret { variable, name, as_file, .. } in wanted {
        let store = store.ok_or_else(|| AdapterError::Failed("this node has no key store".to_owned()))?;
        let value = open_for_guest(store, owner, name).await.map_err(|refusal| match refusal.code {
            Code::Again | Code::TimedOut | Code::NoSpace => AdapterError::Failed(refusal.message),
            _ => AdapterError::Refused(refusal.message),
        })?;
        if !as_file {
            variable_bytes += value.len();
            if variable_bytes > VARIABLE_BYTES_MAX || value.contains(&0) || str::from_utf8(&value).is_err() {
                return Err(AdapterError::Refused(format!(
                    "secret '{name}' cannot be a variable: those must be UTF-8 text without NUL, of at most {} KiB \
                     together; use secret={variable}:{name}:file",
                    VARIABLE_BYTES_MAX >> 10
                )));
            }
        }
        secrets.push(AttemptSecret { variable: variable.clone(), as_file: *as_file, value });
    }
    Ok(secrets)
}

/// A secret with hosts gives only its placeholder.
async fn open_for_guest(store: &KeyStore, owner: &str, name: &str) -> Result<Plaintext, Refusal> {
    let secret = settled(store, owner, name).await?;
    if secret.hosts.is_empty() { decrypt(store, &secret).await } else { Ok(placeholder::of(name).into_bytes().into()) }
}

/// The value of a secret that this user may use.
pub async fn open_secret(store: &KeyStore, user: &str, name: &str) -> Result<Plaintext, Refusal> {
    decrypt(store, &*settled(store, user, name).await?).await
}

async fn settled(store: &KeyStore, user: &str, name: &str) -> Result<Arc<Secret>, Refusal> {
    store.wait_until(COMMIT_TIMEOUT, |state| !is_being_written(state, name)).await;
    // The secret may have been deleted, or the user's rights reduced, since the job was created.
    store.engine.state().secret_for(user, name).cloned()
}

/// The text of a secret that an admin has given to a storage or a backup plan. It outlasts that admin's rights.
pub async fn open_setting(store: &KeyStore, name: &str) -> Result<String, Refusal> {
    setting_text(name, &setting_value(store, name).await?)
}

/// Like [`open_setting`], but UTF-8 keeps its byte order mark: an off-site repository may have it in its password.
pub async fn open_offsite_password(store: &KeyStore, name: &str) -> Result<String, Refusal> {
    let value = setting_value(store, name).await?;
    let text = setting_text(name, &value)?;
    Ok(str::from_utf8(&value).map_or(text, str::to_owned))
}

async fn setting_value(store: &KeyStore, name: &str) -> Result<Plaintext, Refusal> {
    store.wait_until(COMMIT_TIMEOUT, |state| !is_being_written(state, name)).await;
    let secret = store.engine.state().secrets.named(name).cloned();
    decrypt(store, &*secret.ok_or_else(|| Refusal::not_found(format!("secret '{name}' was not found")))?).await
}

fn setting_text(name: &str, value: &[u8]) -> Result<String, Refusal> {
    let text = decode(value).ok().filter(|text| !text.contains('\0'));
    text.map(String::from).ok_or_else(|| Refusal::invalid(format!("invalid secret '{name}': it must be text")))
}

async fn decrypt(store: &KeyStore, secret: &Secret) -> Result<Plaintext, Refusal> {
    let name = &secret.name;
    let Some(value) = &secret.value else {
        return Err(Refusal::busy(format!("secret '{name}' is busy: its first value is still being written")));
    };
    let key_id = &value.data_key.key_id;
    let cannot_open = |code, reason: &str| Refusal::new(code, format!("cannot open secret '{name}': {reason}"));
    let ring = store.ring_with(key_id).await.map_err(|refusal| cannot_open(refusal.code, &refusal.message))?;
    if ring.get(key_id).is_none() {
        let reason = format!(
            "no node has the cluster key {key_id}; append the exported key to ca/cluster.key in this node's data \
             directory, or set the secret again"
        );
        return Err(cannot_open(Code::Fault, &reason));
    }
    envelope::open(&ring, secret, value).map_err(|_| cannot_open(Code::Fault, "its value is damaged; set it again"))
}

/// A value whose writer has been silent for a while does not count: its node may have crashed.
fn is_being_written(state: &State, name: &str) -> bool {
    state.secrets.named(name).is_some_and(|secret| {
        let age = Duration::from_millis(state.now().millis().saturating_sub(secret.changed.millis()));
        secret.staged.is_some() && age < COMMIT_TIMEOUT
    })
}
