//! The verbs that end or restore a user's access.

use super::external::keep_logins;
use crate::transaction::context::Context;
use crate::{Reply, Users};
use blixard_text::Refusal;
use serde::{Deserialize, Serialize};
use std::fmt;

/// Variants and fields are part of the stored format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum UserVerb {
    Disable,
    Enable,
    /// Revokes the certificates that any voter has issued before this time. It is the submitter's wall clock, by which
    /// certificates are dated too; the cluster's time may lag behind that.
    RevokeCertificates {
        before_ms: u64,
    },
}

impl fmt::Display for UserVerb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            UserVerb::Disable => "disable",
            UserVerb::Enable => "enable",
            UserVerb::RevokeCertificates { .. } => "revoke cert=all",
        })
    }
}

impl Users {
    pub(crate) fn apply_verb(&mut self, cx: &mut Context, name: &str, verb: UserVerb) -> Result<Reply, Refusal> {
        match verb {
            UserVerb::Disable => self.set_disabled(cx, name, true),
            UserVerb::Enable => self.set_disabled(cx, name, false),
            UserVerb::RevokeCertificates { before_ms } => self.revoke_certificates(cx, name, before_ms),
        }
    }

    fn revoke_certificates(&mut self, cx: &mut Context, name: &str, before_ms: u64) -> Result<Reply, Refusal> {
        let user = self.existing(name)?;
        let mut access = self.access(name).cloned().unwrap_or_default();
        access.revoked_before_ms = access.revoked_before_ms.max(before_ms);
        self.store_access(name, access)?;
        // A certificate from `blixard login` ends with its login, whatever its date.
        self.store_tokens(cx, keep_logins(user, 0));
        Ok(Reply::Done)
    }
}
