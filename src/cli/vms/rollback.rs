//! `blixard rollback`.

use super::logs::last_output;
use super::parse_duration;
use super::update_failure::unfinished;
use super::wait::{self, Deadline};
use blixard_client::view::VmState;
use blixard_client::{Cluster, Error, Vm};
use blixard_command::failure::Failure;
use blixard_command::output::print;
use blixard_command::text::parse_vm;
use blixard_command::{warnings, write};
use clap::Args;
use std::time::Duration;

const VERB: &str = "rollback";

#[derive(Debug, Clone, Args)]
pub struct Rollback {
    /// The VM's name or number
    #[arg(value_parser = parse_vm)]
    vm: String,
    /// Fail if the old version does not work after this long; the rollback goes on
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    timeout: Option<Duration>,
    /// Return as soon as the request has been accepted
    #[arg(long, conflicts_with = "timeout")]
    no_wait: bool,
}

impl Rollback {
    pub(super) async fn run(&self, client: &Cluster) -> Result<(), Failure> {
        let (name, vm) = (&self.vm, client.vm(&self.vm));
        if self.no_wait {
            return write::submit_to_vm(client, &vm, VERB).await;
        }
        let mut call = write::call_vm(client, &vm, VERB).await?;
        match wait::with_phase(&vm, Deadline::after(self.timeout).run(warnings::wait(&mut call))).await {
            None => Err(unfinished("timed out:", VERB, name)),
            Some(Err(error @ Error::Failed { .. })) if call.has_operation() => Err(explain(client, &vm, error).await),
            Some(Err(error @ Error::Connection { .. })) => Err(unfinished(&format!("{error};"), VERB, name)),
            Some(Err(error)) => Err(error.into()),
            Some(Ok(())) => {
                let outcome = if call.has_operation() { "rolled back" } else { "unchanged" };
                print(format!("{name} {outcome}\n").as_bytes())
            }
        }
    }
}

async fn explain(client: &Cluster, vm: &Vm, error: Error) -> Failure {
    let Ok(status) = vm.view().await else { return error.into() };
    let Some(reason) = &status.update_error else { return error.into() };
    let mut message = format!("the rollback of VM {} has failed: {reason}", status.label());
    if status.state == VmState::Failed {
        message.extend(last_output(client, status.id).await);
    }
    Failure::Vm(message)
}
