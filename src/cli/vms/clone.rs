//! `blixard clone`: the verb `clone`, and the wait for the copy.

use super::wait::{self, Deadline};
use blixard_client::{Cluster, Error};
use blixard_command::failure::Failure;
use blixard_command::output::print;
use blixard_command::text::{parse_name, parse_vm};
use blixard_command::write;
use blixard_text::Refusal;
use clap::Args;

#[derive(Debug, Clone, Args)]
pub struct CloneArgs {
    /// The VM to copy as it is now, or one of its snapshots
    #[arg(value_name = "VM[/SNAPSHOT]", value_parser = parse_source)]
    source: (String, Option<String>),
    /// The new VM's name, which is also its host name
    #[arg(value_parser = parse_name)]
    name: String,
    /// Take the container image that the snapshot was taken with, and not the VM's present one
    #[arg(long)]
    with_image: bool,
    /// Return as soon as the VM exists, while its disk is still being copied
    #[arg(long)]
    no_wait: bool,
}

fn parse_source(text: &str) -> Result<(String, Option<String>), Refusal> {
    let (vm, snapshot) = text.split_once('/').unzip();
    Ok((parse_vm(vm.unwrap_or(text))?, snapshot.map(parse_name).transpose()?))
}

pub(super) async fn run(client: &Cluster, arguments: &CloneArgs) -> Result<(), Failure> {
    let CloneArgs { source: (source, snapshot), name, with_image, no_wait } = arguments;
    if *with_image && snapshot.is_none() {
        return Err(Failure::InvalidArguments("--with-image needs a snapshot, as in 'blixard clone VM/SNAPSHOT NAME'"));
    }
    let image = if *with_image { " with-image=yes" } else { "" };
    let from = snapshot.as_ref().map(|name| format!(" snapshot={name}")).unwrap_or_default();
    let mut call = write::call_vm(client, &client.vm(source), &format!("clone{from} name={name}{image}")).await?;
    let id = wait::created(&mut call).await?;
    if !no_wait {
        match wait::outcome(&client.vm(&id), &mut call, Deadline::NEVER).await {
            Err(Failure::Client(error @ Error::Failed { .. })) => {
                return Err(Failure::Vm(format!("{error}; delete VM {name} with its volumes, and clone again")));
            }
            outcome => outcome?,
        }
    }
    print(format!("{id}\n").as_bytes())
}
