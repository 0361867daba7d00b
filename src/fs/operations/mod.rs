//! `/operations`: long-running work on VMs and their disks.

pub(crate) mod driven;
mod render;

use super::access::privacy::Readers;
use super::core::qid::kind;
use super::core::row;
use super::core::streams;
use super::core::table::FileContent::{Live, Stream};
use super::core::table::{CallFile, FileDef, KindTable, ObjectMeta};
use super::core::verbs::{Verb, VerbAction};
use super::vms::backup;
use crate::core::facts::KindFacts;
use blixard_engine_state::operation::OperationState;
use blixard_engine_state::{AccessTarget, Command, ObjectKind, OperationId, OperationVerb, Permission};
use blixard_fs_tree::Behaviour;

#[rustfmt::skip]
static FILES: &[FileDef] = &[
    row::list(1, Live(render::list), "one line per running or recently ended operation"),
    row::json(2, Live(render::all_json), "the same as a JSON array"),
    row::file(3, "restore", Stream(backup::open_restore, Some(Permission::Create)), Readers::USERS,
        "holds the restore of a VM's backup while it is open"),
    row::file(4, "owners", Live(backup::owners), Readers::USERS,
        "for restores: the last owner of each disk that was given away"),
    row::file(5, "readers", Stream(crate::dump::open_readers, None), Readers::USERS,
        "the readers that serve /dump: your own, or all for an admin").behaves_as(Behaviour::LONG),
];

#[rustfmt::skip]
static OBJECT_FILES: &[FileDef] = &[
    row::ctl(1, VERBS),
    row::status(2, Live(render::status), "its kind, VM, state and error, as `key value` lines"),
    row::json(3, Live(render::json), "its status as a JSON object"),
    row::wait(4, |request, mode| streams::one_line(request, mode, render::outcome),
        "blocks until it has ended, then gives done or failed").read_by(Readers::ANYONE),
    CALL.numbered(5),
];

static CALL: CallFile = CallFile::immediate(VERBS);

pub(super) static KIND: KindTable = KindTable {
    number: kind::OPERATIONS,
    name: "operations",
    facts: KindFacts { keywords: &[("state", OperationState::WORDS)], ..KindFacts::of("operation") },
    parent: None,
    files: FILES,
    object_files: OBJECT_FILES,
    subdirectories: &[],
    numbered: true,
    find: |_, _| None,
    object: |state, id| {
        let record = state.operations.get(OperationId(id))?;
        // The progress of a running operation is stored in its VM or volume.
        let volume_seq = record.busy_volume(state).map_or(0, |volume| volume.changed_seq);
        let vm = state.vms.get(record.vm).filter(|_| record.ended.is_none());
        Some(ObjectMeta {
            name: None,
            owner: state.owner_of(AccessTarget::Operation(record.id)).map(str::to_owned),
            changed: record.ended.unwrap_or(record.started),
            changed_seq: vm.map_or(volume_seq, |vm| vm.changed_seq).max(record.changed_seq),
        })
    },
    after: |state, after| Box::new(state.operations.after(OperationId(after)).map(|record| (record.id.0, None))),
    linked_after: |_, _| Box::new(std::iter::empty()),
    entity: ObjectKind::Operation,
    delete: |_, _| None,
};

static VERBS: &[Verb] = &[Verb {
    name: "cancel",
    attributes: &[],
    help: "end it with nothing changed; fails once it has taken a step that cannot be undone",
    action: VerbAction::Command(|request, _| {
        Ok(Command::Operation { operation: OperationId(request.object), verb: OperationVerb::Cancel })
    }),
}];
