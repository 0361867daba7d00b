//! Renders backup plans as text.

use crate::core::json;
use crate::core::streams::DELETED;
use crate::core::table::RequestContext;
use crate::core::views::{build, cell, non_empty, owned};
use blixard_api::view;
use blixard_engine_state::backup::Task;
use blixard_engine_state::{Plan, PlanId, State};
use blixard_fs_tree::gone;
use blixard_risks::Object;
use blixard_text::{Refusal, columns::Table, duration, kv::KeyValues, time::rfc3339, yes_no};

pub(super) fn plan<'a>(request: &RequestContext<'a>) -> Result<&'a Plan, Refusal> {
    request.state.plans.get(PlanId(request.object)).ok_or_else(gone)
}

fn state_of(plan: &Plan) -> &'static str {
    match plan.backup.run.or(plan.verify.run) {
        Some(run) if run.is_overdue => "overdue",
        Some(run) if !run.has_started => "waiting",
        Some(_) if plan.backup.run.is_some() => "running",
        Some(_) => "verifying",
        None if plan.has_failed() => "failed",
        None => "ok",
    }
}

/// Finding its risks takes a pass over all VMs, which a list does not need.
fn whole_view(request: &RequestContext<'_>) -> Result<view::Plan, Refusal> {
    let plan = plan(request)?;
    let mut view = view(plan);
    view.warnings = blixard_risks::messages(request.state, Object::Plan(plan));
    Ok(view)
}

fn view(plan: &Plan) -> view::Plan {
    let spec = &plan.spec;
    build!(view::Plan {
        name: plan.name.to_string(),
        state: state_of(plan).into(),
        paused: plan.is_paused,
        last_backup: plan.backup.last_success_ms.map(rfc3339),
        next_backup: plan.next_ms(Task::Backup).map(rfc3339),
        last_verify: plan.verify.last_success_ms.map(rfc3339),
        next_verify: plan.next_ms(Task::Verify).map(rfc3339),
        last_offsite: plan.offsite.map(|copy| rfc3339(copy.at_ms)),
        offsite_held: plan.offsite.map(|copy| copy.held),
        error: owned(plan.backup.error.as_deref()),
        verify_error: owned(plan.verify.error.as_deref()),
        owner: plan.owner.to_string(),
        key: plan.key().to_string(),
        mount: owned(plan.mount.as_deref()),
        dir: spec.dir.clone(),
        node: non_empty(&spec.node),
        tag: non_empty(&spec.tag),
        vms: non_empty(&spec.vms),
        volumes: non_empty(&spec.volumes),
        every: non_empty(&spec.every),
        verify_every: non_empty(&spec.verify_every),
        offsite: non_empty(&spec.offsite),
        password: non_empty(&spec.password),
        credentials: non_empty(&spec.credentials),
        keep_last: spec.keep_last,
        keep_hourly: spec.keep_hourly,
        keep_daily: spec.keep_daily,
        keep_weekly: spec.keep_weekly,
        keep_monthly: spec.keep_monthly,
        keep_yearly: spec.keep_yearly,
        keep_zone: non_empty(&plan.keep_zone()),
        timeout: duration::print(spec.timeout_ms),
        upkeep_every: non_empty(&spec.upkeep_every),
        last_upkeep: plan.last_upkeep_ms.map(rfc3339),
    })
}

pub(super) fn status(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let view = whole_view(request)?;
    let mut text = KeyValues::new()
        .line("name", view.name)
        .line("state", view.state)
        .line("paused", yes_no::print(view.paused))
        .optional_line("last-backup", view.last_backup)
        .optional_line("next-backup", view.next_backup)
        .optional_line("last-verify", view.last_verify)
        .optional_line("next-verify", view.next_verify)
        .optional_line("last-offsite", view.last_offsite)
        .optional_line("offsite-held", view.offsite_held)
        .optional_line("error", view.error)
        .optional_line("verify-error", view.verify_error)
        .line("owner", view.owner)
        .line("key", view.key)
        .optional_line("mount", view.mount);
    for warning in view.warnings {
        text = text.line("warning", warning);
    }
    let text = text
        .line("dir", view.dir)
        .optional_line("node", view.node)
        .optional_line("tag", view.tag)
        .optional_line("vms", view.vms)
        .optional_line("volumes", view.volumes)
        .optional_line("every", view.every)
        .optional_line("verify-every", view.verify_every)
        .line("keep-last", view.keep_last)
        .line("keep-daily", view.keep_daily)
        .line("keep-weekly", view.keep_weekly)
        .line("keep-monthly", view.keep_monthly)
        .optional_line("offsite", view.offsite)
        .optional_line("password", view.password)
        .optional_line("credentials", view.credentials)
        .line("timeout", view.timeout)
        .line("keep-hourly", view.keep_hourly)
        .line("keep-yearly", view.keep_yearly)
        .optional_line("keep-zone", view.keep_zone)
        .optional_line("upkeep-every", view.upkeep_every)
        .optional_line("last-upkeep", view.last_upkeep);
    Ok(text.print())
}

pub(super) fn json(request: &RequestContext<'_>) -> Result<String, Refusal> {
    Ok(json::print_escaped(&whole_view(request)?))
}

pub(super) fn list(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let mut table = Table::new(&["name", "state", "paused", "last-backup", "next-backup", "node", "dir"]);
    for plan in request.state.plans.iter() {
        let view = view(plan);
        table.row([
            view.name,
            view.state.to_string(),
            yes_no::print(view.paused).to_owned(),
            cell(view.last_backup),
            cell(view.next_backup),
            cell(view.node),
            view.dir,
        ]);
    }
    Ok(table.print())
}

pub(super) fn vms(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let plan = plan(request)?;
    let covered = request.state.vms.iter().filter(|vm| plan.selects(request.state, vm));
    Ok(covered.map(|vm| format!("{}\n", vm.id)).collect())
}

/// The line of `wait`.
pub(super) fn outcome(state: &State, id: u64) -> Option<String> {
    let Some(plan) = state.plans.get(PlanId(id)) else { return Some(DELETED.to_owned()) };
    plan.backup.run.or(plan.verify.run).is_none().then(|| state_of(plan).to_owned())
}
