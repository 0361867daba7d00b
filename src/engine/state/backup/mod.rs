//! Backup plans: what is saved, where and when, and how the last runs ended. The backups themselves are listed only in
//! the plan's directory, which must be usable without the cluster.
//!
//! ```text
//!   idle ──run, verify, Due──▶ waiting ──Started──▶ running ──Ended, cancel──▶ idle or failed
//!                                 └──────Overdue──────┴─▶ overdue, until it ends or catches up
//! ```
//!
//! A time of the schedule that comes during a run starts no second one, but another [round](Rounds) of saves.

pub(crate) mod apply;
mod exposure;
pub(crate) mod owners;
pub(crate) mod repeats;
mod rounds;
mod spec;

pub use apply::{PlanReport, PlanVerb, WARNINGS_MAX};
pub use exposure::{Exposure, RecoveryPoint};
pub use rounds::{Round, Rounds, record_of};
pub use spec::{PlanChanges, PlanSpec};

use crate::attr_table::Heir;
use crate::schedule::{Recurrence, next_in_interval, parse_every};
use crate::support::keyword_enum::words;
use crate::{ActualState, Guest, NamedVolume, PlanId, RecoveryState, State, Vm, VmSpec};
use blixard_text::{Message, Refusal, attrs::shown, message};
use blixard_util::added;
use blixard_util::clock::HybridTime;
use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The empty image of a container's VM that older rules have restored without its own. The VM runs what its disk has.
pub const RESTORED_CONTAINER: &str = "restored-container";
/// The empty image of any other restored VM whose own is gone.
pub const RESTORED_DISK: &str = "restored-disk";
/// How long a run may wait for its node, or last beyond its timeout, before it is overdue.
const OVERDUE_MS: u64 = 3_600_000;

/// Whether a new VM from a backup lacks this saved attribute.
pub fn is_dropped_by_restore(attribute: &str) -> bool {
    VmSpec::ATTRIBUTES.is_dropped(attribute, Heir::Restore)
}

/// The same for the VM of a trial restore.
pub fn is_dropped_by_trial(attribute: &str) -> bool {
    VmSpec::ATTRIBUTES.is_dropped(attribute, Heir::Trial)
}

words!(
    Task: "task" {
        Backup = "backup",
        Verify = "verify",
    }
);

words!(
    /// Hooks match these words.
    PlanEvent: "plan event" {
        Started = "run-started",
        BackupDone = "backup-done",
        BackupFailed = "backup-failed",
        BackupOverdue = "backup-overdue",
        OffsiteHeld = "offsite-held",
        VerifyDone = "verify-done",
        VerifyFailed = "verify-failed",
    }
);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    pub id: PlanId,
    pub name: Arc<str>,
    /// The admin who last changed it. Its runs have that user's rights.
    pub owner: Arc<str>,
    pub spec: PlanSpec,
    pub is_paused: bool,
    /// The mount point that its directory was on at its first run.
    pub mount: Option<Arc<str>>,
    pub backup: TaskState,
    pub verify: TaskState,
    pub offsite: Option<OffsiteCopy>,
    pub created: HybridTime,
    pub changed: HybridTime,
    pub changed_seq: u64,
    /// The default of `keep-zone=`. It is UTC in a plan that is older than that attribute.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub keeps_in_schedule_zone: bool,
    /// From its last run.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub warnings: Vec<Arc<str>>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    rounds: Option<Rounds>,
    /// The wall time at which it last saved the cluster, pruned and copied off-site without an error.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub last_upkeep_ms: Option<u64>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskState {
    /// The time up to which its schedule has been followed.
    pub scheduled_ms: u64,
    pub run: Option<Run>,
    pub last_success_ms: Option<u64>,
    /// Why the last run has failed.
    pub error: Option<Arc<str>>,
    /// When the last run has failed, in cluster time. None after a success.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub last_failure_ms: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    /// The entry that requested it.
    pub id: u64,
    pub requested_ms: u64,
    pub has_started: bool,
    pub is_overdue: bool,
    /// A user has asked for it, so it includes the upkeep whatever `upkeep-every=` says.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub is_manual: bool,
}

/// The last complete copy in the repository.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OffsiteCopy {
    pub at_ms: u64,
    /// The older copies that stay, because they have something that the directory has lost.
    pub held: u32,
}

/// How a plan last fared with a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupRecord {
    pub plan: PlanId,
    /// The id of the run or round.
    pub run: u64,
    pub last_success_ms: Option<u64>,
    pub error: Option<Arc<str>>,
    /// Of that success. Older rules record none.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub point: Option<Arc<RecoveryPoint>>,
}

