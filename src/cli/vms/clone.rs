//! `blixard clone`: the verb `clone`, and the wait for the copy.

use super::wait::{self, Goal};
use super::{Status, parse_name, parse_vm, write};
use crate::failure::Failure;
use crate::output::print;
use blixard_ninep::client::Client;
use blixard_text::Refusal;
use clap::Args;

#[derive(Debug, Clone, Args)]
pub struct CloneArgs {
    /// The snapshot to copy; 'blixard cat vms/VM/snapshots/list' lists them
    #[arg(value_name = "VM/SNAPSHOT", value_parser = parse_source)]
    source: (String, String),
    /// The new VM's name, which is also its host name
    #[arg(value_parser = parse_name)]
    name: String,
    /// Return as soon as the VM exists, while its disk is still being copied
    #[arg(long)]
    no_wait: bool,
}

fn parse_source(text: &str) -> Result<(String, String), Refusal> {
    let malformed = || Refusal::invalid("invalid snapshot: write VM/SNAPSHOT, as in web/nightly");
    let (vm, snapshot) = text.split_once('/').ok_or_else(malformed)?;
    Ok((parse_vm(vm)?, parse_name(snapshot)?))
}

pub(super) async fn run(client: &Client, arguments: &CloneArgs) -> Result<(), Failure> {
    let CloneArgs { source: (source, snapshot), name, no_wait } = arguments;
    write(client, source, "ctl", &format!("clone snapshot={snapshot} name={name}\n")).await?;
    let id = Status::read(client, name).await?.get("id").to_owned();
    if !no_wait {
        wait::until(client, &id, Goal::Stopped, None).await?;
        let status = Status::read(client, &id).await?;
        let error = status.get("error");
        if !error.is_empty() {
            return Err(Failure::Vm(format!("VM {name} has no disk: {error}; delete it and clone again")));
        }
    }
    print(format!("{id}\n").as_bytes())
}
