//! `blixard start`, `stop`, `restart`, `kill`, `pause`, `suspend` and `resume`.

use super::group::Group;
use super::wait::{self, Goal};
use super::{parse_duration, print_duration};
use blixard_client::failure::Failure;
use blixard_client::json::{Object, settle};
use blixard_client::output::print;
use blixard_client::vm::{parse_vm, volume_names, write};
use blixard_ninep::client::Client;
use clap::Args;
use std::io::{self, Write};
use std::process::ExitCode;
use std::time::Duration;
use tokio::time::Instant;

/// The VMs of a node that is down do not stop.
const KILL_TIMEOUT: Duration = Duration::from_secs(60);
const WAKE_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Debug, Clone, Args)]
pub struct Targets {
    /// Names or numbers
    #[arg(required_unless_present_any = ["all", "tag"], conflicts_with_all = ["all", "tag"])]
    #[arg(value_name = "VM", value_parser = parse_vm)]
    vms: Vec<String>,
    #[command(flatten)]
    group: Group,
    /// Fail if the VMs have not reached their state after this long; the request stays in effect
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    timeout: Option<Duration>,
    /// Return as soon as the request has been accepted
    #[arg(long, conflicts_with = "timeout")]
    no_wait: bool,
}

#[derive(Debug, Clone, Args)]
pub struct Start {
    #[command(flatten)]
    pub(super) targets: Targets,
    /// Also wait until the guests are ready, as 'launch' does
    #[arg(long, conflicts_with = "no_wait")]
    ready: bool,
}

impl Start {
    pub(super) fn goal(&self) -> Goal {
        if self.ready { Goal::Ready } else { Goal::Running }
    }
}

#[derive(Debug, Clone, Args)]
pub struct Stop {
    #[command(flatten)]
    pub(super) targets: Targets,
    /// Kill a guest that has not shut down after this long; default: the VM's grace=
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    grace: Option<Duration>,
}

impl Stop {
    /// The line for `ctl`.
    pub(super) fn line(&self) -> String {
        self.grace.map_or_else(|| "stop".to_owned(), |grace| format!("stop grace={}", print_duration(grace)))
    }
}

/// Sends the line to every VM first, so that they all work at once, then prints each one's result.
/// One VM's failure does not affect the others.
pub(super) async fn run(client: &Client, line: &str, targets: &Targets, goal: Goal) -> Result<ExitCode, Failure> {
    let mut exit_code = ExitCode::SUCCESS;
    let mut fail = |failure: Failure| {
        // The exit code reports the failure even if this cannot be printed.
        let _ = io::stderr().write_all(format!("blixard: {failure}\n").as_bytes());
        exit_code = ExitCode::FAILURE;
    };
    // A group may have VMs in any state, and these verbs are for the running ones.
    let applies = |vm: &Object| match (line, vm.get("state")) {
        (_, "asleep") => true,
        ("suspend", state) => state == "running",
        ("resume", "suspended") => true,
        ("restart" | "pause" | "resume", state) => matches!(state, "starting" | "running" | "paused"),
        _ => true,
    };
    let selected = targets.group.select(client, applies).await?;
    let mut accepted = Vec::new();
    for vm in targets.vms.iter().chain(&selected) {
        if matches!(line.split(' ').next(), Some("stop" | "restart" | "pause")) {
            // One that cannot wake can still be stopped, and keeps its memory.
            wake(client, vm).await;
        }
        match write(client, vm, "ctl", &format!("{line}\n")).await {
            Ok(()) => accepted.push(vm),
            Err(failure) => fail(failure),
        }
    }
    let started = Instant::now();
    for vm in accepted.into_iter().filter(|_| !targets.no_wait) {
        let remaining = || targets.timeout.map(|timeout| timeout.saturating_sub(started.elapsed()));
        let reached = async {
            if goal == Goal::Ready {
                // A resumed guest is ready before its volumes have dropped the layers of the suspend.
                wait::until(client, vm, Goal::Running, remaining()).await?;
            }
            wait::until(client, vm, goal, remaining()).await
        };
        match reached.await {
            Ok(state) => print(format!("{vm} {state}\n").as_bytes())?,
            Err(failure) => fail(failure),
        }
    }
    Ok(exit_code)
}

/// Lets a sleeping VM take a verb as a running one does. Returns whether it has woken one.
pub(super) async fn wake(client: &Client, vm: &str) -> bool {
    let Ok(status) = Object::of_vm(client, vm).await else { return false };
    if status.get("state") != "asleep" && status.value("falling_asleep") != true {
        return false;
    }
    let directory = format!("vms/{vm}");
    let resume = async {
        settle(client, &directory).await?;
        write(client, vm, "ctl", "resume\n").await?;
        wait::until(client, vm, Goal::Running, None).await
    };
    matches!(tokio::time::timeout(WAKE_TIMEOUT, resume).await, Ok(Ok(_)))
}

/// `delete --force`. The deletion then reports any VM that has not stopped.
pub(crate) async fn kill_for_deletion(client: &Client, vms: impl Iterator<Item = &Object>) {
    let mut killed = Vec::new();
    for vm in vms.filter(|vm| vm.value("spec/protect") != true) {
        // A user with whom the VM is shared may kill it, but neither change nor delete it.
        let is_permitted =
            write(client, &vm.id(), "ctl", &format!("set priority={}\n", vm.value("spec/priority"))).await.is_ok();
        // Its volumes may stay, so the guest gets a moment to flush them.
        let has_cache =
            volume_names(vm).next().is_some() && (vm.get("state") == "running" || wake(client, &vm.id()).await);
        let line = if has_cache { "stop grace=10s\n" } else { "kill\n" };
        if is_permitted && write(client, &vm.id(), "ctl", line).await.is_ok() {
            killed.push(vm.id());
        }
    }
    let deadline = Instant::now() + KILL_TIMEOUT;
    for vm in killed {
        let _ = tokio::time::timeout_at(deadline, settle(client, &format!("vms/{vm}"))).await;
    }
}
