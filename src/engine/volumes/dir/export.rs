//! Reading a volume as a guest would see it: as a flattened copy, or in place.

use super::chain::Chain;
use super::files::Files;
use super::format::qcow2_check::is_empty_layer;
use crate::nbd::{Extents, NbdReader};
use crate::scratch::{ScratchFile, private_socket, with_length};
use crate::{ChunkSet, Reader, Result, SnapshotReader, VolumeRef};
use blixard_engine_state::SnapshotId;
use blixard_text::chunk_request::SEGMENT_BYTES;
use std::fs::File;
use std::path::PathBuf;

/// A self-contained qcow2 file. A chain is merged into an unlinked file, because qemu-img cannot write to a pipe.
pub(super) async fn flatten(files: &Files, at: Option<SnapshotId>) -> Result<(Reader, u64)> {
    let chain = files.run(move |files| files.chain(at)).await?;
    if at.is_none() && chain.image.is_none() && chain.layers.len() == 1 {
        return files.run(|files| with_length(File::open(files.active())?)).await;
    }
    let copy = ScratchFile::new(&files.volume).await?;
    chain.convert(copy.path()).await?;
    copy.into_reader().await
}

/// Starts a sandboxed qemu-nbd, which understands every kind of qcow2 file that a guest can run on.
pub(super) async fn serve(chain: &Chain, extents: Extents) -> Result<NbdReader> {
    let (listener, client) = private_socket(&chain.volume).await?;
    NbdReader::open(client, chain.serve(listener).await?, extents).await
}

pub(crate) async fn read_image(volume: &VolumeRef) -> Result<NbdReader> {
    serve(&Chain::of_image(volume, Files::of(volume).image())?, Extents::Data).await
}

/// Whatever the layers above `base` do not hold shows through from it.
pub(super) async fn changes(files: &Files, base: SnapshotId, at: Option<SnapshotId>) -> Result<ChunkSet> {
    let below = files.run(move |files| files.chain(Some(base))).await?.layers.len();
    let chain = files.run(move |files| files.chain(at)).await?;
    let above = Chain { image: None, layers: chain.layers.into_iter().skip(below).collect(), ..chain };
    // This is the usual case after a suspend, and the sandbox would take as long to start as QEMU.
    let layers = above.layers.clone();
    let is_empty = |layer: &PathBuf| File::open(layer).is_ok_and(|file| is_empty_layer(&file));
    if files.run(move |_| Ok(layers.iter().all(is_empty))).await? {
        return Ok(ChunkSet::default());
    }
    let mut reader = serve(&above, Extents::Written).await?;
    let mut changed = ChunkSet::default();
    for start in (0..above.disk_bytes).step_by(SEGMENT_BYTES as usize) {
        let extents = reader.extents(start..above.disk_bytes.min(start + SEGMENT_BYTES)).await?;
        extents.into_iter().for_each(|extent| changed.add(extent));
    }
    Ok(changed)
}
