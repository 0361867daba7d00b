//! `blixard logs` for a VM.

use crate::jobs::Logs;
use anstream::adapter::StripBytes;
use blixard_client::Cluster;
use blixard_command::failure::{Failure, at};
use blixard_command::output::{print, stdout_closed};
use blixard_ninep::linux::open;
use blixard_text::time::{self, rfc3339};
use blixard_text::{duration, escaped};
use blixard_util::clock::system_millis;
use std::io::{self, IsTerminal};

pub(crate) async fn run(client: &Cluster, logs: &Logs) -> Result<(), Failure> {
    let vm = client.vm(&logs.job).view().await?;
    // A boot loader's escapes would clear the screen.
    let mut output = Output { filter: io::stdout().is_terminal().then(StripBytes::new), is_within_line: false };
    let earlier =
        async { output.print(last_lines(&read(client, vm.id, logs).await?, logs.tail.unwrap_or(usize::MAX))) };
    if !logs.follow || vm.pid.is_none() {
        return earlier.await;
    }
    let path = format!("vms/{}/console", vm.id);
    let console = client.ninep().open(&path, open::READ_ONLY).await.map_err(at(&path))?;
    let next = async || {
        tokio::select! {
            part = console.read(0) => part.map_err(at(&path)),
            () = stdout_closed() => Err(Failure::PipeClosed),
        }
    };
    // The first read attaches the console, so it must not wait for the log.
    let (mut part, ()) = tokio::try_join!(next(), earlier)?;
    while !part.is_empty() {
        if logs.timestamps { output.print_with_times(&part) } else { output.print(&part) }?;
        part = next().await?;
    }
    Ok(())
}

struct Output {
    filter: Option<StripBytes>,
    is_within_line: bool,
}

impl Output {
    fn print(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        if let Some(last) = bytes.last() {
            self.is_within_line = *last != b'\n';
        }
        match &mut self.filter {
            Some(filter) => print(&Vec::from_iter(filter.strip_next(bytes)).concat()),
            None => print(bytes),
        }
    }

    fn print_with_times(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        for line in bytes.split_inclusive(|byte| *byte == b'\n') {
            if !self.is_within_line {
                print(format!("{} ", rfc3339(system_millis().unwrap_or(0))).as_bytes())?;
            }
            self.print(line)?;
        }
        Ok(())
    }
}

async fn read(client: &Cluster, vm: u64, logs: &Logs) -> Result<Vec<u8>, Failure> {
    if logs.since.is_none() && !logs.timestamps {
        return Ok(client.read(&format!("vms/{vm}/log")).await?);
    }
    let timed = client.read(&format!("vms/{vm}/timed-log")).await?;
    // These times have one length and one zone, so they compare as text.
    let since = rfc3339(logs.since.unwrap_or(0));
    let lines = timed.split_inclusive(|byte| *byte == b'\n').skip_while(|line| *line < since.as_bytes());
    let hidden = if logs.timestamps { 0 } else { since.len() + " ".len() };
    Ok(Vec::from_iter(lines.map(|line| line.get(hidden..).unwrap_or_default())).concat())
}

/// Parses `--since` into milliseconds since 1970.
pub(crate) fn parse_since(text: &str) -> Result<u64, String> {
    // With a colon, it could be a time of day.
    if let Ok(ago_ms) = duration::parse(text)
        && !text.contains(':')
    {
        return Ok(system_millis().unwrap_or(0).saturating_sub(ago_ms));
    }
    time::parse(text, system_millis().unwrap_or(0))
        .map_err(|_| "expected a duration such as 10m, or a time with a zone such as 2026-12-24T18:00:00Z".to_owned())
}

pub(crate) fn last_lines(text: &[u8], count: usize) -> &[u8] {
    let bytes: usize = text.split_inclusive(|byte| *byte == b'\n').rev().take(count).map(<[u8]>::len).sum();
    text.get(text.len() - bytes..).unwrap_or_default()
}

/// The last lines of the entry point that has ended last, each indented after a newline.
pub(super) async fn last_output(client: &Cluster, vm: u64) -> Option<String> {
    indented_output(client, &format!("vms/{vm}/last-output")).await
}

/// The lines of this file, to follow a message.
pub(super) async fn indented_output(client: &Cluster, path: &str) -> Option<String> {
    let text = client.read(path).await.ok()?;
    Some(String::from_utf8_lossy(&text).lines().map(|line| format!("\n  {}", escaped(line))).collect())
}
