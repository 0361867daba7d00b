//! The verbs of a VM, with the steps that a newer node takes by itself.

use super::request::Request;
use super::{disks, fail_on, failed, settings};
use crate::view::{self, DesiredState, VmState};
use crate::{Code, Error, Vm};
use blixard_text::older_messages;
use std::time::Duration;
use tokio::time::timeout;

/// The VMs of a node that is down neither stop nor wake.
const KILL_TIMEOUT: Duration = Duration::from_secs(60);
const WAKE_TIMEOUT: Duration = Duration::from_secs(300);

pub(super) struct Before {
    pub(super) view: view::Vm,
    /// Those of the snapshots that the call removes.
    merged_volumes: Vec<String>,
}

pub(super) async fn send(named: &Vm, text: &str, requests: &[Request]) -> Result<Before, Error> {
    let view = named.view().await?;
    let vm = &named.cluster.vm(view.id);
    let mut merged_volumes = Vec::new();
    let mut lines = String::new();
    for request in requests {
        let mut omitted: &[&str] = &[];
        match &*request.verb {
            "stop" | "restart" | "pause" | "revert" => {
                if request.flag("wake").is_some() {
                    omitted = &["wake"];
                }
                if request.flag("wake") != Some(false) {
                    // One that cannot wake can still be stopped, and keeps its memory.
                    wake(vm, &view).await;
                }
            }
            "delete" if request.flag("force") == Some(true) => {
                stop_for_deletion(vm, &view, request).await?;
                omitted = &["force", "version"];
            }
            "delete" if request.flag("force") == Some(false) => omitted = &["force"],
            "remove-snapshot" => merged_volumes.extend(disks::volumes_of_snapshot(vm, request).await),
            _ => {}
        }
        lines += &request.rewrite(&request.verb, omitted);
    }
    let lines = if requests.is_empty() { text } else { &lines };
    let has_set = requests.iter().any(|request| request.verb == "set");
    match vm.control(lines).await {
        // Saved memory needs the same hardware, whereas a running VM takes a change for its next start.
        Err(error) if has_set && error.code() == Some(Code::Busy) && wake(vm, &view).await => vm.control(lines).await?,
        written => written?,
    }
    Ok(Before { view, merged_volumes })
}

/// Lets a sleeping VM take a verb as a running one does. Returns whether it has woken one.
async fn wake(vm: &Vm, view: &view::Vm) -> bool {
    if view.state != VmState::Asleep && !view.falling_asleep {
        return false;
    }
    let resume = async {
        settled(vm).await?;
        vm.control("resume").await?;
        reach(vm, &[VmState::Running]).await
    };
    matches!(timeout(WAKE_TIMEOUT, resume).await, Ok(Ok(_)))
}

/// The deletion that follows reports a VM that is protected, or has not stopped.
async fn stop_for_deletion(vm: &Vm, view: &view::Vm, request: &Request) -> Result<(), Error> {
    if view.spec.protect() {
        return Ok(());
    }
    // A user with whom the VM is shared may kill it, but neither change nor delete it. This also checks `version=`.
    let probe = request.rewrite(&format!("set priority={}", view.spec.priority()), &["force", "volumes", "id"]);
    if let Err(error) = vm.control(&probe).await {
        return if request.has_any(&["version"]) { Err(error) } else { Ok(()) };
    }
    // Its volumes may stay, so the guest gets a moment to flush them.
    let has_cache = !view.volumes.is_empty() && (view.state == VmState::Running || wake(vm, view).await);
    if vm.control(if has_cache { "stop grace=10s" } else { "kill" }).await.is_ok() {
        let _stopped = timeout(KILL_TIMEOUT, settled(vm)).await;
    }
    Ok(())
}

pub(super) async fn wait(
    vm: &Vm,
    before: &Before,
    requests: &[Request],
    warnings: &mut Vec<String>,
) -> Result<(), Error> {
    for request in requests {
        match &*request.verb {
            "start" | "restart" | "resume" => drop(reach(vm, &[VmState::Running]).await?),
            "pause" => drop(reach(vm, &[VmState::Paused]).await?),
            "suspend" => drop(reach(vm, &[VmState::Suspended]).await?),
            "stop" | "kill" => {
                let view = reach(vm, &[VmState::Stopped, VmState::Defined, VmState::Suspended]).await?;
                if let Some(error) = view.error.as_ref().filter(|error| older_messages::is_kill(error)) {
                    warnings.push(format!("VM {} was {error}", view.label()));
                }
            }
            "delete" => vm.until_gone().await?,
            "set" => settings::wait(vm, &before.view, request, warnings).await?,
            "snapshot" => drop(disks::wait_for_job(vm, older_messages::is_snapshot_failure).await?),
            "revert" => wait_for_revert(vm, &before.view).await?,
            "remove-snapshot" => disks::wait_for_removal(vm, request, &before.merged_volumes).await?,
            "clone" => disks::wait_for_clone(vm, request).await?,
            "migrate" => disks::wait_for_migration(vm, &before.view, request).await?,
            "move" => fail_on(settled(vm).await?.disk_job_error)?,
            "attach" | "detach" | "add-nic" | "remove-nic" | "eject" | "insert" => {
                fail_on(settled(vm).await?.device_error)?;
            }
            _ => {}
        }
    }
    Ok(())
}

async fn wait_for_revert(vm: &Vm, before: &view::Vm) -> Result<(), Error> {
    let goal = match disks::wait_for_job(vm, older_messages::is_revert_failure).await?.desired {
        _ if before.state == VmState::Failed => return Ok(()),
        DesiredState::Running => VmState::Running,
        DesiredState::Paused => VmState::Paused,
        _ => return Ok(()),
    };
    reach(vm, &[goal]).await.map(drop)
}

async fn settled(vm: &Vm) -> Result<view::Vm, Error> {
    vm.cluster.settle(&vm.directory()?).await?;
    vm.view().await
}

/// Fails unless the VM settles in one of these states.
async fn reach(vm: &Vm, goals: &[VmState]) -> Result<view::Vm, Error> {
    let (word, view) = vm.settle_or_fail("wait").await?;
    if goals.contains(&VmState::from(&*word)) {
        return Ok(view);
    }
    if goals == [VmState::Suspended] {
        fail_on(view.disk_job_error)?;
    }
    Err(failed(view.error.unwrap_or_else(|| format!("it has settled in state '{word}'"))))
}
