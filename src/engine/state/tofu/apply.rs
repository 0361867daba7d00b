//! Applies the commands of workspaces.

use super::limits::{PART_BYTES_MAX, PARTS_MAX, UPLOAD_IDLE_MS, state_too_long};
use super::{
    AcceptedChange, Lock, LockHolder, StateWrite, TofuEvent, TofuVerb, Upload, Version, Versions, Workspace,
    WorkspaceAccess, WorkspaceChanges, WorkspaceSpec, WriteEffect, WriteIntent,
};
use crate::archive::ArchiveRecord;
use crate::rules::Rules;
use crate::secret::WrappedKey;
use crate::transaction::Transaction;
use crate::{AccessTarget, EventKind, ObjectKind, Permission, Reply, Role, Subject, WorkspaceId};
use blixard_text::attrs::shown;
use blixard_text::{Message, Refusal, message, name};
use blixard_util::clock::HybridTime;
use bytes::Bytes;
use imbl::OrdMap;
use std::sync::Arc;

/// Bounds the work of one entry. The others follow in the next entries.
const EXPIRED_PER_ENTRY_MAX: usize = 16;

pub(crate) fn tofu_verb(tx: &mut Transaction<'_>, name: &str, verb: &TofuVerb) -> Result<Reply, Refusal> {
    let (user, now) = (tx.user(), tx.cx.now);
    let rules = tx.rules();
    match verb {
        TofuVerb::Create(changes) => create(tx, name, changes),
        TofuVerb::Set(changes) => set(tx, name, changes),
        TofuVerb::Remove => remove(tx, name),
        TofuVerb::Lock { id, info } => change(tx, name, |workspace| {
            let (id, info, user) = (id.as_str().into(), Bytes::copy_from_slice(info), user.into());
            let holder = LockHolder { id, info, user, since: now, renewed: now };
            workspace.lock.acquire(holder, workspace.spec.lock_lease_ms)
        }),
        TofuVerb::Unlock { id } => change(tx, name, |workspace| workspace.lock.release(id, user)),
        TofuVerb::ForceUnlock => change(tx, name, |workspace| Ok(workspace.lock.force(user))),
        TofuVerb::Accept(accepted) => change(tx, name, |workspace| Ok(accept(workspace, *accepted, user))),
        TofuVerb::DeleteState => change(tx, name, |workspace| {
            workspace.lock.check_free()?;
            check_lock_optional(workspace, rules)?;
            delete_state(workspace, user, now)
        }),
        TofuVerb::DeleteLocked { lock } => change(tx, name, |workspace| {
            workspace.lock.check_held(lock, user)?;
            workspace.lock.renew(now);
            delete_state(workspace, user, now)
        }),
        TofuVerb::Append { upload, index, part } => append(tx, name, (*upload, *index), part),
        TofuVerb::Abort { upload } => {
            let mut workspace = writable(tx, name)?;
            let reply = drop_upload(tx, &mut workspace, *upload);
            store(tx, workspace);
            Ok(reply)
        }
        TofuVerb::Write(write) => write_state(tx, name, write),
        TofuVerb::Rewrap { version, data_key } => rewrap(tx, name, *version, data_key),
        TofuVerb::Damaged { version } => {
            tx.require_agent()?;
            let Some(workspace) = tx.state.workspaces.named(name).cloned() else { return Ok(Reply::Unchanged) };
            let node = tx.state.nodes.get(tx.cx.node).map(|node| node.name.clone()).unwrap_or_default();
            emit(tx, &workspace, TofuEvent::Damaged { version: *version, node });
            Ok(Reply::Done)
        }
    }
}

/// Drops the uploads and versions whose time has come.
pub(crate) fn expire_workspaces(tx: &mut Transaction<'_>) {
    for _ in 0..EXPIRED_PER_ENTRY_MAX {
        let Some(mut workspace) = tx.state.workspaces.first_due(tx.cx.now).map(|due| Workspace::clone(due)) else {
            return;
        };
        expire(tx, &mut workspace);
        store(tx, workspace);
    }
}

