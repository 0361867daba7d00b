//! Visibility rules for confined users. Such a user sees only the permitted objects, the directories that lead to them,
//! and the per-user files. Everything else is hidden, on every frontend.

use crate::core::qid::{QidParts, ROOT, kind, public_file};
use blixard_engine_state::Guest;
use blixard_engine_state::{
    ANONYMOUS_USER, AccessTarget, HookId, ImageId, JobId, OperationId, SecretId, State, VmId, VolumeId, WorkspaceId,
};
use blixard_fs_tree::{Caller, QidPath, gone};
use blixard_text::Refusal;

/// The number of `vms/new`. The other files there show a confined user only the permitted VMs.
pub(crate) const NEW_VM_FILE: u8 = 1;

/// The object against which an operation on this file is authorized.
pub(crate) fn access_target(qid_path: QidPath) -> AccessTarget {
    match QidParts::unpack(qid_path) {
        QidParts { object: 0, .. } => AccessTarget::Cluster,
        QidParts { kind: kind::VMS, object, .. } => AccessTarget::Vm(VmId(object)),
        QidParts { kind: kind::JOBS, object, .. } => AccessTarget::Job(JobId(object)),
        QidParts { kind: kind::IMAGES, object, .. } => AccessTarget::Image(ImageId(object)),
        QidParts { kind: kind::SECRETS, object, .. } => AccessTarget::Secret(SecretId(object)),
        QidParts { kind: kind::VOLUMES, object, .. } => AccessTarget::Volume(VolumeId(object)),
        QidParts { kind: kind::HOOKS, object, .. } => AccessTarget::Hook(HookId(object)),
        QidParts { kind: kind::TOFU, object, .. } => AccessTarget::Workspace(WorkspaceId(object)),
        QidParts { kind: kind::OPERATIONS, object, .. } => AccessTarget::Operation(OperationId(object)),
        _ => AccessTarget::Cluster,
    }
}

/// Whether the file is visible to the user.
pub(crate) fn is_visible(state: &State, user: &str, qid_path: QidPath) -> bool {
    if !state.is_confined(user) {
        return true;
    }
    match QidParts::unpack(qid_path) {
        QidParts { kind: ROOT, file: 0, .. } => true,
        QidParts { kind: ROOT, file, .. } => public_file::ALL.contains(&file),
        // `GuestView` selects among their files.
        QidParts { kind: kind::VMS | kind::JOBS, object: 0, .. } if Guest::named(user).is_some() => true,
        QidParts { kind: kind::VMS, file, object: 0, .. } => file != NEW_VM_FILE,
        QidParts { object: 0, .. } => false,
        _ => state.is_visible_to(user, access_target(qid_path)),
    }
}

/// Names the VMs in a refusal, except those that are hidden from the caller.
pub(crate) fn with_vm_names(state: &State, caller: &Caller, refusal: Refusal) -> Refusal {
    refusal.with_vm_names(|id| {
        if !state.is_visible_to(&caller.user, AccessTarget::Vm(VmId(id))) {
            return None;
        }
        state.vms.get(VmId(id))?.name.as_deref().map(str::to_owned)
    })
}

/// Fails with ENOENT if the file is hidden from the caller, and with EACCES if the caller's uid now maps to a different
/// user than at the open. An anonymous caller stays anonymous.
pub(crate) fn check_visible(state: &State, caller: &Caller, qid_path: QidPath) -> Result<(), Refusal> {
    let is_other = |uid| state.users.caller_name_of_uid(uid) != caller.user;
    if let Some(uid) = caller.uid.filter(|uid| caller.user != ANONYMOUS_USER && is_other(*uid)) {
        return Err(Refusal::denied(format!("no permission: uid {uid} is no longer user '{}'", caller.user)));
    }
    if is_visible(state, &caller.user, qid_path) { Ok(()) } else { Err(gone()) }
}

/// The directory of a guest.
pub(crate) fn directory_of(guest: Guest) -> QidParts {
    match guest {
        Guest::Vm(id) => QidParts::new(kind::VMS, 0, id.0),
        Guest::Job(id) => QidParts::new(kind::JOBS, 0, id.0),
    }
}

/// The ids of a kind that the user is confined to, in order. None if the user is not confined.
pub(crate) fn visible_ids(state: &State, user: &str, kind: u8) -> Option<Vec<u64>> {
    if state.users.is_locked_out(user) {
        return Some(Vec::new());
    }
    let Some(guest) = Guest::named(user) else {
        return Some(state.users.confined_vms(user)?.iter().map(|id| id.0).collect());
    };
    let mut family = state.families.descendants(guest);
    family.push(guest);
    family.retain(|member| state.is_visible_to(user, member.target()));
    family.sort_unstable();
    Some(family.into_iter().map(directory_of).filter(|dir| dir.kind == kind).map(|dir| dir.object).collect())
}
