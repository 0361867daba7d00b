//! Tokens, with which users authenticate over HTTP. The state has only their hashes.

use crate::transaction::context::Context;
use crate::{Reply, User, UserId, Users};
use blixard_text::attrs::{quote, shown};
use blixard_text::time::rfc3339;
use blixard_text::{Refusal, duration, hex};
use blixard_util::added;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::ops::RangeInclusive;

/// The most tokens per user. Every request searches them.
pub const TOKENS_MAX: usize = 64;
/// A token's validity: up to ten years, as for certificates.
const VALID_MS: RangeInclusive<u64> = 1_000..=3_650 * 24 * 3_600_000;
const COMMENT_BYTES_MAX: usize = 128;
/// The part of a token's hash that is its id.
const ID_BYTES: usize = 6;
/// The serial numbers of other certificates have at most 16 bytes.
const LOGIN_SERIAL_BYTES: usize = 18;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    pub sha256: [u8; 32],
    /// The issuer's note on what uses the token; may be empty.
    pub comment: String,
    pub issued_ms: u64,
    /// In cluster time. `None` if it is valid until it is revoked.
    pub expires_ms: Option<u64>,
    /// None if an admin has issued it.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub issuer: Option<Issuer>,
}

/// The credential with which users have issued a token to themselves. The token ends with it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Issuer {
    Uid(u32),
    Certificate {
        serial: String,
        issued_ms: u64,
        expires_ms: u64,
    },
    /// The token stands for a login through an OpenID provider.
    Provider,
}

impl Token {
    /// The start of the hash in hexadecimal, so the holder of a token can compute its id.
    pub fn id(&self) -> String {
        id_of(&self.sha256)
    }

    pub fn is_login(&self) -> bool {
        self.issuer == Some(Issuer::Provider)
    }

    pub fn is_expired(&self, now_ms: u64) -> bool {
        self.expires_ms.is_some_and(|expires_ms| expires_ms <= now_ms)
    }
}

/// The serial number of the certificate that lasts as long as the login with this hash.
pub fn login_serial(sha256: &[u8; 32]) -> Vec<u8> {
    // A certificate would drop a leading zero.
    [&[1], sha256.split_at(LOGIN_SERIAL_BYTES - 1).0].concat()
}

pub fn is_login_serial(hexadecimal: &str) -> bool {
    hexadecimal.len() == 2 * LOGIN_SERIAL_BYTES && hexadecimal.starts_with("01")
}

fn id_of(sha256: &[u8; 32]) -> String {
    hex(sha256.split_at(ID_BYTES).0)
}

/// A change to a user's tokens. Variants and fields are part of the stored format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TokenVerb {
    /// The submitter generates the token, which never enters the log.
    Issue {
        sha256: [u8; 32],
        comment: String,
        valid_ms: Option<u64>,
    },
    Revoke {
        id: String,
    },
    /// These two need no admin.
    IssueOwn {
        sha256: [u8; 32],
        comment: String,
        valid_ms: u64,
        issuer: Issuer,
    },
    RevokeOwn {
        id: String,
    },
}

impl fmt::Display for TokenVerb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TokenVerb::Issue { sha256, comment, valid_ms } => {
                write!(f, "issue token={}", id_of(sha256))?;
                if let Some(valid_ms) = valid_ms {
                    write!(f, " expires={}", duration::print(*valid_ms))?;
                }
                if comment.is_empty() { Ok(()) } else { write!(f, " comment={}", quote(comment)) }
            }
            TokenVerb::IssueOwn { sha256, comment, valid_ms, .. } => {
                TokenVerb::Issue { sha256: *sha256, comment: comment.clone(), valid_ms: Some(*valid_ms) }.fmt(f)
            }
            TokenVerb::Revoke { id } | TokenVerb::RevokeOwn { id } => write!(f, "revoke token={}", quote(id)),
        }
    }
}

impl Users {
    /// Finds the user and the token with this hash. Fails with EACCES and the reason.
    pub fn check_token(&self, user: UserId, sha256: &[u8; 32], now_ms: u64) -> Result<(&User, &Token), Refusal> {
        // The timing of this comparison can reveal only a hash, from which the token cannot be derived.
        let found = self.get(user).and_then(|user| Some((user, user.tokens.iter().find(|t| t.sha256 == *sha256)?)));
        let (user, token) =
            found.ok_or_else(|| Refusal::denied("no permission: the token is unknown, revoked or expired"))?;
        user.check_enabled()?;
        match token.expires_ms.filter(|_| token.is_expired(now_ms)) {
            Some(at_ms) => Err(Refusal::denied(format!("no permission: the token expired at {}", rfc3339(at_ms)))),
            None => Ok((user, token)),
        }
    }

