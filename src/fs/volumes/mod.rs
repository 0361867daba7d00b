//! `/volumes`: disks that exist apart from any VM.

pub(crate) mod attrs;
mod render;

pub(crate) use attrs::attribute_docs;

use super::access::privacy::Readers;
use super::core::qid::kind;
use super::core::row;
use super::core::table::FileContent::{Export, Live, Restricted};
use super::core::table::{CallFile, CloneFile, FileDef, KindTable, ObjectMeta, RequestContext};
use super::core::verbs::{Attributes, Verb, VerbAction};
use super::core::{events, json, streams};
use super::vms::disk;
use crate::core::facts::KindFacts;
use blixard_engine_state::volume::named::VolumeState;
use blixard_engine_state::{Command, Conditions, DiskKey, ObjectKind, Permission, State, VolumeId, VolumeVerb};
use blixard_fs_tree::{Behaviour, Handle, OpenMode};
use blixard_text::Refusal;
use std::sync::Arc;

// The texts are live, because the state records the use of a volume with its VM.
#[rustfmt::skip]
static FILES: &[FileDef] = &[
    row::new(1, &CloneFile { right: Permission::Create, command: attrs::new, usage: attrs::usage },
        "write attributes to create a volume"),
    row::list(2, Live(render::list), "one line per volume"),
    row::json(3, Live(|request| json::array(request, &KIND, render::json)), "all volumes as a JSON array"),
    row::events(4, events::open_all_volumes, "live events of all volumes; write from=SEQ to resume"),
];

#[rustfmt::skip]
static OBJECT_FILES: &[FileDef] = &[
    row::ctl(1, VERBS),
    row::status(2, Live(render::status), "its state, size, VM and node, as `key value` lines"),
    row::json(3, Live(render::json), "its status as a JSON object"),
    row::wait(4, wait, "blocks until it has no work, then gives its state"),
    row::file(5, "data",
        Restricted(|request, mode| disk::open(request, DiskKey::Named(VolumeId(request.object)), mode)), Readers::OWNER,
        "its contents as a qcow2 file, to read or replace while no guest uses it").behaves_as(Behaviour::DISK),
    row::file(6, "chunks", Restricted(super::vms::chunks::open_volume), Readers::OWNER,
        "the chunks of a detached volume, for backups; read it for its requests"),
    row::file(7, "lost", Export(super::vms::lost::open_volume), Readers::OWNER,
        "looks for its files; empty unless they are gone").behaves_as(Behaviour::LONG),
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

fn wait(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    streams::wait_with_disk(request, mode, DiskKey::Named(VolumeId(request.object)), render::outcome)
}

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
