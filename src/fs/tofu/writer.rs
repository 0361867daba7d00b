//! Writes to `tofu/NAME/state`: an optional line of options, then one state.
//!
//! The write that has the state's closing brace saves it and returns the outcome, so a shell's `>` reports a refusal,
//! and a state that is cut short changes nothing. An empty write fails unless the state has been saved. If the first
//! write is empty, only another empty one saves the state, with exactly the bytes between the two.

use super::document::EndFinder;
use super::memory::Reservation;
use super::save::{Packed, Upload};
use crate::core::commit::{EmptyWrite, Offsets, Progress, Sink, WriteError};
use crate::core::handles::OpenContext;
use crate::core::verbs::Attributes;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use blixard_engine_state::tofu::{STATE_BYTES_MAX, WriteIntent, state_too_long};
use blixard_text::{Refusal, attrs};
use bytes::Bytes;
use std::sync::Arc;

const OPTIONS: [&str; 2] = ["lock", "md5"];

pub(super) struct StateSink {
    open: OpenContext,
    workspace: Arc<str>,
    /// None once the state is saved, or has failed.
    draft: Option<Draft>,
}

#[derive(Default)]
struct Draft {
    options_bytes: u64,
    lock: Option<String>,
    md5: Option<[u8; 16]>,
    document: Vec<u8>,
    has_ended: bool,
    end: EndFinder,
    reservation: Reservation,
}

impl StateSink {
    pub(super) fn new(open: OpenContext, workspace: Arc<str>) -> StateSink {
        StateSink { open, workspace, draft: Some(Draft::default()) }
    }
}

impl Sink for StateSink {
    const OFFSETS: Offsets = Offsets::Contiguous("state");
    const EMPTY_WRITE: EmptyWrite = EmptyWrite::Delimits;
    const IS_CONFIDENTIAL: bool = true;

    fn check_size(&self, bytes: u64) -> Result<(), Refusal> {
        let is_over = |draft: &Draft| bytes > STATE_BYTES_MAX as u64 + draft.options_bytes;
        if self.draft.as_ref().is_some_and(is_over) { Err(state_too_long()) } else { Ok(()) }
    }

    async fn write(&mut self, offset: u64, data: Bytes) -> Result<Progress, WriteError> {
        let refuse = |message: &str| Err(WriteError::Resumable(Refusal::invalid(message)));
        let draft = match &mut self.draft {
            // The final newline can fall into a write of its own.
            None if data.trim_ascii().is_empty() => return Ok(Progress::Accepted),
            None => return refuse("invalid data after the state, which has been saved"),
            Some(_) if data.is_empty() => {
                return refuse("invalid state: it ends before its closing brace; nothing was saved");
            }
            Some(draft) => draft,
        };
        let chunk = if offset == 0 { draft.take_options(&data)? } else { &data };
        draft.reservation.cover(&self.open, draft.document.len() + chunk.len()).await?;
        draft.document.extend_from_slice(chunk);
        draft.has_ended = draft.has_ended || draft.end.ends_in(chunk);
        Ok(if draft.has_ended { Progress::Complete } else { Progress::Accepted })
    }

    async fn commit(&mut self) -> Result<(), WriteError> {
        let Some(draft) = self.draft.take() else { return Ok(()) };
        let state = Packed::of(draft.document).await?;
        if draft.md5.is_some_and(|md5| md5 != state.summary.md5) {
            let message = "invalid state: it does not match the MD5 that came with it; nothing was saved";
            return Err(Refusal::invalid(message).into());
        }
        Ok(Upload::new(&self.open, &self.workspace)?.save(&state, WriteIntent::Update { lock: draft.lock }).await?)
    }

    fn discard(&mut self) {
        self.draft = None;
    }
}

impl Draft {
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
        self.options_bytes = line.len() as u64;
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