impl Plan {
    /// Marks its backups. Another cluster may have a plan with the same name and directory.
    pub fn key(&self) -> String {
        format!("{}-{}", self.name, self.created.millis())
    }

    pub fn task(&self, task: Task) -> &TaskState {
        if task == Task::Backup { &self.backup } else { &self.verify }
    }

    fn task_mut(&mut self, task: Task) -> &mut TaskState {
        if task == Task::Backup { &mut self.backup } else { &mut self.verify }
    }

    /// It depends on the time zone database, so `apply` must not call it.
    pub fn next_ms(&self, task: Task) -> Option<u64> {
        if self.is_paused {
            return None;
        }
        let expression = if task == Task::Backup { &self.spec.every } else { &self.spec.verify_every };
        self.next_in(expression, self.task(task).scheduled_ms)
    }

    fn next_in(&self, expression: &str, after_ms: u64) -> Option<u64> {
        match parse_every(expression, after_ms).ok()? {
            Recurrence::Cron(cron) => cron.next_after(after_ms),
            Recurrence::Interval(interval_ms) => next_in_interval(self.created.millis(), interval_ms, after_ms),
        }
    }

    /// The time between its next two backups. `apply` must not call this either.
    pub fn period_ms(&self) -> Option<u64> {
        let next_ms = self.next_ms(Task::Backup)?;
        self.next_in(&self.spec.every, next_ms)?.checked_sub(next_ms)
    }

    /// Whether its run has to save the cluster, prune and copy off-site. `apply` must not call this either.
    pub fn is_upkeep_due(&self, wall_ms: u64) -> bool {
        if self.backup.run.is_some_and(|run| run.is_manual) {
            return true;
        }
        let next_ms = self.last_upkeep_ms.and_then(|last_ms| self.next_in(&self.spec.upkeep_every, last_ms));
        next_ms.is_none_or(|next_ms| next_ms <= wall_ms)
    }

    /// The time zone in which retention counts. `apply` must not call this either.
    pub fn keep_zone(&self) -> String {
        if !self.spec.keep_zone.is_empty() {
            return self.spec.keep_zone.clone();
        }
        match parse_every(&self.spec.every, self.created.millis()) {
            Ok(Recurrence::Cron(cron)) if self.keeps_in_schedule_zone => cron.zone().to_owned(),
            _ => "UTC".to_owned(),
        }
    }

    /// Its node may have been removed, or have another name in a restored cluster.
    pub fn check_has_node(&self, state: &State) -> Result<(), Refusal> {
        if state.nodes.named(&self.spec.node).is_some() {
            return Ok(());
        }
        Err(Refusal::not_found(format!(
            "its node '{}' was not found; put {} on another, and run 'blixard plan set {} node=NAME'",
            self.spec.node, self.spec.dir, self.name
        )))
    }

    /// When its current backup becomes overdue, however rare its schedule is.
    pub fn overdue_ms(&self) -> Option<u64> {
        self.backup.run.filter(|run| !run.is_overdue).map(|run| self.deadline_ms(run))
    }

    fn deadline_ms(&self, run: Run) -> u64 {
        let timeout_ms = self.spec.timeout_ms;
        run.requested_ms + OVERDUE_MS.min(timeout_ms) + if run.has_started { timeout_ms } else { 0 }
    }

    pub fn is_overdue(&self) -> bool {
        self.backup.run.is_some_and(|run| run.is_overdue)
    }

    pub fn has_failed(&self) -> bool {
        self.backup.error.is_some() || self.verify.error.is_some()
    }

    fn selects_all(&self) -> bool {
        [&self.spec.tag, &self.spec.vms, &self.spec.volumes].iter().all(|list| list.is_empty())
    }

    pub fn selects(&self, state: &State, vm: &Vm) -> bool {
        if vm.power.actual == ActualState::Deleting {
            return false;
        }
        let is_named = vm.name.as_ref().is_some_and(|name| lists(&self.spec.vms, name))
            || state.volumes.attached_to(vm).any(|volume| lists(&self.spec.volumes, &volume.name));
        if is_named {
            return true;
        }
        let is_in_scope = self.selects_all() || vm.spec.tags.iter().any(|tag| lists(&self.spec.tag, tag));
        if state.is_disposable(vm) {
            // It has inherited its tags. But a volume that outlives it is saved only with it.
            let mut lasting = state.volumes.attached_to(vm).filter(|volume| !volume.expires_with(vm));
            return is_in_scope && lasting.any(|volume| !volume.settings.skips_backups);
        }
        is_in_scope
    }

