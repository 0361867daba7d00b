//! Writes to `tofu/NAME/state`: an optional line of options, then one state.
//!
//! The write that has the state's closing brace saves it and returns the outcome, so a shell's `>` reports a refusal,
//! and a state that is cut short changes nothing. An empty write fails unless the state has been saved. If the first
//! write is empty, only another empty one saves the state, with exactly the bytes between the two.

use super::document::EndFinder;
use super::memory::Reservation;
use super::save::{Packed, Upload};
use crate::core::handles::OpenContext;
use crate::core::verbs::Attributes;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use blixard_engine_state::tofu::{STATE_BYTES_MAX, WriteIntent, state_too_long};
use blixard_text::{Refusal, attrs};
use std::sync::Arc;

const OPTIONS: [&str; 2] = ["lock", "md5"];

pub(super) struct Writer {
    open: OpenContext,
    workspace: Arc<str>,
    phase: Phase,
}

enum Phase {
    Receiving(Draft),
    Saved,
    /// The error for all further writes.
    Failed(Refusal),
}

#[derive(Default)]
struct Draft {
    /// Counts the options too.
    written_bytes: u64,
    lock: Option<String>,
    md5: Option<[u8; 16]>,
    document: Vec<u8>,
    ends_at_empty_write: bool,
    end: EndFinder,
    reservation: Reservation,
}

impl Writer {
    pub(super) fn new(open: OpenContext, workspace: Arc<str>) -> Writer {
        Writer { open, workspace, phase: Phase::Receiving(Draft::default()) }
    }

    pub(super) async fn write(&mut self, offset: u64, data: &[u8]) -> Result<(), Refusal> {
        let draft = match &mut self.phase {
            Phase::Failed(refusal) => return Err(refusal.clone()),
            // The final newline can fall into a write of its own.
            Phase::Saved if data.trim_ascii().is_empty() => return Ok(()),
            Phase::Saved => return Err(Refusal::invalid("invalid data after the state, which has been saved")),
            Phase::Receiving(draft) if data.is_empty() && !draft.ends_at_empty_write => return draft.confirm(),
            Phase::Receiving(draft) => std::mem::take(draft),
        };
        // This error stays if the write is cancelled.
        self.phase =
            Phase::Failed(Refusal::invalid("invalid write: an earlier one was interrupted; open the file again"));
        let next = self.receive(draft, offset, data).await;
        let outcome = next.as_ref().map(drop).map_err(Refusal::clone);
        self.phase = next.unwrap_or_else(Phase::Failed);
        outcome
    }

    async fn receive(&self, mut draft: Draft, offset: u64, data: &[u8]) -> Result<Phase, Refusal> {
        // Some clients send every write with offset 0.
        if offset != 0 && offset != draft.written_bytes {
            return Err(Refusal::invalid(format!("invalid offset {offset}: write a state in order, from its start")));
        }
        let chunk = if draft.written_bytes == 0 { draft.take_options(data)? } else { data };
        let size = draft.document.len() + chunk.len();
        if size > STATE_BYTES_MAX {
            return Err(state_too_long());
        }
        draft.reservation.cover(&self.open, size).await?;
        draft.document.extend_from_slice(chunk);
        draft.written_bytes += data.len() as u64;
        let is_complete = if draft.ends_at_empty_write { data.is_empty() } else { draft.end.ends_in(chunk) };
        if !is_complete {
            return Ok(Phase::Receiving(draft));
        }
        let state = Packed::of(draft.document).await?;
        if draft.md5.is_some_and(|md5| md5 != state.summary.md5) {
            return Err(Refusal::invalid(
                "invalid state: it does not match the MD5 that came with it; nothing was saved",
            ));
        }
        Upload::new(&self.open, &self.workspace)?.save(&state, WriteIntent::Update { lock: draft.lock }).await?;
        Ok(Phase::Saved)
    }
}

impl Draft {
    /// Handles an empty write that does not end the state. After the error, the rest may still be written.
    fn confirm(&mut self) -> Result<(), Refusal> {
        if self.written_bytes > 0 {
            return Err(Refusal::invalid("invalid state: it ends before its closing brace; nothing was saved"));
        }
        self.ends_at_empty_write = true;
        Ok(())
    }

    /// Parses the options at the start of the first write, if there are any, and returns the rest.
    fn take_options<'d>(&mut self, data: &'d [u8]) -> Result<&'d [u8], Refusal> {
        let starts_with = |key: &&str| data.strip_prefix(key.as_bytes()).is_some_and(|rest| rest.starts_with(b"="));
        if !OPTIONS.iter().any(starts_with) {
            return Ok(data);
        }
        let end = data.iter().position(|byte| *byte == b'\n');
        let (line, rest) = end
            .map(|end| data.split_at(end + 1))
            .ok_or_else(|| Refusal::invalid("invalid options: end their line with a newline, in the same write"))?;
        for line in attrs::parse_lines(line)? {
            let options = Attributes::new(&line.attrs, &OPTIONS, "state")?;
            self.lock = options.text("lock").filter(|id| !id.is_empty()).map(str::to_owned);
            self.md5 = options.parsed("md5", parse_md5)?;
        }
        Ok(rest)
    }
}

fn parse_md5(text: &str) -> Result<[u8; 16], Refusal> {
    let digest = STANDARD.decode(text).ok().and_then(|bytes| bytes.try_into().ok());
    digest.ok_or_else(|| Refusal::invalid("invalid MD5: give its 16 bytes in base64, as in Content-MD5"))
}
