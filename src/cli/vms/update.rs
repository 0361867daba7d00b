//! `blixard update`.

use super::pipeline::{Target, dependents_last};
use super::power::Targets;
use super::update_failure;
use super::wait::{self, Deadline};
use blixard_client::view::{self, VmState};
use blixard_client::{Cluster, Error, Vm};
use blixard_command::failure::Failure;
use blixard_command::output::{print, print_error};
use blixard_command::text::parse_name;
use blixard_command::warnings;
use blixard_command::write::{self, Write};
use clap::Args;
use std::collections::{BTreeMap, BTreeSet};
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
    /// Update even without a newer image, if settings such as env= wait for the next start
    #[arg(long)]
    settings: bool,
    /// Update even a VM with protect=yes
    #[arg(long)]
    protected: bool,
    /// Before the new version starts, also take a snapshot of this VM of its after=, such as its database
    #[arg(long, value_name = "VM", value_parser = parse_name, value_delimiter = ',')]
    #[arg(conflicts_with_all = ["all", "tag"])]
    snapshot: Vec<String>,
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

        add_indirect_predecessors(client, &mut all).await;

        let deadline = Deadline::after(self.targets.timeout);
        let mut failed = BTreeSet::new();
        for target in dependents_last(all) {
            if let Some(predecessor) = target.related.iter().find(|name| failed.contains(*name)) {
                let name = &target.label;
                print_error(format_args!(
                    "VM {name} was skipped: it depends on {predecessor}, whose update has failed"
                ));
            } else if let Err(failure) = self.update(client, &target.vm, deadline).await {
                print_error(failure);
                failed.insert(target.label);
            }
        }
        Ok(if failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }

    /// The line for `call`.
    fn line(&self) -> String {
        let mut line = "update".to_owned();
        if let Some(image) = &self.image {
            line += &format!(" image={image}");
        }
        for (name, is_given) in
            [("rollback", self.rollback), ("settings", self.settings), ("protected", self.protected)]
        {
            if is_given {
                line += &format!(" {name}=yes");
            }
        }
        if !self.snapshot.is_empty() {
            line += &format!(" snapshot={}", self.snapshot.join(","));
        }
        line
    }

    async fn update(&self, client: &Cluster, vm: &Vm, deadline: Deadline) -> Result<(), Failure> {
        let name = vm.name();
        if self.targets.no_wait {
            return write::submit_to_vm(client, vm, &self.line()).await;
        }
        // The verb reports a VM that cannot be read.
        let before = vm.view().await.unwrap_or_default();
        let mut call = write::call_vm(client, vm, &self.line()).await?;
        let outcome = wait::with_phase(vm, deadline.run(warnings::wait(&mut call))).await;
        match outcome {
            None => Err(update_failure::unfinished("timed out:", "update", name)),
            Some(Err(error @ Error::Failed { .. })) if call.has_operation() => {
                let Ok(status) = vm.view().await else { return Err(error.into()) };
                Err(update_failure::explain(client, &before, &status).await.unwrap_or(error.into()))
            }
            Some(Err(error @ Error::Connection { .. })) => {
                Err(update_failure::unfinished(&format!("{error};"), "update", name))
            }
            Some(Err(error)) => Err(error.into()),
            Some(Ok(())) => {
                let word = if call.has_operation() { "updated" } else { "unchanged" };
                print(format!("{name} {word}\n").as_bytes())?;
                super::keep::warn_of_files_left_behind(client, vm).await;
                Ok(())
            }
        }
    }
}

/// A VM also depends on the `after=` of its `after=`, even through a VM that is not being updated.
async fn add_indirect_predecessors(client: &Cluster, targets: &mut [Target]) {
    if targets.len() < 2 {
        return;
    }
    let mut direct = BTreeMap::from_iter(targets.iter().map(|target| (target.label.clone(), target.related.clone())));
    for target in targets {
        let (mut pending, mut all) = (target.related.clone(), BTreeSet::new());
        while let Some(name) = pending.pop() {
            if !direct.contains_key(&name) {
                // A VM that is missing or hidden delays no start.
                let other = client.vm(&name).view().await.unwrap_or_default();
                direct.insert(name.clone(), other.spec.after().into_iter().map(str::to_owned).collect());
            }
            if all.insert(name.clone()) {
                pending.extend(direct.get(&name).cloned().unwrap_or_default());
            }
        }
        target.related = Vec::from_iter(all);
    }
}
