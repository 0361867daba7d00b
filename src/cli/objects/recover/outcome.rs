//! Waits until each VM of a recovery runs or has failed, and reports that.

use super::survey::label;
use blixard_client::view::{self, DesiredState, RecoveryState, VmState};
use blixard_client::{Cluster, Error, Vm};
use blixard_command::failure::Failure;
use blixard_command::output::{print, print_error, warn};
use blixard_command::progress::with_spinner;
use blixard_text::{Code, one_line};
use futures::{StreamExt, TryStreamExt, stream};
use std::process::ExitCode;
use std::time::Duration;

/// Each wait holds an open file. The recoveries themselves do not depend on it.
const WAITS_AT_ONCE: usize = 64;
/// A recovery that makes no progress has no event.
const STALL_CHECK_INTERVAL: Duration = Duration::from_secs(5);

pub(super) struct Outcome {
    label: String,
    /// None if it has been deleted.
    vm: Option<view::Vm>,
}

pub(super) async fn await_all(client: &Cluster, records: &[view::Recovery]) -> Result<Vec<Outcome>, Failure> {
    let vms = records.iter().filter_map(|record| Some((client.vm(record.vm?), label(record))));
    let outcomes = stream::iter(vms).map(|(vm, label)| await_one(vm, label)).buffered(WAITS_AT_ONCE);
    with_spinner("recovering", outcomes.try_collect()).await
}

async fn await_one(vm: Vm, label: String) -> Result<Outcome, Failure> {
    let ended = tokio::select! {
        ended = vm.until(has_ended) => ended,
        error = report_stalls(&vm, &label) => Err(error),
    };
    match ended {
        Ok(vm) => Ok(Outcome { label, vm: Some(vm) }),
        Err(error) if error.code() == Some(Code::NotFound) => Ok(Outcome { label, vm: None }),
        Err(error) => Err(error.into()),
    }
}

fn has_ended(vm: &view::Vm) -> bool {
    match vm.recovery {
        Some(RecoveryState::Running) => false,
        Some(RecoveryState::Done) => {
            !should_run(vm)
                || matches!(vm.state, VmState::Running | VmState::Paused | VmState::Failed | VmState::Waiting)
        }
        _ => true,
    }
}

fn should_run(vm: &view::Vm) -> bool {
    matches!(vm.desired, DesiredState::Running | DesiredState::Paused)
}

async fn report_stalls(vm: &Vm, label: &str) -> Error {
    let mut reported = None;
    loop {
        tokio::time::sleep(STALL_CHECK_INTERVAL).await;
        let problem = match vm.view().await {
            Ok(view) if view.recovery == Some(RecoveryState::Running) => view.recovery_error,
            Ok(view) if view.state == VmState::Starting => view.error,
            Ok(_) => None,
            Err(error) => return error,
        };
        if let Some(reason) = problem.as_ref().filter(|_| problem != reported) {
            warn(format!("{label} is waiting: {reason}"));
        }
        reported = problem;
    }
}

pub(super) fn report(outcomes: &[Outcome], prints_successes: bool) -> Result<ExitCode, Failure> {
    let mut exit_code = ExitCode::SUCCESS;
    for Outcome { label, vm } in outcomes {
        if let Some(vm) = vm.as_ref().filter(|vm| prints_successes && vm.recovery == Some(RecoveryState::Done)) {
            print(format!("{label} {}\n", describe_recovered(vm)).as_bytes())?;
            vm.recovery_skipped.iter().for_each(|skipped| warn(format!("{label}: skipped {skipped}")));
        }
    }
    for Outcome { label, vm } in outcomes {
        if let Some(problem) = vm.as_ref().map_or(Some("was deleted".to_owned()), problem) {
            print_error(format_args!("{label} {}", one_line(&problem)));
            exit_code = ExitCode::FAILURE;
        }
    }
    Ok(exit_code)
}

fn describe_recovered(vm: &view::Vm) -> String {
    let place = vm.node.as_ref().map(|node| format!(" on {node}")).unwrap_or_default();
    let mut text = format!("is {}{place}", vm.state);
    match (&vm.recovery_backup, &vm.recovery_backup_age) {
        (Some(backup), Some(age)) => text += &format!(", from {backup}, which was {age} old"),
        _ => text += ", and needed no backup",
    }
    if !vm.recovery_kept.is_empty() {
        text += &format!("; kept volumes: {}", vm.recovery_kept.join(" "));
    }
    text
}

/// Completes a sentence that starts with the VM's name.
fn problem(vm: &view::Vm) -> Option<String> {
    let reason = |reasons: [&Option<String>; 2]| {
        reasons.into_iter().flatten().next().map_or("see its status", String::as_str).to_owned()
    };
    match vm.recovery {
        Some(RecoveryState::Done) if !should_run(vm) => None,
        Some(RecoveryState::Done) if vm.node_lost => Some("is recovered, but its new node is lost too".to_owned()),
        Some(RecoveryState::Done) if matches!(vm.state, VmState::Running | VmState::Paused) => None,
        Some(RecoveryState::Done) => {
            Some(format!("is recovered, but has not started: {}", reason([&vm.error, &vm.why])))
        }
        None if !vm.node_lost => Some("was not recovered: its node has returned with the newer data".to_owned()),
        _ => Some(format!("was not recovered: {}", reason([&vm.recovery_error, &vm.error]))),
    }
}
