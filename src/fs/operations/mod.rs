//! `/operations`: long-running work on VMs and their disks.

pub(crate) mod driven;
mod render;

use super::access::privacy::Readers;
use super::core::qid::kind;
use super::core::streams;
use super::core::table::{CallFile, FileContent, FileDef, KindTable, ObjectMeta};
use super::core::verbs::{Verb, VerbAction};
use super::vms::backup;
use crate::core::facts::KindFacts;
use blixard_engine_state::operation::OperationState;
use blixard_engine_state::{AccessTarget, Command, ObjectKind, OperationId, OperationVerb, Permission};
use blixard_fs_tree::Behaviour;

static FILES: &[FileDef] = &[
    FileDef {
        number: 1,
        name: "list",
        content: FileContent::Live(render::list),
        behaviour: Behaviour::PLAIN,
        readers: Readers::USERS,
        help: "one line per running or recently ended operation",
    },
    FileDef {
        number: 2,
        name: "json",
        content: FileContent::Live(render::all_json),
        behaviour: Behaviour::JSON,
        readers: Readers::USERS,
        help: "the same as a JSON array",
    },
    FileDef {
        number: 3,
        name: "restore",
        content: FileContent::Stream(backup::open_restore, Some(Permission::Create)),
        behaviour: Behaviour::PLAIN,
        readers: Readers::USERS,
        help: "holds the restore of a VM's backup while it is open",
    },
    FileDef {
        number: 4,
        name: "owners",
        content: FileContent::Live(backup::owners),
        behaviour: Behaviour::PLAIN,
        readers: Readers::USERS,
        help: "for restores: the last owner of each disk that was given away",
    },
    FileDef {
        number: 5,
        name: "readers",
        content: FileContent::Stream(crate::dump::open_readers, None),
        behaviour: Behaviour::LONG,
        readers: Readers::USERS,
        help: "the readers that serve /dump: your own, or all for an admin",
    },
];

static OBJECT_FILES: &[FileDef] = &[
    FileDef {
        number: 1,
        name: "ctl",
        content: FileContent::Ctl(VERBS),
        behaviour: Behaviour::PLAIN,
        readers: Readers::ANYONE,
        help: "control verbs; read it to list them",
    },
    FileDef {
        number: 2,
        name: "status",
        content: FileContent::Live(render::status),
        behaviour: Behaviour::PLAIN,
        readers: Readers::USERS,
        help: "its kind, VM, state and error, as `key value` lines",
    },
    FileDef {
        number: 3,
        name: "json",
        content: FileContent::Live(render::json),
        behaviour: Behaviour::JSON,
        readers: Readers::USERS,
        help: "its status as a JSON object",
    },
    FileDef {
        number: 4,
        name: "wait",
        content: FileContent::Stream(|request, mode| streams::one_line(request, mode, render::outcome), None),
        behaviour: Behaviour::WAIT,
        readers: Readers::ANYONE,
        help: "blocks until it has ended, then gives done or failed",
    },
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
