//! Open files that wait or never end. They ignore offsets: one cursor an open, which a write sets back.
//!
//! A stream asks its source for the next piece whenever what it gave has been read. Readers of one open share the cursor:
//! each piece goes to one of them, in order, none twice. Every wait is for a change of the state, and ends when its
//! future is dropped.

use super::handles::OpenContext;
use super::table::RequestContext;
use super::tree::{Completion, Handle, OpenMode};
use super::verbs::Attributes;
use crate::engine::Engine;
use crate::engine::state::{ActualState, State, VmId};
use crate::text::{Attr, Refusal, attrs};
use bytes::Bytes;
use futures::future::BoxFuture;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::watch;

/// What a source has after a place.
pub(crate) struct StreamChunk {
    /// Text; empty: none that is shown.
    pub(crate) text: Bytes,
    /// Up to where it goes. If that is where it was asked to begin and there is no text, there is nothing yet.
    pub(crate) upto: u64,
    /// Of something large that comes in parts: which part is next; 0: another thing begins.
    pub(crate) part: usize,
    /// The stream ends with it.
    pub(crate) end: bool,
}

/// Where a source is to begin, and the newest entry when the stream was opened or set back.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StreamPosition {
    pub(crate) after: u64,
    pub(crate) newest: u64,
    /// See [`StreamChunk::part`].
    pub(crate) part: usize,
}

/// What a stream is read from.
pub(crate) type StreamSource =
    Box<dyn Fn(StreamPosition) -> BoxFuture<'static, Result<StreamChunk, Refusal>> + Send + Sync>;

/// How far an open has been read.
struct StreamCursor {
    /// Counts the pieces and the setting back: who has waited sees whether it is still where it was.
    generation: u64,
    position: StreamPosition,
    /// Given by the source, not read yet.
    pending: Bytes,
    ended: bool,
}

struct StreamShared {
    open: OpenContext,
    source: StreamSource,
    cursor: Mutex<StreamCursor>,
    /// Wakes readers when a write has set the cursor back.
    repositioned: watch::Sender<()>,
    nonblock: bool,
    resumable: bool,
}

/// An open stream.
pub(crate) struct StreamHandle(Arc<StreamShared>);

impl StreamHandle {
    /// One that begins after the entry `after`.
    pub(crate) fn new(request: &RequestContext<'_>, mode: OpenMode, after: u64, source: StreamSource) -> StreamHandle {
        let position = StreamPosition { after, newest: request.state.seq(), part: 0 };
        let cursor = Mutex::new(StreamCursor { generation: 0, position, pending: Bytes::new(), ended: false });
        let (open, repositioned) = (OpenContext::of(request), watch::Sender::new(()));
        StreamHandle(Arc::new(StreamShared {
            open,
            source,
            cursor,
            repositioned,
            nonblock: mode.nonblock,
            resumable: false,
        }))
    }

    /// With a text that comes before all else.
    pub(super) fn with_prefix(self, text: String) -> StreamHandle {
        self.0.cursor().pending = Bytes::from(text);
        self
    }

    /// That takes `from=SEQ`, and goes on there.
    pub(crate) fn resumable(self) -> StreamHandle {
        match Arc::try_unwrap(self.0) {
            Ok(shared) => StreamHandle(Arc::new(StreamShared { resumable: true, ..shared })),
            Err(shared) => StreamHandle(shared),
        }
    }
}

impl StreamShared {
    fn cursor(&self) -> MutexGuard<'_, StreamCursor> {
        self.cursor.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn engine(&self) -> &Engine {
        self.open.server.engine()
    }

    /// Up to `count` bytes of what is there; None: the source is to be asked.
    fn take(&self, count: usize) -> Option<Bytes> {
        let mut cursor = self.cursor();
        match cursor.pending.len() {
            0 => cursor.ended.then(Bytes::new),
            length => Some(cursor.pending.split_to(count.min(length))),
        }
    }

    /// Keeps what the source gave, unless another reader or a write was faster. True: there is nothing yet.
    fn store(&self, generation: u64, chunk: StreamChunk) -> bool {
        let mut cursor = self.cursor();
        if cursor.generation != generation {
            return false;
        }
        let no_data = chunk.text.is_empty() && chunk.upto == cursor.position.after && !chunk.end;
        if !no_data {
            cursor.generation += 1;
            cursor.position.part = chunk.part;
            (cursor.position.after, cursor.pending, cursor.ended) = (chunk.upto, chunk.text, chunk.end);
        }
        no_data
    }

    async fn read(&self, count: usize) -> Result<Bytes, Refusal> {
        let (mut changes, mut repositioned) = (self.engine().changes(), self.repositioned.subscribe());
        loop {
            changes.borrow_and_update();
            repositioned.borrow_and_update();
            if let Some(part) = self.take(count) {
                return Ok(part);
            }
            let (generation, position) = {
                let cursor = self.cursor();
                (cursor.generation, cursor.position)
            };
            let chunk = (self.source)(position).await?;
            if !self.store(generation, chunk) {
                continue;
            }
            if self.nonblock {
                return Ok(Bytes::new());
            }
            tokio::select! {
                changed = changes.changed() => changed.map_err(|_closed| shutting_down())?,
                _moved = repositioned.changed() => {}
            }
        }
    }

