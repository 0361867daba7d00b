//! `vms/ID/lost` and `volumes/NAME/lost`: the disk's node looks for its files at each read.

use crate::core::streams::{StreamChunk, StreamHandle, StreamPosition};
use crate::core::table::RequestContext;
use crate::forward;
use blixard_engine_state::{DiskKey, VmId, VolumeId};
use blixard_fs_tree::{Handle, OpenMode};
use blixard_text::Refusal;
use futures::future::BoxFuture;
use std::sync::Arc;

pub(super) fn open_vm(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    let forwarded = forward::open_at_disk(request, "lost", mode)?;
    Ok(forwarded.unwrap_or_else(|| handle(request, DiskKey::Root(VmId(request.object)), mode)))
}

pub(crate) fn open_volume(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    let id = VolumeId(request.object);
    let forwarded = forward::open_at_volume(request, id, "lost", mode)?;
    Ok(forwarded.unwrap_or_else(|| handle(request, DiskKey::Named(id), mode)))
}

fn handle(request: &RequestContext<'_>, disk: DiskKey, mode: OpenMode) -> Arc<dyn Handle> {
    let server = request.server.clone();
    let source = Box::new(move |position: StreamPosition| -> BoxFuture<'static, _> {
        let server = server.clone();
        Box::pin(async move {
            let mut text = String::new();
            if let Some(disks) = server.host().disks()
                && let Some(reason) = disks.find_loss(disk).await?
            {
                text = reason + "\n";
            }
            Ok(StreamChunk { text: text.into(), upto: position.after, part: 0, end: true })
        })
    });
    Arc::new(StreamHandle::new(request, mode, 0, source))
}
