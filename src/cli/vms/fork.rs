//! `blixard fork`: the verb `fork`, and the wait for the copies.

use super::parse_duration;
use super::wait::{self, Deadline};
use blixard_client::internal::line;
use blixard_client::{Call, Cluster, Error, view};
use blixard_command::failure::Failure;
use blixard_command::output::{print, warn};
use blixard_command::{warnings, write};
use clap::Args;
use futures::future::join_all;
use std::time::Duration;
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

pub(super) async fn run(client: &Cluster, fork: &Fork) -> Result<(), Failure> {
    let ids = if fork.no_wait {
        // Unlike those of a call, these forks stay if one of them fails.
        write::create(client, "vms", &fork.lines("", &format!("fork={}", fork.source))).await?
    } else {
        fork_and_wait(client, fork).await?.join("\n")
    };
    let first = client.vm(ids.lines().next().unwrap_or_default()).view().await.unwrap_or_default();
    if !first.volumes.is_empty() && first.spec.expire_volumes().is_none() {
        warn("a fork's copies of volumes will stay after it is deleted; expire-volumes=yes deletes them with it");
    }
    print(format!("{ids}\n").as_bytes())
}

/// Returns their numbers.
async fn fork_and_wait(client: &Cluster, fork: &Fork) -> Result<Vec<String>, Failure> {
    let malformed = Failure::InvalidArguments("write VM/SNAPSHOT, as in web/nightly");
    let (source, snapshot) = fork.source.split_once('/').ok_or(malformed)?;
    let lines = fork.lines("fork", &format!("snapshot={snapshot}"));
    let mut call = write::call_vm(client, &client.vm(source), &lines).await?;
    let ids = call.created().await?;
    // Read at once, so that a rollback spares the volumes that are attached later.
    let mut forks = Vec::new();
    for id in &ids {
        forks.extend(client.vm(id).find().await?);
    }
    match await_ready(client, &mut call, &ids, Deadline::after(Some(fork.timeout))).await {
        Ok(()) => Ok(ids),
        Err(failure) => Err(roll_back(client, fork, &forks, failure).await),
    }
}

async fn await_ready(client: &Cluster, call: &mut Call, ids: &[String], deadline: Deadline) -> Result<(), Failure> {
    let last = client.vm(ids.last().cloned().unwrap_or_default());
    let outcome = wait::with_phase(&last, deadline.run(warnings::wait(call))).await;
    outcome.transpose()?;
    // After a timeout, this explains the first fork that is not ready.
    for id in ids {
        wait::ready(client, &client.vm(id), deadline).await?;
    }
    Ok(())
}

/// The node deletes the forks after a failure, but it does not know `--timeout`. With `id=`, they may be those of an
/// earlier run, and so they stay.
async fn roll_back(client: &Cluster, fork: &Fork, forks: &[view::Vm], failure: Failure) -> Failure {
    let is_keyed = fork.attrs.iter().any(|word| word.starts_with("id="));
    // What the node has spared may be in use.
    let must_stay = is_keyed || matches!(failure, Failure::Client(Error::Failed { .. }));
    let remaining = forks.iter().map(|status| async move {
        let vm = client.vm(status.id);
        if matches!(vm.find().await, Ok(None)) {
            return None;
        }
        let is_deleted = !must_stay && matches!(timeout(DELETE_TIMEOUT, vm.discard_fork(status)).await, Ok(Ok(())));
        (!is_deleted).then(|| status.id.to_string())
    });
    match Vec::from_iter(join_all(remaining).await.into_iter().flatten()).join(" ").as_str() {
        "" => Failure::Vm(format!("{failure}; the forks are deleted")),
        ids => Failure::Vm(format!("{failure}; these forks or their volumes remain: {ids}")),
    }
}

impl Fork {
    /// One for each copy. `source` is the attribute that names the snapshot.
    fn lines(&self, verb: &str, source: &str) -> String {
        let mut lines = String::new();
        for number in 1..=self.count.unwrap_or(1) {
            let numbered = |word: &String| match word.split_once('=') {
                Some(("name" | "id", _)) if self.count.is_some() => format!("{word}-{number}"),
                _ => word.clone(),
            };
            let words = Vec::from_iter(self.attrs.iter().map(numbered).chain([source.to_owned()]));
            lines += &(line(verb, &words) + "\n");
        }
        lines
    }
}
