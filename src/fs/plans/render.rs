//! Renders backup plans as text.

use crate::core::json;
use crate::core::streams::DELETED;
use crate::core::table::RequestContext;
use blixard_engine_state::backup::{PlanSpec, Task};
use blixard_engine_state::{Plan, PlanId, State};
use blixard_fs_tree::gone;
use blixard_text::{Refusal, attrs, kv::KeyValues, time::rfc3339, yes_no};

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

pub(super) fn status(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let plan = plan(request)?;
    let mut text = KeyValues::new()
        .line("name", &plan.name)
        .line("state", state_of(plan))
        .line("paused", yes_no::print(plan.is_paused))
        .optional_line("last-backup", plan.backup.last_success_ms.map(rfc3339))
        .optional_line("next-backup", plan.next_ms(Task::Backup).map(rfc3339))
        .optional_line("last-verify", plan.verify.last_success_ms.map(rfc3339))
        .optional_line("next-verify", plan.next_ms(Task::Verify).map(rfc3339))
        .optional_line("last-offsite", plan.offsite.map(|copy| rfc3339(copy.at_ms)))
        .optional_line("offsite-held", plan.offsite.map(|copy| copy.held))
        .optional_line("error", plan.backup.error.as_deref())
        .optional_line("verify-error", plan.verify.error.as_deref())
        .line("owner", &plan.owner)
        .line("key", plan.key())
        .optional_line("mount", plan.mount.as_deref());
    for warning in &plan.warnings {
        text = text.line("warning", warning);
    }
    text = text.optional_line("warning", plan.check_has_node(request.state).err().map(|refusal| refusal.message));
    let spec = PlanSpec { keep_zone: plan.keep_zone(), ..plan.spec.clone() };
    let attributes = attrs::parse_words(&spec.to_string())?;
    Ok(attributes
        .iter()
        .fold(text, |text, attribute| text.optional_line(&attribute.key, attribute.value.as_ref()))
        .print())
}

pub(super) fn json(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let types = json::Types {
        strings: "last-backup next-backup last-verify next-verify last-offsite error verify-error mount tag vms \
                  volumes every verify-every offsite password credentials",
        numbers: "keep-last keep-daily keep-weekly keep-monthly offsite-held keep-hourly keep-yearly",
        repeated: "warning",
        flags: "paused",
        ..json::Types::default()
    };
    Ok(types.print(&status(request)?))
}

pub(super) fn list(request: &RequestContext<'_>) -> Result<String, Refusal> {
    json::table(
        request,
        request.state.plans.iter().map(|plan| plan.id.0),
        status,
        &["name", "state", "paused", "last-backup", "next-backup", "node", "dir"],
    )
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
