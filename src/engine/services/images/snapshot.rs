//! A snapshot of a VM on this node as the source of an import.

use super::source::{Chunk, Source};
use super::store::ImageStore;
use blixard_engine::ChunkReader;
use blixard_engine_state::VmId;
use blixard_text::{Refusal, message};
use futures::{StreamExt, stream};

pub(super) async fn open(store: &ImageStore, vm: VmId, name: &str) -> Result<Source, Refusal> {
    let owner = store.engine.state().vms.get(vm).cloned();
    let owner = owner.ok_or_else(|| Refusal::not_found(message!("vm ", vm, " was not found")))?;
    let reader = store.disks.export_snapshot(vm, owner.ready_snapshot(name)?.id).await?;
    let reader = reader.ok_or_else(|| Refusal::invalid("invalid from=: the disk of a simulated VM holds no data"))?;
    let total_bytes = reader.length();
    Ok(Source { chunks: stream::try_unfold((reader, 0), next_chunk).boxed(), total_bytes, checksum: None })
}

/// A stream, and the offset of its next byte.
type Cursor = (ChunkReader, u64);

async fn next_chunk((mut reader, offset): Cursor) -> Result<Option<(Chunk, Cursor)>, Refusal> {
    let data = reader.read(usize::MAX).await.map_err(Refusal::again)?;
    let end = offset + data.len() as u64;
    Ok((end > offset).then_some((Chunk { offset, data, verdict: None }, (reader, end))))
}
