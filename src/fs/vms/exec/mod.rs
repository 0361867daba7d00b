//! `vms/ID/exec`: commands in a guest.
//!
//! A write to `new` starts a session, which is a directory `N` until it has been unused for its linger time. Sessions
//! exist only in the memory of the node that runs the VM, and only their creator sees them. Other nodes ask that one.

mod ctl;
mod dial;
mod files;
mod new;
pub(crate) mod registry;
mod request;
mod session;

pub(crate) use ctl::USAGE as CTL_USAGE;
pub(crate) use dial::USAGE as DIAL_USAGE;
pub(super) use new::open_dial;
pub(crate) use registry::ExecSessions;
pub(crate) use request::USAGE as NEW_USAGE;

use crate::access::privacy::{Guests, Readers};
use crate::core::row;
use crate::core::table::FileContent::Stream;
use crate::core::table::{FileDef, MemberScope, RemoteMembers, RequestContext, Subdirectory};
use crate::forward;
use blixard_engine_state::{AccessTarget, Permission, VmId};
use blixard_fs_tree::Behaviour;

pub(super) static DIRECTORY: Subdirectory = Subdirectory {
    number: 16,
    name: "exec",
    guests: Guests::Ancestors,
    files: FILES,
    member_label: "N",
    member_files: SESSION_FILES,
    members,
    remote_members,
    find,
    member_name,
    delete: None,
};

#[rustfmt::skip]
static FILES: &[FileDef] = &[
    row::file(17, "new", Stream(new::open, Some(Permission::Use)), Readers::ANYONE.and_ancestors(),
        "write a command to run in the guest, read the session's number"),
];

#[rustfmt::skip]
static SESSION_FILES: &[FileDef] = &[
    row::file(18, "ctl", Stream(files::open_ctl, Some(Permission::Use)), Readers::OWNER.and_ancestors(),
        "verbs: signal, resize, eof, close; read it for their usage"),
    row::file(19, "in", Stream(files::open_in, Some(Permission::Use)), Readers::OWNER.and_ancestors(),
        "the command's standard input").behaves_as(Behaviour::INPUT),
    row::file(20, "out", Stream(files::open_out, Some(Permission::Use)), Readers::OWNER.and_ancestors(),
        "its standard output; reading consumes it").behaves_as(Behaviour::PIPE),
    row::file(21, "err", Stream(files::open_err, Some(Permission::Use)), Readers::OWNER.and_ancestors(),
        "its standard error; reading consumes it").behaves_as(Behaviour::PIPE),
    row::file(22, "wait", Stream(files::open_wait, Some(Permission::Use)), Readers::OWNER.and_ancestors(),
        "blocks until it has exited, then gives its exit status").behaves_as(Behaviour::WAIT),
];

fn members(scope: &MemberScope<'_>) -> Vec<(u64, String)> {
    let Ok(sessions) = scope.server.extension::<ExecSessions>() else { return Vec::new() };
    let numbers = sessions.numbers(VmId(scope.object), &scope.caller.user);
    numbers.into_iter().filter_map(|number| Some((number, member_name(scope, number)?))).collect()
}

fn remote_members(request: &RequestContext<'_>) -> Option<RemoteMembers> {
    let vm = request.state.vms.get(VmId(request.object))?;
    if !vm.power.is_active() || !request.state.may(&request.caller.user, AccessTarget::Vm(vm.id), Permission::Use) {
        return None;
    }
    let node = request.state.nodes.get(vm.power.node().filter(|node| *node != request.server.node())?)?;
    let listing = forward::list_at(request, node, format!("vms/{}/exec", vm.id));
    Some(Box::pin(async move {
        Ok(listing.await?.into_iter().filter_map(|name| Some((name.parse().ok()?, name))).collect())
    }))
}

fn find(scope: &MemberScope<'_>, name: &str) -> Option<u64> {
    name.parse().ok().filter(|number| member_name(scope, *number).is_some_and(|found| found == name))
}

/// A walk cannot wait for another node. So for a VM that runs elsewhere every number resolves, and the stat, read or
/// write that follows finds out whether the session exists.
fn member_name(scope: &MemberScope<'_>, number: u64) -> Option<String> {
    let vm = scope.state.vms.get(VmId(scope.object))?;
    let exists = match vm.power.node() {
        // A VM that restarts is `starting` already while its old guest shuts down, and still uses its sessions.
        Some(node) if node != scope.server.node() => vm.power.is_active(),
        _ => scope.server.extension::<ExecSessions>().ok()?.get(vm.id, number, &scope.caller.user).is_some(),
    };
    (exists && scope.state.may(&scope.caller.user, AccessTarget::Vm(vm.id), Permission::Use))
        .then(|| number.to_string())
}
