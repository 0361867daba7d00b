//! `vms/ID/snapshots/NAME/chunks` and `volumes/NAME/chunks`: a disk by content, for incremental backups.
//!
//! A write only records a request. The read that follows does the work, because forwarded reads have no time limit.

use super::render::snapshot;
use crate::core::handles::OpenContext;
use crate::core::table::RequestContext;
use crate::forward;
use blixard_engine::local::vm_disks::{ChunkSource, ChunkUse, SnapshotChunks};
use blixard_engine_state::{VmId, VolumeId};
use blixard_fs_tree::{Completion, Handle, OpenMode};
use blixard_text::Refusal;
use blixard_text::chunk_request::{ChunkRequest, USAGE};
use bytes::Bytes;
use std::sync::Arc;
use tokio::sync::Mutex;

const SNAPSHOT_USAGE: &str = "\
# volume NAME: during a backup, selects one of its volumes for the following requests
# base NAME: selects the snapshot that a plan has kept as the base
# dump ID: for a reader of /dump, which may select a volume at any time; fails unless the snapshot has this id
";

const VOLUME_USAGE: &str = "# dump SEQ: for a reader of /dump; fails unless this was the volume's last change\n";

struct ChunksHandle {
    open: OpenContext,
    exchange: Arc<Mutex<Exchange>>,
}

struct Exchange {
    source: ChunkSource,
    /// The snapshot's id or the volume's last change that a reader of `/dump` expects.
    dump_of: Option<u64>,
    /// Opened for the first request, so that an open alone costs nothing.
    disk: Option<Box<dyn SnapshotChunks>>,
    /// A request that has no reply yet.
    request: Option<ChunkRequest>,
    /// The unread part of the reply.
    reply: Bytes,
}

pub(super) fn open(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    let (_, snapshot) = snapshot(request)?;
    if let Some(forwarded) = forward::open_at_disk(request, &format!("snapshots/{}/chunks", snapshot.name), mode)? {
        return Ok(forwarded);
    }
    let source = ChunkSource::Snapshot { vm: VmId(request.object), snapshot: snapshot.id, volume: None, base: None };
    Ok(handle(request, source, SNAPSHOT_USAGE))
}

pub(crate) fn open_volume(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    let id = VolumeId(request.object);
    Ok(forward::open_at_volume(request, id, "chunks", mode)?
        .unwrap_or_else(|| handle(request, ChunkSource::Detached(id), VOLUME_USAGE)))
}

fn handle(request: &RequestContext<'_>, source: ChunkSource, more_usage: &str) -> Arc<dyn Handle> {
    let exchange =
        Exchange { source, dump_of: None, disk: None, request: None, reply: [USAGE, more_usage].concat().into() };
    Arc::new(ChunksHandle { open: OpenContext::of(request), exchange: Arc::new(Mutex::new(exchange)) })
}

impl Exchange {
    fn write(&mut self, open: &OpenContext, data: &[u8]) -> Result<(), Refusal> {
        let line = blixard_text::decode(data)?;
        if let Some(number) = line.trim().strip_prefix("dump ") {
            self.dump_of = Some(number.parse().map_err(|_| Refusal::invalid("invalid request: expected a number"))?);
            self.disk = None;
            return Ok(());
        }
        let (Some((verb @ ("volume" | "base"), name)), ChunkSource::Snapshot { vm, snapshot, volume, base }) =
            (line.trim().split_once(' '), &mut self.source)
        else {
            return line.parse().map(|request| self.request = Some(request));
        };
        let state = open.server.state();
        let vm = state.vms.get(*vm).ok_or_else(blixard_fs_tree::gone)?;
        if verb == "base" {
            let kept = vm.volume.snapshot(*snapshot).and_then(|snapshot| vm.volume.base_for(snapshot));
            *base = kept.filter(|kept| *kept.name == *name).map(|kept| kept.id);
        } else {
            let found = state.volumes.in_snapshot(vm, *snapshot).find(|(volume, _)| *volume.name == *name);
            *volume = Some(found.ok_or_else(|| Refusal::not_found("the volume was not found in this snapshot"))?.0.id);
        }
        self.disk = None;
        Ok(())
    }

    async fn read(&mut self, open: &OpenContext, count: usize) -> Result<Bytes, Refusal> {
        if let Some(request) = self.request {
            self.reply = self.disk(open).await?.reply(request).await?.into();
            self.request = None;
        }
        Ok(self.reply.split_to(count.min(self.reply.len())))
    }

    async fn disk(&mut self, open: &OpenContext) -> Result<&mut Box<dyn SnapshotChunks>, Refusal> {
        if let Some(disk) = self.disk.take() {
            return Ok(self.disk.insert(disk));
        }
        // The node that forwarded the request may have seen the snapshot become ready before this one.
        open.server.engine().sync().await?;
        let disks = open.server.host().disks().ok_or_else(|| Refusal::fault("this node stores no disks"))?;
        let usage = if self.dump_of.is_some() { ChunkUse::Dump } else { ChunkUse::Backup };
        let disk = disks.chunks(self.source, usage).await?;
        // A reader opens this file many times, and must get the same data each time.
        let found = match self.source {
            ChunkSource::Snapshot { snapshot, .. } => snapshot.0,
            ChunkSource::Detached(id) => open.server.state().volumes.existing(id)?.changed_seq,
        };
        if self.dump_of.is_some_and(|expected| expected != found) {
            return Err(Refusal::stale("the snapshot has been replaced, or the volume has changed"));
        }
        Ok(self.disk.insert(disk))
    }
}

impl Handle for ChunksHandle {
    fn read(&self, _offset: u64, count: usize) -> Completion<Bytes> {
        let (open, exchange) = (self.open.clone(), self.exchange.clone());
        Completion::Later(Box::pin(async move {
            let read = exchange.lock().await.read(&open, count).await;
            open.record_error(read)
        }))
    }

    fn write(&self, _offset: u64, data: Bytes) -> Completion<usize> {
        let (open, exchange) = (self.open.clone(), self.exchange.clone());
        Completion::Later(Box::pin(async move {
            open.record_error(exchange.lock().await.write(&open, &data))?;
            Ok(data.len())
        }))
    }
}