    fn resume_from(&self, from: u64) {
        let newest = self.engine().state().seq();
        {
            let mut cursor = self.cursor();
            let position = StreamPosition { after: from.saturating_sub(1), newest, part: 0 };
            *cursor = StreamCursor { generation: cursor.generation + 1, position, pending: Bytes::new(), ended: false };
        }
        self.repositioned.send_replace(());
    }
}

fn shutting_down() -> Refusal {
    Refusal::again("interrupted: the node is going down")
}

/// The number of `from=SEQ`, the only thing that can be written to a stream.
fn parse_from(data: &[u8]) -> Result<u64, Refusal> {
    let lines = attrs::parse_lines(data)?;
    let words: &[Attr] = match lines.as_slice() {
        [] => &[],
        [line] => &line.attrs,
        [_, second, ..] => {
            let number = second.number;
            return Err(Refusal::invalid(format!("line {number}: invalid text: a stream goes on at one place")));
        }
    };
    let missing = || Refusal::invalid("invalid text: only from=SEQ can be written here, and the stream goes on there");
    Attributes::new(words, &["from"], "a stream")?.number("from")?.ok_or_else(missing)
}

impl Handle for StreamHandle {
    fn read(&self, _offset: u64, count: usize) -> Completion<Bytes> {
        if count == 0 {
            return Completion::Now(Ok(Bytes::new()));
        }
        if let Some(part) = self.0.take(count) {
            return Completion::Now(Ok(part));
        }
        let shared = self.0.clone();
        Completion::Later(Box::pin(async move { shared.read(count).await }))
    }

    fn write(&self, _offset: u64, data: Bytes) -> Completion<usize> {
        if !self.0.resumable {
            return Completion::Now(Err(super::handles::not_open_for("writing")));
        }
        Completion::Now(self.0.open.record_error(parse_from(&data)).map(|from| {
            self.0.resume_from(from);
            data.len()
        }))
    }
}

/// A text that is made when it is read, and then ends.
pub(crate) fn text(
    request: &RequestContext<'_>,
    mode: OpenMode,
    render: impl Fn() -> Result<String, Refusal> + Send + Sync + 'static,
) -> Arc<dyn Handle> {
    let source = Box::new(move |position: StreamPosition| -> BoxFuture<'static, _> {
        let rendered = render().map(|text| StreamChunk { text: text.into(), upto: position.after, part: 0, end: true });
        Box::pin(std::future::ready(rendered))
    });
    Arc::new(StreamHandle::new(request, mode, 0, source))
}

/// What `wait` says of what is gone.
pub(crate) const DELETED: &str = "deleted";

/// A stream of one line: what `probe` says of the object when it says something; until then it is waited for.
pub(crate) fn one_line(
    request: &RequestContext<'_>,
    mode: OpenMode,
    probe: impl Fn(&State, u64) -> Option<String> + Send + Sync + 'static,
) -> Result<Arc<dyn Handle>, Refusal> {
    let (engine, id) = (request.server.engine().clone(), request.object);
    let source = Box::new(move |position: StreamPosition| -> BoxFuture<'static, _> {
        let line = probe(&engine.state(), id);
        let text = line.as_ref().map(|line| format!("{line}\n")).unwrap_or_default();
        Box::pin(std::future::ready(Ok(StreamChunk {
            end: line.is_some(),
            text: text.into(),
            upto: position.after,
            part: 0,
        })))
    });
    Ok(Arc::new(StreamHandle::new(request, mode, 0, source)))
}

/// `vms/ID/wait`: one line, when the VM has settled or is gone.
pub(crate) fn wait(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    one_line(request, mode, |state, id| match state.vm(VmId(id)) {
        None => Some(DELETED.to_owned()),
        Some(vm) => vm.is_settled().then(|| vm.actual.to_string()),
    })
}

/// `ready`: blocks until the guest of the last start answers and its cloud-init has finished, or the VM is off.
pub(crate) fn ready(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    one_line(request, mode, |state, id| match state.vm(VmId(id)) {
        None => Some(DELETED.to_owned()),
        Some(vm) if vm.is_ready() && vm.actual != ActualState::Stopping => Some("ready".to_owned()),
        Some(vm) => (vm.is_settled() && vm.actual != ActualState::Running).then(|| vm.actual.to_string()),
    })
}

/// `sync`: the number up to which this tree is now current.
pub(crate) fn sync(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    let engine = request.server.engine().clone();
    let source = Box::new(move |position: StreamPosition| -> BoxFuture<'static, _> {
        let engine = engine.clone();
        Box::pin(async move {
            let text = format!("{}\n", engine.sync().await?);
            Ok(StreamChunk { text: text.into(), upto: position.after, part: 0, end: true })
        })
    });
    Ok(Arc::new(StreamHandle::new(request, mode, 0, source)))
}
