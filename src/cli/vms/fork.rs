//! `blixard fork`: one write to `vms/new`, and the wait for the copies.

use super::parse_duration;
use super::wait::{self, Goal};
use crate::files::write_line;
use blixard_client::failure::{Failure, at};
use blixard_client::json::Object;
use blixard_client::output::{print, warn};
use blixard_client::text::quote_attribute;
use blixard_client::vm::{volume_names, write};
use blixard_ninep::client::Client;
use blixard_ninep::linux::open;
use clap::Args;
use futures::future::{join_all, try_join_all};
use std::time::{Duration, Instant};
use tokio::time::timeout;

const COUNT_MAX: i64 = 100;
/// A node that is down deletes its forks when it is back.
const DELETE_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Args)]
pub struct Fork {
    /// A snapshot that was taken with --memory
    #[arg(value_name = "VM/SNAPSHOT")]
    source: String,
    /// Attributes such as expires=10m or egress=none; with --count, name=ci gives ci-1, ci-2 and so on
    #[arg(value_name = "ATTR=VALUE")]
    attrs: Vec<String>,
    /// The number of copies, at most 100; all of them are created, or none
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=COUNT_MAX))]
    count: Option<u32>,
    /// Fail, and delete the copies, if they are not ready after this long
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, default_value = "15m")]
    timeout: Duration,
    /// Return as soon as the copies exist
    #[arg(long, conflicts_with = "timeout")]
    no_wait: bool,
}

pub(super) async fn run(client: &Client, fork: &Fork) -> Result<(), Failure> {
    let lines = String::from_iter((1..=fork.count.unwrap_or(1)).map(|number| fork.line(number)));
    let path = "vms/new";
    let file = client.open(path, open::READ_WRITE).await.map_err(at(path))?;
    let reply = file.write_and_read(lines.as_bytes()).await.map_err(at(path))?;
    let ids = String::from_utf8_lossy(&reply);
    if !fork.no_wait {
        // Read at once, so that a rollback spares the volumes that are attached later.
        let forks = try_join_all(ids.lines().map(|id| Object::of_vm(client, id))).await?;
        if let Err(failure) = await_ready(client, &forks, fork.timeout).await {
            return Err(roll_back(client, fork, &forks, failure).await);
        }
    }
    let first = Object::of_vm(client, ids.lines().next().unwrap_or_default()).await.unwrap_or_default();
    if first.value("volumes").is_array() && first.value("spec/expire_volumes").is_null() {
        warn("a fork's copies of volumes will stay after it is deleted; expire-volumes=yes deletes them with it");
    }
    print(&reply)
}

async fn await_ready(client: &Client, forks: &[Object], limit: Duration) -> Result<(), Failure> {
    let started = Instant::now();
    for vm in forks {
        wait::until(client, &vm.id(), Goal::Ready, Some(limit.saturating_sub(started.elapsed()))).await?;
    }
    Ok(())
}

/// With `id=`, the copies may be those of an earlier run, and so they stay.
async fn roll_back(client: &Client, fork: &Fork, forks: &[Object], failure: Failure) -> Failure {
    let is_keyed = fork.attrs.iter().any(|word| word.starts_with("id="));
    let remaining = forks.iter().map(|vm| async move {
        let is_deleted = !is_keyed && matches!(timeout(DELETE_TIMEOUT, delete(client, vm)).await, Ok(Ok(())));
        (!is_deleted).then(|| vm.id())
    });
    match Vec::from_iter(join_all(remaining).await.into_iter().flatten()).join(" ").as_str() {
        "" => Failure::Vm(format!("{failure}; the forks are deleted")),
        ids => Failure::Vm(format!("{failure}; these forks or their volumes remain: {ids}")),
    }
}

/// Deletes a fork and its copies of volumes. An expiry completes even if this command does not.
async fn delete(client: &Client, vm: &Object) -> Result<(), Failure> {
    // A node with a full disk accepts only the expiry.
    let unprotect = if vm.value("spec").get("protect").is_some_and(|value| value == true) { " protect=no" } else { "" };
    expire(client, &vm.id(), &format!("kill\nset expires=1ms{unprotect}\n")).await?;
    if vm.value("spec/expire_volumes") == true {
        return Ok(());
    }
    for name in volume_names(vm) {
        write_line(client, &format!("volumes/{name}/ctl"), "delete").await?;
    }
    Ok(())
}

/// Writes verbs that make the VM expire, and waits until it is gone.
pub(super) async fn expire(client: &Client, vm: &str, verbs: &str) -> Result<(), Failure> {
    let path = format!("vms/{vm}/events");
    let events = client.open(&path, open::READ_ONLY).await.map_err(at(&path))?;
    write(client, vm, "ctl", verbs).await?;
    // The stream ends with the VM.
    while events.read(0).await.is_ok_and(|lines| !lines.is_empty()) {}
    Ok(())
}

impl Fork {
    fn line(&self, number: u32) -> String {
        let numbered = |word: &String| match word.split_once('=') {
            Some(("name" | "id", _)) if self.count.is_some() => format!("{word}-{number}"),
            _ => word.clone(),
        };
        let words = self.attrs.iter().map(numbered).chain([format!("fork={}", self.source)]);
        Vec::from_iter(words.map(|word| quote_attribute(&word))).join(" ") + "\n"
    }
}
