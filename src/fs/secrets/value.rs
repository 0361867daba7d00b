//! `secrets/NAME/value`. Each write is encrypted and staged in the log, so write(2) reports its errors. The close
//! commits the value, or discards it after a failed write. An empty write also commits it, and waits for the result.
//! If the first write is empty, only another empty one commits, so a lost connection cannot leave part of a value.

use crate::core::handles::{OpenContext, not_open_for};
use crate::core::on_close::Aborted;
use crate::core::table::RequestContext;
use blixard_engine_agent::envelope::ValueSealer;
use blixard_engine_state::secret::{Secret, VALUE_BYTES_MAX, value_too_long};
use blixard_engine_state::{Command, Principal, SecretId, SecretVerb};
use blixard_fs_tree::{Completion, Handle, OpenMode, gone};
use blixard_text::Refusal;
use bytes::Bytes;
use std::sync::Arc;
use tokio::sync::Mutex;

/// The most data in one log entry: half the limit of a record.
const CHUNK_BYTES: usize = 128 << 10;

pub(super) fn open(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    if mode.append {
        return Err(Refusal::invalid("invalid open: a secret cannot be appended to; replace it with > instead of >>"));
    }
    let secret = request.state.secrets.get(SecretId(request.object)).ok_or_else(gone)?.clone();
    let open = OpenContext::of(request);
    let aborted = Aborted::default();
    let writer = Writer {
        open,
        aborted: aborted.clone(),
        secret,
        sealer: None,
        written_bytes: 0,
        commits_on_close: true,
        failure: None,
    };
    Ok(Arc::new(ValueHandle { writer: Arc::new(Mutex::new(writer)), aborted }))
}

struct ValueHandle {
    writer: Arc<Mutex<Writer>>,
    aborted: Aborted,
}

struct Writer {
    open: OpenContext,
    aborted: Aborted,
    secret: Arc<Secret>,
    /// Present from the first write until the commit.
    sealer: Option<ValueSealer>,
    written_bytes: usize,
    commits_on_close: bool,
    /// The error for all further writes. The value is incomplete after a failure.
    failure: Option<Refusal>,
}

impl Writer {
    async fn write(&mut self, offset: u64, data: &[u8]) -> Result<(), Refusal> {
        if let Some(failure) = &self.failure {
            return Err(failure.clone());
        }
        // This error stays if the write is cancelled.
        self.failure = Some(Refusal::invalid("invalid write: an earlier one was interrupted; open the file again"));
        let written = if data.is_empty() { self.commit().await } else { self.append(offset, data).await };
        self.failure = written.clone().err();
        written
    }

    async fn append(&mut self, offset: u64, data: &[u8]) -> Result<(), Refusal> {
        // Some clients send every write with offset 0.
        if offset != 0 && offset != self.written_bytes as u64 {
            return Err(Refusal::invalid(format!("invalid offset {offset}: write a value in order, from its start")));
        }
        if self.written_bytes + data.len() > VALUE_BYTES_MAX {
            return Err(value_too_long(&self.secret.name));
        }
        let mut verbs = Vec::new();
        if self.sealer.is_none() {
            verbs.push(self.begin().await?);
        }
        for chunk in data.chunks(CHUNK_BYTES) {
            verbs.extend(self.sealer.as_mut().map(|sealer| sealer.append(chunk)).transpose()?);
            self.submit(std::mem::take(&mut verbs)).await?;
        }
        self.written_bytes += data.len();
        Ok(())
    }

    async fn begin(&mut self) -> Result<SecretVerb, Refusal> {
        if self.written_bytes > 0 {
            return Err(Refusal::invalid("invalid write: an empty write has ended the value; open the file again"));
        }
        let store = self.open.server.key_store().ok_or_else(|| Refusal::fault("this node has no key store"))?;
        let key = store.key_for_writing().await?;
        let (sealer, begin) = ValueSealer::begin(&key, &self.secret)?;
        self.sealer = Some(sealer);
        Ok(begin)
    }

    async fn commit(&mut self) -> Result<(), Refusal> {
        self.commits_on_close = false;
        if let Some(upload) = self.sealer.as_ref().map(ValueSealer::upload) {
            self.submit(vec![SecretVerb::Commit { upload }]).await?;
            self.sealer = None;
        }
        Ok(())
    }

    async fn submit(&self, verbs: Vec<SecretVerb>) -> Result<(), Refusal> {
        let commands = verbs.into_iter().map(|verb| self.command(verb)).collect();
        self.open.server.engine().submit(self.principal(), commands).await.map(drop)
    }

    fn command(&self, verb: SecretVerb) -> Command {
        Command::Secret { name: self.secret.name.clone(), verb }
    }

    fn principal(&self) -> Principal {
        Principal::User(self.open.caller.user.clone())
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        let Some(upload) = self.sealer.as_ref().map(ValueSealer::upload) else { return };
        let is_complete = self.commits_on_close && self.failure.is_none() && !self.aborted.is_set();
        let verb = if is_complete { SecretVerb::Commit { upload } } else { SecretVerb::Abort { upload } };
        self.open.server.submit_on_close(self.principal(), self.command(verb));
    }
}

impl Handle for ValueHandle {
    fn abort_upload(&self) {
        self.aborted.set();
    }

    fn read(&self, _offset: u64, _count: usize) -> Completion<Bytes> {
        Completion::Now(Err(not_open_for("reading")))
    }

    fn write(&self, offset: u64, data: Bytes) -> Completion<usize> {
        let writer = self.writer.clone();
        Completion::Later(Box::pin(async move {
            let mut writer = writer.lock().await;
            let written = writer.write(offset, &data).await;
            writer.open.record_error(written).map(|()| data.len())
        }))
    }

    fn is_confidential(&self) -> bool {
        true
    }
}
