//! The verb `recover`, and `nodes/NAME/recovery`: what that verb would do for each VM, or has done.

use crate::core::handles::OpenContext;
use crate::core::streams::{StreamChunk, StreamHandle, StreamPosition};
use crate::core::table::RequestContext;
use crate::core::verbs::Attributes;
use crate::core::views::{build, owned};
use crate::plans::source::PlanDirectories;
use crate::vms::recovery::{add_to_view, age, last_kept_volumes};
use blixard_api::view::{self, RecoveryState};
use blixard_engine::local::plan_query::BackupsByVm;
use blixard_engine_state::recovery::{Choices, RecoveryRequest, SavedBackup, Unsaved, runs_after_recovery};
use blixard_engine_state::{Command, DiskKey, NodeId, OperationKind, Plan, State, Vm, VmId, VmIdentity};
use blixard_fs_tree::{Handle, OpenMode, gone};
use blixard_text::{Message, Refusal, attrs::shown, comma_list, kv::KeyValues, message, time::rfc3339, yes_no};
use futures::future::{BoxFuture, join_all};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// A directory that hangs must not hide the backups in the others for long.
const LIST_TIMEOUT: Duration = Duration::from_secs(20);

const NEEDS_HOST_OFF: &str = "host-off";
const NEEDS_MIXED: &str = "mixed";
const NEEDS_UNSAVED: &str = "unsaved";
pub(super) const ATTRIBUTES: &[&str] = &["vms", NEEDS_HOST_OFF, NEEDS_MIXED, NEEDS_UNSAVED];

pub(super) fn command(request: &RequestContext<'_>, attributes: &Attributes<'_>) -> Result<Command, Refusal> {
    let vms = attributes.parsed("vms", |list| comma_list::parse(list, |name| find_vm(request.state, name)))?;
    if vms.as_ref().is_some_and(Vec::is_empty) {
        // A script's empty variable must not select them all.
        return Err(Refusal::invalid("invalid vms=: it is empty; leave it out to recover all VMs of the node"));
    }
    let choices = Choices {
        allows_mixed: attributes.parsed(NEEDS_MIXED, yes_no::parse)?.unwrap_or_default(),
        unsaved: attributes.parsed(NEEDS_UNSAVED, str::parse)?,
    };
    let host_is_off = attributes.parsed(NEEDS_HOST_OFF, yes_no::parse)?.unwrap_or_default();
    let node = NodeId(request.object);
    Ok(Command::Recover { node, request: RecoveryRequest { vms: vms.unwrap_or_default(), host_is_off, choices } })
}

fn find_vm(state: &State, name: &str) -> Result<VmId, Refusal> {
    let vm = name.parse().map_or_else(|_| state.vms.named(name), |id| state.vms.get(VmId(id)));
    vm.map(|vm| vm.id).ok_or_else(|| {
        Refusal::not_found(message!(format!("vm '{}' was not found: see ", shown(name)), Message::read("vms/list")))
    })
}

pub(super) fn open(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    let open = OpenContext::of(request);
    let source = Box::new(move |position: StreamPosition| -> BoxFuture<'static, _> {
        let open = open.clone();
        Box::pin(async move {
            Ok(StreamChunk { text: render(&open).await?.into(), upto: position.after, part: 0, end: true })
        })
    });
    Ok(Arc::new(StreamHandle::new(request, mode, 0, source)))
}

async fn render(open: &OpenContext) -> Result<String, Refusal> {
    let state = open.server.state();
    let node = state.nodes.get(NodeId(open.object)).ok_or_else(gone)?;
    let stranded = state.stranded_on(node.id);
    let in_need = stranded.iter().filter(|vm| needs_backup(&state, vm, node.id));
    let listings = list_plans(open, &state, in_need.map(|vm| vm.identity()).collect()).await;
    let now_ms = state.clocks.wall().wall_ms(open.server.now()?.millis());
    let survey = Survey { state: &state, node: node.id, listings, now_ms };

    let stranded = BTreeSet::from_iter(stranded.iter().map(|vm| vm.id));
    let mut records = Vec::new();
    for vm in state.vms.iter() {
        if stranded.contains(&vm.id) {
            records.push(survey.of_stranded(vm));
        } else if vm.recovery.record().is_some_and(|record| record.node == node.id) {
            records.push(survey.progress(vm));
        }
    }
    for volume in state.volumes.iter().filter(|_| node.lease.expired) {
        if volume.node == Some(node.id) && volume.is_local() && volume.vm.is_none() && volume.kept.is_none() {
            records.push(build!(view::Recovery { volume: owned(Some(&volume.name)), state: RecoveryState::Stranded }));
        }
    }
    Ok(Vec::from_iter(records.iter().map(print)).join("\n"))
}

