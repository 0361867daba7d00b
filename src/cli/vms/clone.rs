//! `blixard clone`: the verb `clone`, and the wait for the copy.

use super::wait::{self, Goal};
use blixard_client::failure::Failure;
use blixard_client::json::Object;
use blixard_client::output::print;
use blixard_client::vm::{disk_work, follow, parse_name, parse_vm, volume_names, write};
use blixard_ninep::client::Client;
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
    /// Return as soon as the VM exists, while its disk is still being copied
    #[arg(long)]
    no_wait: bool,
}

fn parse_source(text: &str) -> Result<(String, Option<String>), Refusal> {
    let (vm, snapshot) = text.split_once('/').unzip();
    Ok((parse_vm(vm.unwrap_or(text))?, snapshot.map(parse_name).transpose()?))
}

pub(super) async fn run(client: &Client, arguments: &CloneArgs) -> Result<(), Failure> {
    let CloneArgs { source: (source, snapshot), name, no_wait } = arguments;
    let from = snapshot.as_ref().map(|name| format!(" snapshot={name}")).unwrap_or_default();
    write(client, source, "ctl", &format!("clone{from} name={name}\n")).await?;
    let id = Object::of_vm(client, name).await?.id();
    if !no_wait {
        wait::until(client, &id, Goal::Stopped, None).await?;
        if snapshot.is_none() {
            // The source is busy until its temporary snapshot is gone.
            follow(client, source, |vm| disk_work(vm).is_none()).await?;
        }
        let status = Object::of_vm(client, &id).await?;
        let error = status.message("error");
        if !error.is_empty() {
            return Err(Failure::Vm(format!("VM {name} has no disk: {error}; delete it and clone again")));
        }
        check_volumes(client, &status).await?;
    }
    print(format!("{id}\n").as_bytes())
}

async fn check_volumes(client: &Client, clone: &Object) -> Result<(), Failure> {
    for name in volume_names(clone) {
        // A confined user cannot read volumes.
        let Ok(volume) = Object::read(client, &format!("volumes/{name}")).await else { continue };
        if volume.get("state") == "failed" {
            let error = volume.message("error");
            return Err(Failure::Vm(format!(
                "volume '{name}' was not copied: {error}; delete it and the clone, and clone again"
            )));
        }
    }
    Ok(())
}