    /// An attached volume is saved with its VM.
    pub fn selects_detached(&self, volume: &NamedVolume) -> bool {
        volume.vm.is_none()
            && !volume.settings.skips_backups
            && (self.selects_all() || lists(&self.spec.volumes, &volume.name))
    }

    /// True for a volume that wants backups, and that no run saves.
    pub fn leaves_out(&self, state: &State, volume: &NamedVolume) -> bool {
        if volume.settings.skips_backups {
            return false;
        }
        match volume.vm.and_then(|id| state.vms.get(id)) {
            Some(vm) => !self.selects(state, vm),
            None => !self.selects_detached(volume),
        }
    }

    /// The attributes that save nothing, as after a typo or a rename.
    pub fn unmatched(&self, state: &State) -> Vec<String> {
        let check = |key: &str, list: &str, matches: &dyn Fn(&str) -> bool| {
            Vec::from_iter(list.split_terminator(',').filter(|item| !matches(item)).map(|item| format!("{key}={item}")))
        };
        let is_saved = |name: &str| state.volumes.named(name).is_some_and(|volume| !volume.settings.skips_backups);
        [
            check("tag", &self.spec.tag, &|tag| state.vms.iter().any(|vm| vm.spec.tags.iter().any(|own| own == tag))),
            check("vms", &self.spec.vms, &|name| state.vms.named(name).is_some()),
            check("volumes", &self.spec.volumes, &is_saved),
        ]
        .concat()
    }
}

impl State {
    /// True for a VM with `expire-volumes=yes` that the cluster will delete by itself. Plans skip it by default.
    pub fn is_disposable(&self, vm: &Vm) -> bool {
        if !vm.spec.expires_volumes() {
            return false;
        }
        let ends_with_parent = self.families.parent(Guest::Vm(vm.id)).is_some() && !vm.spec.is_protected();
        vm.expires_at_ms.is_some() || ends_with_parent || !self.rules().saves_vms_without_expiry()
    }
}

fn lists(list: &str, item: &str) -> bool {
    list.split(',').any(|listed| listed == item)
}

impl RecoveryState {
    /// When a plan last saved it.
    pub fn last_backup_ms(&self) -> Option<u64> {
        self.backups.iter().filter_map(|record| record.last_success_ms).max()
    }

    pub fn backup_error(&self) -> Option<&str> {
        self.backups.iter().find_map(|record| record.error.as_deref())
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plans {
    all: OrdMap<PlanId, Arc<Plan>>,
    last_id: u64,
}

impl Plans {
    pub fn get(&self, id: PlanId) -> Option<&Plan> {
        self.all.get(&id).map(AsRef::as_ref)
    }

    /// In id order.
    pub fn iter(&self) -> impl Iterator<Item = &Plan> {
        self.all.values().map(AsRef::as_ref)
    }

    pub fn named(&self, name: &str) -> Result<&Plan, Refusal> {
        let missing = || {
            Refusal::not_found(message!(
                format!("plan '{}' was not found: see ", shown(name)),
                Message::read("backups/list")
            ))
        };
        self.iter().find(|plan| *plan.name == *name).ok_or_else(missing)
    }

    /// Those that have failed or are overdue.
    pub fn failed_count(&self) -> usize {
        self.iter().filter(|plan| plan.has_failed() || plan.is_overdue()).count()
    }

    /// Continues the schedules from an earlier wall time.
    pub(crate) fn rewind(&mut self, wall_ms: u64) {
        for mut plan in Vec::from_iter(self.iter().cloned()) {
            plan.backup.scheduled_ms = plan.backup.scheduled_ms.min(wall_ms);
            plan.verify.scheduled_ms = plan.verify.scheduled_ms.min(wall_ms);
            plan.last_upkeep_ms = plan.last_upkeep_ms.map(|last_ms| last_ms.min(wall_ms));
            self.all.insert(plan.id, plan.into());
        }
    }

    /// Pauses every plan. The restored cluster may be a rehearsal, whose backups would make the real ones expire.
    pub(crate) fn restore(&mut self, seq: u64, now: HybridTime) {
        for mut plan in Vec::from_iter(self.iter().cloned()) {
            plan.backup.run = None;
            plan.verify.run = None;
            plan.rounds = None;
            plan.last_upkeep_ms = None;
            self.all
                .insert(plan.id, Plan { is_paused: true, mount: None, changed: now, changed_seq: seq, ..plan }.into());
        }
    }
}
