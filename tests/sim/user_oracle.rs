//! Model of the access of the user in `user_client.rs`.

use crate::user_client::LEAVER;
use blixard::engine::state::{Command, Entry, Principal, State, UserVerb};

#[derive(Default)]
pub struct UserOracle {
    /// The entry that has disabled the user. None while the user is enabled.
    pub disabled_at: Option<u64>,
    revoked_before_ms: u64,
}

impl UserOracle {
    /// Follows an entry that was accepted, and returns its violations.
    pub fn check_accepted(&mut self, after: &State, entry: &Entry) -> Vec<String> {
        let mut violations = Vec::new();
        let is_by_leaver = matches!(&entry.by, Principal::User(name) if name == LEAVER);
        if is_by_leaver && self.disabled_at.is_some() && !entry.commands.is_empty() {
            violations.push("a command of a disabled user was accepted".to_owned());
        }
        for command in &entry.commands {
            let Command::User { verb, .. } = command else { continue };
            match verb {
                UserVerb::Disable => self.disabled_at = self.disabled_at.or(Some(after.seq())),
                UserVerb::Enable => self.disabled_at = None,
                UserVerb::RevokeCertificates { before_ms } => {
                    // A node whose clock is behind must not bring a certificate back.
                    self.revoked_before_ms = self.revoked_before_ms.max(*before_ms);
                }
            }
        }
        if after.users.named(LEAVER).is_none() {
            return violations;
        }
        let admits = |issued_ms| after.users.check_certificate(LEAVER, "ab", issued_ms).is_ok();
        if admits(self.revoked_before_ms) != self.disabled_at.is_none() {
            violations.push(format!("a new certificate is treated wrongly; disabled at {:?}", self.disabled_at));
        }
        if self.revoked_before_ms > 0 && admits(self.revoked_before_ms - 1) {
            violations.push("a revoked certificate is admitted".to_owned());
        }
        violations
    }
}
