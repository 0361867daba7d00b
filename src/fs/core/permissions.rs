//! Authorization: maps credentials to users, and checks a user's rights against those that a file needs. Each refusal
//! is recorded in the caller's `/err`.

use super::qid::QidParts;
use super::read_only::spec_message;
use super::resolve::Resolved;
use super::server::Server;
use super::table::{BlobFile, FileContent, FileDef};
use crate::access::confinement::{access_target, check_visible};
use crate::access::privacy::{Clearance, Reader, is_node};
use blixard_engine_state::Guest;
use blixard_engine_state::tofu::WorkspaceAccess;
use blixard_engine_state::user::token::is_login_serial;
use blixard_engine_state::{ANONYMOUS_USER, AccessTarget, LOCKED_OUT_USER, Permission, State, User, UserId};
use blixard_fs_tree::logins;
use blixard_fs_tree::{Caller, Credential, OpenMode, QidPath};
use blixard_text::{Code, Refusal};
use std::time::Duration;

/// Checks that the holder of a credential may connect.
pub(super) fn admit(server: &Server, credential: &Credential) -> Result<(), Refusal> {
    let state = server.state();
    match credential {
        Credential::Certificate { .. } if time_left(server, credential) == Some(Duration::ZERO) => Err(logins::ended()),
        Credential::Certificate { name, serial, issued_ms, .. } => {
            state.users.check_certificate(name, serial, *issued_ms)
        }
        Credential::Node { name, number, .. } if state.nodes.for_certificate(name, *number).is_none() => {
            Err(Refusal::denied(format!("no permission: node '{name}' is not a member of this cluster")))
        }
        Credential::Token { user_id, sha256 } => {
            state.users.check_token(UserId(*user_id), sha256, server.now()?.millis()).map(drop)
        }
        Credential::Browser { sha256 } => check_login(server, &state, sha256).map(drop),
        Credential::Uid(_) | Credential::Node { .. } | Credential::Guest { .. } | Credential::Unknown => Ok(()),
    }
}

/// The user of a browser login. It is valid only while its issuer's credential could issue it again.
fn check_login<'s>(server: &Server, state: &'s State, sha256: &[u8; 32]) -> Result<&'s User, Refusal> {
    let (grant, _left) = server.sessions().logins().find(sha256)?;
    check_grant(server, state, &grant)
}

pub(crate) fn check_grant<'s>(server: &Server, state: &'s State, grant: &logins::Grant) -> Result<&'s User, Refusal> {
    admit(server, &grant.credential)?;
    let issuer = caller(server, &grant.credential, "", "").user;
    let is_same_issuer = state.users.named(&issuer).is_some_and(|user| user.id.0 == grant.issuer_id);
    let may_issue =
        grant.issuer_id == grant.user_id || state.may(&issuer, AccessTarget::Cluster, Permission::Administer);
    let user = state.users.get(UserId(grant.user_id));
    let user = user.filter(|_| is_same_issuer && may_issue).ok_or_else(logins::ended)?;
    user.check_enabled()?;
    Ok(user)
}

/// How long a token or a login remains valid. It is zero for one that is not valid.
pub(super) fn time_left(server: &Server, credential: &Credential) -> Option<Duration> {
    if let Credential::Browser { sha256 } = credential {
        let Ok((grant, left)) = server.sessions().logins().find(sha256) else { return Some(Duration::ZERO) };
        return Some(time_left(server, &grant.credential).map_or(left, |token_left| token_left.min(left)));
    }
    // Otherwise `blixard dashboard` could prolong what `blixard login` has granted.
    if let Credential::Certificate { serial, expires_ms, .. } = credential
        && is_login_serial(serial)
    {
        return Some(Duration::from_millis(server.now().map_or(0, |now| expires_ms.saturating_sub(now.millis()))));
    }
    let Credential::Token { user_id, sha256 } = credential else { return None };
    let state = server.state();
    let left_ms = server.now().and_then(|now| {
        let (_, token) = state.users.check_token(UserId(*user_id), sha256, now.millis())?;
        Ok(token.expires_ms.map(|expires_ms| expires_ms.saturating_sub(now.millis())))
    });
    left_ms.unwrap_or(Some(0)).map(Duration::from_millis)
}

