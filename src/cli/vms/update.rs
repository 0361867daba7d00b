//! `blixard update`.

use super::logs::indented_output;
use super::pipeline::{Target, dependents_last};
use super::power::Targets;
use super::wait::{self, Deadline};
use blixard_client::view::{self, VmState};
use blixard_client::{Cluster, Error, Vm};
use blixard_command::failure::Failure;
use blixard_command::output::{print, print_error};
use blixard_command::text::parse_name;
use blixard_command::warnings;
use blixard_command::write::{self, Write};
use clap::Args;
use std::process::ExitCode;

#[derive(Debug, Clone, Args)]
pub struct Update {
    #[command(flatten)]
    targets: Targets,
    /// Take this image; default: the newest version of the VM's own
    #[arg(long, value_parser = parse_name, conflicts_with_all = ["all", "tag"])]
    image: Option<String>,
    /// If the new version fails, take a snapshot of its state, and go back to the old version and its data
    #[arg(long)]
    rollback: bool,
}

impl Update {
    /// Updates one VM at a time, in the order of `after=`, because a new application may need its new database.
    pub(super) async fn run(&self, client: &Cluster) -> Result<ExitCode, Failure> {
        let mut all = Target::named(client, &self.targets.vms).await;
        // An update would start a stopped VM, which nobody has asked for by naming its group.
        let pick = |vm: &view::Vm| {
            let is_in_service = matches!(vm.state, VmState::Running | VmState::Asleep | VmState::Failed);
            (vm.container && is_in_service).then(|| Target::new(client.vm(vm.label()), vm))
        };
        all.extend(self.targets.group.select(client, pick).await?);
        write::confirm_all(client, all.iter().map(|target| Write::to_vm(&target.vm, &self.line())), None).await?;

        let deadline = Deadline::after(self.targets.timeout);
        let mut exit_code = ExitCode::SUCCESS;
        for target in dependents_last(all) {
            if let Err(failure) = self.update(client, &target.vm, deadline).await {
                print_error(failure);
                exit_code = ExitCode::FAILURE;
            }
        }
        Ok(exit_code)
    }

    /// The line for `call`.
    fn line(&self) -> String {
        let image = self.image.as_ref().map(|image| format!(" image={image}")).unwrap_or_default();
        let rollback = if self.rollback { " rollback=yes" } else { "" };
        format!("update{image}{rollback}")
    }

    async fn update(&self, client: &Cluster, vm: &Vm, deadline: Deadline) -> Result<(), Failure> {
        let name = vm.name();
        if self.targets.no_wait {
            return write::submit_to_vm(client, vm, &self.line()).await;
        }
        let mut call = write::call_vm(client, vm, &self.line()).await?;
        let outcome = wait::with_phase(vm, deadline.run(warnings::wait(&mut call))).await;
        match outcome {
            None => Err(Failure::Vm(format!("timed out: the update of VM {name} goes on; see 'blixard show {name}'"))),
            Some(Err(error @ Error::Failed { .. })) if call.has_operation() => Err(explain(client, vm, error).await),
            Some(Err(error @ Error::Connection { .. })) => {
                Err(Failure::Vm(format!("{error}; the update of VM {name} goes on; see 'blixard show {name}'")))
            }
            Some(Err(error)) => Err(error.into()),
            Some(Ok(())) => {
                let word = if call.has_operation() { "updated" } else { "unchanged" };
                print(format!("{name} {word}\n").as_bytes())
            }
        }
    }
}

/// Says why the update has failed, with the last output of the new version and the way back.
async fn explain(client: &Cluster, vm: &Vm, error: Error) -> Failure {
    let Ok(status) = vm.view().await else { return error.into() };
    let Some(reason) = &status.update_error else { return error.into() };
    let name = status.label();
    let mut message = format!("the update of VM {name} has failed: {reason}");
    message.extend(indented_output(client, &format!("vms/{}/update-output", status.id)).await);
    if let Some(snapshot) = &status.update_fallback {
        let start = if status.state == VmState::Stopped { format!(" && blixard start {name}") } else { String::new() };
        if status.state == VmState::Running {
            message +=
                &format!("\nThe failed version still gets visitors. 'blixard snapshot create {name}' saves its data.");
        }
        message += &format!(
            "\nThis goes back to the old version, and discards what the VM has written since that snapshot:\n  \
             blixard snapshot revert {name} {snapshot} --with-image{start}"
        );
    }
    Failure::Vm(message)
}
