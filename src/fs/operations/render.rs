//! The texts of `/operations`.

use crate::core::json;
use crate::core::streams::DELETED;
use crate::core::table::RequestContext;
use crate::core::views::{build, cell, keyword, owned};
use blixard_api::view;
use blixard_engine::condition::growth_problem;
use blixard_engine_state::operation::OperationRecord;
use blixard_engine_state::{OperationId, State, Work};
use blixard_fs_tree::gone;
use blixard_text::{Refusal, columns::Table, kv::KeyValues, time::rfc3339, yes_no};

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
    let vm = state.vms.get(record.vm)?;
    let operation = vm.operations.numbered(record.id)?;
    let problem = if operation.work == Work::GrowDisk { growth_problem(vm) } else { operation.problem.as_deref() };
    Some(Progress { is_irreversible: operation.is_irreversible, problem })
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

fn view(state: &State, record: &OperationRecord) -> view::Operation {
    let running = running(state, record);
    build!(view::Operation {
        id: record.id.0,
        kind: keyword(record.kind),
        state: keyword(record.state()),
        vm: record.vm.0,
        volume: owned(volume_name(record)),
        node: owned(node_name(state, record)),
        description: record.description.to_string(),
        irreversible: running.map(|operation| operation.is_irreversible),
        problem: owned(running.and_then(|operation| operation.problem)),
        started: rfc3339(record.started.millis()),
        ended: record.ended.map(|at| rfc3339(at.millis())),
        error: owned(record.error.as_deref()),
    })
}

pub(super) fn status(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let view = view(request.state, record(request)?);
    let text = KeyValues::new()
        .line("id", view.id)
        .line("kind", view.kind)
        .line("state", view.state)
        .line("vm", view.vm)
        .optional_line("volume", view.volume)
        .optional_line("node", view.node)
        .line("description", view.description)
        .optional_line("irreversible", view.irreversible.map(yes_no::print))
        .optional_line("problem", view.problem)
        .line("started", view.started)
        .optional_line("ended", view.ended)
        .optional_line("error", view.error);
    Ok(text.print())
}

pub(super) fn json(request: &RequestContext<'_>) -> Result<String, Refusal> {
    Ok(json::print(&view(request.state, record(request)?)))
}

pub(super) fn all_json(request: &RequestContext<'_>) -> Result<String, Refusal> {
    Ok(json::print(&Vec::from_iter(request.state.operations.iter().map(|record| view(request.state, record)))))
}

pub(super) fn list(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let mut table = Table::new(&["id", "kind", "state", "vm", "node", "started", "volume"]);
    for record in request.state.operations.iter() {
        let view = view(request.state, record);
        table.row([
            view.id.to_string(),
            view.kind.to_string(),
            view.state.to_string(),
            view.vm.to_string(),
            cell(view.node),
            view.started,
            cell(view.volume),
        ]);
    }
    Ok(table.print())
}
