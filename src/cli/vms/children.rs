//! The VMs and jobs that a guest has created, which `delete` takes with it.

use std::time::Duration;

use blixard_client::failure::Failure;
use blixard_client::json::Object;
use blixard_client::vm::follow;
use blixard_ninep::client::Client;
use futures::future::join_all;

/// A node that is down deletes its VMs when it is back.
const DELETE_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct Children {
    pub(super) vms: Vec<Object>,
    jobs: Vec<String>,
    protected: Vec<String>,
}

impl Children {
    /// With those of its children.
    pub(super) async fn of(client: &Client, parent: &Object) -> Result<Children, Failure> {
        let mut all = Children::default();
        let mut paths = Vec::from_iter(parent.words("children").into_iter().rev().map(str::to_owned));
        while let Some(path) = paths.pop() {
            let Some(child) = Object::read_if_exists(client, &path).await? else { continue };
            if path.starts_with("jobs/") {
                all.jobs.extend(child.value("exit").is_null().then_some(path));
            } else if child.value("spec/protect") == true {
                all.protected.push(child.label());
            } else {
                paths.extend(child.words("children").into_iter().rev().map(str::to_owned));
                all.vms.push(child);
            }
        }
        Ok(all)
    }

    pub(super) async fn until_gone(&self, client: &Client) {
        let all = join_all(self.vms.iter().map(async |vm| follow(client, &vm.id(), |_| false).await));
        let _later = tokio::time::timeout(DELETE_TIMEOUT, all).await;
    }

    /// Clauses that each start with a semicolon.
    pub(super) fn fate(&self) -> String {
        let vms = Vec::from_iter(self.vms.iter().map(Object::label));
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
