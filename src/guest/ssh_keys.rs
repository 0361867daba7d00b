//! Changes the SSH keys of a cloud image's default user. It takes only an exec session, so older agents can do it.

use super::client::GuestClient;
use super::script::{self, ScriptError};
use blixard_text::ssh_key::blob;
use std::time::Duration;

/// A shell script that prints the default user's name.
pub const DEFAULT_USER_SCRIPT: &str = include_str!("default-user.sh");

const TIMEOUT: Duration = Duration::from_secs(60);

/// Authorises `keys` and revokes `removed`. All other keys stay.
pub async fn apply(guest: &GuestClient, keys: &[String], removed: &[String]) -> Result<(), ScriptError> {
    // A key that stays may have other options now.
    let removals = removed.iter().chain(keys).filter_map(|key| Some(format!("- {}\n", blob(key)?)));
    let edits: String = removals.chain(keys.iter().map(|key| format!("+ {key}\n"))).collect();
    let argv = ["/bin/sh", "-c", include_str!("set-keys.sh"), "sh", DEFAULT_USER_SCRIPT, include_str!("edit-keys.sh")];
    script::run(guest, &argv, &edits, TIMEOUT).await.map(drop)
}