/// False if it has lost nothing, or only volumes that no backup can have.
fn needs_backup(state: &State, vm: &Vm, node: NodeId) -> bool {
    state.lost_disks(vm, node).into_iter().any(|disk| match disk {
        DiskKey::Root(_) => true,
        DiskKey::Named(id) => state.volumes.get(id).is_some_and(|volume| volume.is_saved_with(vm)),
    })
}

/// What each plan has of these VMs, or why that is unknown. The state records neither the backups that were made by
/// hand, nor those that have been removed or damaged.
async fn list_plans(open: &OpenContext, state: &State, vms: Vec<VmIdentity>) -> Vec<Listing> {
    if vms.is_empty() {
        return Vec::new();
    }
    join_all(state.plans.iter().map(|plan| list_plan(open, state, plan, vms.clone()))).await
}

async fn list_plan(open: &OpenContext, state: &State, plan: &Plan, vms: Vec<VmIdentity>) -> Listing {
    let unknown = |reason: &str| Listing::Unknown(format!("plan '{}' cannot be read: {reason}", plan.name));
    if state.nodes.named(&plan.spec.node).is_none_or(|node| node.lease.expired) {
        return unknown(&format!("its node '{}' is lost", plan.spec.node));
    }
    let listed = async { PlanDirectories::of(&open.server)?.backups(&plan.name, vms).await };
    match tokio::time::timeout(LIST_TIMEOUT, listed).await {
        Ok(Ok(backups)) => Listing::Known(backups),
        Ok(Err(refusal)) => unknown(&refusal.message),
        Err(_elapsed) => unknown(&format!("it has not answered within {}s", LIST_TIMEOUT.as_secs())),
    }
}

enum Listing {
    Known(BackupsByVm),
    Unknown(String),
}

struct Survey<'s> {
    state: &'s State,
    node: NodeId,
    listings: Vec<Listing>,
    now_ms: u64,
}