/// The caller that a credential stands for. An unknown one is anonymous.
pub(super) fn caller(
    server: &Server,
    credential: &Credential,
    authenticated_by: &'static str,
    dialect: &'static str,
) -> Caller {
    let state = server.state();
    let (uid, user) = match credential {
        Credential::Uid(uid) => (Some(*uid), state.users.with_uid(*uid)),
        Credential::Certificate { name, serial, issued_ms, .. } => {
            let admitted = state.users.check_certificate(name, serial, *issued_ms).is_ok();
            (None, state.users.named(name).filter(|_| admitted))
        }
        // A member node vouches for the user: nodes trust each other fully.
        Credential::Node { name, number, user } => {
            (None, state.users.named(user).filter(|_| state.nodes.for_certificate(name, *number).is_some()))
        }
        Credential::Token { user_id, .. } => {
            (None, state.users.get(UserId(*user_id)).filter(|_| admit(server, credential).is_ok()))
        }
        Credential::Browser { sha256 } => (None, check_login(server, &state, sha256).ok()),
        Credential::Guest { .. } | Credential::Unknown => (None, None),
    };
    let guest = match credential {
        Credential::Guest { name } | Credential::Node { user: name, .. } => {
            Guest::named(name).filter(|_| admit(server, credential).is_ok())
        }
        _ => None,
    };
    let user = match (guest, credential) {
        (Some(guest), _) => guest.to_string(),
        (None, Credential::Uid(uid)) => state.users.caller_name_of_uid(*uid).to_owned(),
        // Without a user, the request would count as the node's own.
        (None, Credential::Node { user, .. }) if user == LOCKED_OUT_USER => user.clone(),
        (None, _) => user.map_or(ANONYMOUS_USER, User::caller_name).to_owned(),
    };
    Caller { uid, user, credential: credential.clone(), authenticated_by, dialect, from: String::new() }
}

/// The permission bits that reflect the caller's access to a file.
pub(super) fn mode(state: &State, caller: &Caller, file: &FileDef, qid_path: QidPath) -> u32 {
    let read = if may_read(state, caller, file, qid_path) { 0o444 } else { 0 };
    read | if may_write(state, caller, file, qid_path) { 0o222 } else { 0 }
}

/// Checks against the current state that the caller may write the file.
pub(super) fn recheck_write(server: &Server, caller: &Caller, qid_path: QidPath) -> Result<(), Refusal> {
    let state = server.state();
    let checked = match server.resolve(&state, caller, qid_path) {
        Ok(Resolved::KindFile(_, file) | Resolved::File(file, ..)) => {
            return check_write(server, &state, caller, file, qid_path);
        }
        Ok(_) => Err(Refusal::new(Code::IsDirectory, "invalid write: this is a directory")),
        Err(refusal) => Err(refusal),
    };
    checked.map_err(|refusal| server.record_error_at(caller, qid_path, refusal))
}

/// The variant of a file that the caller gets.
pub(super) fn view(state: &State, caller: &Caller, file: &FileDef, qid_path: QidPath) -> Clearance {
    // Most files are public, and need no lookup.
    if file.readers.whole == Clearance::Anonymous {
        return Clearance::Anonymous;
    }
    file.readers.view(Reader::of(state, caller).clearance_for(state, access_target(qid_path)))
}

/// The read access with which a file was opened.
#[derive(Clone, Copy)]
pub(super) struct ReadGrant {
    file: &'static FileDef,
    qid_path: QidPath,
    view: Clearance,
    /// Remembered, because an owner may go on reading after the object has been deleted.
    is_owner: bool,
}

impl ReadGrant {
    pub(super) fn new(state: &State, caller: &Caller, file: &'static FileDef, qid_path: QidPath) -> ReadGrant {
        let is_owner = state.owner_of(access_target(qid_path)) == Some(caller.user.as_str());
        ReadGrant { file, qid_path, view: view(state, caller, file, qid_path), is_owner }
    }

    /// Resolves when the caller may no longer read a console, a session or a confined user's events, which could stay
    /// silent for ever. Reads of other files are checked when they complete.
    pub(super) async fn revoked(self, server: &Server, caller: &Caller) -> Refusal {
        let is_confined = server.state().is_confined(&caller.user);
        if is_confined || self.file.write_right(true) == Some(Permission::Use) {
            let mut changes = server.engine().coalesced_changes();
            loop {
                if let Err(refusal) = self.recheck(server, caller) {
                    return refusal;
                }
                if changes.changed().await.is_err() {
                    break;
                }
            }
        }
        std::future::pending().await
    }

    /// Checks that the file is still visible to the caller, who may still see all that it showed at the open. Its
    /// handle may have buffered that.
    pub(super) fn recheck(self, server: &Server, caller: &Caller) -> Result<(), Refusal> {
        let (state, file) = (server.state(), self.file);
        if matches!(file.content, FileContent::Call(_)) && server.is_call_of_deleted_object(&state, self.qid_path) {
            return Ok(());
        }
        // It has only the replies to the caller's own writes, one of which may have ended the caller's rights.
        if matches!(file.content, FileContent::Call(call) if !call.is_recorded) {
            return Ok(());
        }
        check_visible(&state, caller, self.qid_path)?;
        let target = access_target(self.qid_path);
        let clearance = || match state.owner_of(target) {
            Some(_) => Reader::of(&state, caller).clearance_for(&state, target),
            None => Reader::of(&state, caller).clearance(self.is_owner.then_some(caller.user.as_str())),
        };
        let refusal = if !has_read_right(&state, caller, file, self.qid_path) {
            read_refusal(caller, file)
        } else if self.view > Clearance::Anonymous && clearance() < self.view {
            Refusal::denied(format!(
                "no permission to read '{}': user '{}' may now see less than at the open; open it again",
                file.name, caller.user
            ))
        } else {
            return Ok(());
        };
        Err(server.record_error_at(caller, self.qid_path, refusal))
    }
}

