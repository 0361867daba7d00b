//! `vms/ID/snapshots/NAME/disk`: the disk as of a snapshot, as a self-contained qcow2 file.

use super::{read_export, size_bound};
use crate::core::handles::{OpenContext, not_open_for};
use crate::core::table::RequestContext;
use crate::forward;
use crate::vms::render;
use blixard_engine::ChunkReader;
use blixard_engine_state::{DiskKey, SnapshotId, VmId};
use blixard_fs_tree::{Completion, Handle, OpenMode, StreamRequest};
use blixard_text::Refusal;
use bytes::Bytes;
use std::sync::Arc;
use tokio::sync::Mutex;

struct SnapshotReadHandle {
    open: OpenContext,
    snapshot: SnapshotId,
    size_bound: u64,
    /// The file on another node, if the disk is there.
    forwarded: Option<Arc<dyn Handle>>,
    /// Created at the first read, so that an open alone costs nothing.
    reader: Arc<Mutex<Option<ChunkReader>>>,
}

pub(in crate::vms) fn open(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    let (vm, snapshot) = render::snapshot(request)?;
    Ok(Arc::new(SnapshotReadHandle {
        open: OpenContext::of(request),
        snapshot: vm.ready_snapshot(&snapshot.name)?.id,
        size_bound: size_bound(request.state, DiskKey::Root(vm.id)).unwrap_or_default(),
        forwarded: forward::open_at_disk(request, &format!("snapshots/{}/disk", snapshot.name), mode)?,
        reader: Arc::default(),
    }))
}

impl Handle for SnapshotReadHandle {
    fn read(&self, offset: u64, count: usize) -> Completion<Bytes> {
        let request = StreamRequest::decode(offset);
        if request == StreamRequest::SizeEstimate {
            return Completion::Now(Ok(StreamRequest::size_reply(self.size_bound)));
        }
        if let Some(forwarded) = &self.forwarded {
            return forwarded.read(offset, count);
        }
        let (open, snapshot, reader) = (self.open.clone(), self.snapshot, self.reader.clone());
        Completion::Later(Box::pin(async move {
            let mut reader = reader.lock().await;
            let read = async {
                if let Some(disks) = open.server.host().disks().filter(|_| reader.is_none()) {
                    *reader = disks.export_snapshot(VmId(open.object), snapshot).await?;
                }
                read_export(reader.as_mut(), request, count).await
            };
            open.record_read_error(request, read.await)
        }))
    }

    fn write(&self, _offset: u64, _data: Bytes) -> Completion<usize> {
        Completion::Now(Err(not_open_for("writing")))
    }
}
