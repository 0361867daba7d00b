//! Turns the lines of `tofu/new` and of a workspace's `ctl` into commands.

use super::document::{Summary, with_serial};
use super::load::load;
use super::lookup::{command, workspace};
use super::save::{Packed, Upload};
use super::versions::by_name;
use crate::core::handles::OpenContext;
use crate::core::table::RequestContext;
use crate::core::verbs::{Attributes, DeferredCommand, Verb, VerbAction};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use blixard_engine_state::tofu::{TofuVerb, WorkspaceAccess, WorkspaceChanges, WorkspaceSpec, WriteIntent};
use blixard_engine_state::{Command, State};
use blixard_fs_tree::OpenMode;
use blixard_text::attrs::shown;
use blixard_text::time::rfc3339;
use blixard_text::{Attr, Message, Refusal, message, name, yes_no};
use blixard_util::blocking;
use serde_json::{Value, json};

const ATTRIBUTES: &[&str] = WorkspaceSpec::ATTRIBUTES.names().as_slice();
const SETTABLE: &[&str] = WorkspaceSpec::ATTRIBUTES.settable_names().as_slice();

pub(super) static VERBS: &[Verb] = &[
    Verb {
        name: "set",
        attributes: SETTABLE,
        help: "change attributes; for the owner and admins",
        action: VerbAction::Command(|request, given| on_workspace(request, set(given)?)),
    },
    Verb {
        name: "lock",
        attributes: &["lock", "info", "json"],
        help: "take the lock, under an id of your choice and with a note; or give json=, a LockInfo in base64",
        action: VerbAction::Command(|request, given| on_workspace(request, lock(request, given)?)),
    },
    Verb {
        name: "unlock",
        attributes: &["lock", "force"],
        help: "end the lock with this id, whoever holds it; with force=yes, whatever its id",
        action: VerbAction::Command(|request, given| on_workspace(request, unlock(given)?)),
    },
    Verb {
        name: "accept",
        attributes: &["change"],
        help: "change=lineage|serial: let the next version have another lineage, or a serial that does not increase",
        action: VerbAction::Command(|request, given| on_workspace(request, accept(given)?)),
    },
    Verb {
        name: "rollback",
        attributes: &["serial", "lock"],
        help: "save the version with this serial again, under the next serial; lock= names the lock that you hold",
        action: VerbAction::Deferred(rollback),
    },
    Verb {
        name: "clear",
        attributes: &["lock"],
        help: "leave the workspace without a state; its history is kept; lock= names the lock that you hold",
        action: VerbAction::Command(clear),
    },
    Verb {
        name: "delete",
        attributes: &[],
        help: "delete the workspace with its state and history; for the owner and admins",
        action: VerbAction::Command(|request, _| on_workspace(request, TofuVerb::Remove)),
    },
];

fn on_workspace(request: &RequestContext<'_>, verb: TofuVerb) -> Result<Command, Refusal> {
    Ok(command(&workspace(request)?.name, verb))
}

pub(super) fn usage(_state: &State) -> String {
    format!("# Write attr=value here, one workspace per line.\n{}", WorkspaceSpec::ATTRIBUTES.usage())
}

pub(super) fn new(_request: &RequestContext<'_>, attrs: &[Attr], _mode: OpenMode) -> Result<Command, Refusal> {
    let given = Attributes::new(attrs, ATTRIBUTES, "a new workspace")?;
    let missing = || {
        Refusal::invalid(message!(
            "invalid workspace: name= is missing; see ",
            Message::read("tofu/new"),
            " for its usage"
        ))
    };
    let name = given.text("name").ok_or_else(missing)?;
    name::check(name)?;
    Ok(command(name, TofuVerb::Create(changes(&given)?)))
}

fn set(given: &Attributes<'_>) -> Result<TofuVerb, Refusal> {
    if given.all().is_empty() {
        return Err(Refusal::invalid(format!("invalid set: it needs one of: {}", SETTABLE.join(", "))));
    }
    changes(given).map(TofuVerb::Set)
}

fn changes(given: &Attributes<'_>) -> Result<WorkspaceChanges, Refusal> {
    let mut changes = WorkspaceChanges::default();
    WorkspaceSpec::ATTRIBUTES.parse_given(&mut changes, given.all()).map(|()| changes)
}

