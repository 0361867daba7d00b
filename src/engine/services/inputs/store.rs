//! This node's store of input parts, and reads of a job's input wherever its bytes are.

use crate::images::PeerReader;
use blixard_engine::Engine;
use blixard_engine::storage::blobs::{BlobPin, Blobs, RESERVE_BYTES};
use blixard_engine::storage::inputs;
use blixard_engine_host::files::remove_if_exists;
use blixard_engine_state::job::stored_input::HeldPart;
use blixard_engine_state::{InputPart, JobId, NodeId, State};
use blixard_text::{Code, Refusal, size};
use blixard_util::blocking;
use bytes::{Bytes, BytesMut};
use futures::TryStreamExt;
use std::io;
use std::path::Path;
use std::time::Duration;
use tokio::sync::Notify;

/// The time for fetching one part from one node.
pub(super) const FETCH_TIMEOUT: Duration = Duration::from_secs(10);

pub struct InputStore {
    pub(super) engine: Engine,
    pub(super) node: NodeId,
    pub(super) blobs: Blobs,
    /// Requests a sweep after a change to the files that the state does not show.
    pub(super) sweep_needed: Notify,
    read_peer: PeerReader,
}

/// Protects a new blob, and requests a sweep when it is dropped. The state alone does not reveal the blob if its entry
/// is refused, or if its job is deleted before the reconciler looks.
pub(super) struct PartPin<'a> {
    pin: Option<BlobPin>,
    sweep_needed: &'a Notify,
}

impl Drop for PartPin<'_> {
    fn drop(&mut self) {
        drop(self.pin.take());
        self.sweep_needed.notify_one();
    }
}

/// Why another node did not supply a part.
#[derive(Debug, thiserror::Error)]
enum FetchError {
    #[error("it is down")]
    NodeDown,
    #[error("timed out")]
    TimedOut,
    #[error(transparent)]
    Read(Refusal),
    #[error("its copy ended early")]
    Truncated,
    #[error(transparent)]
    Verify(io::Error),
    /// The blocking task that verifies the part has panicked or was cancelled.
    #[error("{0}")]
    Task(String),
}

/// The result of [`read_input`].
pub enum InputRead {
    /// The next bytes, at most one part.
    Data(Bytes),
    /// There are no more bytes yet.
    Pending,
    /// The input is closed and has no more bytes.
    End,
    /// The job takes no input, or its input has been deleted.
    Absent,
}

/// Reads a job's input at `offset`. Fails if no node can supply the part that contains it.
pub async fn read_input(
    engine: &Engine,
    store: Option<&InputStore>,
    job: JobId,
    offset: u64,
) -> Result<InputRead, Refusal> {
    let held = {
        let state = engine.state();
        let Some(tail) = state.jobs.input(job) else { return Ok(InputRead::Absent) };
        let Some(held) = state.jobs.stored_input(job).and_then(|stored| stored.part_at(offset)) else {
            return Ok(match tail.chunks_from(offset.saturating_sub(state.jobs.stored_input_bytes(job))).next() {
                Some(chunk) => InputRead::Data(Bytes::copy_from_slice(chunk)),
                None if tail.is_closed() => InputRead::End,
                None => InputRead::Pending,
            });
        };
        held.clone()
    };
    let store = store.ok_or_else(|| Refusal::new(Code::Unsupported, "this node has no input store"))?;
    Ok(InputRead::Data(rest_from(store.read_part(job, &held).await?, &held.part, offset)))
}

fn rest_from(data: Bytes, part: &InputPart, offset: u64) -> Bytes {
    let skipped = usize::try_from(offset.saturating_sub(part.start)).unwrap_or(usize::MAX);
    data.slice(skipped.min(data.len())..)
}

impl InputStore {
    /// Opens the store of a data directory.
    pub fn open(engine: Engine, node: NodeId, data_dir: &Path, read_peer: PeerReader) -> io::Result<InputStore> {
        Ok(InputStore { engine, node, blobs: inputs::open(data_dir)?, sweep_needed: Notify::new(), read_peer })
    }

