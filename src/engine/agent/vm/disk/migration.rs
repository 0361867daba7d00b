//! The files of a local disk that a live migration copies before QEMU mirrors the active layer.
//!
//! The stream is a [`Summary`], followed by the frozen layers and the companion files as in a disk move.

use super::label::DiskLabel;
use super::transfer::{encode_companions, receive_companions, take};
use super::{check_present, layers, start_incoming_copy};
use crate::AgentShared;
use crate::vm::boot::BootSource;
use crate::vm::directory::DiskDir;
use blixard_engine_host::HostError;
use blixard_engine_host::disks::chain::sync;
use blixard_engine_host::disks::{DiskChunks, check_space, stored_bytes};
use blixard_engine_state::Vm;
use blixard_util::blocking;
use bytes::{Buf, Bytes, BytesMut};
use futures::{StreamExt, TryStreamExt, stream};
use std::io::{self, Cursor, Read};

/// The most bytes that are read at a time.
const CHUNK_BYTES: usize = 256 << 10;

/// Describes the disk to the target.
struct Summary {
    /// The space that all layers take.
    stored_bytes: u64,
    /// The size of the active layer, which the mirror's target must match. `disk=` may be larger.
    virtual_bytes: u64,
    /// False for a data disk and for a disk that was written back.
    uses_image: bool,
}

impl Summary {
    const BYTES: usize = 3 * size_of::<u64>();

    fn read(shared: &AgentShared, vm: &Vm, dir: &DiskDir) -> io::Result<Summary> {
        if !shared.host.disks.holds_data() {
            let virtual_bytes = vm.spec.disk_bytes.unwrap_or_default();
            return Ok(Summary { stored_bytes: 0, virtual_bytes, uses_image: false });
        }
        check_present(shared, vm, dir).map_err(io::Error::other)?;
        let chain = layers::chain(shared, vm, dir, None)?;
        let stored_bytes = chain.layers.iter().map(|layer| stored_bytes(layer)).sum();
        Ok(Summary { stored_bytes, virtual_bytes: chain.virtual_bytes()?, uses_image: chain.image.is_some() })
    }

    fn encode(&self) -> Vec<u8> {
        [self.stored_bytes, self.virtual_bytes, self.uses_image.into()].map(u64::to_be_bytes).concat()
    }

    fn decode(mut bytes: BytesMut) -> Summary {
        Summary { stored_bytes: bytes.get_u64(), virtual_bytes: bytes.get_u64(), uses_image: bytes.get_u64() != 0 }
    }
}

/// Streams a running VM's disk without the data of its active layer. The state allows no disk job meanwhile.
pub(crate) async fn send_frozen(shared: &AgentShared, vm: &Vm) -> Result<DiskChunks, String> {
    let dir = DiskDir::local(shared, vm.id);
    let failed = |error: io::Error| format!("its disk cannot be read: {error}");
    let summary = Summary::read(shared, vm, &dir).map_err(failed)?;
    let opened = blocking::run(move || {
        let (frozen, companions) = (layers::send(&layers::files(&dir))?, encode_companions(&dir.path)?);
        Ok(Read::chain(Cursor::new(summary.encode()), frozen).chain(Cursor::new(companions)))
    });
    Ok(stream::try_unfold(opened.await?.map_err(failed)?, next_chunk).boxed())
}

async fn next_chunk<R: Read + Send + 'static>(mut reader: R) -> Result<Option<(Bytes, R)>, HostError> {
    let read = blocking::run(move || {
        let mut chunk = Vec::with_capacity(CHUNK_BYTES);
        let count = reader.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut chunk)?;
        Ok((count > 0).then(|| (chunk.into(), reader)))
    });
    read.await.map_err(HostError)?.map_err(|error: io::Error| HostError::io("a snapshot layer", error))
}

/// Stores the stream as the incoming copy `copy`, under an empty active layer. If the migration fails, the copy is
/// [superseded](super::is_superseded), however far it got.
pub(crate) async fn receive_frozen(shared: &AgentShared, vm: &Vm, copy: u64, chunks: DiskChunks) -> Result<(), String> {
    if shared.engine.state().vms.get(vm.id).is_some_and(|vm| vm.disk_node() == Some(shared.options.node)) {
        return Err("its disk is already on the target node".to_owned());
    }
    receive(shared, vm, copy, chunks).await.map_err(|error| error.0)
}

async fn receive(shared: &AgentShared, vm: &Vm, copy: u64, mut chunks: DiskChunks) -> Result<(), HostError> {
    let (dir, disks, owner) = (DiskDir::local(shared, vm.id), &shared.host.disks, shared.host.guest_ids(vm.id.0));
    let io = |error| HostError::io(dir.path.display(), error);
    let (files, mut buffer) = (layers::files(&dir), BytesMut::new());
    let summary = Summary::decode(take(&mut buffer, &mut chunks, Summary::BYTES).await?);
    start_incoming_copy(shared, &dir, DiskLabel::incoming(vm, copy)).await?;
    check_space(&dir.path, summary.stored_bytes)?;

    let chunks = layers::receive(&files, stream::iter([Ok(buffer.freeze())]).chain(chunks).boxed(), owner).await?;
    let mut rest = receive_companions(&dir.path, chunks).await?;
    while rest.try_next().await?.is_some() {}

    let (active, image) = (files.active(), BootSource::of(vm).backing().filter(|_| summary.uses_image));
    match files.newest().map_err(io)?.or(image) {
        Some(backing) => disks.create_overlay(&active, summary.virtual_bytes, &backing, owner).await?,
        None => disks.create(&active, summary.virtual_bytes, owner).await?,
    }
    if disks.holds_data() {
        files.require(layers::ready_snapshots(vm)).map_err(io)?;
        // The names must be durable before the source deletes its copy. QEMU flushes the active layer's contents.
        sync(&dir.path).await.map_err(io)?;
        sync(shared.records.root()).await.map_err(io)?;
    }
    dir.mark_created().map_err(io)
}