    pub(crate) fn token_verb(&mut self, cx: &mut Context, name: &str, verb: &TokenVerb) -> Result<Reply, Refusal> {
        let (mut user, now_ms) = (self.existing(name)?, cx.now.millis());
        match verb {
            TokenVerb::Issue { sha256, comment, valid_ms } => {
                check_attributes(comment, *valid_ms)?;
                let expires_ms = valid_ms.map(|valid_ms| now_ms.saturating_add(valid_ms));
                user.add_token(Token {
                    sha256: *sha256,
                    comment: comment.clone(),
                    issued_ms: now_ms,
                    expires_ms,
                    issuer: None,
                })?;
            }
            TokenVerb::IssueOwn { sha256, comment, valid_ms, issuer } => {
                check_attributes(comment, Some(*valid_ms))?;
                let expires_ms = Some(now_ms.saturating_add(*valid_ms).min(self.check_issuer(&user, issuer)?));
                let issuer = Some(issuer.clone());
                user.add_token(Token {
                    sha256: *sha256,
                    comment: comment.clone(),
                    issued_ms: now_ms,
                    expires_ms,
                    issuer,
                })?;
            }
            TokenVerb::Revoke { id } | TokenVerb::RevokeOwn { id } => user.remove_token(id)?,
        }
        self.store_tokens(cx, user);
        Ok(Reply::Done)
    }

    /// Stores a user whose tokens have changed. A login that has ended takes along its certificate's tokens.
    pub(super) fn store_tokens(&mut self, cx: &mut Context, user: User) {
        let name = user.name.clone();
        self.all.insert(name.clone(), user.clone());
        self.all.insert(name.clone(), self.without_orphaned_tokens(user));
        self.touch(cx, &name);
    }

    /// Checks that the credential is still the user's, and returns when it expires.
    fn check_issuer(&self, user: &User, issuer: &Issuer) -> Result<u64, Refusal> {
        match issuer {
            Issuer::Provider => Ok(u64::MAX),
            Issuer::Uid(uid) if user.uid == Some(*uid) => Ok(u64::MAX),
            Issuer::Uid(uid) => Err(Refusal::denied(format!("no permission: uid {uid} is not user '{}'", user.name))),
            Issuer::Certificate { serial, issued_ms, expires_ms } => {
                self.check_not_revoked(user, serial, *issued_ms).map(|()| *expires_ms)
            }
        }
    }

    /// Drops the tokens whose issuing credential is no longer the user's.
    pub(super) fn without_orphaned_tokens(&self, mut user: User) -> User {
        let mut tokens = std::mem::take(&mut user.tokens);
        tokens.retain(|token| token.issuer.as_ref().is_none_or(|issuer| self.check_issuer(&user, issuer).is_ok()));
        User { tokens, ..user }
    }

    /// Drops all tokens. A backup may have some that were revoked after it was made.
    pub(crate) fn restore(&mut self) {
        let holders: Vec<User> = self.iter().filter(|user| !user.tokens.is_empty()).cloned().collect();
        for user in holders {
            self.all.insert(user.name.clone(), User { tokens: Vec::new(), ..user });
        }
    }
}

impl User {
    /// Also drops the expired tokens, so that they do not count towards the limit.
    pub(super) fn add_token(&mut self, token: Token) -> Result<(), Refusal> {
        self.tokens.retain(|other| !other.is_expired(token.issued_ms));
        let (name, id) = (&self.name, token.id());
        if self.tokens.iter().any(|other| other.id() == id) {
            return Err(Refusal::exists(format!("token {id} of user '{name}' exists already; issue another")));
        }
        if self.tokens.len() >= TOKENS_MAX {
            return Err(Refusal::no_space(format!(
                "no capacity: user '{name}' has the maximum of {TOKENS_MAX} tokens; revoke one, and issue tokens for \
                 brief use with an expiry"
            )));
        }
        self.tokens.push(token);
        Ok(())
    }

    fn remove_token(&mut self, id: &str) -> Result<(), Refusal> {
        let Some(index) = self.tokens.iter().position(|token| token.id() == id) else {
            let (id, name) = (shown(id), &self.name);
            return Err(Refusal::not_found(format!(
                "token '{id}' of user '{name}' was not found; 'blixard token list {name}' shows the ids"
            )));
        };
        self.tokens.remove(index);
        Ok(())
    }
}

fn check_attributes(comment: &str, valid_ms: Option<u64>) -> Result<(), Refusal> {
    if let Some(valid_ms) = valid_ms.filter(|valid_ms| !VALID_MS.contains(valid_ms)) {
        let given = duration::print(valid_ms);
        return Err(Refusal::invalid(format!("invalid expires={given}: it must be from 1s to 3650d, or never")));
    }
    if comment.len() > COMMENT_BYTES_MAX || comment.chars().any(char::is_control) {
        let message = format!("invalid comment=: it must be one line of at most {COMMENT_BYTES_MAX} bytes");
        return Err(Refusal::invalid(message));
    }
    Ok(())
}
