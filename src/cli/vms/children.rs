//! The VMs and jobs that a guest has created, which `delete` takes with it.

use blixard_client::{Cluster, view};
use blixard_command::failure::Failure;
use futures::future::join_all;
use std::time::Duration;

/// A node that is down deletes its VMs when it is back.
const DELETE_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct Children {
    pub(super) vms: Vec<view::Vm>,
    jobs: Vec<String>,
    protected: Vec<String>,
}

impl Children {
    /// With those of its children.
    pub(super) async fn of(client: &Cluster, parent: &view::Vm) -> Result<Children, Failure> {
        let mut all = Children::default();
        let mut paths = Vec::from_iter(parent.children.iter().rev().cloned());
        while let Some(path) = paths.pop() {
            if path.starts_with("jobs/") {
                let is_running = client.find::<view::Job>(&path).await?.is_some_and(|job| job.exit.is_none());
                all.jobs.extend(is_running.then_some(path));
                continue;
            }
            let Some(child) = client.find::<view::Vm>(&path).await? else { continue };
            if child.spec.protect() {
                all.protected.push(child.label());
            } else {
                paths.extend(child.children.iter().rev().cloned());
                all.vms.push(child);
            }
        }
        Ok(all)
    }

    pub(super) async fn until_gone(&self, client: &Cluster) {
        let all = join_all(self.vms.iter().map(async |vm| client.vm(vm.id).until_gone().await));
        let _later = tokio::time::timeout(DELETE_TIMEOUT, all).await;
    }

    /// Clauses that each start with a semicolon.
    pub(super) fn fate(&self) -> String {
        let vms = Vec::from_iter(self.vms.iter().map(view::Vm::label));
        let mut text = String::new();
        for (fate, names) in [
            ("its children go too", &vms),
            ("its jobs end, with their VMs", &self.jobs),
            ("protected children stay", &self.protected),
        ] {
            if !names.is_empty() {
                text += &format!("; {fate}: {}", names.join(" "));
            }
        }
        text
    }
}
