//! The layers in a [transfer](crate::transfer). The files are sent unchanged, because the other node has the image too.
//!
//! A frozen layer is [`MARKER`], its id, its length, its UEFI variables as a companion, and the qcow2 file. The active
//! layer is the rest of a move's stream.
//!
//! The states of a TPM come before the layers, each as [`TPM_MARKER`], the id of its snapshot or 0, and a companion.
//! A snapshot's memory follows its layer, as [`MEMORY_MARKER`], its length and the file.

use super::chain::Backing;
use super::create::{empty_layer, publish};
use super::files::{Files, virtual_bytes};
use super::owner::create_private;
use super::snapshot::store_memory;
use super::space::{RESERVE_BYTES, check_space, stored_bytes, write_sparse};
use crate::directory::write_small;
use crate::transfer::{Decoder, Summary, encode_small};
use crate::{Chunks, Companion, Reader, Result, Transfer, VolumeRef};
use blixard_engine_state::SnapshotId;
use std::fs::File;
use std::io::{Cursor, Read};
use std::path::PathBuf;

/// Neither the start of a qcow2 file nor the length of a companion file.
const MARKER: &[u8] = b"LAYR";
const TPM_MARKER: &[u8] = b"TPMS";
const MEMORY_MARKER: &[u8] = b"MEMO";

/// It blocks. The state allows no disk job during a transfer.
pub(super) fn send(files: &Files, transfer: Transfer) -> Result<Reader> {
    let summary = Summary {
        stored_bytes: files.layers()?.iter().map(|layer| stored_bytes(layer)).sum(),
        disk_bytes: virtual_bytes(&files.active())?,
        uses_image: files.uses_image()?,
    };
    let mut start = summary.encode(transfer);
    for id in files.ids()?.into_iter().map(|id| id.0).chain([0]) {
        if tpm_state(files, id).try_exists()? {
            start.extend([TPM_MARKER, &id.to_be_bytes(), &encode_small(&tpm_state(files, id))?].concat());
        }
    }
    let mut encoded: Reader = Box::new(Cursor::new(start));
    for id in files.ids()? {
        let layer = File::open(files.layer(id))?;
        let length = layer.metadata()?.len();
        let header =
            [MARKER, &id.0.to_be_bytes(), &length.to_be_bytes(), &encode_small(&files.saved(id, "efivars"))?].concat();
        encoded = Box::new(encoded.chain(Cursor::new(header)).chain(layer.take(length)));
        if files.memory(id).try_exists()? {
            let memory = File::open(files.memory(id))?;
            let length = memory.metadata()?.len();
            let header = [MEMORY_MARKER, &length.to_be_bytes()].concat();
            encoded = Box::new(encoded.chain(Cursor::new(header)).chain(memory.take(length)));
        }
    }
    let encoded = encoded.chain(Cursor::new(transfer.encode_companions(&files.volume)?));
    Ok(match transfer {
        Transfer::Move => Box::new(encoded.chain(File::open(files.active())?)),
        Transfer::Migration => Box::new(encoded),
    })
}

pub(super) async fn receive(files: &Files, transfer: Transfer, damaged: &[SnapshotId], data: Chunks<'_>) -> Result<()> {
    let mut decoder = Decoder::new(data);
    let summary = decoder.summary(transfer).await?;
    files.volume.io(VolumeRef::create_directory).await?;
    if let Some(summary) = summary {
        files.run(move |files| check_space(&files.directory, summary.stored_bytes, RESERVE_BYTES)).await?;
    }
    while decoder.peek(TPM_MARKER.len()).await?.starts_with(TPM_MARKER) {
        decoder.take(TPM_MARKER.len()).await?;
        let path = tpm_state(files, decoder.number().await?);
        let state = decoder.small_file().await?;
        files.run(move |_| write_small(&path, &state)).await?;
    }
    let mut newest = None;
    while decoder.peek(MARKER.len()).await?.starts_with(MARKER) {
        newest = Some(receive_layer(files, damaged, &mut decoder).await?);
    }
    decoder.store_companions(&files.volume, transfer).await?;
    let Some(summary) = summary else {
        let file = files.run(|files| create_private(&files.partial(), files.volume.owner)).await?;
        write_sparse(file, decoder.rest()).await?;
        return publish(files, files.active()).await;
    };
    // The sender expects its stream to be read to the end.
    decoder.peek(1).await?;
    let image = files.image().filter(|_| summary.uses_image).map(|(_, backing)| backing);
    empty_layer(files, files.active(), summary.disk_bytes, newest.or(image)).await
}

async fn receive_layer(files: &Files, damaged: &[SnapshotId], decoder: &mut Decoder<'_>) -> Result<Backing> {
    decoder.take(MARKER.len()).await?;
    let id = SnapshotId(decoder.number().await?);
    let length = decoder.number().await?;
    let uefi_vars = decoder.small_file().await?;
    let is_damaged = damaged.contains(&id);
    let create = move |files: &Files| {
        write_small(&files.saved(id, "efivars"), &uefi_vars)?;
        if is_damaged {
            files.mark(&files.damage_mark(id))?;
        }
        create_private(&files.layer(id), files.volume.owner)
    };
    write_sparse(files.run(create).await?, decoder.part(length)).await?;
    if decoder.peek(MEMORY_MARKER.len()).await?.starts_with(MEMORY_MARKER) {
        decoder.take(MEMORY_MARKER.len()).await?;
        let length = decoder.number().await?;
        store_memory(files, id, decoder.part(length)).await?;
    }
    Ok(Backing::layer(&files.layer(id)))
}

fn tpm_state(files: &Files, snapshot: u64) -> PathBuf {
    if snapshot == 0 { files.volume.companion_path(Companion::Tpm) } else { files.saved(SnapshotId(snapshot), "tpm") }
}
