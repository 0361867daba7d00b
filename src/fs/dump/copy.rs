//! `copy=`: passes an exact archive from a reader or a guest to a guest. Only the target's agent parses it.

use super::command;
use super::own_files::RequestFile;
use super::request::{CopySource, GuestCopy};
use super::version::vm_named;
use crate::core::answer::Answer;
use crate::core::handles::OpenContext;
use blixard_fs_tree::OpenMode;
use blixard_text::attrs::quote;
use blixard_text::{Code, Refusal, one_line, yes_no};
use bytes::{Buf, Bytes};
use futures::{StreamExt, TryStreamExt, stream};
use std::time::Duration;

/// The most that the tree takes in one write.
const WRITE_BYTES_MAX: usize = 64 << 10;
/// Another node replays its refusal of the same bytes for one second.
const WRITE_RETRY_DELAY: Duration = Duration::from_millis(1100);
const MESSAGE_BYTES_MAX: usize = 4096;

/// Returns the warnings, one on each line. Nothing changes in the target before the whole archive has arrived.
pub(super) async fn run(open: OpenContext, copy: GuestCopy) -> Result<String, Refusal> {
    let line = format!("unpack={} name={} keep=all", quote(&copy.target), quote(&copy.name));
    let target = GuestSession::dial(&open, &copy.vm, &line).await?;
    let (mut archive, source) = match copy.source {
        CopySource::Version { version, arguments } => (command::run(open.clone(), version, arguments), None),
        CopySource::Guest { vm, path, is_recursive } => {
            let line = format!("pack={} recursive={}", quote(&path), yes_no::print(is_recursive));
            let source = GuestSession::dial(&open, &vm, &line).await?;
            (source.output()?, Some(source))
        }
    };
    let input = target.file("in", OpenMode { write: true, ..OpenMode::default() })?;
    while let Some(data) = archive.try_next().await? {
        if !send(&input, data).await? {
            target.outcome().await?;
            return Err(Refusal::fault(format!("the guest of {} has ended the copy early", copy.vm)));
        }
    }
    let mut warnings = String::new();
    if let Some(source) = &source {
        warnings = source.outcome().await?;
    }
    match target.file("ctl", OpenMode { write: true, ..OpenMode::default() })?.send("eof").await {
        Err(refusal) if refusal.code != Code::Busy => return Err(refusal),
        _ => warnings += &target.outcome().await?,
    }
    Ok(warnings)
}

/// Returns false if the guest takes no more.
async fn send(input: &RequestFile, mut data: Bytes) -> Result<bool, Refusal> {
    while !data.is_empty() {
        match input.write(data.slice(..data.len().min(WRITE_BYTES_MAX))).await {
            Ok(count) => data.advance(count.min(data.len())),
            Err(refusal) if refusal.code == Code::Again => tokio::time::sleep(WRITE_RETRY_DELAY).await,
            Err(refusal) if refusal.code == Code::Busy => return Ok(false),
            Err(refusal) => return Err(refusal),
        }
    }
    Ok(true)
}

/// A session from a VM's `dial`. Dropping it hangs up.
struct GuestSession {
    open: OpenContext,
    vm: String,
    directory: String,
    _dial: RequestFile,
}

impl GuestSession {
    async fn dial(open: &OpenContext, vm: &str, line: &str) -> Result<GuestSession, Refusal> {
        let id = vm_named(&open.server.state(), vm)?.id;
        let dial = RequestFile::open(open, &format!("vms/{id}/dial"))?;
        dial.send(&format!("{line} in=held linger=0s")).await?;
        let directory = format!("vms/{id}/exec/{}", String::from_utf8_lossy(&dial.read().await?).trim());
        Ok(GuestSession { open: open.clone(), vm: vm.to_owned(), directory, _dial: dial })
    }

    fn file(&self, name: &str, mode: OpenMode) -> Result<RequestFile, Refusal> {
        match RequestFile::open_as(&self.open, &format!("{}/{name}", self.directory), mode) {
            Err(refusal) if refusal.code == Code::NotFound => {
                Err(Refusal::fault(format!("the guest of {} has stopped during the copy; copy again", self.vm)))
            }
            opened => opened,
        }
    }

    fn readable(&self, name: &str) -> Result<RequestFile, Refusal> {
        self.file(name, OpenMode { read: true, ..OpenMode::default() })
    }

    fn output(&self) -> Result<Answer, Refusal> {
        let parts = stream::try_unfold(self.readable("out")?, async |out| {
            let data = out.read().await?;
            Ok((!data.is_empty()).then_some((data, out)))
        });
        Ok(parts.boxed())
    }

    /// Waits for its end. The guest's messages are its warnings, or the reason of its failure.
    async fn outcome(&self) -> Result<String, Refusal> {
        let status = self.readable("wait")?.read().await?;
        let (errors, mut text) = (self.readable("err")?, Vec::new());
        while text.len() < MESSAGE_BYTES_MAX {
            match errors.read().await? {
                part if part.is_empty() => break,
                part => text.extend(part.iter().take(MESSAGE_BYTES_MAX)),
            }
        }
        let (vm, text) = (&self.vm, String::from_utf8_lossy(&text));
        if status.trim_ascii() == b"0" {
            return Ok(text.lines().map(|line| format!("in {vm}: {}\n", one_line(line))).collect());
        }
        Err(Refusal::fault(format!("in {vm}: {}", one_line(text.lines().last().unwrap_or("the copy has failed")))))
    }
}
