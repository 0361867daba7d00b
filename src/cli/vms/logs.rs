//! `blixard logs` for a VM.

use anstream::adapter::{StripBytes, strip_bytes};
use blixard_client::Cluster;
use blixard_command::failure::{Failure, at};
use blixard_command::output::{print, stdout_closed};
use blixard_ninep::linux::open;
use blixard_text::escaped;
use std::io::{self, IsTerminal};

/// How much of an entry point's output an error quotes.
const QUOTED_LINES_MAX: usize = 10;
/// The guest writes these before and after that output.
const OUTPUT_START: &str = "blixard: ready after ";
const OUTPUT_END: &str = "blixard-guest: the entry point has ended";

pub(crate) async fn run(client: &Cluster, vm: &str, follows: bool, tail: Option<usize>) -> Result<(), Failure> {
    let vm = client.vm(vm).view().await?;
    // The firmware's escapes would clear the screen.
    let mut output = Output(io::stdout().is_terminal().then(StripBytes::new));
    let earlier = async { output.print(last_lines(&read(client, vm.id).await?, tail.unwrap_or(usize::MAX))) };
    if !follows || vm.pid.is_none() {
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
        output.print(&part)?;
        part = next().await?;
    }
    Ok(())
}

struct Output(Option<StripBytes>);

impl Output {
    fn print(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        match &mut self.0 {
            Some(filter) => print(&Vec::from_iter(filter.strip_next(bytes)).concat()),
            None => print(bytes),
        }
    }
}

async fn read(client: &Cluster, vm: u64) -> Result<Vec<u8>, Failure> {
    Ok(client.read(&format!("vms/{vm}/log")).await?)
}

pub(crate) fn last_lines(text: &[u8], count: usize) -> &[u8] {
    let bytes: usize = text.split_inclusive(|byte| *byte == b'\n').rev().take(count).map(<[u8]>::len).sum();
    text.get(text.len() - bytes..).unwrap_or_default()
}

/// The last lines of the entry point that has ended last, each indented after a newline.
pub(super) async fn last_output(client: &Cluster, vm: u64) -> Option<String> {
    let log = strip_bytes(&read(client, vm).await.ok()?).into_vec();
    let log = String::from_utf8_lossy(&log);
    let (before, after) = log.rsplit_once(OUTPUT_END)?;
    if after.contains(OUTPUT_START) {
        // That was in an earlier boot.
        return None;
    }
    let lines = before.lines().rev().take_while(|line| !line.contains(OUTPUT_START)).take(QUOTED_LINES_MAX);
    Some(Vec::from_iter(lines).into_iter().rev().map(|line| format!("\n  {}", escaped(line))).collect())
}
