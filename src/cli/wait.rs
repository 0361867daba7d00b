//! `blixard wait`, which takes jobs by number and VMs by name.

use crate::jobs;
use crate::vms::parse_duration;
use crate::vms::wait::{self, Deadline};
use blixard_client::view::{self, VmState};
use blixard_client::{Cluster, Error, Vm};
use blixard_command::failure::Failure;
use blixard_command::output::{print, print_error};
use blixard_command::text::parse_vm;
use clap::Args;
use std::process::ExitCode;
use std::time::Duration;

#[derive(Debug, Clone, Args)]
pub struct Wait {
    /// The numbers of jobs, or the names of VMs. After 'vm', a number is a VM too
    #[arg(required = true, value_name = "JOB | VM", value_parser = parse_vm)]
    objects: Vec<String>,
    /// Wait until the checks of the VMs pass
    #[arg(long)]
    healthy: bool,
    /// Wait until the VMs have stopped, as when the command of a container ends
    #[arg(long, conflicts_with = "healthy")]
    stopped: bool,
    /// Fail after this long; the jobs and VMs are not affected
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    timeout: Option<Duration>,
    #[arg(skip)]
    takes_only_vms: bool,
}

impl Wait {
    /// The same after `blixard vm`.
    pub(super) fn for_vms(self) -> Wait {
        Wait { takes_only_vms: true, ..self }
    }

    pub(super) async fn run(&self, client: &Cluster) -> Result<ExitCode, Failure> {
        let deadline = Deadline::after(self.timeout);
        let numbers = Vec::from_iter(self.objects.iter().filter_map(|word| word.parse::<u64>().ok()));
        if numbers.is_empty() || self.takes_only_vms {
            return self.wait_for_vms(client, deadline).await;
        }
        if numbers.len() < self.objects.len() || self.healthy || self.stopped {
            return Err(Failure::InvalidArguments(
                "a number is a job here; wait for VMs separately, by name or with 'blixard vm wait NUMBER'",
            ));
        }
        let timed_out = || Err(Failure::Object("timed out: a job has not ended yet; see 'blixard jobs'".to_owned()));
        deadline.run(jobs::wait(client, &numbers)).await.unwrap_or_else(timed_out)
    }

    async fn wait_for_vms(&self, client: &Cluster, deadline: Deadline) -> Result<ExitCode, Failure> {
        // A mistyped name is reported before the wait for the others.
        for name in &self.objects {
            client.vm(name).view().await?;
        }
        let mut exit_code = ExitCode::SUCCESS;
        for name in &self.objects {
            match self.wait_for_vm(client, &client.vm(name), deadline).await {
                Ok(state) => print(format!("{name} {state}\n").as_bytes())?,
                Err(failure) => {
                    print_error(failure);
                    exit_code = ExitCode::FAILURE;
                }
            }
        }
        Ok(exit_code)
    }

    /// Returns the word for what the VM has reached.
    async fn wait_for_vm(&self, client: &Cluster, vm: &Vm, deadline: Deadline) -> Result<&'static str, Failure> {
        if self.stopped {
            let outcome = deadline.run(until_stopped(vm)).await;
            if outcome.is_none() {
                return Err(Failure::Vm(format!("timed out: VM {} is still {}", vm.name(), vm.view().await?.state)));
            }
            wait::conclude(client, vm, outcome).await?;
            return Ok("stopped");
        }
        if self.healthy {
            let outcome = wait::with_phase(vm, deadline.run(vm.healthy())).await;
            wait::conclude_health(client, vm, outcome).await?;
            return Ok("healthy");
        }
        if vm.view().await?.state == VmState::Stopped {
            let name = vm.name();
            return Err(Failure::Vm(format!("VM {name} is stopped, and so not ready; --stopped waits for that state")));
        }
        let status = wait::ready(client, vm, deadline).await?;
        wait::warn_of_pending_check(&status);
        // Docker's command of this name waits for the container's end.
        if status.container && !self.takes_only_vms {
            print_error(format!("note: {} still runs; --stopped waits for its end", status.label()));
        }
        Ok("ready")
    }
}

/// A VM that has failed, or has never started, has not done its work.
async fn until_stopped(vm: &Vm) -> Result<view::Vm, Error> {
    let status = vm.until(has_ended).await?;
    if status.state == VmState::Stopped { Ok(status) } else { Err(Error::NotReady(Box::new(status))) }
}

fn has_ended(vm: &view::Vm) -> bool {
    // An update stops the VM for a moment, and may start the old version after the new one has failed.
    vm.update.is_none() && matches!(vm.state, VmState::Defined | VmState::Stopped | VmState::Failed)
}