/// Removes a deleted user from all workspaces, which a new user of that name would otherwise inherit. A state describes
/// resources that still exist, so the user's own workspaces pass to the deleting admin, or else to another one.
pub(crate) fn disown_workspaces(tx: &mut Transaction<'_>, user: &str) {
    let (users, workspaces) = (&tx.state.users, tx.state.workspaces.clone());
    let heir = users.named(tx.user()).or_else(|| users.iter().find(|u| u.role == Role::Admin && !u.is_disabled));
    let Some(heir) = heir.map(|heir| Arc::<str>::from(heir.name.as_str())) else { return };
    for old in workspaces.iter().filter(|old| *old.owner == *user || old.spec.names_user(user)) {
        let mut workspace = Workspace::clone(old);
        Arc::make_mut(&mut workspace.spec).users.retain(|named| named != user);
        if *workspace.owner == *user {
            workspace.owner = heir.clone();
        }
        emit(tx, &workspace, EventKind::Set);
        store(tx, workspace);
    }
}

fn create(tx: &mut Transaction<'_>, name: &str, changes: &WorkspaceChanges) -> Result<Reply, Refusal> {
    tx.check_permission(AccessTarget::Cluster, Permission::Create, "tofu/new")?;
    name::check(name)?;
    if tx.state.workspaces.named(name).is_some() {
        return Err(Refusal::exists(format!("workspace '{name}' exists already; 'set' changes it")));
    }
    tx.state.workspaces.last_id += 1;
    let id = WorkspaceId(tx.state.workspaces.last_id);
    let workspace = Workspace {
        id,
        name: name.into(),
        owner: tx.user().into(),
        spec: changed_spec(tx, &WorkspaceSpec::default(), changes)?,
        lock: Lock::default(),
        accepted: Vec::new(),
        versions: Versions::default(),
        uploads: OrdMap::new(),
        changed: tx.cx.now,
        changed_seq: tx.cx.seq,
    };
    tx.state.workspaces.check_capacity(&workspace)?;
    emit(tx, &workspace, EventKind::Created);
    store(tx, workspace);
    Ok(Reply::Created(id.0))
}

fn set(tx: &mut Transaction<'_>, name: &str, changes: &WorkspaceChanges) -> Result<Reply, Refusal> {
    let old = tx.state.workspace_for(tx.user(), name, WorkspaceAccess::Manage)?;
    let mut workspace = Workspace { spec: changed_spec(tx, &old.spec, changes)?, ..Workspace::clone(old) };
    if workspace.spec == old.spec {
        return Ok(Reply::Unchanged);
    }
    expire(tx, &mut workspace);
    emit(tx, &workspace, EventKind::Set);
    store(tx, workspace);
    Ok(Reply::Done)
}

fn changed_spec(
    tx: &Transaction<'_>,
    old: &WorkspaceSpec,
    changes: &WorkspaceChanges,
) -> Result<Arc<WorkspaceSpec>, Refusal> {
    let spec = old.with(changes)?;
    if let Some(unknown) = spec.users.iter().find(|user| tx.state.users.named(user).is_none()) {
        return Err(Refusal::invalid(message!(
            format!("invalid users=: there is no user '{}'; see ", shown(unknown)),
            Message::read("users/list")
        )));
    }
    Ok(Arc::new(spec))
}

fn remove(tx: &mut Transaction<'_>, name: &str) -> Result<Reply, Refusal> {
    let workspace = tx.state.workspace_for(tx.user(), name, WorkspaceAccess::Manage)?.clone();
    workspace.lock.check_free()?;
    check_unprotected(&workspace)?;
    workspace.blobs().for_each(|blob| tx.cx.archive(ArchiveRecord::DropBlob(blob)));
    tx.state.workspaces.remove(workspace.id);
    emit(tx, &workspace, EventKind::Removed);
    Ok(Reply::Done)
}

fn delete_state(workspace: &mut Workspace, user: &str, now: HybridTime) -> Result<Option<TofuEvent>, Refusal> {
    check_unprotected(workspace)?;
    let event = workspace.versions.current().map(|_| TofuEvent::StateDeleted { user: user.into() });
    workspace.versions.replace_current(now);
    Ok(event)
}

