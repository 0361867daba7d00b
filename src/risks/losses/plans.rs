//! What a change or a run of a backup plan takes away. Only admins write to plans, and they see every object.

use crate::warning::{Warning, some_of};
use crate::write::Write;
use blixard_engine_state::backup::{PlanSpec, Task};
use blixard_engine_state::{Command, Plan, PlanVerb};

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;

/// A rule of retention that keeps the last backup of each period.
struct Period {
    attribute: &'static str,
    noun: &'static str,
    longest_ms: u64,
    count: fn(&PlanSpec) -> u32,
}

/// The shortest comes first.
#[rustfmt::skip]
const PERIODS: [Period; 5] = [
    Period { attribute: "keep-hourly", noun: "hour", longest_ms: HOUR_MS, count: |spec| spec.keep_hourly },
    Period { attribute: "keep-daily", noun: "day", longest_ms: DAY_MS, count: |spec| spec.keep_daily },
    Period { attribute: "keep-weekly", noun: "week", longest_ms: 7 * DAY_MS, count: |spec| spec.keep_weekly },
    Period { attribute: "keep-monthly", noun: "month", longest_ms: 31 * DAY_MS, count: |spec| spec.keep_monthly },
    Period { attribute: "keep-yearly", noun: "year", longest_ms: 366 * DAY_MS, count: |spec| spec.keep_yearly },
];

pub(super) fn left_unsaved(write: &Write<'_>) -> Vec<Warning> {
    let Command::Plan { name, verb: PlanVerb::Set(_) | PlanVerb::Delete } = write.command else { return Vec::new() };
    let (before, after) = (write.before, write.after);
    let Ok(old) = before.plans.named(name) else { return Vec::new() };
    if !has_backups(old) {
        return Vec::new();
    }
    let mut names = Vec::new();
    for vm in before.vms.iter().filter(|vm| old.selects(before, vm)) {
        // A spec file may delete or retag the VM in the same write.
        let Some(vm) = after.vms.get(vm.id).filter(|vm| !vm.power.is_to_be_deleted()) else { continue };
        if !after.plans.iter().any(|plan| plan.selects(after, vm)) {
            names.push(vm.label());
        }
    }
    for volume in after.volumes.iter().filter(|volume| old.selects_detached(volume)) {
        if !after.plans.iter().any(|plan| plan.selects_detached(volume)) {
            names.push(format!("volume {}", volume.name));
        }
    }
    if names.is_empty() {
        return Vec::new();
    }
    let cause = format!("no plan saves {} any longer", some_of(names));
    if after.plans.named(name).is_err() {
        return vec![Warning::new(cause, format!("the backups of plan {name} stay in {}", old.spec.dir))];
    }
    vec![Warning::new(cause, format!("plan {name} saves only what its tag=, vms= and volumes= now list"))]
}

pub(super) fn shorter_retention(write: &Write<'_>) -> Vec<Warning> {
    let Some((old, new)) = changed_plan(write) else { return Vec::new() };
    if !has_backups(old) || keeps_all(&new.spec) {
        return Vec::new();
    }
    let name = &new.name;
    if keeps_all(&old.spec) {
        return vec![Warning::without_remedy(format!(
            "plan {name} has kept every backup so far, and its next run deletes all that no keep- rule covers"
        ))];
    }
    let mut lowered = Vec::new();
    if new.spec.keep_last < old.spec.keep_last {
        lowered.push("keep-last=".to_owned());
    }
    for period in PERIODS.iter().filter(|period| (period.count)(&new.spec) < (period.count)(&old.spec)) {
        lowered.push(format!("{}=", period.attribute));
    }
    if lowered.is_empty() {
        return Vec::new();
    }
    vec![Warning::without_remedy(format!(
        "this lowers {} of plan {name}, so its next run deletes the backups that no rule covers any longer",
        lowered.join(" and ")
    ))]
}

/// After an accident, the earlier backup is the one with the good data.
pub(super) fn replaced_backup(write: &Write<'_>) -> Vec<Warning> {
    let Command::Plan { name, verb: PlanVerb::Start(Task::Backup) } = write.command else { return Vec::new() };
    let Ok(plan) = write.before.plans.named(name) else { return Vec::new() };
    let Some(last_ms) = plan.backup.last_success_ms else { return Vec::new() };
    if keeps_all(&plan.spec) || plan.spec.keep_last > 1 {
        return Vec::new();
    }
    let age_ms = write.after.now().millis().saturating_sub(last_ms);
    let which = match PERIODS.iter().find(|period| (period.count)(&plan.spec) > 0) {
        Some(period) if age_ms >= period.longest_ms => return Vec::new(),
        Some(period) => format!("any earlier backup of the same {}", period.noun),
        None => "the previous backup".to_owned(),
    };
    vec![Warning::new(
        format!("a run of plan {name} also prunes, which deletes {which}"),
        format!("'blixard backup create VM --plan {name}' adds a backup and leaves those of the runs"),
    )]
}

pub(super) fn moved_directory(write: &Write<'_>) -> Vec<Warning> {
    let Some((old, new)) = changed_plan(write) else { return Vec::new() };
    let has_moved = (&old.spec.node, &old.spec.dir) != (&new.spec.node, &new.spec.dir);
    // A plan whose node is gone has to move.
    if !has_moved || !has_backups(old) || old.check_has_node(write.before).is_err() {
        return Vec::new();
    }
    vec![Warning::new(
        format!(
            "the backups of plan {} stay in {} on node {}, where restores and recoveries no longer look",
            old.name, old.spec.dir, old.spec.node
        ),
        "move that directory's contents to the new place",
    )]
}

/// Nobody can read a secret back, and the copy is needed when the cluster is gone.
pub(super) fn offsite_password(write: &Write<'_>) -> Vec<Warning> {
    let Command::Plan { name, verb: PlanVerb::New(_) | PlanVerb::Set(_) } = write.command else { return Vec::new() };
    let Ok(plan) = write.after.plans.named(name) else { return Vec::new() };
    let had_copy = write.before.plans.named(name).is_ok_and(|old| !old.spec.offsite.is_empty());
    if had_copy || plan.spec.offsite.is_empty() {
        return Vec::new();
    }
    vec![Warning::new(
        format!("the off-site copy cannot be read without the value of secret '{}'", plan.spec.password),
        "keep that value at another site",
    )]
}

/// A plan before and after `set`, which a spec file sends too.
pub(super) fn changed_plan<'a>(write: &Write<'a>) -> Option<(&'a Plan, &'a Plan)> {
    let Command::Plan { name, verb: PlanVerb::Set(_) } = write.command else { return None };
    Some((write.before.plans.named(name).ok()?, write.after.plans.named(name).ok()?))
}

/// A run that has failed for one VM has saved the others, so a start counts too.
pub(super) fn has_backups(plan: &Plan) -> bool {
    plan.backup.last_success_ms.is_some() || plan.mount.is_some()
}

fn keeps_all(spec: &PlanSpec) -> bool {
    spec.keep_last == 0 && PERIODS.iter().all(|period| (period.count)(spec) == 0)
}