impl Survey<'_> {
    /// What the state has recorded about its recovery.
    fn progress(&self, vm: &Vm) -> view::Recovery {
        let mut shown = view::Vm::default();
        add_to_view(&mut shown, self.state, vm);
        let is_done = shown.recovery == Some(RecoveryState::Done);
        let running = vm.operations.recovery();
        let target = if is_done { vm.power.node() } else { running.map(|recovery| recovery.target) };
        let chosen = running.and_then(|recovery| recovery.backup.as_ref());
        let reason_to_wait = vm.power.error().filter(|_| shown.recovery == Some(RecoveryState::Waiting));
        build!(view::Recovery {
            vm: Some(vm.id.0),
            name: owned(vm.name.as_deref()),
            state: shown.recovery.unwrap_or(RecoveryState::Stranded),
            starts: runs_after_recovery(vm),
            from_backup: shown.recovery_backup.is_some(),
            backup: shown.recovery_backup,
            plan: shown.recovery_plan,
            backup_time: shown.recovery_backup_time,
            backup_age: chosen.map(|backup| age(backup, self.now_ms)).or(shown.recovery_backup_age),
            target: target.and_then(|id| self.state.nodes.get(id)).map(|node| node.name.clone()),
            operation: vm.operations.get(OperationKind::Recover).and_then(|operation| operation.id).map(|id| id.0),
            due: shown.recovery_due,
            error: shown.recovery_error.or(owned(reason_to_wait)),
            kept_volumes: last_kept_volumes(self.state, vm),
            warnings: shown.recovery_skipped,
        })
    }

    fn of_stranded(&self, vm: &Vm) -> view::Recovery {
        let mut record = self.progress(vm);
        if record.state == RecoveryState::Done {
            // That was an earlier loss.
            record = build!(view::Recovery {
                vm: record.vm,
                name: record.name,
                state: RecoveryState::Stranded,
                starts: record.starts,
            });
        }
        record.from_backup = needs_backup(self.state, vm, self.node);
        if record.state != RecoveryState::Running {
            self.add_needs(&mut record, vm);
        }
        if self.state.lost_disks(vm, self.node).contains(&DiskKey::Root(vm.id)) {
            record.lost_snapshots = vm.volume.snapshots().iter().filter(|one| !one.is_temporary).count() as u64;
        }
        if record.from_backup && record.backup.is_none() {
            self.add_newest_backup(&mut record, vm);
        }
        record
    }

    /// A choice is needed if the verb's answer differs without it.
    fn add_needs(&self, record: &mut view::Recovery, vm: &Vm) {
        let check = |choices| self.state.check_recovery(vm, self.node, choices).err();
        let all = Choices { allows_mixed: true, unsaved: Some(Unsaved::Detach) };
        let obstacle = check(all);
        if vm.power.may_run_on(self.node) {
            record.needs.push(NEEDS_HOST_OFF.to_owned());
        }
        let omissions =
            [(NEEDS_MIXED, Choices { allows_mixed: false, ..all }), (NEEDS_UNSAVED, Choices { unsaved: None, ..all })];
        for (attribute, without) in omissions {
            if check(without) != obstacle {
                record.needs.push(attribute.to_owned());
            }
        }
        let question = check(Choices::default()).filter(|refusal| Some(refusal) != obstacle.as_ref());
        record.choice = question.map(|refusal| refusal.message);
        record.obstacle = obstacle.map(|refusal| refusal.message);
    }

    fn add_newest_backup(&self, record: &mut view::Recovery, vm: &Vm) {
        let identity = vm.identity().to_string();
        let mut backups = Vec::new();
        for listing in &self.listings {
            match listing {
                Listing::Unknown(reason) => record.warnings.push(reason.clone()),
                Listing::Known(all) => {
                    let Some(found) = all.get(&identity) else { continue };
                    backups.extend(&found.backups);
                    record.warnings.extend(found.problems.iter().cloned());
                }
            }
        }
        let Some(newest) = backups.into_iter().max_by_key(|backup| vm.recovery.rank_of(backup)) else { return };
        if vm.recovery.has_abandoned(newest) {
            record.warnings.push(newest.describe_abandoned());
        }
        record.backup = Some(newest.name.clone());
        record.plan = Some(newest.plan.clone());
        record.backup_time = Some(rfc3339(newest.taken_ms));
        record.backup_age = Some(age(newest, self.now_ms));
        self.add_unsaved_volumes(record, vm, newest);
    }

    /// The state cannot know that a volume was attached after the backup.
    fn add_unsaved_volumes(&self, record: &mut view::Recovery, vm: &Vm, backup: &SavedBackup) {
        for disk in self.state.lost_disks(vm, self.node) {
            let DiskKey::Named(id) = disk else { continue };
            let Some(volume) = self.state.volumes.get(id) else { continue };
            if !volume.is_saved_with(vm) || backup.has(volume) {
                continue;
            }
            record.warnings.push(format!("volume '{}' is not in that backup", volume.name));
            if !record.needs.iter().any(|need| need == NEEDS_UNSAVED) {
                record.needs.push(NEEDS_UNSAVED.to_owned());
            }
        }
    }
}

fn print(record: &view::Recovery) -> String {
    let is_vm = record.vm.is_some();
    let mut text = KeyValues::new()
        .optional_line("vm", record.vm)
        .optional_line("name", record.name.as_ref())
        .optional_line("volume", record.volume.as_ref())
        .line("state", &record.state)
        .optional_line("starts", is_vm.then(|| yes_no::print(record.starts)))
        .optional_line("from-backup", is_vm.then(|| yes_no::print(record.from_backup)))
        .optional_line("needs", comma_list::print_any(&record.needs))
        .optional_line("choice", record.choice.as_ref())
        .optional_line("obstacle", record.obstacle.as_ref())
        .optional_line("lost-snapshots", Some(record.lost_snapshots).filter(|count| *count > 0))
        .optional_line("backup", record.backup.as_ref())
        .optional_line("plan", record.plan.as_ref())
        .optional_line("backup-time", record.backup_time.as_ref())
        .optional_line("backup-age", record.backup_age.as_ref())
        .optional_line("target", record.target.as_ref())
        .optional_line("operation", record.operation)
        .optional_line("due", record.due.as_ref())
        .optional_line("error", record.error.as_ref())
        .optional_line("kept-volumes", comma_list::print_any(&record.kept_volumes));
    for warning in &record.warnings {
        text = text.line("warning", warning);
    }
    text.print()
}