fn check_unprotected(workspace: &Workspace) -> Result<(), Refusal> {
    if !workspace.spec.protect {
        return Ok(());
    }
    let name = &workspace.name;
    let remedy = Message::write(format!("tofu/{name}/ctl"), "set protect=no");
    Err(Refusal::busy(message!("workspace '{name}' is protected; lift that with ", remedy)))
}

/// `require-lock=yes` refuses a `clear` or `rollback` that names no lock.
fn check_lock_optional(workspace: &Workspace, rules: Rules) -> Result<(), Refusal> {
    if !workspace.spec.require_lock || !rules.checks_lock_on_rollback() {
        return Ok(());
    }
    Err(Refusal::busy("the workspace is busy: it has require-lock=yes; lock it, and give the id as lock= or ?ID="))
}

/// Applies a writer's change, which returns its events. One without events is a retry.
fn change<Events: IntoIterator<Item = TofuEvent>>(
    tx: &mut Transaction<'_>,
    name: &str,
    change: impl FnOnce(&mut Workspace) -> Result<Events, Refusal>,
) -> Result<Reply, Refusal> {
    let (mut workspace, mut reply) = (writable(tx, name)?, Reply::Unchanged);
    for event in change(&mut workspace)? {
        emit(tx, &workspace, event);
        reply = Reply::Done;
    }
    store(tx, workspace);
    Ok(reply)
}

fn accept(workspace: &mut Workspace, change: AcceptedChange, user: &str) -> Option<TofuEvent> {
    let position = workspace.accepted.binary_search(&change).err()?;
    workspace.accepted.insert(position, change);
    Some(TofuEvent::Accepting { change, user: user.into() })
}

fn append(tx: &mut Transaction<'_>, name: &str, (number, index): (u64, u32), part: &Bytes) -> Result<Reply, Refusal> {
    let mut workspace = writable(tx, name)?;
    let upload = add_part(tx, workspace.uploads.remove(&number), index, part)?;
    workspace.uploads.insert(number, upload);
    tx.state.workspaces.check_capacity(&workspace)?;
    store(tx, workspace);
    Ok(Reply::Done)
}

/// Passes the next part of an upload to the archive.
fn add_part(tx: &mut Transaction<'_>, upload: Option<Upload>, index: u32, part: &Bytes) -> Result<Upload, Refusal> {
    if part.len() > PART_BYTES_MAX || index >= PARTS_MAX {
        return Err(state_too_long());
    }
    if index != upload.as_ref().map_or(0, |upload| upload.parts) {
        return Err(Refusal::again("busy: the state was not saved, because a part is missing or expired; try again"));
    }
    let (blob, earlier_bytes) = match upload {
        Some(upload) => (upload.blob, upload.stored_bytes),
        None => (tx.state.workspaces.new_blob(), 0),
    };
    tx.cx.archive(ArchiveRecord::PutPart { blob, index, bytes: part.clone() });
    let expires_ms = tx.cx.now.millis() + UPLOAD_IDLE_MS;
    Ok(Upload { blob, parts: index + 1, stored_bytes: earlier_bytes + part.len() as u64, expires_ms })
}

fn drop_upload(tx: &mut Transaction<'_>, workspace: &mut Workspace, number: u64) -> Reply {
    let Some(upload) = workspace.uploads.remove(&number) else { return Reply::Unchanged };
    tx.cx.archive(ArchiveRecord::DropBlob(upload.blob));
    Reply::Done
}

fn write_state(tx: &mut Transaction<'_>, name: &str, write: &StateWrite) -> Result<Reply, Refusal> {
    let mut workspace = writable(tx, name)?;
    if matches!(write.intent, WriteIntent::Rollback { lock: None, .. }) {
        check_lock_optional(&workspace, tx.rules())?;
    }
    let reply = match workspace.decide_write(tx.user(), &write.intent, &write.summary)? {
        WriteEffect::NewVersion => add_version(tx, &mut workspace, write)?,
        WriteEffect::Unchanged => {
            drop_upload(tx, &mut workspace, write.upload);
            Reply::Unchanged
        }
    };
    // If the lock is held, only its holder gets this far.
    workspace.lock.renew(tx.cx.now);
    store(tx, workspace);
    Ok(reply)
}

