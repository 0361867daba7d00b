//! `/tofu`: workspaces, each with an OpenTofu or Terraform state, its lock and its history.
//!
//! `writer` receives a state and `save` sends it through the log; `load` reads it back from the archive. The HTTP
//! backend (`fs::http`) uses only these files.

mod document;
mod load;
mod lookup;
mod memory;
mod render;
mod save;
mod state_file;
mod verbs;
mod versions;
mod writer;

pub(super) use memory::LargeStates;

use super::access::privacy::{Guests, Readers};
use super::core::handles::FixedText;
use super::core::qid::kind;
use super::core::row;
use super::core::table::FileContent::{Blob, Live};
use super::core::table::{BlobFile, CallFile, CloneFile, FileContent, FileDef, KindTable, ObjectMeta, Subdirectory};
use crate::core::facts::KindFacts;
use crate::core::json;
use blixard_engine_state::tofu::TofuVerb;
use blixard_engine_state::tofu::WorkspaceSpec;
use blixard_engine_state::{ObjectKind, Permission, WorkspaceId};
use blixard_fs_tree::Behaviour;
use std::sync::Arc;

/// A read-only text for those who may read the workspace's state.
macro_rules! restricted_text {
    ($render:path) => {
        FileContent::Blob(&BlobFile {
            open: |request, _| Ok(Arc::new(FixedText($render(request)?))),
            size: |request| $render(request).map_or(0, |text| text.len() as u64),
            truncate: None,
        })
    };
}

#[rustfmt::skip]
static FILES: &[FileDef] = &[
    row::list(1, Live(render::list), "one line per OpenTofu or Terraform workspace"),
    row::new(2, &CloneFile { right: Permission::Create, command: verbs::new, usage: verbs::usage },
        "write name=NAME to create a workspace"),
    row::json(3, Live(|request| json::array(request, &KIND, render::json)), "all workspaces as a JSON array"),
];

#[rustfmt::skip]
static OBJECT_FILES: &[FileDef] = &[
    row::ctl(1, verbs::VERBS),
    row::status(2, Live(render::status), "its owner, serial, lineage and attributes, as `key value` lines")
        .read_by(Readers::ANYONE.whole_for(Readers::USERS)),
    row::file(3, "state", Blob(&state_file::CURRENT), Readers::USERS,
        "the current state; to replace it, write a state, after a line lock=ID if any").behaves_as(Behaviour::DOCUMENT),
    row::file(4, "lock", restricted_text!(render::lock), Readers::USERS,
        "the lock's id, holder and age; empty if the workspace is not locked"),
    row::file(5, "lock.json", restricted_text!(render::lock_info), Readers::USERS,
        "the holder's LockInfo, as its client sent it"),
    row::json(6, Live(render::json), "its status as a JSON object"),
    CALL.numbered(7),
];

static CALL: CallFile = CallFile::immediate(verbs::VERBS);

static HISTORY: Subdirectory = Subdirectory {
    number: 16,
    name: "history",
    guests: Guests::None,
    files: HISTORY_FILES,
    member_label: "SERIAL",
    member_files: VERSION_FILES,
    members: versions::members,
    remote_members: |_| None,
    find: versions::find,
    member_name: versions::member_name,
    delete: None,
};

#[rustfmt::skip]
static HISTORY_FILES: &[FileDef] = &[
    row::list(17, Live(render::history), "one line per stored version, oldest first"),
];

#[rustfmt::skip]
static VERSION_FILES: &[FileDef] = &[
    row::status(18, restricted_text!(render::version_status),
        "who wrote the version and when, its size and its hashes"),
    row::file(19, "state", Blob(&state_file::STORED), Readers::USERS, "the state, as it was written"),
];

pub(super) static KIND: KindTable = KindTable {
    number: kind::TOFU,
    name: "tofu",
    facts: KindFacts {
        attributes: Some(|| WorkspaceSpec::ATTRIBUTES.docs()),
        keywords: &[("state", &["empty", "locked", "ready"])],
        loss: Some("every version of its state"),
        ..KindFacts::of("workspace")
    },
    parent: None,
    files: FILES,
    object_files: OBJECT_FILES,
    subdirectories: &[&HISTORY],
    numbered: false,
    find: |state, name| state.workspaces.named(name).map(|workspace| workspace.id.0),
    object: |state, id| {
        let workspace = state.workspaces.get(WorkspaceId(id))?;
        Some(ObjectMeta {
            name: Some(workspace.name.to_string()),
            owner: Some(workspace.owner.to_string()),
            changed: workspace.changed,
            changed_seq: workspace.changed_seq,
        })
    },
    after: |state, after| {
        Box::new(state.workspaces.after(WorkspaceId(after)).map(|workspace| (workspace.id.0, Some(&*workspace.name))))
    },
    linked_after: |_, _| Box::new(std::iter::empty()),
    entity: ObjectKind::Workspace,
    delete: |state, id| Some(lookup::command(&state.workspaces.get(WorkspaceId(id))?.name, TofuVerb::Remove)),
};
