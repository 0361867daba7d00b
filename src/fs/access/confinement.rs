//! Visibility rules for confined users. Such a user sees only the permitted objects, the directories that lead to them,
//! and the per-user files. Everything else is hidden, on every frontend.

use crate::engine::state::{ANONYMOUS_USER, AccessTarget, ImageId, JobId, LastChange, State, VmId};
use crate::fs::core::qid::{LINK, QidParts, ROOT};
use crate::fs::core::server::Server;
use crate::fs::core::tree::{Caller, DirEntry, FileKind, QidPath, gone};
use crate::fs::root::FILES as ROOT_FILES;
use crate::fs::{images, jobs, vms};
use crate::text::Refusal;

/// The root files that reveal nothing about other users.
const OPEN_TO_ALL: &[&str] = &["README", "version", "err", "sync", "me"];

/// The object against which an operation on this file is authorized.
pub(crate) fn access_target(qid_path: QidPath) -> AccessTarget {
    match QidParts::unpack(qid_path) {
        QidParts { kind, object, .. } if kind == vms::KIND.number && object != 0 => AccessTarget::Vm(VmId(object)),
        QidParts { kind, object, .. } if kind == jobs::KIND.number && object != 0 => AccessTarget::Job(JobId(object)),
        QidParts { kind, object, .. } if kind == images::KIND.number && object != 0 => {
            AccessTarget::Image(ImageId(object))
        }
        _ => AccessTarget::Cluster,
    }
}

/// Whether the file is visible to the user.
pub(crate) fn is_visible(state: &State, user: &str, qid_path: QidPath) -> bool {
    if state.confined_vms(user).is_none() {
        return true;
    }
    match QidParts::unpack(qid_path) {
        QidParts { kind: ROOT, file: 0, .. } => true,
        QidParts { kind: ROOT, file, .. } => {
            ROOT_FILES.iter().any(|f| f.number == file && OPEN_TO_ALL.contains(&f.name))
        }
        QidParts { kind, file: 0, object: 0, .. } => kind == vms::KIND.number,
        QidParts { object: 0, .. } => false,
        _ => state.confinement_allows(user, access_target(qid_path)),
    }
}

/// Fails with ENOENT if the file is hidden from the caller, and with EACCES if the caller's uid now maps to a different
/// user than at the open. An anonymous caller stays anonymous.
pub(crate) fn check_visible(state: &State, caller: &Caller, qid_path: QidPath) -> Result<(), Refusal> {
    let is_other = |uid| state.user_with_uid(uid).map_or(ANONYMOUS_USER, |user| &user.name) != caller.user;
    if let Some(uid) = caller.uid.filter(|uid| caller.user != ANONYMOUS_USER && is_other(*uid)) {
        return Err(Refusal::denied(format!("no permission: uid {uid} is no longer user '{}'", caller.user)));
    }
    if is_visible(state, &caller.user, qid_path) { Ok(()) } else { Err(gone()) }
}

/// The last change in `/vms` among the VMs that a confined user sees.
pub(crate) fn last_visible_change(state: &State, allowed: &[VmId]) -> LastChange {
    let vms = allowed.iter().filter_map(|id| state.vm(*id));
    let last = vms.map(|vm| (vm.changed_seq, vm.changed)).max().unwrap_or_default();
    LastChange { seq: last.0, at: last.1 }
}

/// Like [`Server::visit_kind_dir`] for `/vms`, but lists only the given VMs.
pub(crate) fn visit_vms(state: &State, allowed: &[VmId], after: u64, visit: &mut dyn FnMut(DirEntry) -> bool) {
    let pack = |qid_path: QidParts| qid_path.pack();
    let visible_vms = || allowed.iter().filter_map(|id| state.vm(*id));
    let directories = visible_vms().map(|vm| DirEntry {
        name: vm.id.to_string(),
        qid_path: pack(QidParts::new(vms::KIND.number, 0, vm.id.0)),
        kind: FileKind::Directory,
        cookie: Server::OBJECT_COOKIE_BASE + vm.id.0,
    });
    let links = visible_vms().filter_map(|vm| {
        Some(DirEntry {
            name: vm.name.as_deref()?.to_owned(),
            qid_path: pack(QidParts::new(vms::KIND.number, LINK, vm.id.0)),
            kind: FileKind::Link,
            cookie: Server::LINK_COOKIE_BASE + vm.id.0,
        })
    });
    // `all` stops as soon as the visitor returns false.
    directories.chain(links).filter(|entry| entry.cookie > after).all(visit);
}
