//! `vms/ID/snapshots`: one directory per snapshot, and the verbs that take, revert to and remove them.

use super::attrs::verb;
use super::{chunks, disk, render, views};
use crate::access::privacy::{Guests, Reader, Readers};
use crate::core::row;
use crate::core::table::FileContent::{Export, Restricted, Text};
use crate::core::table::{FileDef, MemberScope, RequestContext, Subdirectory};
use crate::core::verbs::Attributes;
use blixard_engine_state::{Command, Conditions, Snapshot, SnapshotOrigin, State, VmId, VmVerb};
use blixard_fs_tree::Behaviour;
use blixard_text::{Refusal, columns::Table, kv::KeyValues, name, size, yes_no};

pub(super) static DIRECTORY: Subdirectory = Subdirectory {
    number: 24,
    name: "snapshots",
    guests: Guests::All,
    files: FILES,
    member_label: "NAME",
    member_files: SNAPSHOT_FILES,
    members,
    remote_members: |_| None,
    find,
    member_name,
    delete: Some(removal),
};

#[rustfmt::skip]
static FILES: &[FileDef] = &[
    row::list(25, Text(list), "one line per snapshot, oldest first").and_guests(),
];

#[rustfmt::skip]
static SNAPSHOT_FILES: &[FileDef] = &[
    row::status(26, Text(status), "its state, time and size, as `key value` lines").and_guests(),
    row::file(27, "disk", Export(disk::snapshot::open), Readers::OWNER, "the disk as of this snapshot, as a qcow2 file")
        .behaves_as(Behaviour::EXPORT),
    row::file(28, "chunks", Restricted(chunks::open), Readers::OWNER,
        "that disk's hashes and chunks, for backups; read it for its requests"),
];

/// The snapshots that the caller sees: none if a private cluster does not know the caller.
fn visible<'a>(scope: &MemberScope<'a>) -> &'a [Snapshot] {
    let state: &'a State = scope.state;
    match state.vms.get(VmId(scope.object)) {
        Some(vm) if !Reader::of(state, scope.caller).is_anonymous() => vm.volume.snapshots(),
        _ => &[],
    }
}

fn members(scope: &MemberScope<'_>) -> Vec<(u64, String)> {
    let mut members: Vec<(u64, String)> =
        visible(scope).iter().map(|snapshot| (snapshot.number.into(), snapshot.name.to_string())).collect();
    members.sort_unstable();
    members
}

fn find(scope: &MemberScope<'_>, name: &str) -> Option<u64> {
    visible(scope).iter().find(|snapshot| *snapshot.name == *name).map(|snapshot| snapshot.number.into())
}

fn member_name(scope: &MemberScope<'_>, number: u64) -> Option<String> {
    render::numbered_snapshot(visible(scope), number).map(|snapshot| snapshot.name.to_string())
}

fn removal(object: u64, name: String) -> Command {
    Command::Vm { vm: VmId(object), verb: VmVerb::RemoveSnapshot { name }, conditions: Conditions::default() }
}

/// The columns of `list`, which are also the keys of `status`.
const FIELDS: [&str; 11] =
    ["name", "state", "created", "origin", "frozen", "disk", "stored", "id", "memory", "image", "note"];

fn fields(snapshot: &Snapshot) -> [String; 11] {
    let view = views::snapshot(snapshot);
    [
        view.name,
        view.state.to_string(),
        view.created,
        view.origin.to_string(),
        yes_no::print(view.frozen).to_owned(),
        size::print(view.disk),
        size::print(view.stored),
        view.id.to_string(),
        view.memory.map_or("no".to_owned(), size::print),
        view.image.unwrap_or_else(|| "-".to_owned()),
        view.note.unwrap_or_else(|| "-".to_owned()),
    ]
}

fn list(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let mut table = Table::new(&FIELDS);
    for snapshot in render::vm(request)?.volume.snapshots() {
        table.row(fields(snapshot));
    }
    Ok(table.print())
}

fn status(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let (vm, snapshot) = render::snapshot(request)?;
    let text =
        FIELDS.into_iter().zip(fields(snapshot)).fold(KeyValues::new(), |text, (key, value)| text.line(key, value));
    let volumes = Vec::from_iter(request.state.volumes.in_snapshot(vm, snapshot.id).map(|(volume, _)| &*volume.name));
    let others = Vec::from_iter(request.state.volumes.outside_snapshot(vm, snapshot.id).map(|volume| &*volume.name));
    let text = text
        .optional_line("volumes", (!volumes.is_empty()).then(|| volumes.join(",")))
        .optional_line("other-volumes", (!others.is_empty()).then(|| others.join(",")));
    Ok(text.print())
}

/// The verb `snapshot`.
pub(super) fn take(request: &RequestContext<'_>, attributes: &Attributes<'_>) -> Result<Command, Refusal> {
    let origin = attributes.parsed("origin", str::parse::<SnapshotOrigin>)?.unwrap_or(SnapshotOrigin::User);
    let name = given_name(attributes)?;
    let note = attributes.text("note").filter(|note| !note.is_empty()).map(str::to_owned);
    match (attributes.parsed("memory", yes_no::parse)?, origin) {
        (Some(true), SnapshotOrigin::User) => verb(request, attributes, VmVerb::SnapshotMemory { name, note }),
        (Some(true), _) => Err(Refusal::invalid("invalid origin=: a snapshot with memory has the origin 'user'")),
        _ => verb(request, attributes, VmVerb::Snapshot { name, origin, note }),
    }
}

/// The verb `revert`.
pub(super) fn revert(request: &RequestContext<'_>, attributes: &Attributes<'_>) -> Result<Command, Refusal> {
    let with_image = attributes.parsed("with-image", yes_no::parse)?.unwrap_or_default();
    verb(request, attributes, VmVerb::Revert { name: required_name(attributes)?, with_image })
}

/// The verb `remove-snapshot`.
pub(super) fn remove(request: &RequestContext<'_>, attributes: &Attributes<'_>) -> Result<Command, Refusal> {
    verb(request, attributes, VmVerb::RemoveSnapshot { name: required_name(attributes)? })
}

fn given_name(attributes: &Attributes<'_>) -> Result<Option<String>, Refusal> {
    attributes.parsed("name", |text| name::check(text).map(|()| text.to_owned()))
}

fn required_name(attributes: &Attributes<'_>) -> Result<String, Refusal> {
    given_name(attributes)?.ok_or_else(|| Refusal::invalid("invalid line: name= is missing; see snapshots/list"))
}

/// Parses the verb `clone`.
pub(super) fn clone(request: &RequestContext<'_>, attributes: &Attributes<'_>) -> Result<Command, Refusal> {
    let checked = |key| attributes.parsed(key, |text| name::check(text).map(|()| text.to_owned()));
    let name = checked("name")?;
    let with_image = attributes.parsed("with-image", yes_no::parse)?.unwrap_or_default();
    let clone = match checked("snapshot")? {
        Some(snapshot) => VmVerb::Clone { snapshot, name, with_image },
        None if with_image => return Err(Refusal::invalid("invalid with-image=yes: it needs snapshot=")),
        None => VmVerb::CloneCurrent { name },
    };
    verb(request, attributes, clone)
}
