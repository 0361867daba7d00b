//! The names of the versions in `tofu/NAME/history`.
//!
//! A version is named by its serial. `accept` lets a serial be used again; the older versions with that serial are then
//! listed as `SERIAL.NUMBER`. That form can be looked up for every version.

use super::lookup::workspace;
use crate::core::qid::MEMBER_MAX;
use crate::core::table::{MemberScope, RequestContext};
use blixard_engine_state::WorkspaceId;
use blixard_engine_state::tofu::{Version, Versions};
use blixard_fs_tree::gone;
use blixard_text::Refusal;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The name that never passes to another version.
pub(super) fn unique_name(version: &Version) -> String {
    format!("{}.{}", version.summary.serial, version.number)
}

/// The versions with their names, oldest first.
pub(super) fn named(versions: &Versions) -> Vec<(&Version, String)> {
    let (mut seen, mut named) = (BTreeSet::new(), Vec::new());
    for version in versions.iter().rev() {
        let serial = version.summary.serial;
        named.push((&**version, if seen.insert(serial) { serial.to_string() } else { unique_name(version) }));
    }
    named.reverse();
    named
}

pub(super) fn by_name<'v>(versions: &'v Versions, name: &str) -> Option<&'v Arc<Version>> {
    match name.split_once('.') {
        Some((_, number)) => versions.get(number.parse().ok()?).filter(|version| unique_name(version) == name),
        None => versions.with_serial(name.parse().ok()?).filter(|version| version.summary.serial.to_string() == name),
    }
}

/// Member numbers wrap around, long after the versions that had them are dropped.
fn member_of(version: &Version) -> u64 {
    (version.number - 1) % MEMBER_MAX + 1
}

fn by_member(versions: &Versions, member: u64) -> Option<&Arc<Version>> {
    let last = versions.last_number();
    versions.get(last - last.checked_sub(member)? % MEMBER_MAX)
}

/// The version whose directory the request is in.
pub(super) fn version<'r>(request: &RequestContext<'r>) -> Result<&'r Arc<Version>, Refusal> {
    by_member(&workspace(request)?.versions, request.member).ok_or_else(gone)
}

fn versions_in<'s>(scope: &MemberScope<'s>) -> Option<&'s Versions> {
    scope.state.workspaces.get(WorkspaceId(scope.object)).map(|workspace| &workspace.versions)
}

pub(super) fn members(scope: &MemberScope<'_>) -> Vec<(u64, String)> {
    let named = versions_in(scope).map(named).unwrap_or_default();
    let mut members: Vec<_> = named.into_iter().map(|(version, name)| (member_of(version), name)).collect();
    members.sort_unstable();
    members
}

pub(super) fn find(scope: &MemberScope<'_>, name: &str) -> Option<u64> {
    by_name(versions_in(scope)?, name).map(|version| member_of(version))
}

pub(super) fn member_name(scope: &MemberScope<'_>, member: u64) -> Option<String> {
    let versions = versions_in(scope)?;
    let version = by_member(versions, member)?;
    let is_newest = versions.with_serial(version.summary.serial)?.number == version.number;
    Some(if is_newest { version.summary.serial.to_string() } else { unique_name(version) })
}
