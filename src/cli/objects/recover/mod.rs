//! `node recover`: shows what a recovery would do, asks, starts it, and waits for its VMs.

mod outcome;
mod survey;

use super::read::find;
use blixard_client::Cluster;
use blixard_client::view::{self, NodeState, RecoveryState};
use blixard_command::consent::Question;
use blixard_command::failure::Failure;
use blixard_command::kind::Kind;
use blixard_command::output::{confirm, print, print_array, print_error};
use blixard_command::progress::with_spinner;
use blixard_command::write::{self, Write};
use blixard_text::attrs::shown;
use blixard_text::comma_list;
use blixard_util::signals::ShutdownSignals;
use clap::Args;
use std::io::{self, IsTerminal};
use std::process::ExitCode;
use survey::label;

#[derive(Debug, Clone, Args)]
pub(super) struct Recover {
    /// The lost node's name
    #[arg(value_name = "NAME")]
    node: String,
    /// Recover only this VM; repeat it or use commas for several
    #[arg(long = "vm", value_name = "VM", value_delimiter = ',')]
    vms: Vec<String>,
    /// State that the host is powered off; VMs without a fence need this, because they may still run there
    #[arg(long)]
    host_off: bool,
    /// Also recover VMs that have shared disks too; those stay as they are, and so are newer than the restored ones
    #[arg(long)]
    mixed: bool,
    /// What a VM gets for a lost volume that is not in its backup: an empty one, or none
    #[arg(long, value_name = "WHAT", value_parser = ["empty", "detach"])]
    unsaved: Option<String>,
    /// Only list the VMs and their backups
    #[arg(long)]
    dry_run: bool,
    /// Do not ask; this does not imply --host-off
    #[arg(short, long)]
    yes: bool,
    /// Print only the VMs' final records, as a JSON array
    #[arg(long)]
    json: bool,
}

impl Recover {
    pub(super) async fn run(&self, client: &Cluster, nodes: &Kind) -> Result<ExitCode, Failure> {
        let directory = find(client, nodes, &self.node).await?.directory;
        let node: view::Node = client.view(&directory).await?;
        if node.state != NodeState::Lost {
            return Err(Failure::Object(format!(
                "node {} is {}, and only a lost one can be recovered; it is lost once its lease has expired, and until \
                 then 'blixard node drain' moves its VMs",
                node.name, node.state
            )));
        }
        let records = self.read(client, &directory).await?;
        if self.dry_run {
            return self.show(&records).map(|()| ExitCode::SUCCESS);
        }
        let pending = Vec::from_iter(records.iter().filter(|record| needs_verb(record)));
        if self.json && !pending.is_empty() && self.asks() {
            print_error(format_args!("the VMs of {}:\n{}", self.node, survey::describe(&self.node, &records)));
        } else if !self.json {
            self.show(&records)?;
        }
        if !pending.is_empty() {
            self.start(client, &directory, &pending).await?;
        }

        let mut signals = ShutdownSignals::listen().map_err(Failure::Runtime)?;
        let outcomes = tokio::select! {
            outcomes = outcome::await_all(client, &records) => outcomes,
            () = signals.recv() => Err(Failure::Interrupted),
        };
        let outcomes = outcomes.map_err(|failure| {
            Failure::Object(format!("{failure}; the recovery goes on, and the same command waits for it again"))
        })?;
        if self.json {
            self.show(&self.read(client, &directory).await?)?;
        }
        outcome::report(&outcomes, !self.json)
    }

    /// The records of the chosen VMs, and without `--vm` also those of volumes.
    async fn read(&self, client: &Cluster, directory: &str) -> Result<Vec<view::Recovery>, Failure> {
        let mut records = with_spinner("looking for backups", survey::read(client, directory)).await?;
        let is_named = |record: &view::Recovery, vm: &String| {
            record.name.as_ref() == Some(vm) || record.vm.is_some_and(|id| id.to_string() == *vm)
        };
        if let Some(vm) = self.vms.iter().find(|vm| !records.iter().any(|record| is_named(record, vm))) {
            return Err(Failure::Object(format!(
                "VM '{}' was not found among those that node {} strands; --dry-run without --vm lists them",
                shown(vm),
                self.node
            )));
        }
        if !self.vms.is_empty() {
            records.retain(|record| self.vms.iter().any(|vm| is_named(record, vm)));
        }
        for record in &mut records {
            let lacks = |need: &str, is_given: bool| !is_given && record.needs.iter().any(|own| own == need);
            if !lacks("mixed", self.mixed) && !lacks("unsaved", self.unsaved.is_some()) {
                // The flags have answered it.
                record.choice = None;
            }
        }
        Ok(records)
    }

    fn show(&self, records: &[view::Recovery]) -> Result<(), Failure> {
        if self.json {
            return print_array(&Vec::from_iter(records.iter().map(|record| serde_json::json!(record))));
        }
        print(survey::describe(&self.node, records).as_bytes())
    }

    fn asks(&self) -> bool {
        !self.yes && io::stdin().is_terminal()
    }

    /// The verb names the VMs, so that it acts on no other than those that were shown.
    async fn start(&self, client: &Cluster, directory: &str, pending: &[&view::Recovery]) -> Result<(), Failure> {
        let is_host_off = self.host_off || self.ask_about_host(pending)?;
        let vms = Vec::from_iter(pending.iter().filter_map(|record| record.vm));
        let mut line = format!("recover vms={}", comma_list::print(&vms));
        if is_host_off {
            line += " host-off=yes";
        }
        if self.mixed {
            line += " mixed=yes";
        }
        if let Some(unsaved) = &self.unsaved {
            line += &format!(" unsaved={unsaved}");
        }
        let question = self.asks().then(|| Question {
            facts: format!(
                "Writes since those backups stay on {}, in volumes that can be read if it returns.\n",
                self.node
            ),
            prompt: format!("Recover {}?", labels(pending.iter().copied())),
        });
        write::confirm_all(client, [Write::verb(directory, &line)], question).await?;
        // The outcome of each VM is reported later, so this needs no call.
        let prepared = Write::verb(directory, &line).prepare(client).await?;
        client.write(&format!("{directory}/ctl"), line + "\n").await?;
        prepared.report();
        Ok(())
    }

    /// Returns false if no VM needs the answer.
    fn ask_about_host(&self, pending: &[&view::Recovery]) -> Result<bool, Failure> {
        let unfenced =
            labels(pending.iter().copied().filter(|record| record.needs.iter().any(|need| need == "host-off")));
        if unfenced.is_empty() {
            return Ok(false);
        }
        let danger = format!("{} may only be cut off, and then still runs these VMs: {unfenced}", self.node);
        if !self.asks() {
            return Err(Failure::Object(format!("{danger}; power its host off, and then add --host-off")));
        }
        confirm(&format!("Node {danger}\nIs its host powered off?")).map(|()| true)
    }
}

fn needs_verb(record: &view::Recovery) -> bool {
    record.vm.is_some() && !matches!(record.state, RecoveryState::Running | RecoveryState::Done)
}

fn labels<'r>(records: impl Iterator<Item = &'r view::Recovery>) -> String {
    Vec::from_iter(records.map(label)).join(" ")
}
