//! `secrets/NAME/value`. Each write is encrypted and staged in the log, so write(2) reports its errors. The close
//! commits the value, or discards it after a failed write. An empty write also commits it, and waits for the result.
//! If the first write is empty, only another empty one commits, so a lost connection cannot leave part of a value.

use crate::core::commit::{self, EmptyWrite, End, Offsets, Progress, Sink, WriteError};
use crate::core::handles::OpenContext;
use crate::core::table::RequestContext;
use crate::core::truncations::{Holes, TruncationWatch, hole_at_end};
use blixard_engine_services::secrets::envelope::ValueSealer;
use blixard_engine_state::secret::{Secret, VALUE_BYTES_MAX, value_too_long};
use blixard_engine_state::{Command, SecretId, SecretVerb};
use blixard_fs_tree::{Handle, OpenMode, gone};
use blixard_text::Refusal;
use bytes::Bytes;
use std::sync::Arc;

/// The most data in one log entry: half the limit of a record.
const CHUNK_BYTES: usize = 128 << 10;

pub(super) fn open(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    if mode.append {
        return Err(Refusal::invalid("invalid open: a secret cannot be appended to; replace it with > instead of >>"));
    }
    let secret = request.state.secrets.get(SecretId(request.object)).ok_or_else(gone)?.clone();
    let truncations = request.server.truncations().watch(request.caller, request.file, Holes::Refused("value"));
    let sink = ValueSink { open: OpenContext::of(request), secret, sealer: None, truncations };
    Ok(commit::open(OpenContext::of(request), sink, commit::write_only))
}

struct ValueSink {
    open: OpenContext,
    secret: Arc<Secret>,
    /// Present from the first write until the commit.
    sealer: Option<ValueSealer>,
    truncations: TruncationWatch,
}

impl Sink for ValueSink {
    const OFFSETS: Offsets = Offsets::Contiguous("value");
    const EMPTY_WRITE: EmptyWrite = EmptyWrite::Delimits;
    const IS_CONFIDENTIAL: bool = true;

    fn check_size(&self, bytes: u64) -> Result<(), Refusal> {
        if bytes > VALUE_BYTES_MAX as u64 { Err(value_too_long(&self.secret.name)) } else { Ok(()) }
    }

    async fn write(&mut self, offset: u64, data: Bytes) -> Result<Progress, WriteError> {
        if data.is_empty() {
            return Ok(Progress::Complete);
        }
        let mut verbs = Vec::new();
        if self.sealer.is_none() {
            verbs.push(self.begin(offset).await?);
        }
        for chunk in data.chunks(CHUNK_BYTES) {
            verbs.extend(self.sealer.as_mut().map(|sealer| sealer.append(chunk)).transpose().map_err(Refusal::from)?);
            self.submit(std::mem::take(&mut verbs)).await?;
        }
        self.truncations.record_write(offset + data.len() as u64);
        Ok(Progress::Accepted)
    }

    async fn commit(&mut self) -> Result<(), WriteError> {
        if let Some(upload) = self.sealer.as_ref().map(ValueSealer::upload) {
            self.submit(vec![SecretVerb::Commit { upload }]).await?;
            self.sealer = None;
        }
        Ok(())
    }

    fn close(&mut self, end: End) -> Result<(), Refusal> {
        let is_closed = matches!(end, End::Closed { .. });
        let lacks_end = is_closed && self.truncations.hole_bytes() > 0;
        if let Some(upload) = self.sealer.as_ref().map(ValueSealer::upload) {
            let verb =
                if is_closed && !lacks_end { SecretVerb::Commit { upload } } else { SecretVerb::Abort { upload } };
            self.open.server.submit_on_close(self.open.principal(), self.command(verb));
            if end == End::Aborted {
                return Err(commit::not_saved("value"));
            }
        }
        if lacks_end { Err(hole_at_end("value")) } else { Ok(()) }
    }
}

impl ValueSink {
    async fn begin(&mut self, offset: u64) -> Result<SecretVerb, Refusal> {
        if offset > 0 {
            return Err(Refusal::invalid("invalid write: an empty write has ended the value; open the file again"));
        }
        let store = self.open.server.key_store().ok_or_else(|| Refusal::fault("this node has no key store"))?;
        let key = store.key_for_writing().await?;
        let (sealer, begin) = ValueSealer::begin(&key, &self.secret)?;
        self.sealer = Some(sealer);
        Ok(begin)
    }

    async fn submit(&self, verbs: Vec<SecretVerb>) -> Result<(), Refusal> {
        let commands = verbs.into_iter().map(|verb| self.command(verb)).collect();
        self.open.server.engine().submit(self.open.principal(), commands).await.map(drop)
    }

    fn command(&self, verb: SecretVerb) -> Command {
        Command::Secret { name: self.secret.name.clone(), verb }
    }
}
