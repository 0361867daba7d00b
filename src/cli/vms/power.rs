//! `blixard start`, `stop`, `restart`, `kill`, `pause`, `suspend` and `resume`.

use super::batch::Batch;
use super::group::Group;
use super::pipeline::{Order, Pipeline, Target, dependents_first};
use super::wait::{self, Deadline};
use super::{parse_duration, print_duration};
use blixard_client::internal::Reading;
use blixard_client::view::{self, VmState};
use blixard_client::{Call, Cluster, Error, Vm};
use blixard_command::failure::Failure;
use blixard_command::output::{print, print_error};
use blixard_command::text::parse_vm;
use blixard_command::warnings::warn_once;
use blixard_command::write::{self, Write};
use clap::Args;
use futures::StreamExt;
use std::process::ExitCode;
use std::time::Duration;

/// The state to wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Goal {
    Running,
    Ready,
    Healthy,
    Paused,
    Suspended,
    Stopped,
}

#[derive(Debug, Clone, Args)]
pub struct Targets {
    /// Names or numbers
    #[arg(required_unless_present_any = ["all", "tag"], conflicts_with_all = ["all", "tag"])]
    #[arg(value_name = "VM", value_parser = parse_vm)]
    pub(super) vms: Vec<String>,
    #[command(flatten)]
    pub(super) group: Group,
    /// Fail if the VMs have not reached their state after this long; the request stays in effect
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(super) timeout: Option<Duration>,
    /// Return as soon as the request has been accepted
    #[arg(long, conflicts_with = "timeout")]
    pub(super) no_wait: bool,
}

#[derive(Debug, Clone, Args)]
pub struct Start {
    #[command(flatten)]
    pub(super) targets: Targets,
    /// Also wait until the guests are ready, as 'launch' does
    #[arg(long, conflicts_with = "no_wait")]
    ready: bool,
    /// Also wait until their checks pass; fail if one becomes unhealthy or has no check=
    #[arg(long, conflicts_with = "no_wait")]
    healthy: bool,
}

impl Start {
    pub(super) fn goal(&self) -> Goal {
        if self.healthy {
            return Goal::Healthy;
        }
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
    /// The line for `call`.
    pub(super) fn line(&self) -> String {
        self.grace.map_or_else(|| "stop".to_owned(), |grace| format!("stop grace={}", print_duration(grace)))
    }
}

/// Prints each VM's result. One VM's failure does not affect the others.
pub(super) async fn run(client: &Cluster, line: &str, targets: &Targets, goal: Goal) -> Result<ExitCode, Failure> {
    let mut exit_code = ExitCode::SUCCESS;
    let mut fail = |failure: Failure| {
        print_error(failure);
        exit_code = ExitCode::FAILURE;
    };
    let mut all = Target::named(client, &targets.vms).await;
    let pick = |vm: &view::Vm| applies(line, &vm.state).then(|| Target::new(client.vm(vm.label()), vm));
    all.extend(targets.group.select(client, pick).await?);
    if goal == Goal::Stopped || line == "restart" {
        all = dependents_first(all);
    }
    write::confirm_all(client, all.iter().map(|target| Write::to_vm(&target.vm, line)), None).await?;
    if targets.no_wait {
        let order = |target| Order { target, line: line.to_owned(), reading: Reading::UntilCommit };
        let mut pipeline = Pipeline::new(all.into_iter().map(order));
        while let Some(reply) = pipeline.next().await {
            if let Err(error) = reply.call {
                fail(error.into());
            }
        }
        return Ok(exit_code);
    }
    let deadline = Deadline::after(targets.timeout);
    let mut batch = Batch::new(line, all);
    while let Some(reply) = batch.next_reply().await {
        if let Err(error) = reply {
            fail(error.into());
        }
    }
    let finish = async |vm: Vm, call: Result<Call, Error>| match call {
        Ok(mut call) => (deadline.run(reach(&vm, &mut call, goal)).await, call.warnings().to_vec()),
        Err(error) => (Some(Err(error)), Vec::new()),
    };
    let vms = batch.vms();
    let mut results = std::pin::pin!(batch.results(&finish));
    for vm in &vms {
        let Some((outcome, warnings)) = wait::with_phase(vm, results.next()).await else { break };
        warnings.iter().for_each(warn_once);
        let concluded = match goal {
            Goal::Healthy => wait::conclude_health(client, vm, outcome).await,
            _ => wait::conclude(client, vm, outcome).await,
        };
        match concluded {
            Ok(status) => report(vm, &status, goal)?,
            Err(failure) => fail(failure),
        }
    }
    Ok(exit_code)
}

/// A group may have VMs in any state, and some verbs are only for the running ones.
fn applies(line: &str, state: &VmState) -> bool {
    match (line, state) {
        (_, VmState::Asleep) | ("resume", VmState::Suspended) => true,
        ("suspend", state) => *state == VmState::Running,
        ("restart" | "pause" | "resume", state) => {
            matches!(state, VmState::Starting | VmState::Running | VmState::Paused)
        }
        _ => true,
    }
}

async fn reach(vm: &Vm, call: &mut Call, goal: Goal) -> Result<view::Vm, Error> {
    call.wait().await?;
    match goal {
        Goal::Ready => vm.ready().await,
        Goal::Healthy => vm.healthy().await,
        _ => vm.view().await,
    }
}

/// Prints the state that the call has reached, even if another caller has changed it since.
fn report(vm: &Vm, status: &view::Vm, goal: Goal) -> Result<(), Failure> {
    let state = match goal {
        Goal::Ready => {
            wait::warn_of_cloud_init(status);
            wait::warn_of_pending_check(status);
            "ready"
        }
        Goal::Healthy => "healthy",
        Goal::Running => "running",
        Goal::Paused => "paused",
        Goal::Suspended => "suspended",
        Goal::Stopped if matches!(status.state, VmState::Defined | VmState::Suspended) => status.state.as_str(),
        Goal::Stopped => "stopped",
    };
    print(format!("{} {state}\n", vm.name()).as_bytes())
}
