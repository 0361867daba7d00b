//! The texts of `/operations`.

use crate::core::streams::DELETED;
use crate::core::table::RequestContext;
use blixard_engine_state::operation::OperationRecord;
use blixard_engine_state::{OperationId, State};
use blixard_fs_tree::gone;
use blixard_text::{Refusal, columns::Table, kv::KeyValues, time::rfc3339, yes_no};
use serde_json::{Value, json};

fn record<'a>(request: &RequestContext<'a>) -> Result<&'a OperationRecord, Refusal> {
    request.state.operations.get(OperationId(request.object)).ok_or_else(gone)
}

#[derive(Clone, Copy)]
struct Progress<'s> {
    is_irreversible: bool,
    problem: Option<&'s str>,
}

fn running<'s>(state: &'s State, record: &OperationRecord) -> Option<Progress<'s>> {
    if let Some(volume) = record.busy_volume(state) {
        return Some(Progress {
            is_irreversible: volume.work.as_ref()?.is_irreversible,
            problem: volume.error.as_deref(),
        });
    }
    let operation = state.vms.get(record.vm)?.operations.numbered(record.id)?;
    Some(Progress { is_irreversible: operation.is_irreversible, problem: operation.problem.as_deref() })
}

fn volume_name(record: &OperationRecord) -> Option<&str> {
    record.volume.as_ref().map(|(_, name)| &**name)
}

fn node_name<'s>(state: &'s State, record: &OperationRecord) -> Option<&'s str> {
    Some(&state.nodes.get(record.node?)?.name)
}

pub(super) fn outcome(state: &State, id: u64) -> Option<String> {
    let Some(record) = state.operations.get(OperationId(id)) else { return Some(DELETED.to_owned()) };
    record.ended.map(|_| record.state().to_string())
}

pub(super) fn status(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let record = record(request)?;
    let running = running(request.state, record);
    let text = KeyValues::new()
        .line("id", record.id)
        .line("kind", record.kind)
        .line("state", record.state())
        .line("vm", record.vm)
        .optional_line("volume", volume_name(record))
        .optional_line("node", node_name(request.state, record))
        .line("description", &record.description)
        .optional_line("irreversible", running.map(|operation| yes_no::print(operation.is_irreversible)))
        .optional_line("problem", running.and_then(|operation| operation.problem))
        .line("started", rfc3339(record.started.millis()))
        .optional_line("ended", record.ended.map(|at| rfc3339(at.millis())))
        .optional_line("error", record.error.as_deref());
    Ok(text.print())
}

fn json_of(state: &State, record: &OperationRecord) -> Value {
    let running = running(state, record);
    json!({
        "id": record.id.0,
        "kind": record.kind.to_string(),
        "state": record.state().to_string(),
        "vm": record.vm.0,
        "volume": volume_name(record),
        "node": node_name(state, record),
        "description": record.description,
        "irreversible": running.map(|operation| operation.is_irreversible),
        "problem": running.and_then(|operation| operation.problem),
        "started": rfc3339(record.started.millis()),
        "ended": record.ended.map(|at| rfc3339(at.millis())),
        "error": record.error,
    })
}

pub(super) fn json(request: &RequestContext<'_>) -> Result<String, Refusal> {
    Ok(format!("{}\n", json_of(request.state, record(request)?)))
}

pub(super) fn all_json(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let all: Value = request.state.operations.iter().map(|record| json_of(request.state, record)).collect();
    Ok(format!("{all}\n"))
}

pub(super) fn list(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let mut table = Table::new(&["id", "kind", "state", "vm", "node", "started", "volume"]);
    for record in request.state.operations.iter() {
        table.row([
            record.id.to_string(),
            record.kind.to_string(),
            record.state().to_string(),
            record.vm.to_string(),
            node_name(request.state, record).unwrap_or_default().to_owned(),
            rfc3339(record.started.millis()),
            volume_name(record).unwrap_or_default().to_owned(),
        ]);
    }
    Ok(table.print())
}
