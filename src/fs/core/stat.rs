//! File attributes: type, mode, owner, size, time and version.

use super::evicted::Missing;
use super::qid::{QidParts, ROOT, kind};
use super::resolve::Resolved;
use super::server::Server;
use super::table::{FileContent, FileDef, KindTable, ObjectMeta, RequestContext};
use super::text_files::NoText;
use super::{permissions, readdir, text_files};
use crate::access::confinement::{self, is_visible};
use crate::access::privacy::Reader;
use crate::forward;
use blixard_engine_state::uncommitted::UNCOMMITTED_SEQ;
use blixard_engine_state::{JobId, LastChange, NodeId, State, VmId, VolumeId};
use blixard_fs_tree::{Behaviour, Caller, Completion, FileKind, QidInfo, QidPath, Sizing, Stat, gone};
use blixard_text::Refusal;
use bytes::Bytes;
use std::hash::{DefaultHasher, Hasher};
use std::sync::Arc;

/// How far the cluster's time may trail a change: several renewals of the voters' leases.
const CLUSTER_TIME_LAG_MS: u64 = 10_000;

/// A stat that ignores the contents and, for a file, its table row.
type BaseStat = (Stat, Option<&'static FileDef>);

/// A stat and, if it lacks the size, the jobs that are needed for that.
type QuickStat = (Stat, Option<Missing>);

pub(super) fn stat(server: &Server, caller: &Caller, qid_path: QidPath) -> Result<Stat, Refusal> {
    stat_in(server, &server.state(), caller, qid_path).map(|(stat, _)| stat)
}

pub(super) fn exact_stat(server: &Server, caller: &Caller, qid_path: QidPath) -> Completion<Stat> {
    let member = QidParts::unpack(qid_path).member;
    if member != 0
        && let Some(members) = readdir::remote_members(server, caller, qid_path)
    {
        let found = stat(server, caller, qid_path);
        return Completion::Later(Box::pin(async move {
            let exists = members.await?.iter().any(|(number, _)| *number == member);
            if exists { found } else { Err(gone()) }
        }));
    }
    let missing = match stat_in(server, &server.state(), caller, qid_path) {
        Ok((_, Some(missing))) => missing,
        complete => return Completion::Now(complete.map(|(stat, _)| stat)),
    };
    let (server, caller) = (server.clone(), caller.clone());
    Completion::Later(Box::pin(async move {
        let loaded =
            missing.load(&server).await.map_err(|refusal| server.record_error_at(&caller, qid_path, refusal))?;
        stat_in(&server, &loaded.view, &caller, qid_path).map(|(stat, _)| stat)
    }))
}

fn stat_in(server: &Server, state: &Arc<State>, caller: &Caller, qid_path: QidPath) -> Result<QuickStat, Refusal> {
    let request = RequestContext::new(server, state, caller, QidParts::unpack(qid_path));
    match base_stat(server, state, caller, qid_path)? {
        (stat, Some(file)) => file_stat(&request, qid_path, file, stat),
        (stat, None) => Ok((stat, None)),
    }
}

/// Cheaper than [`stat`]: it renders a text only if the version depends on it.
pub(super) fn qid_info(server: &Server, caller: &Caller, qid_path: QidPath) -> Result<QidInfo, Refusal> {
    let state = server.state();
    let (stat, file) = base_stat(server, &state, caller, qid_path)?;
    let Some(file) = file else { return Ok(QidInfo::of(&stat)) };
    if !text_files::is_live(&state, qid_path, file) {
        return Ok(QidInfo { kind: file.kind(), ..QidInfo::of(&stat) });
    }
    let request = RequestContext::new(server, &state, caller, QidParts::unpack(qid_path));
    Ok(QidInfo::of(&file_stat(&request, qid_path, file, stat)?.0))
}

pub(super) fn sizing(server: &Server, caller: &Caller, qid_path: QidPath) -> Option<Sizing> {
    let (state, parts) = (server.state(), QidParts::unpack(qid_path));
    let (Resolved::File(file, _) | Resolved::KindFile(_, file)) = server.resolve(&state, caller, qid_path).ok()? else {
        return None;
    };
    let lacks_size = match file.content {
        FileContent::NodeLocal(_) => forward::vm_is_remote(&RequestContext::new(server, &state, caller, parts)),
        FileContent::Listing(listing) => listing.is_long(&state),
        _ => file.kind() == FileKind::Stream,
    };
    match file.behaviour.sizing.filter(|_| lacks_size)? {
        Sizing::Short | Sizing::Sample if !is_available(&state, file, parts) => None,
        sizing => Some(sizing),
    }
}

/// False if a read would fail, so that `ls -l` neither waits for that nor fills `/err`.
fn is_available(state: &State, file: &FileDef, parts: QidParts) -> bool {
    let node = match (parts.kind, state.vms.get(VmId(parts.object))) {
        (kind::VMS, Some(vm)) if file.behaviour == Behaviour::SCREEN && !vm.power.is_active() => return false,
        (kind::VMS, Some(vm)) => vm.power.node(),
        (kind::NODES, _) => Some(NodeId(parts.object)),
        _ => None,
    };
    node.and_then(|id| state.nodes.get(id)).is_none_or(|node| node.is_live())
}

/// The part of a stat that does not depend on the file's contents.
fn base_stat(server: &Server, state: &State, caller: &Caller, qid_path: QidPath) -> Result<BaseStat, Refusal> {
    let base = Stat {
        qid_path,
        kind: FileKind::Directory,
        mode: 0o555,
        size: 0,
        version: qid_version(state.seq()),
        mtime_ms: state.now().millis(),
        owner: "root".to_owned(),
        owner_uid: 0,
        group_gid: 0,
        nlink: 2,
        cacheable: true,
    };
    let with_change = |last: LastChange, base: Stat| Stat {
        version: qid_version(last.seq),
        mtime_ms: modified_ms(server, state, last),
        ..base
    };
    let of_object = |object: &ObjectMeta, base: Stat| {
        let owner = object.owner.as_deref().filter(|_| !Reader::of(state, caller).is_anonymous());
        Stat {
            owner: owner.unwrap_or("root").to_owned(),
            owner_uid: uid_of(state, owner),
            ..with_change(LastChange { seq: object.changed_seq, at: object.changed }, base)
        }
    };
    let resolved = server.resolve(state, caller, qid_path);
    if resolved.is_err() && server.is_call_of_deleted_object(state, qid_path) {
        // cat(1) reads nothing without an fstat.
        return Ok((Stat { kind: FileKind::Stream, mode: 0o444, nlink: 1, ..base }, None));
    }
    Ok(match resolved? {
        Resolved::Root => {
            let top_level = server.layout().kinds_in(None);
            let kinds =
                top_level.filter(|k| is_visible(state, &caller.user, QidParts::new(k.number, 0, 0).pack())).count();
            (Stat { nlink: 2 + u32::try_from(kinds).unwrap_or(0), ..base }, None)
        }
        Resolved::KindDir(kind) => {
            let visible =
                confinement::visible_ids(state, &caller.user, kind.number).map(|ids| last_change(state, kind, &ids));
            (with_change(visible.unwrap_or(state.directory(kind.entity).members), base), None)
        }
        Resolved::KindFile(kind, file) => {
            let mode = permissions::mode(state, caller, file, qid_path);
            (with_change(state.directory(kind.entity).objects, Stat { mode, ..base }), Some(file))
        }
        // Ids are never reused, but names are.
        Resolved::Object(kind, object) => {
            let nlink = 2 + u32::try_from(kind.subdirectories.len()).unwrap_or(0);
            (Stat { cacheable: kind.numbered, nlink, ..of_object(&object, base) }, None)
        }
        Resolved::Subdirectory(_, object, member) => {
            (Stat { cacheable: member.is_none(), ..of_object(&object, base) }, None)
        }
        Resolved::Link(object) => {
            let size = QidParts::unpack(qid_path).object.to_string().len() as u64;
            (
                Stat {
                    kind: FileKind::Link,
                    mode: 0o777,
                    size,
                    nlink: 1,
                    cacheable: false,
                    ..of_object(&object, base)
                },
                None,
            )
        }
        Resolved::File(file, object) => {
            let mode = permissions::mode(state, caller, file, qid_path);
            // The file changes between a forwarded stream and a local text when the VM moves.
            let cacheable = !matches!(file.content, FileContent::NodeLocal(_));
            let stat = Stat { mode, cacheable, ..base };
            let versioned = match &object {
                Some(object) => of_object(object, stat),
                None => stat,
            };
            (versioned, Some(file))
        }
    })
}

/// Completes a file's stat from its contents. A text without a sequence number uses its hash as the version.
fn file_stat(
    request: &RequestContext<'_>,
    qid_path: QidPath,
    file: &'static FileDef,
    versioned: Stat,
) -> Result<QuickStat, Refusal> {
    let finite = |text: &Bytes| (FileKind::File, text.len() as u64);
    let mut mtime_ms = versioned.mtime_ms;
    let ((kind, size), version) = match &file.content {
        FileContent::New(_)
        | FileContent::Call(_)
        | FileContent::Stream(..)
        | FileContent::AdminOnly(..)
        | FileContent::Restricted(_)
        | FileContent::Export(_)
        | FileContent::WriteOnly(_) => ((FileKind::Stream, 0), versioned.version),
        FileContent::NodeLocal(_) if forward::vm_is_remote(request) => ((FileKind::Stream, 0), versioned.version),
        // The size and the hash of a text would reveal something about it.
        _ if versioned.mode & 0o444 == 0 && request.state.settings().private => {
            ((FileKind::File, 0), versioned.version)
        }
        FileContent::Blob(blob) => ((FileKind::File, (blob.size)(request)), versioned.version),
        // `ls -l` must not wait for a hundred thousand objects to be rendered and then discarded.
        FileContent::Listing(listing) if listing.is_long(request.state) => ((FileKind::File, 0), versioned.version),
        FileContent::Text(_) | FileContent::Listing(_) | FileContent::Ctl(_)
            if !text_files::is_live(request.state, qid_path, file) =>
        {
            match text_files::text_of(request, qid_path, file) {
                Ok(text) => (finite(&text), versioned.version),
                Err(NoText::Refused(refusal)) => return Err(refusal),
                Err(NoText::Missing(missing)) => {
                    return Ok((Stat { kind: FileKind::File, nlink: 1, ..versioned }, Some(missing)));
                }
            }
        }
        FileContent::Text(_)
        | FileContent::Listing(_)
        | FileContent::Ctl(_)
        | FileContent::Live(_)
        | FileContent::LiveCtl(..)
        | FileContent::NodeLocal(_)
        | FileContent::Replaceable(_) => {
            let text = text_files::render(file, request)?;
            let mut hasher = DefaultHasher::new();
            hasher.write(&text);
            let (times, now_ms) = (request.server.content_times(), now_ms(request.server, request.state));
            mtime_ms = times.modified_ms(qid_path, &request.caller.user, hasher.finish(), now_ms);
            (finite(&text), qid_version(hasher.finish()))
        }
    };
    if kind == FileKind::Stream && may_be_changing(request.state, file, QidParts::unpack(qid_path)) {
        mtime_ms = now_ms(request.server, request.state);
    }
    Ok((Stat { kind, size, version, mtime_ms, nlink: 1, ..versioned }, None))
}

/// Whether a stream's contents may be newer than its object. A stat cannot read them, so it then gives the present
/// time: a needless copy is better than a stale one.
fn may_be_changing(state: &State, file: &FileDef, parts: QidParts) -> bool {
    let is_node_local = matches!(file.content, FileContent::NodeLocal(_));
    match file.behaviour.sizing {
        None => false,
        // A job's archive exists only once the job has ended.
        Some(Sizing::Long) if file.behaviour.blocking.is_some() => false,
        Some(Sizing::Growing | Sizing::Generated) => is_active(state, parts),
        Some(Sizing::Short) if is_node_local => is_active(state, parts),
        Some(Sizing::Short | Sizing::Sample | Sizing::Long) => true,
    }
}

/// Whether a guest or a job may be writing to the object's files. The root's files change with every entry.
fn is_active(state: &State, parts: QidParts) -> bool {
    match parts.kind {
        ROOT => true,
        kind::VMS => state.vms.get(VmId(parts.object)).is_some_and(|vm| vm.power.is_active()),
        kind::JOBS => state.jobs.state_of(JobId(parts.object)).is_some_and(|job| !job.is_final()),
        // A volume does not change when its VM starts or stops.
        kind::VOLUMES => state.volumes.get(VolumeId(parts.object)).is_some_and(|volume| volume.vm.is_some()),
        _ => false,
    }
}

/// The time of a change, which must not be earlier than this node's last read of the older contents.
fn modified_ms(server: &Server, state: &State, change: LastChange) -> u64 {
    if change.seq == UNCOMMITTED_SEQ {
        return now_ms(server, state);
    }
    match server.engine().applied_ms(change.seq) {
        Some(applied_ms) => applied_ms.max(change.at.millis()),
        // A needless copy is better than a stale one.
        None => change.at.millis().saturating_add(CLUSTER_TIME_LAG_MS).min(now_ms(server, state)),
    }
}

/// A stat must not fail with the host's clock.
fn now_ms(server: &Server, state: &State) -> u64 {
    server.now().unwrap_or(state.now()).millis()
}

fn last_change(state: &State, kind: &KindTable, ids: &[u64]) -> LastChange {
    let objects = ids.iter().filter_map(|id| (kind.object)(state, *id));
    let (seq, at) = objects.map(|object| (object.changed_seq, object.changed)).max().unwrap_or_default();
    LastChange { seq, at }
}

fn uid_of(state: &State, user: Option<&str>) -> u32 {
    // The cluster's own objects are shown as root's.
    user.and_then(|name| state.users.named(name)).and_then(|u| u.uid).unwrap_or(0)
}

/// Truncates a version to the 32 bits of a qid.
fn qid_version(version: u64) -> u32 {
    u32::try_from(version & u64::from(u32::MAX)).unwrap_or(0)
}