pub(super) fn check_open(
    server: &Server,
    state: &State,
    caller: &Caller,
    file: &FileDef,
    qid_path: QidPath,
    open_mode: OpenMode,
) -> Result<(), Refusal> {
    if open_mode.read {
        check_read(server, state, caller, file, qid_path)?;
    }
    if open_mode.write { check_write(server, state, caller, file, qid_path) } else { Ok(()) }
}

fn check_read(
    server: &Server,
    state: &State,
    caller: &Caller,
    file: &FileDef,
    qid_path: QidPath,
) -> Result<(), Refusal> {
    if may_read(state, caller, file, qid_path) {
        return Ok(());
    }
    Err(server.record_error_at(caller, qid_path, read_refusal(caller, file)))
}

fn read_refusal(caller: &Caller, file: &FileDef) -> Refusal {
    let user = &caller.user;
    let reason = match file.readers.least {
        _ if matches!(file.content, FileContent::WriteOnly(_)) => "it can only be written".to_owned(),
        Clearance::User if file.read_right().is_some() => format!("its owner has not named user '{user}' in users="),
        Clearance::Anonymous | Clearance::User => format!("the cluster is private, and user '{user}' has no account"),
        Clearance::Owner => format!("it needs the right to control the object, which user '{user}' lacks"),
        Clearance::Admin => format!("it is for admins and nodes, and user '{user}' is neither"),
    };
    Refusal::denied(format!("no permission to read '{}': {reason} (see /me)", file.name))
}

pub(super) fn check_write(
    server: &Server,
    state: &State,
    caller: &Caller,
    file: &FileDef,
    qid_path: QidPath,
) -> Result<(), Refusal> {
    if may_write(state, caller, file, qid_path) {
        return Ok(());
    }
    let message = match &file.content {
        FileContent::Text(_)
        | FileContent::Listing(_)
        | FileContent::Live(_)
        | FileContent::NodeLocal(_)
        | FileContent::AdminOnly(_, false)
        | FileContent::Export(_)
        | FileContent::Blob(BlobFile { truncate: None, .. })
        | FileContent::Stream(_, None) => {
            let plain = || format!("no permission: '{}' is read-only", file.name);
            spec_message(server, caller, qid_path).unwrap_or_else(plain)
        }
        _ => format!("no permission to write '{}': user '{}' lacks the right (see /me)", file.name, caller.user),
    };
    Err(server.record_error_at(caller, qid_path, Refusal::denied(message)))
}

/// Whether the caller may read a file that is visible to them.
fn may_read(state: &State, caller: &Caller, file: &FileDef, qid_path: QidPath) -> bool {
    let least = file.readers.least;
    let is_cleared = least == Clearance::Anonymous || view(state, caller, file, qid_path) >= least;
    is_cleared && has_read_right(state, caller, file, qid_path)
}

fn has_read_right(state: &State, caller: &Caller, file: &FileDef, qid_path: QidPath) -> bool {
    if matches!(file.content, FileContent::WriteOnly(_)) {
        return false;
    }
    file.read_right()
        .is_none_or(|right| is_node(caller) || has_right(state, caller, qid_path, right, WorkspaceAccess::Read))
}

fn may_write(state: &State, caller: &Caller, file: &FileDef, qid_path: QidPath) -> bool {
    // Every reader may write these: nodes, although they have no role, and readers who seek or query.
    if matches!(file.content, FileContent::AdminOnly(_, true) | FileContent::Stream(_, Some(Permission::Read))) {
        return may_read(state, caller, file, qid_path);
    }
    let right = file.write_right(QidParts::unpack(qid_path).is_in_object());
    right.is_some_and(|right| has_right(state, caller, qid_path, right, WorkspaceAccess::Write))
}

/// A workspace has its own kinds of access, so `shared` stands in for the right there.
fn has_right(state: &State, caller: &Caller, qid_path: QidPath, right: Permission, shared: WorkspaceAccess) -> bool {
    match access_target(qid_path) {
        AccessTarget::Workspace(id) => {
            state.workspaces.get(id).is_some_and(|workspace| state.may_use_workspace(&caller.user, workspace, shared))
        }
        target => state.may(&caller.user, target, right),
    }
}
