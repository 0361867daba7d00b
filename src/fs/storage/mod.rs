//! `/storage`: the places that hold disks.

mod render;

use crate::core::facts::KindFacts;
use crate::core::qid::kind;
use crate::core::row;
use crate::core::table::FileContent::Live;
use crate::core::table::{CallFile, CloneFile, FileDef, KindTable, ObjectMeta, RequestContext};
use crate::core::verbs::{Attributes, Verb, VerbAction};
use crate::core::{json, streams};
use crate::vms::attrs::parse_name;
use blixard_engine_state::HealthState;
use blixard_engine_state::attr_table::Names;
use blixard_engine_state::storage::{CephChanges, CephSpec};
use blixard_engine_state::{Command, ObjectKind, Permission, State, StorageVerb};
use blixard_fs_tree::OpenMode;
use blixard_text::{Attr, Refusal};

#[rustfmt::skip]
static FILES: &[FileDef] = &[
    row::new(1, &CloneFile { right: Permission::Administer, command: new, usage }, "write attributes to add a storage"),
    row::list(2, Live(render::list), "one line per storage"),
    row::json(3, Live(|request| json::array(request, &KIND, render::json)), "the same as a JSON array"),
];

#[rustfmt::skip]
static OBJECT_FILES: &[FileDef] = &[
    row::ctl(1, VERBS),
    row::status(2, Live(render::status), "its health, use and attributes, as `key value` lines"),
    row::json(3, Live(render::json), "its status as a JSON object"),
    row::wait(4, |request, mode| streams::one_line(request, mode, render::outcome),
        "blocks until the nodes have tried it, then gives its health"),
    CALL.numbered(5),
];

static CALL: CallFile = CallFile::immediate(VERBS);

pub(super) static KIND: KindTable = KindTable {
    number: kind::STORAGE,
    name: "storage",
    facts: KindFacts {
        attributes: Some(|| CephSpec::ATTRIBUTES.docs()),
        keywords: &[("health", HealthState::WORDS)],
        ..KindFacts::of("storage")
    },
    parent: None,
    files: FILES,
    object_files: OBJECT_FILES,
    subdirectories: &[],
    numbered: false,
    find: |state, name| render::all(state).find(|(_, known)| *known == name).map(|(number, _)| number),
    object: |state, number| {
        let nodes = state.directory(ObjectKind::Node).members;
        let (changed, changed_seq) =
            state.storages.get(number).map_or((nodes.at, nodes.seq), |ceph| (ceph.changed, ceph.changed_seq));
        Some(ObjectMeta { name: Some(render::name(state, number).ok()?.to_owned()), owner: None, changed, changed_seq })
    },
    after: |state, after| {
        Box::new(
            render::all(state).filter(move |(number, _)| *number > after).map(|(number, name)| (number, Some(name))),
        )
    },
    linked_after: |_, _| Box::new(std::iter::empty()),
    entity: ObjectKind::Storage,
    delete: |state, number| {
        Some(Command::Storage { name: state.storages.get(number)?.name.to_string(), verb: StorageVerb::Delete })
    },
};

static SETTABLE: Names = CephSpec::ATTRIBUTES.settable_names();

static VERBS: &[Verb] = &[
    Verb {
        name: "set",
        attributes: SETTABLE.as_slice(),
        help: "change attributes; running VMs keep their connections",
        action: VerbAction::Command(|request, line| verb(request, StorageVerb::Set(changes(line)?))),
    },
    Verb {
        name: "forget",
        attributes: &[],
        help: "declare its disks missing after the loss of its pool; deletes nothing",
        action: VerbAction::Command(|request, _| verb(request, StorageVerb::Forget)),
    },
    Verb {
        name: "delete",
        attributes: &[],
        help: "remove a Ceph storage; fails while it has disks",
        action: VerbAction::Command(|request, _| verb(request, StorageVerb::Delete)),
    },
];

fn usage(_state: &State) -> String {
    "# Adds a pool of an existing Ceph cluster.\n".to_owned() + &CephSpec::ATTRIBUTES.usage()
}

pub(crate) fn new(_request: &RequestContext<'_>, attrs: &[Attr], _mode: OpenMode) -> Result<Command, Refusal> {
    let attributes = Attributes::new(attrs, CephSpec::ATTRIBUTES.names().as_slice(), "a storage")?;
    let name =
        attributes.parsed("name", parse_name)?.ok_or_else(|| Refusal::invalid("invalid storage: name= is missing"))?;
    Ok(Command::Storage { name, verb: StorageVerb::New(changes(&attributes)?) })
}

fn changes(attributes: &Attributes<'_>) -> Result<CephChanges, Refusal> {
    let mut changes = CephChanges::default();
    CephSpec::ATTRIBUTES.parse_given(&mut changes, attributes.all()).map(|()| changes)
}

fn verb(request: &RequestContext<'_>, verb: StorageVerb) -> Result<Command, Refusal> {
    Ok(Command::Storage { name: render::name(request.state, request.object)?.to_owned(), verb })
}