fn lock(request: &RequestContext<'_>, given: &Attributes<'_>) -> Result<TofuVerb, Refusal> {
    let invalid_info = || Refusal::invalid("invalid LockInfo: it must be a JSON object with an \"ID\"");
    let info = match (given.text("lock"), given.text("info"), given.text("json")) {
        // OpenTofu shows these members to a user who finds the lock taken.
        (Some(id), note, None) => {
            let (who, created) = (&request.caller.user, rfc3339(request.server.now()?.millis()));
            let note = note.unwrap_or_default();
            json!({"ID": id, "Operation": "manual", "Info": note, "Who": who, "Created": created})
                .to_string()
                .into_bytes()
        }
        (None, None, Some(encoded)) => STANDARD.decode(encoded).map_err(|_| invalid_info())?,
        _ => return Err(Refusal::invalid("invalid lock: give lock=ID and perhaps info=TEXT, or json= alone")),
    };
    let parsed: Value = serde_json::from_slice(&info).map_err(|_| invalid_info())?;
    let id = parsed.get("ID").and_then(Value::as_str).ok_or_else(invalid_info)?;
    Ok(TofuVerb::Lock { id: id.to_owned(), info: info.into() })
}

fn unlock(given: &Attributes<'_>) -> Result<TofuVerb, Refusal> {
    match (given.text("lock"), given.parsed("force", yes_no::parse)?.unwrap_or(false)) {
        (Some(id), false) if !id.is_empty() => Ok(TofuVerb::Unlock { id: id.to_owned() }),
        (None, true) => Ok(TofuVerb::ForceUnlock),
        _ => Err(Refusal::invalid("invalid unlock: give either lock=ID, with the id in the file 'lock', or force=yes")),
    }
}

fn accept(given: &Attributes<'_>) -> Result<TofuVerb, Refusal> {
    let change = given.parsed("change", str::parse)?;
    change.map(TofuVerb::Accept).ok_or_else(|| Refusal::invalid("invalid accept: give change=lineage or change=serial"))
}

fn held_lock(given: &Attributes<'_>) -> Option<String> {
    given.text("lock").filter(|id| !id.is_empty()).map(str::to_owned)
}

fn clear(request: &RequestContext<'_>, given: &Attributes<'_>) -> Result<Command, Refusal> {
    on_workspace(request, held_lock(given).map_or(TofuVerb::DeleteState, |lock| TofuVerb::DeleteLocked { lock }))
}

fn rollback(request: &RequestContext<'_>, given: &Attributes<'_>) -> Result<DeferredCommand, Refusal> {
    let missing = || Refusal::invalid("invalid rollback: give serial=N, with a serial from history/list");
    let serial = given.text("serial").ok_or_else(missing)?.to_owned();
    let (open, name) = (OpenContext::of(request), workspace(request)?.name.clone());
    let lock = held_lock(given);
    Ok(Box::pin(async move { stage_rollback(&open, &name, &serial, lock).await }))
}

/// OpenTofu refuses a serial that goes back, so the copy gets one above all that are in the history.
async fn stage_rollback(
    open: &OpenContext,
    name: &str,
    serial: &str,
    lock: Option<String>,
) -> Result<Command, Refusal> {
    open.server.engine().sync().await?;
    let workspace =
        open.server.engine().state().workspace_for(&open.caller.user, name, WorkspaceAccess::Write)?.clone();
    let versions = &workspace.versions;
    let old = by_name(versions, serial).ok_or_else(|| {
        Refusal::not_found(message!(
            format!("serial '{}' was not found: see ", shown(serial)),
            Message::read(format!("tofu/{name}/history/list"))
        ))
    })?;
    let highest = versions.iter().map(|version| version.summary.serial).max();
    let next = highest.and_then(|highest| highest.checked_add(1));
    let next = next.ok_or_else(|| Refusal::invalid("invalid rollback: the history has the highest possible serial"))?;
    let loaded = load(open, name, old).await?;
    let document = loaded.document.clone();
    let copy = blocking::run(move || renumber(&document, next)).await.map_err(Refusal::fault)??;
    let intent =
        WriteIntent::Rollback { of: old.number, replaces: versions.current().map(|current| current.number), lock };
    let state = Packed::of(copy).await?;
    Upload::new(open, name)?.stage(&state, intent).await
}

fn renumber(document: &[u8], serial: u64) -> Result<Vec<u8>, Refusal> {
    if Summary::of(document)?.is_encrypted() {
        return Err(Refusal::invalid(
            "invalid rollback: OpenTofu has encrypted this state together with its serial; write 'accept \
             change=serial' to ctl, and copy the version from history/ to state",
        ));
    }
    with_serial(document, serial).ok_or_else(|| Refusal::fault("cannot find the serial in the stored state"))
}
