//! Waiting for a VM: the progress line, and the explanation of a failure or a timeout.

use super::Status;
use crate::failure::{Failure, at};
use crate::output::warn;
use crate::progress;
use blixard_ninep::client::Client;
use blixard_ninep::linux::open;
use std::time::Duration;

/// The time for one request, so that a VM that has reached its goal is not reported as timed out.
const TIMEOUT_MIN: Duration = Duration::from_millis(500);

/// The state to wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Goal {
    Running,
    Ready,
    Stopped,
}

impl Goal {
    fn file(self) -> &'static str {
        if self == Goal::Ready { "ready" } else { "wait" }
    }

    fn is_reached_by(self, state: &str) -> bool {
        matches!((self, state), (Goal::Running, "running") | (Goal::Ready, "ready"))
            || self == Goal::Stopped && matches!(state, "stopped" | "defined")
    }
}

/// Waits until the VM has reached the goal, and returns its state. A guest whose cloud-init failed is a failure.
pub(super) async fn until(client: &Client, vm: &str, goal: Goal, limit: Option<Duration>) -> Result<String, Failure> {
    let path = format!("vms/{vm}/{}", goal.file());
    let file = client.open(&path, open::READ_ONLY).await.map_err(at(&path))?;
    let limit = limit.unwrap_or(Duration::MAX).max(TIMEOUT_MIN);
    let answer = tokio::select! {
        answer = tokio::time::timeout(limit, file.read(0)) => answer,
        Some(status) = follow_until_failed(client, vm) => return Err(Failure::Vm(explain(&status))),
    };
    let Ok(line) = answer else {
        return Err(Failure::Vm(format!("timed out: {}", explain(&Status::read(client, vm).await?))));
    };
    let state = String::from_utf8_lossy(&line.map_err(at(&path))?).trim().to_owned();
    if state == "deleted" {
        return Err(Failure::Vm(format!("VM {vm} was deleted")));
    }
    let status = Status::read(client, vm).await?;
    if state == "stopped" && status.get("error").starts_with("killed ") {
        warn(format!("VM {vm} was {}", status.get("error")));
    }
    if goal == Goal::Ready && !status.get("cloud-init-warnings").is_empty() {
        warn(format!("cloud-init in VM {}: {}", label(&status), status.get("cloud-init-warnings")));
    }
    let cloud_init_failed = goal == Goal::Ready && status.get("cloud-init") == "error";
    if goal.is_reached_by(&state) && !cloud_init_failed { Ok(state) } else { Err(Failure::Vm(explain(&status))) }
}

/// The VM's name, or its number if it has none.
fn label(status: &Status) -> &str {
    Some(status.get("name")).filter(|name| !name.is_empty()).unwrap_or(status.get("id"))
}

/// Describes the VM's state and names the command to run next.
fn explain(status: &Status) -> String {
    let vm = label(status);
    let guest_log = format!("see 'blixard exec {vm} -- tail /var/log/cloud-init-output.log'");
    match (status.get("state"), status.get("guest"), status.get("cloud-init"), status.get("error")) {
        ("running", "ready", "error", _) => {
            format!("VM {vm} is running, but cloud-init failed: {}; {guest_log}", status.get("cloud-init-errors"))
        }
        ("running", "ready", ..) => format!("VM {vm} is running, but cloud-init has not finished; {guest_log}"),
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
async fn follow_until_failed(client: &Client, vm: &str) -> Option<Status> {
    let events = client.open(&format!("vms/{vm}/events"), open::READ_ONLY).await.ok()?;
    let mut shown: Option<(String, progress::Spinner)> = None;
    while !events.read(0).await.ok()?.is_empty() {
        let status = Status::read(client, vm).await.ok()?;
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

fn phase(status: &Status) -> String {
    let phase = match (status.get("state"), status.get("guest")) {
        ("running", "ready") if status.get("cloud-init") == "running" => "waiting for cloud-init",
        ("running", _) => "booting",
        (state, _) => state,
    };
    format!("{}: {phase}", label(status))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_explanation_names_the_next_step() {
        for (lines, expected) in [
            ("state running\nguest silent\nnode alpha", "'blixard cat nodes/alpha/status'; use --no-wait"),
            ("state running\nguest ready\ncloud-init running", "has not finished; see 'blixard exec web --"),
            ("state running\nguest ready\ncloud-init error\ncloud-init-errors runcmd", "cloud-init failed: runcmd;"),
            ("state failed\nerror no bootable disk", "'failed': no bootable disk; see 'blixard cat vms/web/log'"),
            ("state failed\nretry 2026\nerror no tap", "failed: no tap; see 'blixard cat vms/web/log'; it is retried"),
            ("state waiting", "vms/web/why"),
        ] {
            let message = explain(&Status(format!("id 7\nname web\n{lines}\n")));
            assert!(message.contains(expected), "{message}");
        }
        assert!(explain(&Status("id 7\nstate stopping\n".to_owned())).starts_with("VM 7 is stopping"));
    }
}
