//! `blixard set`, `unset` and `delete`, which do more for VMs than for other kinds.

use super::batch::Batch;
use super::children::Children;
use super::describe;
use super::group::Group;
use super::pipeline::{Order, Pipeline, Reply, Target};
use super::wait::{self, Deadline};
use crate::local_files;
use crate::objects::read::read_one;
use crate::objects::write::{
    NO_ATTRIBUTE, NO_NAME, SET_TIMEOUT, deletion_question, nothing_was, split_operands, verb_line,
};
use blixard_client::internal::Reading;
use blixard_client::view::{self, VmState};
use blixard_client::{Call, Cluster, Error, Vm};
use blixard_command::consent::Question;
use blixard_command::env_file;
use blixard_command::failure::Failure;
use blixard_command::kind;
use blixard_command::output::{is_interactive, print_error, warn};
use blixard_command::progress::with_spinner;
use blixard_command::text::parse_vm;
use blixard_command::warnings;
use blixard_command::write::{self, Write};
use clap::Args;
use futures::StreamExt;
use std::io::{self, IsTerminal};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

/// A node that is down deletes its VMs when it is back.
const DELETE_TIMEOUT: Duration = Duration::from_secs(30);
const KILL_AND_DELETE_TIMEOUT: Duration = Duration::from_secs(90);
/// For a verb that may have to wait until a guest has woken or booted.
const GUEST_TIMEOUT: Duration = Duration::from_secs(6 * 60);

#[derive(Debug, Clone, Args)]
pub struct Set {
    /// Names or numbers, and then attributes; ATTR+=ITEM and ATTR-=ITEM change a list
    #[arg(value_name = "NAME | ATTR=VALUE", required_unless_present_any = ["all", "tag"])]
    objects: Vec<String>,
    /// Replace env= with a file of NAME=VALUE lines; may be repeated
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// Add a file to a container, or replace the one at that path; may be repeated
    #[arg(long, value_name = "FILE:/PATH[:MODE][:OWNER][:rw]")]
    file: Vec<String>,
    /// Do not ask before a mount or anything else is lost
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    group: Group,
}

#[derive(Debug, Clone, Args)]
pub struct Unset {
    /// A name or a number
    #[arg(value_parser = parse_vm)]
    vm: String,
    /// Such as memory or publish; 'blixard set --help' lists them with their defaults
    #[arg(required = true, value_name = "ATTR")]
    attributes: Vec<String>,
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
    pub(super) async fn run(&self, client: &Cluster) -> Result<ExitCode, Failure> {
        let (names, attrs) = split_operands(&self.objects);
        let files = Vec::from_iter(self.file.iter().map(|file| format!("file+={file}")));
        let words = [&env_file::attributes(&self.env_file)?, attrs, &files].concat();
        let attrs = local_files::in_words(client, &words).await?;
        if attrs.is_empty() {
            return Err(NO_ATTRIBUTE);
        }
        let line = lines_for(&attrs);
        let sets_keys = attrs.iter().any(|word| word.starts_with("ssh-key"));
        let vms = select(client, names, &self.group).await.map_err(nothing_was("changed", names.len()))?;
        // The service would start on an empty directory. The node names the mounts, among the losses.
        let must_ask = !self.yes && is_interactive() && vms.iter().any(|vm| drops_mounts(vm, &attrs));
        let question = must_ask.then(|| Question { facts: String::new(), prompt: "Drop?".to_owned() });
        write::confirm_all(client, vms.iter().map(|vm| Write::to_vm(&client.vm(vm.id), &line)), question).await?;
        let targets = vms.iter().map(|vm| Target::new(client.vm(vm.id), vm));
        let orders = targets.map(|target| Order { target, line: line.clone(), reading: Reading::UntilOutcome });
        let mut pipeline = Pipeline::new(orders);
        let mut exit_code = ExitCode::SUCCESS;
        for status in &vms {
            let Some(reply) = pipeline.next().await else { break };
            let limit = if sets_keys || status.state == VmState::Asleep { GUEST_TIMEOUT } else { SET_TIMEOUT };
            if let Err(failure) = await_change(reply, limit).await {
                print_error(failure);
                exit_code = ExitCode::FAILURE;
            }
        }
        Ok(exit_code)
    }
}

impl Unset {
    pub(super) async fn run(&self, client: &Cluster) -> Result<(), Failure> {
        let vm = client.vm(&self.vm);
        let mut call = write::call_vm(client, &vm, &verb_line("unset", &self.attributes)).await?;
        wait::outcome(&vm, &mut call, Deadline::after(Some(GUEST_TIMEOUT))).await
    }
}

/// The tree has a verb of its own for the address. The lines are one transaction.
fn lines_for(attrs: &[String]) -> String {
    let is_address = |word: &String| word.starts_with("ip=") || word.starts_with("pool=");
    let (address, others): (Vec<_>, Vec<_>) = attrs.iter().cloned().partition(is_address);
    let given = [("address", address), ("set", others)].into_iter().filter(|(_, attrs)| !attrs.is_empty());
    Vec::from_iter(given.map(|(verb, attrs)| verb_line(verb, &attrs).trim_end().to_owned())).join("\n")
}

async fn await_change(reply: Reply, limit: Duration) -> Result<(), Failure> {
    wait::outcome(&reply.vm, &mut reply.call?, Deadline::after(Some(limit))).await
}

