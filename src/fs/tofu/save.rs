//! Saving a state: check, hash, compress, encrypt, and send it through the log in parts.

use super::document::Summary;
use super::lookup::command;
use crate::core::handles::OpenContext;
use blixard_engine_services::secrets::StateKey;
use blixard_engine_state::Command;
use blixard_engine_state::tofu::{StateSummary, StateWrite, TofuVerb, WorkspaceAccess, WriteIntent};
use blixard_text::Refusal;
use blixard_util::blocking;
use futures::stream::{FuturesOrdered, TryStreamExt};
use md5::Md5;
use sha2::{Digest, Sha256};
use tokio::task::coop::unconstrained;

/// The compressed bytes in one part, and so in one log entry.
const PART_BYTES: usize = 192 << 10;
/// The parts in flight. More would delay other users' commands.
const WINDOW: usize = 4;
/// The fastest level already shrinks a state about tenfold.
const COMPRESSION_LEVEL: i32 = 1;

/// A state that is ready to be encrypted.
pub(super) struct Packed {
    pub(super) summary: StateSummary,
    compressed: Vec<u8>,
}

impl Packed {
    /// Fails with EINVAL unless the document is a state.
    pub(super) async fn of(document: Vec<u8>) -> Result<Packed, Refusal> {
        let pack = move || {
            let Summary { serial, lineage, .. } = Summary::of(&document)?;
            let (sha256, md5) = (Sha256::digest(&document).into(), Md5::digest(&document).into());
            let summary = StateSummary { serial, lineage, sha256, md5, size_bytes: document.len() as u64 };
            let compressed = zstd::bulk::compress(&document, COMPRESSION_LEVEL)
                .map_err(|error| Refusal::fault(format!("cannot compress the state: {error}")))?;
            Ok(Packed { summary, compressed })
        };
        blocking::run(pack).await.map_err(Refusal::fault)?
    }
}

/// The transfer of one state. Dropping it discards the parts that were sent, unless they have been handed on.
pub(super) struct Upload<'u> {
    open: &'u OpenContext,
    workspace: &'u str,
    number: u64,
    needs_abort: bool,
}

impl<'u> Upload<'u> {
    pub(super) fn new(open: &'u OpenContext, workspace: &'u str) -> Result<Upload<'u>, Refusal> {
        let mut random = [0; 8];
        aws_lc_rs::rand::fill(&mut random).map_err(|_| Refusal::fault("cannot get random bytes"))?;
        Ok(Upload { open, workspace, number: u64::from_le_bytes(random), needs_abort: false })
    }

    /// Returns once the state is committed.
    pub(super) async fn save(mut self, state: &Packed, intent: WriteIntent) -> Result<(), Refusal> {
        let write = self.send_parts(state, intent).await?;
        self.submit(write).await?;
        self.needs_abort = false;
        Ok(())
    }

    /// Returns the command that saves the state. If that is refused, the parts expire.
    pub(super) async fn stage(mut self, state: &Packed, intent: WriteIntent) -> Result<Command, Refusal> {
        let write = self.send_parts(state, intent).await?;
        self.needs_abort = false;
        Ok(command(self.workspace, write))
    }

    /// Sends all parts but the last, which is in the verb that it returns.
    async fn send_parts(&mut self, state: &Packed, intent: WriteIntent) -> Result<TofuVerb, Refusal> {
        let mut parts = state.compressed.chunks(PART_BYTES);
        let last = parts.next_back().unwrap_or_default();
        if parts.len() > 0 {
            self.check_in_advance(&intent, &state.summary).await?;
            self.needs_abort = true;
        }
        let keys = self.open.server.key_store().ok_or_else(|| Refusal::fault("this node has no key store"))?;
        let key = StateKey::generate(self.workspace, &state.summary)?;
        let data_key = key.wrapped_by(&keys.key_for_writing().await?)?;
        let (mut in_flight, mut index, upload) = (FuturesOrdered::new(), 0, self.number);
        for part in parts {
            let append = TofuVerb::Append { upload, index, part: key.seal(index, part)?.into() };
            // The parts must be queued in order. A submission that yields to the scheduler could be overtaken.
            in_flight.push_back(unconstrained(self.submit(append)));
            index += 1;
            if in_flight.len() == WINDOW {
                in_flight.try_next().await?;
            }
        }
        while in_flight.try_next().await?.is_some() {}
        let (summary, last_part) = (state.summary.clone(), key.seal(index, last)?.into());
        Ok(TofuVerb::Write(Box::new(StateWrite { intent, summary, data_key, upload, parts: index + 1, last_part })))
    }

    /// Keeps a large state that would be refused out of the log.
    async fn check_in_advance(&self, intent: &WriteIntent, summary: &StateSummary) -> Result<(), Refusal> {
        let (engine, user) = (self.open.server.engine(), &self.open.caller.user);
        engine.sync().await?;
        let state = engine.state();
        state.workspace_for(user, self.workspace, WorkspaceAccess::Write)?.decide_write(user, intent, summary).map(drop)
    }

    async fn submit(&self, verb: TofuVerb) -> Result<(), Refusal> {
        self.open.server.engine().submit(self.open.principal(), vec![command(self.workspace, verb)]).await.map(drop)
    }
}

impl Drop for Upload<'_> {
    fn drop(&mut self) {
        if self.needs_abort {
            let abort = command(self.workspace, TofuVerb::Abort { upload: self.number });
            self.open.server.submit_on_close(self.open.principal(), abort);
        }
    }
}
