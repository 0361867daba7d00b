//! `blixard backup restore`: chooses what to restore.

mod arguments;
mod chosen;
mod container;
mod missing;
mod replace;
mod spec;
mod stand_in;
mod write_vm;

pub use arguments::RestoreVm;

use crate::catalog::{Catalog, names_a_time};
use crate::inventory::{Identity, Inventory, find_loss};
use crate::manifest::subject_of;
use crate::source::Wanted;
use crate::store::Store;
use crate::verify::{check, listing};
use crate::{note, vms};
use blixard_client::Cluster;
use blixard_command::failure::Failure;
use blixard_command::text::quote_attribute;
use blixard_text::attrs::quote;
use blixard_text::yes_no;
use chosen::restore;
use std::path::Path;

/// A table of its backups.
pub fn list_directory(dir: &Path) -> Result<String, Failure> {
    let store = Store::open(dir);
    store.check_has_backups()?;
    listing(&store, &Catalog::read(&store, Inventory::default())?, true)
}

/// Verifies all of its backups, or those that `which` selects.
pub fn verify_directory(dir: &Path, which: Option<&str>) -> Result<(), Failure> {
    let store = Store::open(dir);
    store.check_has_backups()?;
    check(&store, &Catalog::read(&store, Inventory::default())?, which)
}

impl RestoreVm {
    pub fn of(backup: String, name: Option<String>, replace: bool, trial: bool, attrs: Vec<String>) -> RestoreVm {
        RestoreVm { backup: Some(backup), name, replace, trial, attrs, is_confirmed: true, ..RestoreVm::default() }
    }

    /// Has the plan's node do the work.
    async fn request(&self, client: &Cluster, plan: &str) -> Result<(), Failure> {
        if self.missing {
            let nodes: Vec<blixard_client::view::Node> = client.list("nodes").await?;
            let mut message = format!(
                "--missing needs a directory, not --plan; run it on the plan's node, with the dir= that 'blixard plan \
                 show {plan}' prints"
            );
            if let Some(lost) = nodes.iter().find(|node| node.state.to_string() == "lost") {
                message += &format!("; for the VMs of a lost node, run 'blixard node recover {}'", lost.name);
            }
            return Err(Failure::Object(message));
        }
        let backup = self
            .backup
            .as_deref()
            .ok_or(Failure::InvalidArguments("--plan needs --backup; 'blixard backup list' shows them"))?;
        if self.replace {
            replace::confirm_for_plan(client, backup, self.name.as_deref()).await?;
        }
        let name = self.name.as_deref().map(|name| format!(" name={}", quote(name))).unwrap_or_default();
        let spec = Vec::from_iter(self.attrs.iter().map(|word| quote_attribute(word))).join(" ");
        let trial = yes_no::print(self.trial);
        let replace = yes_no::print(self.replace);
        let line = format!("backup={} spec={} replace={replace} trial={trial}{name}\n", quote(backup), quote(&spec));
        crate::request::send(client, &format!("backups/{plan}/restore"), &line, &format!("restoring {backup}")).await
    }
}

pub async fn run(client: &Cluster, arguments: &RestoreVm) -> Result<(), Failure> {
    if arguments.plan {
        return arguments.request(client, &arguments.dir.to_string_lossy()).await;
    }
    let store = Store::open(&arguments.dir);
    store.check_has_backups()?;
    if arguments.missing {
        return missing::run(client, &store, arguments).await;
    }
    restore_selected(client, &store, Catalog::read(&store, Inventory::read(client).await?)?, arguments).await
}

/// Restores what `--backup` selects.
pub async fn restore_selected(
    client: &Cluster,
    store: &Store,
    mut catalog: Catalog,
    arguments: &RestoreVm,
) -> Result<(), Failure> {
    let which = arguments.backup.as_deref();
    let mut chosen = catalog.select(which)?.clone();
    if arguments.name.is_none() && !arguments.trial && has_lost_files(client, &catalog.cluster, &chosen.identity).await
    {
        catalog.cluster = Inventory::read(client).await?;
    }
    let subject = which.map_or(&*chosen.subject, subject_of);
    for warning in catalog.warnings(which.unwrap_or(subject), &chosen) {
        note(format!("warning: {warning}"));
    }
    if which.is_some_and(names_a_time) {
        return restore(client, store, &catalog, arguments, &chosen, Wanted::ThatBackup).await;
    }
    if catalog.cluster.named(subject).is_some_and(|present| !catalog.continues(present, &chosen)) {
        note(format!("warning: the present {subject} has no backup; {} is of an earlier one", chosen.backup));
    }
    for problem in catalog.unreadable.values() {
        note(format!("warning: {problem}"));
    }
    // It may have been saved under another name.
    chosen.subject = subject.to_owned();
    restore(client, store, &catalog, arguments, &chosen, Wanted::Newest).await
}

async fn has_lost_files(client: &Cluster, cluster: &Inventory, disk: &Identity) -> bool {
    let mut directories = Vec::from_iter(cluster.vms.get(disk).into_iter().flat_map(vms::disk_directories));
    directories.extend(cluster.volumes.get(disk).map(|volume| format!("volumes/{}", volume.name)));
    let mut has_lost = false;
    for directory in directories {
        // The restore itself reports a node that is down.
        has_lost |= matches!(find_loss(client, &directory).await, Ok(Some(_)));
    }
    has_lost
}
