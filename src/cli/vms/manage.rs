//! `blixard set` and `delete`, which do more for VMs than for other kinds.

use super::children::Children;
use super::group::Group;
use super::{describe, power};
use crate::kind;
use crate::objects::read::{Found, find_all};
use crate::objects::write::{NO_ATTRIBUTE, NO_NAME, confirm_deletion, for_each, split_operands, write_verb};
use blixard_client::env_file;
use blixard_client::failure::Failure;
use blixard_client::output::print_error;
use blixard_client::vm::{until_deleted, until_devices_are_set};
use blixard_ninep::client::Client;
use clap::Args;
use std::io::{self, IsTerminal};
use std::path::PathBuf;
use std::process::ExitCode;

#[derive(Debug, Clone, Args)]
pub struct Set {
    /// Names or numbers, and then attributes
    #[arg(value_name = "NAME | ATTR=VALUE", required_unless_present_any = ["all", "tag"])]
    objects: Vec<String>,
    /// Replace env= with a file of NAME=VALUE lines; may be repeated
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    #[command(flatten)]
    group: Group,
}

#[derive(Debug, Clone, Args)]
pub struct Delete {
    /// Names or numbers
    #[arg(value_name = "NAME", required_unless_present_any = ["all", "tag"])]
    objects: Vec<String>,
    /// Do not ask first
    #[arg(short, long)]
    yes: bool,
    /// Delete its attached volumes too; refused if one is protected
    #[arg(long)]
    volumes: bool,
    /// Kill it first if it runs, or with volumes give it 10 s to stop; a protected VM is left alone
    #[arg(short, long)]
    force: bool,
    #[command(flatten)]
    group: Group,
}

impl Set {
    pub(super) async fn run(&self, client: &Client) -> Result<ExitCode, Failure> {
        let (names, attrs) = split_operands(&self.objects);
        let attrs = [&env_file::attributes(&self.env_file)?, attrs].concat();
        if attrs.is_empty() {
            return Err(NO_ATTRIBUTE);
        }
        let has_keys = attrs.iter().any(|word| word.starts_with("ssh-key="));
        let set = async |vm: &Found| {
            let mut written = write_verb(client, vm, "set", &attrs, None).await;
            // Saved memory needs the same hardware, whereas a running VM takes a change for its next start.
            if written.is_err() && super::power::wake(client, &vm.object.id()).await {
                written = write_verb(client, vm, "set", &attrs, None).await;
            }
            written?;
            describe::after_set(client, &vm.object.id(), has_keys).await?;
            until_devices_are_set(client, &vm.object.id(), &attrs, vm.object.get("device_error")).await
        };
        Ok(for_each(&select(client, names, &self.group).await?, set).await)
    }
}

impl Delete {
    pub(super) async fn run(&self, client: &Client) -> Result<ExitCode, Failure> {
        let vms = select(client, &self.objects, &self.group).await?;
        let mut families = Vec::new();
        for vm in &vms {
            families.push((vm, Children::of(client, &vm.object).await?));
        }
        if !self.yes && !vms.is_empty() {
            if self.group.is_given() && !io::stdin().is_terminal() {
                return Err(Failure::InvalidArguments("without a terminal, --all and --tag need --yes"));
            }
            confirm_deletion(
                families.iter().map(|(vm, children)| describe::loss(&vm.object, self.volumes) + &children.fate()),
            )?;
        }
        if self.force {
            power::kill_for_deletion(client, vms.iter().map(|vm| &vm.object)).await;
        }
        let attrs = Vec::from_iter(self.volumes.then(|| "volumes=yes".to_owned()));
        // Children first, because they would be gone after their parent.
        families.sort_by_key(|(_, children)| children.vms.len());
        let delete = async |(vm, children): &(&Found, Children)| {
            write_verb(client, vm, "delete", &attrs, None).await?;
            if !children.fate().is_empty() {
                print_error(format_args!("{} is deleted{}", vm.object.label(), children.fate()));
                children.until_gone(client).await;
            }
            describe::remaining_volumes(client, &vm.object).await;
            Ok(())
        };
        let exit_code = for_each(&families, delete).await;
        until_deleted(client, vms.iter().map(|vm| vm.object.id())).await;
        Ok(exit_code)
    }
}

async fn select(client: &Client, names: &[String], group: &Group) -> Result<Vec<Found>, Failure> {
    match (names, group.is_given()) {
        ([], false) => Err(NO_NAME),
        ([], true) => find_all(client, kind::vms()?, &group.select(client, |_| true).await?).await,
        (_, false) => find_all(client, kind::vms()?, names).await,
        (_, true) => Err(Failure::InvalidArguments("give either names, or --all or --tag")),
    }
}
