//! `/users/NAME/tokens` for admins, and `/tokens` for the caller's own. A read lists the tokens, and a write issues or
//! revokes one. A new token is generated here and read back from the same open; the cluster stores only its hash.

use super::user;
use crate::core::handles::OpenContext;
use crate::core::reply_buffer::ReplyBuffer;
use crate::core::table::RequestContext;
use crate::core::verbs::Attributes;
use crate::core::warnings::rehearse;
use blixard_engine_state::user::token::is_login_serial;
use blixard_engine_state::user::token::{Issuer, Token};
use blixard_engine_state::{Command, TokenVerb};
use blixard_engine_state::{User, UserId};
use blixard_fs_tree::Credential;
use blixard_fs_tree::logins;
use blixard_fs_tree::{Completion, Handle, Lines, OpenMode};
use blixard_text::{Attr, Refusal, attrs, columns::Table, duration, time::rfc3339, unknown};
use blixard_util::token;
use bytes::Bytes;
use std::sync::Arc;

pub(crate) const USAGE: &str = "\
# Read this file for the list of tokens, or write one line:
# issue [expires=DURATION] [comment=TEXT]   read the token back from the same open file; it is shown only once
# revoke token=ID                           also closes the connections that use it
";

const DAY_MS: u64 = 86_400_000;
/// The validity of a token that users issue to themselves.
const OWN_DEFAULT_MS: u64 = 30 * DAY_MS;
const OWN_MAX_MS: u64 = 365 * DAY_MS;

struct TokensHandle {
    /// None for an anonymous caller.
    user: Option<UserId>,
    is_own: bool,
    open: OpenContext,
    readable: bool,
    /// The list at the open, which reads return until the first write.
    list: Bytes,
    reply: ReplyBuffer,
}

pub(super) fn open(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    Ok(handle(request, Some(user(request)?), false, mode))
}

pub(crate) fn open_own(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    Ok(handle(request, request.state.users.named(&request.caller.user), true, mode))
}

fn handle(request: &RequestContext<'_>, user: Option<&User>, is_own: bool, mode: OpenMode) -> Arc<dyn Handle> {
    Arc::new(TokensHandle {
        user: user.map(|user| user.id),
        is_own,
        open: OpenContext::of(request),
        readable: mode.read,
        list: list(request, user.map_or(&[], |user| &user.tokens)).into(),
        reply: ReplyBuffer::default(),
    })
}

fn list(request: &RequestContext<'_>, tokens: &[Token]) -> String {
    let now_ms = request.server.now().unwrap_or(request.state.now()).millis();
    let mut table = Table::new(&["id", "state", "issued", "expires", "comment"]);
    for token in tokens {
        let state = if token.is_expired(now_ms) { "expired" } else { "valid" };
        let expires = token.expires_ms.map_or("never".to_owned(), rfc3339);
        table.row([token.id(), state.to_owned(), rfc3339(token.issued_ms), expires, token.comment.clone()]);
    }
    table.print()
}

impl TokensHandle {
    /// Parses a write into its command and the reply.
    fn parse(&self, data: &[u8]) -> Result<(Command, String), Refusal> {
        let lines = attrs::parse_lines(data)?;
        let words = match lines.as_slice() {
            [line] => line.attrs.split_first().filter(|(word, _)| word.value.is_none()),
            _ => None,
        };
        let (word, attrs) = words.ok_or_else(|| {
            Refusal::invalid("invalid text: write one line, 'issue [expires=30d] [comment=TEXT]' or 'revoke token=ID'")
        })?;
        let state = self.open.server.state();
        let no_account = || Refusal::denied("no permission: tokens are for users with an account (see /me)");
        let user = self.user.and_then(|id| state.users.get(id)).ok_or_else(no_account)?;
        let (verb, reply) = match word.key.as_str() {
            "issue" => self.issue(user.id.0, attrs)?,
            "revoke" if self.is_own => (TokenVerb::RevokeOwn { id: revoked_id(attrs)? }, String::new()),
            "revoke" => (TokenVerb::Revoke { id: revoked_id(attrs)? }, String::new()),
            other => return Err(unknown("verb", other, &["issue", "revoke"])),
        };
        Ok((Command::Token { user: user.name.clone(), verb }, reply))
    }

