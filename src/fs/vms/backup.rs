//! `vms/ID/save` and `operations/restore`: the requests that start the operations of a backup program.

use super::{attrs, publish, render};
use crate::core::table::RequestContext;
use crate::core::verbs::{Attributes, Verb, VerbAction};
use crate::operations::driven;
use blixard_engine_state::operation::SavedVm;
use blixard_engine_state::vm::SavedContainer;
use blixard_engine_state::{Command, OperationRequest, VmId};
use blixard_fs_tree::{Handle, OpenMode};
use blixard_text::attrs::parse_words;
use blixard_text::{Refusal, size, yes_no};
use std::sync::Arc;

static BACKUP_VERBS: &[Verb] = &[Verb {
    name: "start",
    attributes: &["plan", "uploads"],
    help: "take a temporary snapshot; read its name here, copy its chunks, then write finish; uploads=yes confirms \
           that you save the uploaded contents of file= too",
    action: VerbAction::Command(|request, attributes| {
        if attributes.parsed("uploads", yes_no::parse)? != Some(true) {
            check_no_uploads(request)?;
        }
        let plan = attributes.parsed("plan", |name| Ok(request.state.plans.named(name)?.id))?;
        Ok(Command::OperationNew(OperationRequest::Backup { vm: VmId(request.object), plan }))
    }),
}];

static RESTORE_VERBS: &[Verb] = &[
    Verb {
        name: "fill",
        attributes: &["identity", "name", "instance-id", "disk", "replace", "volumes", "container"],
        help: "reserve the saved VM, whose disk is missing; read its number here, write its files, then write finish",
        action: VerbAction::Command(fill),
    },
    Verb {
        name: "create",
        attributes: &[
            "spec",
            "name",
            "instance-id",
            "owner",
            "volumes",
            "trial",
            "container",
            "switch-image",
            "set",
            "continues",
            "order",
        ],
        help: "the same for a new VM, which is deleted if the file is closed first",
        action: VerbAction::Command(create),
    },
];

/// A program that saves only `spec` would make a backup that cannot be restored.
fn check_no_uploads(request: &RequestContext<'_>) -> Result<(), Refusal> {
    if render::vm(request)?.spec.service.files.iter().all(|file| file.upload.is_none()) {
        return Ok(());
    }
    Err(Refusal::invalid(
        "invalid backup: it would lack the VM's uploaded files; save the VM's 'files' too, and add uploads=yes",
    ))
}

pub(super) fn open_backup(request: &RequestContext<'_>, _mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    Ok(driven::open(request, BACKUP_VERBS))
}

pub(crate) fn open_restore(request: &RequestContext<'_>, _mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    Ok(driven::open(request, RESTORE_VERBS))
}

pub(crate) fn owners(request: &RequestContext<'_>) -> Result<String, Refusal> {
    Ok(request.state.changed_owners().iter().map(|(key, owner)| format!("{key} {owner}\n")).collect())
}

fn saved_vm(attributes: &Attributes<'_>) -> Result<SavedVm, Refusal> {
    let text = |key| attributes.text(key).map(str::to_owned);
    let identity = attributes.parsed("identity", str::parse)?;
    let malformed =
        |error| Refusal::invalid(format!("invalid volumes=: expected the list that a backup was given: {error}"));
    let volumes =
        attributes.parsed("volumes", |text| serde_json::from_str(text).map_err(malformed))?.unwrap_or_default();
    let is_trial = attributes.parsed("trial", yes_no::parse)?.unwrap_or_default();
    Ok(SavedVm {
        identity,
        volumes,
        is_trial,
        container: attributes.parsed("container", parse_container)?,
        switches_image: attributes.parsed("switch-image", yes_no::parse)?.unwrap_or_default(),
        set: text("set"),
        continues: attributes.parsed("continues", str::parse)?.zip(attributes.number("order")?),
        name: text("name"),
        owner: text("owner"),
        instance_id: text("instance-id"),
    })
}

fn parse_container(text: &str) -> Result<Arc<SavedContainer>, Refusal> {
    match serde_json::from_str(text) {
        Ok(container) => Ok(Arc::new(container)),
        Err(error) => {
            Err(Refusal::invalid(format!("invalid container=: expected the object that a backup was given: {error}")))
        }
    }
}

fn fill(_request: &RequestContext<'_>, attributes: &Attributes<'_>) -> Result<Command, Refusal> {
    Ok(Command::OperationNew(OperationRequest::RestoreDisk {
        saved: saved_vm(attributes)?,
        disk_bytes: attributes.parsed("disk", size::parse)?.unwrap_or_default(),
        replace: attributes.parsed("replace", yes_no::parse)?.unwrap_or_default(),
    }))
}

fn create(request: &RequestContext<'_>, attributes: &Attributes<'_>) -> Result<Command, Refusal> {
    let words = parse_words(attributes.text("spec").unwrap_or_default())?;
    match publish::checked(request, attrs::new(request, &words, OpenMode::default())?)? {
        Command::VmNew { spec, name: None, key: None } => Ok(Command::OperationNew(OperationRequest::RestoreVm {
            saved: saved_vm(attributes)?,
            spec: Box::new(spec),
        })),
        _ => Err(Refusal::invalid("invalid spec=: it takes the attributes of vms/new, except for name= and id=")),
    }
}
