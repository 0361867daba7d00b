//! `/storage`: the places that hold disks.

mod render;

use crate::access::privacy::Readers;
use crate::core::facts::KindFacts;
use crate::core::qid::kind;
use crate::core::table::{CallFile, CloneFile, FileContent, FileDef, KindTable, ObjectMeta, RequestContext};
use crate::core::verbs::{Attributes, Verb, VerbAction};
use crate::core::{json, streams};
use crate::vms::attrs::parse_name;
use blixard_engine_state::HealthState;
use blixard_engine_state::attr_table::Names;
use blixard_engine_state::storage::{CephChanges, CephSpec};
use blixard_engine_state::{Command, ObjectKind, Permission, State, StorageVerb};
use blixard_fs_tree::{Behaviour, OpenMode};
use blixard_text::{Attr, Refusal};

static FILES: &[FileDef] = &[
    FileDef {
        number: 1,
        name: "new",
        content: FileContent::New(&CloneFile { right: Permission::Administer, command: new, usage }),
        behaviour: Behaviour::PLAIN,
        readers: Readers::ANYONE,
        help: "write attributes to add a storage",
    },
    FileDef {
        number: 2,
        name: "list",
        content: FileContent::Live(render::list),
        behaviour: Behaviour::PLAIN,
        readers: Readers::USERS,
        help: "one line per storage",
    },
    FileDef {
        number: 3,
        name: "json",
        content: FileContent::Live(|request| json::array(request, &KIND, render::json)),
        behaviour: Behaviour::JSON,
        readers: Readers::USERS,
        help: "the same as a JSON array",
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
        help: "its health, use and attributes, as `key value` lines",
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
        readers: Readers::USERS,
        help: "blocks until the nodes have tried it, then gives its health",
    },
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
