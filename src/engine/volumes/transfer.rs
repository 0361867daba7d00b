//! The parts of the transfer format between nodes that all drivers share. Numbers are big-endian.
//!
//! | Transfer | Stream |
//! |---|---|
//! | move | the driver's snapshots, the companions if the VM has a disk image, the driver's active data |
//! | migration | a [`Summary`], the driver's snapshots, the companions |
//!
//! A companion is a 32-bit length and that many bytes. Length 0 means that the file does not exist.

use crate::directory::{COMPANION_BYTES_MAX, read_small};
use crate::error::off_thread;
use crate::{Companion, Result, VolumeError, VolumeRef};
use blixard_engine_host::upload::UploadPart;
use bytes::{Buf, Bytes, BytesMut};
use futures::stream::{self, BoxStream, Fuse};
use futures::{StreamExt, TryStreamExt};
use std::io::Read;
use std::path::Path;

/// The most bytes that are read or buffered at a time.
const CHUNK_BYTES: u64 = 256 << 10;

pub type Chunks<'a> = BoxStream<'a, Result<Bytes>>;
pub type UploadParts<'a> = BoxStream<'a, Result<UploadPart>>;
/// Its reads block.
pub type Reader = Box<dyn Read + Send>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transfer {
    /// All of a stopped VM's volume.
    Move,
    /// All but the writes since the newest snapshot, which the hypervisor mirrors.
    Migration,
}

impl Transfer {
    fn companions(self, volume: &VolumeRef) -> &'static [Companion] {
        if self == Transfer::Migration || volume.image.is_some() {
            &[Companion::MachineType, Companion::UefiVars]
        } else {
            &[]
        }
    }

    /// It blocks.
    pub(crate) fn encode_companions(self, volume: &VolumeRef) -> Result<Vec<u8>> {
        let files = self.companions(volume).iter().map(|companion| encode_small(&volume.companion_path(*companion)));
        Ok(files.collect::<Result<Vec<_>>>()?.concat())
    }
}

/// It blocks.
pub(crate) fn encode_small(path: &Path) -> Result<Vec<u8>> {
    let contents = read_small(path)?;
    Ok((contents.len() as u32).to_be_bytes().into_iter().chain(contents).collect())
}

/// An upload whose sender asks nothing before its end.
pub fn upload_parts(chunks: Chunks<'_>) -> UploadParts<'_> {
    chunks.map_ok(UploadPart::Data).boxed()
}

/// Reads off the runtime's threads.
pub fn read_chunks(reader: Reader) -> Chunks<'static> {
    let next = |mut reader: Reader| {
        off_thread(move || {
            let mut chunk = Vec::with_capacity(CHUNK_BYTES as usize);
            let count = reader.by_ref().take(CHUNK_BYTES).read_to_end(&mut chunk)?;
            Ok((count > 0).then(|| (chunk.into(), reader)))
        })
    };
    stream::try_unfold(reader, next).boxed()
}

/// Describes a volume to the target of a migration.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Summary {
    /// The space that it takes with its snapshots.
    pub(crate) stored_bytes: u64,
    /// The size that the mirror's target must have. `disk=` may be larger.
    pub(crate) disk_bytes: u64,
    pub(crate) uses_image: bool,
}

impl Summary {
    /// Empty for a move.
    pub(crate) fn encode(self, transfer: Transfer) -> Vec<u8> {
        let numbers = [self.stored_bytes, self.disk_bytes, self.uses_image.into()];
        if transfer == Transfer::Migration { numbers.map(u64::to_be_bytes).concat() } else { Vec::new() }
    }
}

/// Takes a stream apart.
pub(crate) struct Decoder<'a> {
    buffer: BytesMut,
    chunks: Fuse<Chunks<'a>>,
}

impl<'a> Decoder<'a> {
    pub(crate) fn new(chunks: Chunks<'a>) -> Decoder<'a> {
        Decoder { buffer: BytesMut::new(), chunks: chunks.fuse() }
    }

    /// The start of the rest. It is shorter than `count` only at the end of the stream.
    pub(crate) async fn peek(&mut self, count: usize) -> Result<&[u8]> {
        while self.buffer.len() < count
            && let Some(chunk) = self.chunks.try_next().await?
        {
            self.buffer.extend_from_slice(&chunk);
        }
        Ok(&self.buffer)
    }

    pub(crate) async fn take(&mut self, count: usize) -> Result<Bytes> {
        if self.peek(count).await?.len() < count {
            return Err(VolumeError::invalid("the transfer was truncated"));
        }
        Ok(self.buffer.split_to(count).freeze())
    }

    pub(crate) async fn number(&mut self) -> Result<u64> {
        Ok(self.take(size_of::<u64>()).await?.get_u64())
    }

    pub(crate) async fn summary(&mut self, transfer: Transfer) -> Result<Option<Summary>> {
        if transfer == Transfer::Move {
            return Ok(None);
        }
        let stored_bytes = self.number().await?;
        let disk_bytes = self.number().await?;
        Ok(Some(Summary { stored_bytes, disk_bytes, uses_image: self.number().await? != 0 }))
    }

    pub(crate) async fn small_file(&mut self) -> Result<Bytes> {
        let length = self.take(size_of::<u32>()).await?.get_u32();
        if u64::from(length) > COMPANION_BYTES_MAX {
            return Err(VolumeError::invalid(format!("the other node sent a companion file of {length} bytes")));
        }
        self.take(length as usize).await
    }

    pub(crate) async fn store_companions(&mut self, volume: &VolumeRef, transfer: Transfer) -> Result<()> {
        for companion in transfer.companions(volume) {
            volume.set_companion(*companion, self.small_file().await?.into()).await?;
        }
        Ok(())
    }

    /// The next `length` bytes.
    pub(crate) fn part(&mut self, length: u64) -> Chunks<'_> {
        let chunks = stream::try_unfold((self, length), |(decoder, left)| async move {
            let count = left.min(CHUNK_BYTES);
            let chunk = decoder.take(count as usize).await?;
            Ok((count > 0).then_some((chunk, (decoder, left - count))))
        });
        chunks.boxed()
    }

    pub(crate) fn rest(self) -> Chunks<'a> {
        stream::iter([Ok(self.buffer.freeze())]).chain(self.chunks).boxed()
    }
}
