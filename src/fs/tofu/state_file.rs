//! The `state` of a workspace, and that of each version in its history.

use super::load::{Loaded, load};
use super::lookup::workspace;
use super::versions::version;
use super::writer::StateSink;
use crate::core::commit;
use crate::core::handles::{OpenContext, slice};
use crate::core::table::{BlobFile, RequestContext};
use blixard_engine_state::tofu::Version;
use blixard_fs_tree::{Completion, Handle, OpenMode};
use blixard_text::Refusal;
use bytes::Bytes;
use std::sync::Arc;
use tokio::sync::OnceCell;

pub(super) static CURRENT: BlobFile = BlobFile { open, size, truncate: Some(|_, _| {}) };
pub(super) static STORED: BlobFile = BlobFile { open, size, truncate: None };

/// The version that the file shows. `None` if the workspace has no state.
fn shown_version(request: &RequestContext<'_>) -> Result<Option<Arc<Version>>, Refusal> {
    match request.member {
        0 => Ok(workspace(request)?.versions.current().cloned()),
        _ => version(request).cloned().map(Some),
    }
}

fn size(request: &RequestContext<'_>) -> u64 {
    shown_version(request).ok().flatten().map_or(0, |version| version.summary.size_bytes)
}

fn open(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    if mode.append {
        return Err(Refusal::invalid("invalid open: a state cannot be appended to; replace it with > instead of >>"));
    }
    let (open, name) = (OpenContext::of(request), workspace(request)?.name.clone());
    let sink = StateSink::new(open.clone(), name.clone());
    let file = Arc::new(OpenState { open: open.clone(), name, loaded: OnceCell::new() });
    Ok(commit::open(open, sink, move |offset, count| file.read(offset, count)))
}

struct OpenState {
    open: OpenContext,
    name: Arc<str>,
    /// The state at the first read.
    loaded: OnceCell<Loaded>,
}

impl OpenState {
    async fn load(&self) -> Result<Loaded, Refusal> {
        let engine = self.open.server.engine();
        // A version in the history never changes, so it can be read without a quorum.
        if self.open.member == 0 {
            engine.sync().await?;
        }
        let version = shown_version(&self.open.request(&engine.state()))?;
        match version {
            Some(version) => load(&self.open, &self.name, &version).await,
            None => Ok(Loaded::default()),
        }
    }

    fn read(self: &Arc<Self>, offset: u64, count: usize) -> Completion<Bytes> {
        if let Some(loaded) = self.loaded.get() {
            return Completion::Now(Ok(slice(&loaded.document, offset, count)));
        }
        let file = self.clone();
        Completion::Later(Box::pin(async move {
            let loaded = file.loaded.get_or_try_init(|| file.load()).await;
            file.open.record_error(loaded).map(|loaded| slice(&loaded.document, offset, count))
        }))
    }
}