fn add_version(tx: &mut Transaction<'_>, workspace: &mut Workspace, write: &StateWrite) -> Result<Reply, Refusal> {
    if tx.state.secrets.keys.current() != Some(write.data_key.key_id.as_str()) {
        return Err(Refusal::again("busy: the state was not saved, because the cluster key has changed; try again"));
    }
    tx.state.secrets.check_key_replicated(&tx.state.nodes, &write.data_key.key_id)?;
    let last_index = write.parts.saturating_sub(1);
    let upload = add_part(tx, workspace.uploads.remove(&write.upload), last_index, &write.last_part)?;
    let (number, user) = (workspace.versions.last_number() + 1, Arc::<str>::from(tx.user()));
    let lock = workspace.lock.holder().map(|holder| holder.id.clone());
    let rollback_of = if let WriteIntent::Rollback { of, .. } = write.intent { Some(of) } else { None };
    workspace.versions.push(Version {
        number,
        summary: write.summary.clone(),
        blob: upload.blob,
        parts: upload.parts,
        stored_bytes: upload.stored_bytes,
        data_key: write.data_key.clone(),
        user: user.clone(),
        lock: lock.clone(),
        rollback_of,
        written: tx.cx.now,
        replaced: None,
    });
    workspace.accepted.clear();
    expire(tx, workspace);
    tx.state.workspaces.check_capacity(workspace)?;
    let (serial, lineage) = (write.summary.serial, write.summary.lineage.clone());
    emit(tx, workspace, TofuEvent::Written { version: number, serial, lineage, lock, rollback_of, user });
    Ok(Reply::Created(number))
}

/// Has no effect if the version is gone, or if the current key has changed since the agent read it.
fn rewrap(tx: &mut Transaction<'_>, name: &str, number: u64, data_key: &WrappedKey) -> Result<Reply, Refusal> {
    tx.require_agent()?;
    let is_current = tx.state.secrets.keys.current() == Some(data_key.key_id.as_str());
    let Some(mut workspace) = tx.state.workspaces.named(name).map(|workspace| Workspace::clone(workspace)) else {
        return Ok(Reply::Unchanged);
    };
    // A version with the current key may belong to a newer workspace of the same name.
    let needs_key = |version: &&mut Version| is_current && version.data_key.key_id != data_key.key_id;
    let Some(version) = workspace.versions.get_mut(number).filter(needs_key) else { return Ok(Reply::Unchanged) };
    tx.state.secrets.check_key_replicated(&tx.state.nodes, &data_key.key_id)?;
    version.data_key = data_key.clone();
    // Wakes whoever waits for the end of the rotation.
    let is_moved = workspace.versions.iter().all(|version| version.data_key.key_id == data_key.key_id);
    if is_moved && tx.rules().announces_rewrapped_states() {
        tx.cx.event(Subject::Cluster, EventKind::KeyChanged);
    }
    store(tx, workspace);
    Ok(Reply::Done)
}

/// A copy of the workspace, if the user may write it.
fn writable(tx: &Transaction<'_>, name: &str) -> Result<Workspace, Refusal> {
    tx.state.workspace_for(tx.user(), name, WorkspaceAccess::Write).map(|workspace| Workspace::clone(workspace))
}

fn expire(tx: &mut Transaction<'_>, workspace: &mut Workspace) {
    for blob in workspace.expire(tx.cx.now) {
        tx.cx.archive(ArchiveRecord::DropBlob(blob));
    }
}

fn store(tx: &mut Transaction<'_>, workspace: Workspace) {
    tx.cx.touch(ObjectKind::Workspace);
    tx.state.workspaces.insert(Arc::new(Workspace { changed: tx.cx.now, changed_seq: tx.cx.seq, ..workspace }));
}

fn emit(tx: &mut Transaction<'_>, workspace: &Workspace, event: impl Into<EventKind>) {
    tx.cx.owned_event(Subject::Workspace(workspace.name.clone()), event.into(), Some(workspace.owner.clone()), None);
}