    /// The verified contents of a part, from this node or from another one that is up.
    pub async fn read_part(&self, job: JobId, held: &HeldPart) -> Result<Bytes, Refusal> {
        if let Some(data) = self.read_local(&held.part).await {
            return Ok(data);
        }
        let others = |state: &State| -> Vec<(NodeId, String, bool)> {
            let nodes = held.nodes.iter().filter(|id| **id != self.node).filter_map(|id| state.nodes.get(*id));
            nodes.map(|node| (node.id, node.name.clone(), node.is_live())).collect()
        };
        let (others, mut reasons) = (others(&self.engine.state()), Vec::new());
        for (node, name, is_live) in others {
            let fetched = match is_live {
                true => tokio::time::timeout(FETCH_TIMEOUT, self.fetch(job, &held.part, node)).await,
                false => Ok(Err(FetchError::NodeDown)),
            };
            match fetched.unwrap_or(Err(FetchError::TimedOut)) {
                Ok(data) => return Ok(data),
                Err(reason) => reasons.push(format!("node '{name}': {reason}")),
            }
        }
        let what = format!("cannot read the input of job {job} at byte {}", held.part.start);
        Err(match reasons.is_empty() {
            true => Refusal::fault(format!("{what}: no node has a copy any more")),
            false => Refusal::new(Code::HostDown, format!("{what}: {}", reasons.join("; "))),
        })
    }

    /// Serves another node: the rest of this node's copy of the part that contains `offset`, which may be staged.
    pub async fn read_for_peer(&self, job: JobId, offset: u64) -> Result<Bytes, Refusal> {
        let find = || {
            let state = self.engine.state();
            let stored = state.jobs.stored_input(job)?;
            stored.part_at(offset).or(stored.staged().map(|staged| &staged.held)).map(|held| held.part.clone())
        };
        let part = match find() {
            Some(part) => Some(part),
            // The other node may be ahead of this one.
            None => self.engine.sync().await.map(|_seq| find())?,
        };
        let absent = || Refusal::not_found(format!("this part of the input of job {job} was not found on this node"));
        let part = part.ok_or_else(absent)?;
        Ok(rest_from(self.read_local(&part).await.ok_or_else(absent)?, &part, offset))
    }

    /// Stores a blob durably. Returns its hash, and a pin to hold until the state refers to it.
    pub(super) async fn put(&self, data: Bytes) -> Result<(String, PartPin<'_>), Refusal> {
        let (sha256, pin) = self.blobs.put(data).await.map_err(|error| match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Refusal::no_space(format!(
                "no space left for the input in the node's data directory, where {} must stay free",
                size::print(RESERVE_BYTES)
            )),
            _ => Refusal::fault(format!("cannot store the input: {error}")),
        })?;
        Ok((sha256, PartPin { pin: Some(pin), sweep_needed: &self.sweep_needed }))
    }

    /// This node's copy. A damaged one is removed, so that the next sweep reports it lost and it is replaced.
    async fn read_local(&self, part: &InputPart) -> Option<Bytes> {
        let (path, part) = (self.blobs.path(&part.sha256), part.clone());
        let read = blocking::run(move || match inputs::read(&path, &part) {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => remove_if_exists(&path).and(Err(error)),
            read => read,
        });
        match read.await.ok()? {
            Ok(data) => return Some(data),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                blixard_util::warn!(%error, "cannot read a part of a job's input");
                self.sweep_needed.notify_one();
            }
        }
        None
    }

    async fn fetch(&self, job: JobId, part: &InputPart, node: NodeId) -> Result<Bytes, FetchError> {
        let mut chunks = (self.read_peer)(node, format!("jobs/{job}/in"), part.start);
        let mut data = BytesMut::new();
        while (data.len() as u64) < part.bytes {
            let chunk = chunks.try_next().await.map_err(FetchError::Read)?;
            data.extend_from_slice(&chunk.ok_or(FetchError::Truncated)?);
        }
        let (data, part) = (data.freeze(), part.clone());
        let verified = blocking::run(move || inputs::verify(data, &part)).await.map_err(FetchError::Task)?;
        verified.map_err(FetchError::Verify)
    }
}
