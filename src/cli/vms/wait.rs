//! Waiting for a VM: the progress line, and the explanation of a failure or a timeout.

use super::logs::last_output;
use blixard_client::failure::{Failure, at};
use blixard_client::json::Object;
use blixard_client::output::warn;
use blixard_client::progress;
use blixard_client::vm::follow;
use blixard_ninep::client::Client;
use blixard_ninep::linux::open;
use std::time::Duration;

/// The time for one request, so that a VM that has reached its goal is not reported as timed out.
const TIMEOUT_MIN: Duration = Duration::from_millis(500);
const STEADY_TIMEOUT: Duration = Duration::from_secs(30);

/// The state to wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Goal {
    Running,
    Ready,
    Paused,
    Suspended,
    Stopped,
}

impl Goal {
    fn file(self) -> &'static str {
        if self == Goal::Ready { "ready" } else { "wait" }
    }

    fn is_reached_by(self, state: &str) -> bool {
        matches!(
            (self, state),
            (Goal::Running, "running")
                | (Goal::Ready, "ready")
                | (Goal::Paused, "paused")
                | (Goal::Suspended | Goal::Stopped, "suspended")
        ) || self == Goal::Stopped && matches!(state, "stopped" | "defined")
    }
}

/// Waits until the VM has reached the goal, and returns its state. A guest whose cloud-init failed is a failure.
pub(super) async fn until(client: &Client, vm: &str, goal: Goal, limit: Option<Duration>) -> Result<String, Failure> {
    let path = format!("vms/{vm}/{}", goal.file());
    let file = client.open(&path, open::READ_ONLY).await.map_err(at(&path))?;
    let limit = limit.unwrap_or(Duration::MAX).max(TIMEOUT_MIN);
    let answer = tokio::select! {
        answer = tokio::time::timeout(limit, file.read(0)) => answer,
        Some(status) = follow_until_failed(client, vm) => return Err(failure(client, &status).await),
    };
    let Ok(line) = answer else {
        return Err(Failure::Vm(format!("timed out: {}", explain(&Object::of_vm(client, vm).await?))));
    };
    let state = String::from_utf8_lossy(&line.map_err(at(&path))?).trim().to_owned();
    if state == "deleted" {
        return Err(Failure::Vm(format!("VM {vm} was deleted")));
    }
    let status = Object::of_vm(client, vm).await?;
    if state == "stopped" && status.get("error").starts_with("killed ") {
        warn(format!("VM {vm} was {}", status.get("error")));
    }
    if goal == Goal::Ready && !status.get("cloud_init_warnings").is_empty() {
        warn(format!("cloud-init in VM {}: {}", status.label(), status.get("cloud_init_warnings")));
    }
    if goal == Goal::Suspended && state != "suspended" && status.text("disk_job_error").is_some() {
        return Err(Failure::Vm(format!("VM {vm} is {state}: {}", status.message("disk_job_error"))));
    }
    if state == "ready" && status.value("container") == true {
        until_steady(client, vm).await?;
    }
    let cloud_init_failed = goal == Goal::Ready && status.get("cloud_init") == "error";
    if goal.is_reached_by(&state) && !cloud_init_failed { Ok(state) } else { Err(failure(client, &status).await) }
}

/// Waits until a container's entry point has outlasted its first moments, or has ended.
async fn until_steady(client: &Client, vm: &str) -> Result<(), Failure> {
    let is_decided = |vm: &Object| {
        vm.get("state") != "running" || !matches!(vm.get("service"), "starting" | "restarting" | "failed")
    };
    // The guest was ready, so only a failure that is known counts.
    let Ok(status) = tokio::time::timeout(STEADY_TIMEOUT, follow(client, vm, is_decided)).await else { return Ok(()) };
    let status = status?;
    if status.get("state") != "running" && status.number("failures") > Some(0) {
        return Err(failure(client, &status).await);
    }
    Ok(())
}

async fn failure(client: &Client, status: &Object) -> Failure {
    let mut message = explain(status);
    if status.get("error").contains("the entry point ") {
        message.extend(last_output(client, status).await);
    }
    Failure::Vm(message)
}

