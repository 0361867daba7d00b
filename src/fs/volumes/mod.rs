//! `/volumes`: disks that exist apart from any VM.

pub(crate) mod attrs;
mod render;

pub(crate) use attrs::attribute_docs;

use super::access::privacy::Readers;
use super::core::qid::kind;
use super::core::table::{CallFile, CloneFile, FileContent, FileDef, KindTable, ObjectMeta, RequestContext};
use super::core::verbs::{Attributes, Verb, VerbAction};
use super::core::{events, json, streams};
use super::vms::disk;
use crate::core::facts::KindFacts;
use blixard_engine_state::volume::named::VolumeState;
use blixard_engine_state::{Command, Conditions, DiskKey, ObjectKind, Permission, State, VolumeId, VolumeVerb};
use blixard_fs_tree::Behaviour;
use blixard_text::Refusal;

// The texts are live, because the state records the use of a volume with its VM.
static FILES: &[FileDef] = &[
    FileDef {
        number: 1,
        name: "new",
        content: FileContent::New(&CloneFile { right: Permission::Create, command: attrs::new, usage: attrs::usage }),
        behaviour: Behaviour::PLAIN,
        readers: Readers::ANYONE,
        help: "write attributes to create a volume",
    },
    FileDef {
        number: 2,
        name: "list",
        content: FileContent::Live(render::list),
        behaviour: Behaviour::PLAIN,
        readers: Readers::USERS,
        help: "one line per volume",
    },
    FileDef {
        number: 3,
        name: "json",
        content: FileContent::Live(|request| json::array(request, &KIND, render::json)),
        behaviour: Behaviour::JSON,
        readers: Readers::USERS,
        help: "all volumes as a JSON array",
    },
    FileDef {
        number: 4,
        name: "events",
        content: FileContent::Stream(events::open_all_volumes, Some(Permission::Read)),
        behaviour: Behaviour::EVENTS,
        readers: Readers::USERS,
        help: "live events of all volumes; write from=SEQ to resume",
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
        help: "its state, size, VM and node, as `key value` lines",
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
        help: "blocks until it has no work, then gives its state",
    },
    FileDef {
        number: 5,
        name: "data",
        content: FileContent::Restricted(|request, mode| {
            disk::open(request, DiskKey::Named(VolumeId(request.object)), mode)
        }),
        behaviour: Behaviour::DISK,
        readers: Readers::OWNER,
        help: "its contents as a qcow2 file, to read or replace while no guest uses it",
    },
    FileDef {
        number: 6,
        name: "chunks",
        content: FileContent::Restricted(super::vms::chunks::open_volume),
        behaviour: Behaviour::PLAIN,
        readers: Readers::OWNER,
        help: "the chunks of a detached volume, for backups; read it for its requests",
    },
    FileDef {
        number: 7,
        name: "lost",
        content: FileContent::Export(super::vms::lost::open_volume),
        behaviour: Behaviour::LONG,
        readers: Readers::OWNER,
        help: "looks for its files; empty unless they are gone",
    },
    CALL.numbered(8),
];

static CALL: CallFile = CallFile::of(VERBS);

pub(super) static KIND: KindTable = KindTable {
    number: kind::VOLUMES,
    name: "volumes",
    facts: KindFacts {
        attributes: Some(|| attribute_docs().into()),
        keywords: &[("state", VolumeState::WORDS)],
        loss: Some("all its data"),
        creation_outcome,
        ..KindFacts::of("volume")
    },
    parent: None,
    files: FILES,
    object_files: OBJECT_FILES,
    subdirectories: &[],
    numbered: false,
    find: |state, name| state.volumes.named(name).map(|volume| volume.id.0),
    object: |state, id| {
        let volume = state.volumes.get(VolumeId(id))?;
        Some(ObjectMeta {
            name: Some(volume.name.to_string()),
            owner: Some(volume.owner.to_string()),
            changed: volume.changed,
            changed_seq: volume.changed_seq,
        })
    },
    after: |state, after| {
        Box::new(state.volumes.after(VolumeId(after)).map(|volume| (volume.id.0, Some(&*volume.name))))
    },
    linked_after: |_, _| Box::new(std::iter::empty()),
    entity: ObjectKind::Volume,
    delete: |_, id| {
        Some(Command::Volume { volume: VolumeId(id), verb: VolumeVerb::Delete, conditions: Conditions::default() })
    },
};

static VERBS: &[Verb] = &[
    Verb {
        name: "set",
        attributes: &["size", "iops", "bandwidth", "backup", "protect", "owner", "version", "id"],
        help: "change attributes, also while it is in use; size=+5G adds to it; owner= is for admins",
        action: VerbAction::Command(|request, line| verb(request, line, attrs::set(line)?)),
    },
    Verb {
        name: "search",
        attributes: &["version", "id"],
        help: "look for its files on all nodes again, if it is missing",
        action: VerbAction::Command(|request, line| verb(request, line, VolumeVerb::Search)),
    },
    Verb {
        name: "delete",
        attributes: &["version", "id"],
        help: "remove the volume and its data; fails while it is attached or protected",
        action: VerbAction::Command(|request, line| verb(request, line, VolumeVerb::Delete)),
    },
];

fn verb(request: &RequestContext<'_>, attributes: &Attributes<'_>, verb: VolumeVerb) -> Result<Command, Refusal> {
    Ok(Command::Volume { volume: VolumeId(request.object), verb, conditions: attributes.conditions()? })
}

fn creation_outcome(state: &State, id: u64) -> Option<Result<(), Refusal>> {
    let Some(volume) = state.volumes.get(VolumeId(id)) else {
        return Some(Err(Refusal::not_found("the volume was deleted first")));
    };
    match (volume.state(), &volume.error) {
        (VolumeState::Creating, _) => None,
        // Without an error, it only waits for the upload of `data=later`.
        (VolumeState::Failed, Some(error)) => Some(Err(Refusal::fault(error.to_string()))),
        _ => Some(Ok(())),
    }
}