fn drops_mounts(vm: &view::Vm, attrs: &[String]) -> bool {
    let given = Vec::from_iter(attrs.iter().filter_map(|word| word.strip_prefix("mount=")));
    let mut dropped = vm.spec.mounts();
    // A mount starts with its volume and its path.
    dropped.retain(|old| !given.iter().any(|new| new.split(':').take(2).eq(old.split(':').take(2))));
    !given.is_empty() && !dropped.is_empty()
}

impl Delete {
    pub(super) async fn run(&self, client: &Cluster) -> Result<ExitCode, Failure> {
        let selected = select(client, &self.objects, &self.group).await;
        let vms = selected.map_err(nothing_was("deleted", self.objects.len()))?;
        let mut families = Vec::new();
        for vm in &vms {
            families.push((vm, Children::of(client, vm).await?));
        }
        let mut question = None;
        if !self.yes && !vms.is_empty() {
            if self.group.is_given() && !io::stdin().is_terminal() {
                return Err(Failure::InvalidArguments("without a terminal, --all and --tag need --yes"));
            }
            let losses = families.iter().map(|(vm, children)| describe::loss(vm, self.volumes) + &children.fate());
            question = deletion_question(losses);
        }
        write::confirm_all(client, vms.iter().map(|vm| Write::to_vm(&client.vm(vm.id), &self.line())), question)
            .await?;
        // Children first, because they would be gone after their parent.
        families.sort_by_key(|(_, children)| children.vms.len());
        Ok(self.delete(client, &families).await)
    }

    /// The line for `call`.
    fn line(&self) -> String {
        let force = if self.force { " force=yes" } else { "" };
        let volumes = if self.volumes { " volumes=yes" } else { "" };
        format!("delete{force}{volumes}")
    }

    async fn delete(&self, client: &Cluster, families: &[(&view::Vm, Children)]) -> ExitCode {
        let mut targets = Vec::new();
        for (vm, children) in families {
            let mut target = Target::new(client.vm(vm.id), vm);
            target.related.extend(children.vms.iter().map(view::Vm::label));
            targets.push(target);
        }
        let mut batch = Batch::new(&self.line(), targets);
        let mut accepted = Vec::new();
        for family in families {
            match batch.next_reply().await {
                Some(Ok(())) => accepted.push(family),
                Some(Err(error)) => print_error(Failure::from(error)),
                None => break,
            }
        }
        let deadline = Deadline::after(families.iter().map(|(vm, _)| deletion_timeout(vm)).max());
        let finish = async |vm: Vm, call: Result<Call, Error>| await_deletion(&vm, call, deadline).await;
        let results: Vec<_> = with_spinner("deleting", batch.results(&finish).collect()).await;
        if results.iter().any(|result| matches!(result, Ok(Deletion::Continues))) {
            warn("the deletion continues in the background; see 'blixard list state=deleting'");
        }
        let is_success = results.iter().filter(|result| result.is_ok()).count() == families.len();
        for ((vm, children), result) in accepted.into_iter().zip(results) {
            match result {
                Ok(_) => report_deletion(client, vm, children).await,
                Err(failure) => print_error(failure),
            }
        }
        if is_success { ExitCode::SUCCESS } else { ExitCode::FAILURE }
    }
}

fn deletion_timeout(vm: &view::Vm) -> Duration {
    match vm.state {
        VmState::Asleep => GUEST_TIMEOUT,
        VmState::Stopped | VmState::Failed | VmState::Deleting => DELETE_TIMEOUT,
        _ => KILL_AND_DELETE_TIMEOUT,
    }
}

enum Deletion {
    Complete,
    /// The VM keeps its ports, addresses and quota until its node has removed its files.
    Continues,
}

async fn await_deletion(vm: &Vm, call: Result<Call, Error>, deadline: Deadline) -> Result<Deletion, Failure> {
    let reason = match deadline.run(async { warnings::wait(&mut call?).await }).await {
        Some(Ok(())) => return Ok(Deletion::Complete),
        None | Some(Err(Error::Unknown { .. })) => {
            format!("it will be once it has stopped; 'blixard set {} protect=yes' keeps it", vm.name())
        }
        Some(Err(error)) => error.to_string(),
    };
    match vm.find().await? {
        None => Ok(Deletion::Complete),
        Some(status) if status.state == VmState::Deleting => Ok(Deletion::Continues),
        Some(status) => Err(Failure::Vm(format!("VM {} is not deleted: {reason}", status.label()))),
    }
}

async fn report_deletion(client: &Cluster, vm: &view::Vm, children: &Children) {
    if !children.fate().is_empty() {
        print_error(format_args!("{} is deleted{}", vm.label(), children.fate()));
        children.until_gone(client).await;
    }
    describe::remaining_volumes(client, vm).await;
}

/// All VMs are found before any is changed.
async fn select(client: &Cluster, names: &[String], group: &Group) -> Result<Vec<view::Vm>, Failure> {
    let names = match (names, group.is_given()) {
        ([], false) => return Err(NO_NAME),
        ([], true) => &group.select(client, |vm| Some(vm.label())).await?,
        (_, false) => names,
        (_, true) => return Err(Failure::InvalidArguments("give either names, or --all or --tag")),
    };
    let mut vms = Vec::new();
    for name in names {
        vms.push(read_one(client, kind::vms()?, name).await?);
    }
    Ok(vms)
}