/// Describes the VM's state and names the command to run next.
fn explain(status: &Object) -> String {
    let vm = status.label();
    let guest_log = format!("see 'blixard exec {vm} -- tail /var/log/cloud-init-output.log'");
    match (
        status.get("state"),
        status.value("guest_ready") == true,
        status.get("cloud_init"),
        &*status.message("error"),
    ) {
        ("running", true, "error", _) => {
            format!("VM {vm} is running, but cloud-init failed: {}; {guest_log}", status.message("cloud_init_errors"))
        }
        ("running", true, ..) if status.text("service").is_some() => {
            format!("VM {vm} is running, but its service is {}; see 'blixard logs {vm}'", status.get("service"))
        }
        ("running", true, ..) => format!("VM {vm} is running, but cloud-init has not finished; {guest_log}"),
        ("running", _, _, "") => format!(
            "VM {vm} is running, but its guest agent has not answered; see 'blixard cat vms/{vm}/log' and \
             'blixard cat nodes/{}/status'; use --no-wait for a guest without cloud-init",
            status.get("node")
        ),
        ("waiting", ..) => format!("VM {vm} is waiting for capacity; see 'blixard cat vms/{vm}/why'"),
        ("failed", _, _, error) if !status.get("retry").is_empty() => format!(
            "VM {vm} failed: {error}; see 'blixard cat vms/{vm}/log'; it is retried until you run 'blixard stop {vm}'"
        ),
        (state, _, _, "") => format!("VM {vm} is {state}; see 'blixard cat vms/{vm}/status vms/{vm}/log'"),
        (state, _, _, error) => format!("VM {vm} is in state '{state}': {error}; see 'blixard cat vms/{vm}/log'"),
    }
}

/// Follows the VM's events and shows its phase on a terminal. Returns its status when it has failed: `wait` and
/// `ready` would block through minutes of automatic retries.
async fn follow_until_failed(client: &Client, vm: &str) -> Option<Object> {
    let events = client.open(&format!("vms/{vm}/events"), open::READ_ONLY).await.ok()?;
    let mut shown: Option<(String, progress::Spinner)> = None;
    while !events.read(0).await.ok()?.is_empty() {
        let status = Object::of_vm(client, vm).await.ok()?;
        if status.get("state") == "failed" {
            return Some(status);
        }
        let phase = phase(&status);
        if shown.as_ref().is_none_or(|(before, _)| *before != phase) {
            drop(shown.take());
            shown = Some((phase.clone(), progress::Spinner::new(&phase)));
        }
    }
    None
}

fn phase(status: &Object) -> String {
    let phase = match (status.get("state"), status.value("guest_ready") == true) {
        ("running", true) if status.get("cloud_init") == "running" => "waiting for cloud-init",
        ("running", true) if status.get("service") == "preparing" => "preparing its image and volumes",
        ("running", _) => "booting",
        (state, _) => state,
    };
    format!("{}: {phase}", status.label())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_explanation_names_the_next_step() {
        for (fields, expected) in [
            (r#""state":"running","node":"alpha""#, "'blixard cat nodes/alpha/status'; use --no-wait"),
            (r#""state":"running","guest_ready":true"#, "has not finished; see 'blixard exec web --"),
            (r#""state":"running","guest_ready":true,"cloud_init":"error","cloud_init_errors":"a\nb""#, "failed: a b;"),
            (r#""state":"failed","error":"no disk""#, "'failed': no disk; see 'blixard cat vms/web/log'"),
            (r#""state":"failed","retry":"2026","error":"no tap""#, "vms/web/log'; it is retried"),
            (r#""state":"waiting""#, "vms/web/why"),
            (r#""state":"stopping","name":null"#, "VM 7 is stopping"),
        ] {
            let message = explain(&serde_json::from_str(&format!(r#"{{"id":7,"name":"web",{fields}}}"#)).unwrap());
            assert!(message.contains(expected), "{message}");
        }
    }
}