    /// An admin's everyday token must not outlast their place at the OpenID provider.
    fn is_for_own_login(&self, user_id: u64) -> bool {
        let Credential::Certificate { name, serial, .. } = &self.open.caller.credential else { return false };
        is_login_serial(serial) && self.open.server.state().users.named(name).is_some_and(|user| user.id.0 == user_id)
    }

    fn issue(&self, user_id: u64, attrs: &[Attr]) -> Result<(TokenVerb, String), Refusal> {
        logins::check_may_issue(&self.open.caller.credential)?;
        let attributes = Attributes::new(attrs, &["expires", "comment"], "issue")?;
        let parse_expiry = |text: &str| if text == "never" { Ok(None) } else { duration::parse(text).map(Some) };
        let valid_ms = attributes.parsed("expires", parse_expiry)?;
        let comment = attributes.text("comment").unwrap_or_default().to_owned();
        if !self.readable {
            return Err(Refusal::invalid(
                "invalid issue: the file is not open for reading, so the token would be lost; use 'blixard token \
                 issue USER', or open it with <>",
            ));
        }
        let (token, sha256) = token::generate(user_id)?;
        if !self.is_own && !self.is_for_own_login(user_id) {
            return Ok((TokenVerb::Issue { sha256, comment, valid_ms: valid_ms.flatten() }, format!("{token}\n")));
        }
        let issuer = issuer(&self.open.caller.credential)?;
        let Some(valid_ms @ ..=OWN_MAX_MS) = valid_ms.unwrap_or(Some(OWN_DEFAULT_MS)) else {
            return Err(Refusal::invalid("invalid expires=: the limit is 365d; an admin can issue a longer token"));
        };
        Ok((TokenVerb::IssueOwn { sha256, comment, valid_ms, issuer }, format!("{token}\n")))
    }
}

/// A stolen token must not be able to prolong itself.
fn issuer(credential: &Credential) -> Result<Issuer, Refusal> {
    match credential.clone() {
        Credential::Uid(uid) => Ok(Issuer::Uid(uid)),
        Credential::Certificate { serial, issued_ms, expires_ms, .. } => {
            Ok(Issuer::Certificate { serial, issued_ms, expires_ms })
        }
        _ => Err(Refusal::denied("no permission: you can issue a token only with your certificate, or on a node")),
    }
}

fn revoked_id(attrs: &[Attr]) -> Result<String, Refusal> {
    let id = Attributes::new(attrs, &["token"], "revoke")?.text("token").unwrap_or_default();
    // The text is neither quoted nor submitted, because it may be a token itself.
    if id.is_empty() || id.len() > 16 || !id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Err(Refusal::invalid("invalid revoke: give token=ID, with an id that 'blixard token list' shows"));
    }
    Ok(id.to_lowercase())
}

impl Handle for TokensHandle {
    fn read(&self, _offset: u64, count: usize) -> Completion<Bytes> {
        self.reply.read(count, || self.list.clone())
    }

    fn write(&self, _offset: u64, data: Bytes) -> Completion<usize> {
        if data.is_empty() {
            return Completion::Now(Ok(0));
        }
        let (commands, reply) = match self.parse(&data) {
            Ok((command, reply)) => (Ok(vec![(1, command)]), reply),
            Err(refusal) => (Err(refusal), String::new()),
        };
        self.reply.submit(&self.open, data.len(), commands, move |_replies| reply)
    }

    fn is_confidential(&self) -> bool {
        true
    }

    fn rehearse(&self, line: Lines) -> Completion<()> {
        let (open, parsed) = (self.open.for_rehearsal(&line), self.parse(&line.text));
        self.reply.rehearse(async move { rehearse(&open, vec![(line.before + 1, parsed?.0)]).await })
    }
}
