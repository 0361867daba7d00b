//! `blixard cluster key`: the export of a node's cluster keys, and their use in a restore.

use blixard_engine::keyring::{KeyFileError, KeyRing};
use blixard_engine_services::secrets::envelope;
use blixard_engine_state::State;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Reads the keys of a node, which must have at least one.
pub fn node_keys(data_dir: &Path) -> Result<KeyRing, String> {
    let path = KeyRing::path(data_dir);
    let ring = KeyRing::read_or_empty(&path).map_err(|error| error.to_string())?;
    if ring.is_empty() {
        return Err(format!(
            "the key file {} was not found: run this on a node; the first secret creates the key, and so does \
             'blixard cluster key rotate'",
            path.display()
        ));
    }
    Ok(ring)
}

/// Returns the text to print: the keys, unless they were written to `out`.
pub fn export(ring: &KeyRing, out: Option<&Path>) -> Result<String, String> {
    let Some(out) = out else { return Ok(String::clone(&ring.print())) };
    let file = File::options().write(true).create_new(true).mode(0o600).open(out);
    let written = file.and_then(|mut file| file.write_all(ring.print().as_bytes()).and_then(|()| file.sync_all()));
    written.map(|()| String::new()).map_err(|error| format!("{}: {error}", out.display()))
}

/// The keys for a restore: those in `--key`, and those of the source if it is a data directory.
pub(super) fn keys_for_restore(key_file: Option<&Path>, source: &Path) -> Result<KeyRing, KeyFileError> {
    let own = if source.is_dir() { KeyRing::read_or_empty(&KeyRing::path(source)) } else { Ok(KeyRing::default()) };
    let Some(path) = key_file else { return own };
    let mut ring = KeyRing::read(path)?;
    // The export stands in for an unusable key file. The restore lists any secret that then stays locked.
    ring.merge(own.unwrap_or_default());
    Ok(ring)
}

/// Names the secrets and the OpenTofu states that these keys do not open. Empty if there are none.
pub(super) fn missing_keys_warning(state: &State, ring: &KeyRing) -> String {
    locked_secrets_warning(state, ring) + &locked_states_warning(state, ring)
}

fn locked_states_warning(state: &State, ring: &KeyRing) -> String {
    let versions = state.workspaces.versions().filter(|(_, version)| ring.get(&version.data_key.key_id).is_none());
    let locked: BTreeSet<&str> = versions.map(|(workspace, _)| &*workspace.name).collect();
    if locked.is_empty() {
        return String::new();
    }
    format!(
        "warning: the OpenTofu states of these workspaces cannot be read without the cluster key: {}\n\
         give --key FILE with the output of 'blixard cluster key export', or append that output to ca/cluster.key in \
         the data directory later\n",
        Vec::from_iter(locked).join(", ")
    )
}

fn locked_secrets_warning(state: &State, ring: &KeyRing) -> String {
    let locked: Vec<String> = state
        .secrets
        .iter()
        .filter_map(|secret| {
            let value = secret.value.as_ref().filter(|value| envelope::open(ring, secret, value).is_err())?;
            Some(format!("{} (key {})", secret.name, value.data_key.key_id))
        })
        .collect();
    if locked.is_empty() {
        return String::new();
    }
    format!(
        "warning: these secrets cannot be opened, and jobs that use them will fail: {}\n\
         give --key FILE with the output of 'blixard cluster key export', append that output to ca/cluster.key in \
         the data directory later, or set the secrets again\n",
        locked.join(", ")
    )
}
