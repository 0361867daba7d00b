//! `blixard fork`: one write to `vms/new`, and the wait for the copies.

use super::wait::{self, Goal};
use super::{parse_duration, write};
use crate::failure::{Failure, at};
use crate::files::quote_attribute;
use crate::output::print;
use blixard_ninep::client::Client;
use blixard_ninep::linux::open;
use clap::Args;
use std::time::{Duration, Instant};

#[derive(Debug, Clone, Args)]
pub struct Fork {
    /// A snapshot that was taken with --memory
    #[arg(value_name = "VM/SNAPSHOT")]
    source: String,
    /// Attributes such as expires=10m or egress=none; with --count, name=ci gives ci-1, ci-2 and so on
    #[arg(value_name = "ATTR=VALUE")]
    attrs: Vec<String>,
    /// The number of copies, at most 100; all of them are created, or none
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=100))]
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
    let started = Instant::now();
    for id in ids.lines().filter(|_| !fork.no_wait) {
        if let Err(failure) =
            wait::until(client, id, Goal::Ready, Some(fork.timeout.saturating_sub(started.elapsed()))).await
        {
            return Err(roll_back(client, fork, &ids, failure).await);
        }
    }
    print(&reply)
}

/// With `id=`, the copies may be those of an earlier run, and so they stay.
async fn roll_back(client: &Client, fork: &Fork, ids: &str, failure: Failure) -> Failure {
    let is_keyed = fork.attrs.iter().any(|word| word.starts_with("id="));
    let mut remaining = Vec::new();
    for id in ids.lines() {
        if is_keyed || write(client, id, "ctl", "set expires=1ms\n").await.is_err() {
            remaining.push(id);
        }
    }
    let rest = if remaining.is_empty() {
        "the forks are deleted, but not their copies of volumes".to_owned()
    } else {
        format!("not deleted: {}", remaining.join(" "))
    };
    Failure::Vm(format!("{failure}; {rest}"))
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
