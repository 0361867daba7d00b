//! Lists and chooses backups across plans. Each plan's node answers for its own directory.

use super::own_files::RequestFile;
use crate::core::handles::OpenContext;
use blixard_api::dump::{Backup, LATEST, Listed, VOLUME_PREFIX, Version};
use blixard_engine_state::backup::record_of;
use blixard_engine_state::{AccessTarget, Permission, Plan, State, Vm};
use blixard_text::{Refusal, backup_order, message};
use futures::future::join_all;
use std::collections::BTreeMap;

pub(super) struct Choice {
    pub(super) backup: Backup,
    pub(super) plan: String,
    pub(super) warnings: Vec<String>,
}

struct Answers<T> {
    /// Each with its plan.
    found: Vec<(T, String)>,
    /// Those of the plans that may have a backup of the subject.
    failures: Vec<Refusal>,
}

/// Oldest first, after a line for each plan that has failed.
pub(super) async fn list(open: &OpenContext, subject: &str, may_be_partial: bool) -> Result<Vec<Listed>, Refusal> {
    let Answers::<Version> { found, failures } = ask_plans(open, None, subject, &format!("versions {subject}")).await;
    if let Some(failure) = failures.first().filter(|_| !may_be_partial) {
        return Err(Refusal::new(failure.code, message!(failure.to_message(), "; partial=yes lists the others")));
    }
    // Plans may share a directory.
    let mut by_time = BTreeMap::new();
    for (version, plan) in found {
        by_time.insert(version.name.clone(), Version { version: format!("{}/{plan}", version.version), ..version });
    }
    let problems = failures.into_iter().map(|failure| Listed::Problem { problem: failure.message });
    Ok(problems.chain(by_time.into_values().map(Listed::Version)).collect())
}

/// `name` is `SUBJECT@TIME`.
pub(super) async fn choose(open: &OpenContext, name: &str, plan: Option<&str>) -> Result<Choice, Refusal> {
    let (subject, time) = name.split_once('@').unwrap_or((name, LATEST));
    let Answers::<Backup> { mut found, failures } = ask_plans(open, plan, subject, &format!("backup {name}")).await;
    found.sort_by_key(|(backup, _)| backup_order::preference(backup.is_abandoned, backup.rank));
    let Some((backup, plan)) = found.pop() else {
        return Err(failures.into_iter().next().unwrap_or_else(|| not_found(open, name)));
    };
    let mut warnings = Vec::new();
    if time == LATEST {
        if let Some(failure) = failures.first() {
            let advice = format!("; it may have the newest backup, and {name}/{plan} takes that of plan '{plan}'");
            return Err(Refusal::new(failure.code, message!(failure.to_message(), advice)));
        }
        let newer = found.iter().rfind(|(other, _)| other.rank > backup.rank).map(|(other, _)| &other.name);
        warnings.extend(newer.or(backup.passed_over.as_ref()).map(|newer| backup_order::passed_over(newer)));
    } else if let Some((other, _)) = found.iter().rfind(|(other, _)| other.name != backup.name) {
        let (one, other) = (&other.name, &backup.name);
        return Err(Refusal::invalid(format!("invalid time: both {one} and {other} match it; give more of it")));
    } else if backup.name != name {
        warnings.extend(failures.iter().map(|failure| format!("{}; it may have another match", failure.message)));
    }
    warnings.extend(backup.is_abandoned.then(|| backup_order::abandoned(&backup.name)));
    Ok(Choice { backup, plan, warnings })
}

fn not_found(open: &OpenContext, name: &str) -> Refusal {
    let state = open.server.state();
    // ZFS writes a snapshot with '@'.
    if let Some((vm, snapshot)) = name.split_once('@')
        && let Some(found) = state.vms.named(vm)
        && state.may(&open.caller.user, AccessTarget::Vm(found.id), Permission::Control)
        && found.snapshot_named(snapshot).is_ok()
    {
        return Refusal::not_found(format!("the backup '{name}' was not found; write the snapshot as {vm}/{snapshot}"));
    }
    let has_plans = state.plans.iter().next().is_some();
    Refusal::not_found(format!(
        "the backup '{name}' was not found in {}; 'blixard backup list' lists them, and --from names a directory of \
         backups",
        if has_plans { "your plans" } else { "this cluster, which has no plan" }
    ))
}

/// Asks one plan, or all at once.
async fn ask_plans<T: serde::de::DeserializeOwned>(
    open: &OpenContext,
    only: Option<&str>,
    subject: &str,
    line: &str,
) -> Answers<T> {
    let state = open.server.state();
    let plans = match only {
        Some(plan) => vec![(plan.to_owned(), true)],
        None => state.plans.iter().map(|plan| (plan.name.to_string(), may_have(&state, plan, subject))).collect(),
    };
    let replies = join_all(plans.iter().map(|(plan, _)| ask_plan::<T>(open, plan, line))).await;
    let mut answers = Answers { found: Vec::new(), failures: Vec::new() };
    for ((plan, is_needed), reply) in plans.into_iter().zip(replies) {
        match reply {
            Ok(values) => answers.found.extend(values.into_iter().map(|value| (value, plan.clone()))),
            Err(failure) if is_needed => answers.failures.push(failure),
            Err(_) => {}
        }
    }
    answers
}

/// In doubt it is true, as for a VM that has been deleted.
fn may_have(state: &State, plan: &Plan, subject: &str) -> bool {
    let may_have_vm = |vm: &Vm| {
        let has_other_past = vm.recovery.has_left_plan() || vm.recovery.has_predecessor();
        has_other_past || plan.selects(state, vm) || record_of(vm, plan.id).is_some()
    };
    match subject.strip_prefix(VOLUME_PREFIX) {
        // It may have been saved with any VM that it was attached to.
        Some(_) => true,
        None => state.vms.named(subject).is_none_or(|vm| may_have_vm(vm)),
    }
}

async fn ask_plan<T: serde::de::DeserializeOwned>(
    open: &OpenContext,
    plan: &str,
    line: &str,
) -> Result<Vec<T>, Refusal> {
    let asked = async {
        let reply = RequestFile::open(open, &format!("backups/{plan}/chunks"))?.ask(line).await?;
        let values = serde_json::Deserializer::from_slice(&reply).into_iter().collect::<Result<_, _>>();
        values.map_err(|error| Refusal::fault(format!("its reply cannot be parsed: {error}")))
    };
    let named = |refusal: Refusal| Refusal::new(refusal.code, message!("plan '{plan}': ", refusal.to_message()));
    asked.await.map_err(named)
}
