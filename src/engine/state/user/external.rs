//! Users who log in through an OpenID provider.
//!
//! A login is a token whose secret nobody has. Cookies, passes and certificates refer to its hash, so all of them end
//! when it expires or is revoked.

use super::token::{Issuer, Token};
use crate::transaction::context::Context;
use crate::{Reply, Role, State, User, Users};
use blixard_text::attrs::quote;
use blixard_text::{Refusal, name};
use serde::{Deserialize, Serialize};
use std::fmt;

/// A user's further login replaces the oldest.
pub const LOGINS_MAX: usize = 16;
/// The limit of a subject in OpenID Connect Core, section 2.
const ID_BYTES_MAX: usize = 255;
/// `/log` and the mount give these names a meaning, even where no user has them.
const RESERVED_NAMES: [&str; 3] = ["agent", "none", "root"];

/// An account at a provider. Unlike a name or a mail address, it never passes to another person.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ExternalId {
    pub issuer: String,
    pub subject: String,
}

/// Variants and fields are part of the stored format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExternalVerb {
    /// From an admin. `None` removes the binding.
    Bind { user: String, id: Option<ExternalId> },
    /// From the node that has verified the provider's answer.
    LogIn(ExternalLogin),
    /// The same, for an account that has no role.
    EndLogins(ExternalId),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExternalLogin {
    pub id: ExternalId,
    /// Used only if no user is bound to the account.
    pub name: String,
    pub role: Role,
    pub sha256: [u8; 32],
    pub valid_ms: u64,
}

impl ExternalId {
    fn check(&self) -> Result<(), Refusal> {
        for (key, value) in [("issuer", &self.issuer), ("subject", &self.subject)] {
            if value.is_empty() || value.len() > ID_BYTES_MAX || value.chars().any(char::is_control) {
                return Err(Refusal::invalid(format!("invalid {key}=: give one line of 1 to {ID_BYTES_MAX} bytes")));
            }
        }
        Ok(())
    }
}

impl fmt::Display for ExternalId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "issuer={} subject={}", quote(&self.issuer), quote(&self.subject))
    }
}

impl fmt::Display for ExternalVerb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ExternalVerb::Bind { user, id: Some(id) } => write!(f, "users/{} bind {id}", quote(user)),
            ExternalVerb::Bind { user, id: None } => write!(f, "users/{} unbind", quote(user)),
            ExternalVerb::LogIn(ExternalLogin { id, name, role, .. }) => {
                write!(f, "users login {id} name={} role={role}", quote(name))
            }
            ExternalVerb::EndLogins(id) => write!(f, "users end-logins {id}"),
        }
    }
}

pub(crate) fn apply(state: &mut State, cx: &mut Context, verb: &ExternalVerb) -> Result<Reply, Refusal> {
    match verb {
        ExternalVerb::Bind { user, id } => state.users.bind(cx, user, id.as_ref()),
        ExternalVerb::LogIn(login) => log_in(state, cx, login),
        ExternalVerb::EndLogins(id) => {
            let Some(user) = state.users.bound_to(id).cloned() else { return Ok(Reply::Unchanged) };
            state.users.store_tokens(cx, keep_logins(user, 0));
            Ok(Reply::Done)
        }
    }
}

fn log_in(state: &mut State, cx: &mut Context, login: &ExternalLogin) -> Result<Reply, Refusal> {
    let name = match state.users.bound_to(&login.id).cloned() {
        Some(user) => {
            user.check_enabled()?;
            // An admin cannot be confined, and only an admin lifts a confinement.
            let role = if state.is_confined(&user.name) { login.role.min(Role::Operator) } else { login.role };
            state.users.set(cx, &user.name, role, user.uid)?;
            user.name
        }
        None => {
            check_name_is_new(state, login)?;
            state.users.create(cx, &login.name, login.role, None)?;
            state.users.bind(cx, &login.name, Some(&login.id))?;
            login.name.clone()
        }
    };
    let mut user = keep_logins(state.users.existing(&name)?, LOGINS_MAX - 1);
    user.add_token(Token {
        sha256: login.sha256,
        comment: "single sign-on".to_owned(),
        issued_ms: cx.now.millis(),
        expires_ms: Some(cx.now.millis().saturating_add(login.valid_ms)),
        issuer: Some(Issuer::Provider),
    })?;
    state.users.store_tokens(cx, user);
    Ok(Reply::Done)
}

/// Objects and history rows belong to a name, which a person can often choose at the provider. Every name that has
/// owned something is a user's, or has the access record of a deleted one.
fn check_name_is_new(state: &State, ExternalLogin { id, name, .. }: &ExternalLogin) -> Result<(), Refusal> {
    let has_existed = state.users.named(name).is_some() || state.users.access(name).is_some();
    let reason = if name::check(name).is_err() {
        "the provider gives no usable name".to_owned()
    } else if has_existed || RESERVED_NAMES.contains(&name.as_str()) {
        format!("the name '{name}' is or was in use")
    } else {
        return Ok(());
    };
    Err(Refusal::denied(format!("no permission: {reason}; ask an admin to bind a user to {id}")))
}

/// Drops all but the newest `count` logins.
pub(super) fn keep_logins(mut user: User, count: usize) -> User {
    let mut excess = user.tokens.iter().filter(|token| token.is_login()).count().saturating_sub(count);
    user.tokens.retain(|token| {
        let is_dropped = token.is_login() && excess > 0;
        excess -= usize::from(is_dropped);
        !is_dropped
    });
    user
}

impl Users {
    pub fn bound_to(&self, id: &ExternalId) -> Option<&User> {
        self.iter().find(|user| user.external.as_ref() == Some(id))
    }

    fn bind(&mut self, cx: &mut Context, name: &str, id: Option<&ExternalId>) -> Result<Reply, Refusal> {
        let user = self.existing(name)?;
        if user.external.as_ref() == id {
            return Ok(Reply::Unchanged);
        }
        if let Some(id) = id {
            id.check()?;
            if let Some(User { name, .. }) = self.bound_to(id) {
                return Err(Refusal::exists(format!("this binding exists already on user '{name}'; unbind it first")));
            }
        }
        self.store_tokens(cx, User { external: id.cloned(), ..keep_logins(user, 0) });
        Ok(Reply::Done)
    }
}
