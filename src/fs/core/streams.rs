//! Stream handles: files that block or never end. A stream ignores offsets. Each open has one cursor, which a write
//! can move.
//!
//! A stream fetches the next chunk from its source once the previous one has been read. Readers of one open share the
//! cursor, so each byte goes to exactly one of them, in order. A blocked read waits for a state change and is cancelled
//! by dropping its future.

use super::handles::OpenContext;
use super::table::RequestContext;
use super::verbs::Attributes;
use crate::vms::disk::write::check_last_write;
use blixard_engine::Engine;
use blixard_engine::condition::is_write_blocked;
use blixard_engine_state::volume::is_finishing_resume;
use blixard_engine_state::{ActualState, DesiredState, DiskKey, HealthState, State, Vm, VmId};
use blixard_fs_tree::{Completion, Handle, Lines, OpenMode};
use blixard_text::{Attr, Refusal, attrs};
use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;
use tokio::sync::watch;

/// The data that a source returns for a position.
pub(crate) struct StreamChunk {
    /// May be empty if everything in the range was filtered out.
    pub(crate) text: Bytes,
    /// The last sequence number covered. If it equals the requested position and there is no text, no data is available
    /// yet.
    pub(crate) upto: u64,
    /// For a large item that is sent in parts, the index of the next part; 0 at the start of an item.
    pub(crate) part: usize,
    /// This is the last chunk.
    pub(crate) end: bool,
}

/// Where a source should start, and the newest entry when the stream was opened or last repositioned.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StreamPosition {
    pub(crate) after: u64,
    pub(crate) newest: u64,
    /// See [`StreamChunk::part`].
    pub(crate) part: usize,
}

/// Produces a stream's chunks.
pub(crate) type StreamSource =
    Box<dyn Fn(StreamPosition) -> BoxFuture<'static, Result<StreamChunk, Refusal>> + Send + Sync>;

/// The read position of one open.
struct StreamCursor {
    /// Incremented at each chunk and each seek, so that a reader can detect that the cursor moved while it waited.
    generation: u64,
    position: StreamPosition,
    /// Fetched from the source but not yet read.
    pending: Bytes,
    ended: bool,
}

struct StreamShared {
    open: OpenContext,
    source: StreamSource,
    cursor: Mutex<StreamCursor>,
    /// Wakes readers when a write has moved the cursor.
    repositioned: watch::Sender<()>,
    nonblock: bool,
    resumable: bool,
}

pub(crate) struct StreamHandle(Arc<StreamShared>);

impl StreamHandle {
    /// A stream that starts after the entry `after`.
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

    /// Prepends a text to the stream.
    pub(super) fn with_prefix(self, text: String) -> StreamHandle {
        self.0.cursor().pending = Bytes::from(text);
        self
    }

    /// Lets a write of `from=SEQ` reposition the stream.
    pub(crate) fn resumable(self) -> StreamHandle {
        match Arc::try_unwrap(self.0) {
            Ok(shared) => StreamHandle(Arc::new(StreamShared { resumable: true, ..shared })),
            Err(shared) => StreamHandle(shared),
        }
    }
}

/// What a reader does after it has fetched a chunk.
#[derive(PartialEq, Eq)]
enum NextStep {
    ReadAgain,
    WaitForData,
}

impl StreamShared {
    fn cursor(&self) -> MutexGuard<'_, StreamCursor> {
        self.cursor.lock()
    }

    fn engine(&self) -> &Engine {
        self.open.server.engine()
    }

    /// Takes up to `count` buffered bytes. `None` means that the source must be asked.
    fn take_buffered(&self, count: usize) -> Option<Bytes> {
        let mut cursor = self.cursor();
        match cursor.pending.len() {
            0 => cursor.ended.then(Bytes::new),
            length => Some(cursor.pending.split_to(count.min(length))),
        }
    }

    /// Buffers a chunk that was fetched at this generation of the cursor.
    fn buffer_chunk(&self, generation: u64, chunk: StreamChunk) -> NextStep {
        let mut cursor = self.cursor();
        // Another reader or a write has moved the cursor meanwhile, so the chunk is stale.
        if cursor.generation != generation {
            return NextStep::ReadAgain;
        }
        if chunk.text.is_empty() && chunk.upto == cursor.position.after && !chunk.end {
            return NextStep::WaitForData;
        }
        cursor.generation += 1;
        cursor.position.after = chunk.upto;
        cursor.position.part = chunk.part;
        cursor.pending = chunk.text;
        cursor.ended = chunk.end;
        NextStep::ReadAgain
    }

    async fn read(&self, count: usize) -> Result<Bytes, Refusal> {
        let (mut changes, mut repositioned) = (self.engine().changes(), self.repositioned.subscribe());
        loop {
            // Both are marked as seen before the source is asked, so that no wake-up is lost.
            changes.borrow_and_update();
            repositioned.borrow_and_update();
            if let Some(part) = self.take_buffered(count) {
                return Ok(part);
            }
            let (generation, position) = {
                let cursor = self.cursor();
                (cursor.generation, cursor.position)
            };
            let chunk = (self.source)(position).await?;
            if self.buffer_chunk(generation, chunk) == NextStep::ReadAgain {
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
    Refusal::again("interrupted: the node is shutting down")
}

/// Parses `from=SEQ`, the only text that can be written to a stream.
fn parse_from(data: &[u8]) -> Result<u64, Refusal> {
    let lines = attrs::parse_lines(data)?;
    let words: &[Attr] = match lines.as_slice() {
        [] => &[],
        [line] => &line.attrs,
        [_, second, ..] => {
            let number = second.number;
            return Err(Refusal::invalid(format!("line {number}: invalid text: write a single from=SEQ line")));
        }
    };
    let missing =
        || Refusal::invalid("invalid text: write from=SEQ to resume the stream there; nothing else is accepted");
    Attributes::new(words, &["from"], "a stream")?.number("from")?.ok_or_else(missing)
}

impl Handle for StreamHandle {
    fn read(&self, _offset: u64, count: usize) -> Completion<Bytes> {
        if count == 0 {
            return Completion::Now(Ok(Bytes::new()));
        }
        if let Some(part) = self.0.take_buffered(count) {
            return Completion::Now(Ok(part));
        }
        let shared = self.0.clone();
        Completion::Later(Box::pin(async move { shared.open.record_error(shared.read(count).await) }))
    }

    fn write(&self, _offset: u64, data: Bytes) -> Completion<usize> {
        if !self.0.resumable {
            return Completion::Now(Err(super::handles::not_open_for("writing")));
        }
        let from = match self.0.open.record_error(parse_from(&data)) {
            Ok(from) => from,
            Err(refusal) => return Completion::Now(Err(refusal)),
        };
        self.0.resume_from(from);
        Completion::Now(Ok(data.len()))
    }

    fn rehearse(&self, line: Lines) -> Completion<()> {
        Completion::Now(parse_from(&line.text).map(drop))
    }
}

/// A finite stream whose text is rendered at the first read.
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

/// The line that `wait` returns for a deleted object.
pub(crate) const DELETED: &str = "deleted";

/// A one-line stream. A read blocks until `probe` returns a line for the object.
pub(crate) fn one_line(
    request: &RequestContext<'_>,
    mode: OpenMode,
    probe: impl Fn(&State, u64) -> Option<String> + Send + Sync + 'static,
) -> Result<Arc<dyn Handle>, Refusal> {
    one_line_or_error(request, mode, move |state, id| probe(state, id).map(Ok))
}

/// The `wait` of an object with a disk. It fails instead of giving its line if a write to that disk has failed.
pub(crate) fn wait_with_disk(
    request: &RequestContext<'_>,
    mode: OpenMode,
    disk: DiskKey,
    probe: fn(&State, u64) -> Option<String>,
) -> Result<Arc<dyn Handle>, Refusal> {
    one_line_or_error(request, mode, move |state, id| {
        let line = probe(state, id)?;
        Some(check_last_write(state, disk).map(|()| line))
    })
}

fn one_line_or_error(
    request: &RequestContext<'_>,
    mode: OpenMode,
    probe: impl Fn(&State, u64) -> Option<Result<String, Refusal>> + Send + Sync + 'static,
) -> Result<Arc<dyn Handle>, Refusal> {
    let (engine, id) = (request.server.engine().clone(), request.object);
    let source = Box::new(move |position: StreamPosition| -> BoxFuture<'static, _> {
        let chunk = probe(&engine.shown_state(), id).transpose().map(|line| {
            let text = line.as_ref().map(|line| format!("{line}\n")).unwrap_or_default();
            StreamChunk { end: line.is_some(), text: text.into(), upto: position.after, part: 0 }
        });
        Box::pin(std::future::ready(chunk))
    });
    Ok(Arc::new(StreamHandle::new(request, mode, 0, source)))
}

/// Whether an uncommitted exit ends a wait. A stop does not if its commit will start the VM again.
fn has_exited(vm: &Vm) -> bool {
    vm.is_uncommitted() && (vm.power.actual() != ActualState::Stopped || vm.power.desired() == DesiredState::Stopped)
}

/// `vms/ID/wait`: returns one line once the VM has settled or been deleted.
pub(crate) fn wait(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    wait_with_disk(request, mode, DiskKey::Root(VmId(request.object)), |state, id| match state.vms.get(VmId(id)) {
        None => Some(DELETED.to_owned()),
        // The user may have to free space first, and must learn whether removing a snapshot has done so.
        Some(vm) if is_write_blocked(vm) && vm.operations.disk_job().is_none() => Some(vm.power.state_name()),
        Some(vm) if is_finishing_resume(vm) => None,
        // A resize that fails is retried, and shows as the VM's error meanwhile.
        Some(vm) if vm.disk_to_grow().is_some() && vm.power.error().is_none() && !has_exited(vm) => None,
        Some(vm) => (vm.is_settled() || has_exited(vm)).then(|| vm.power.state_name()),
    })
}

/// `ready`: blocks until the guest of the latest start responds and its cloud-init has finished, or the VM is off.
pub(crate) fn ready(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    one_line(request, mode, |state, id| match state.vms.get(VmId(id)) {
        None => Some(DELETED.to_owned()),
        Some(vm) if has_exited(vm) => Some(vm.power.state_name()),
        Some(vm) if is_finishing_resume(vm) => None,
        Some(vm) if vm.is_ready() && vm.power.actual() != ActualState::Stopping => Some("ready".to_owned()),
        Some(vm) => (vm.is_settled() && !vm.power.is_running()).then(|| vm.power.state_name()),
    })
}

/// `healthy`: blocks until the checks of the latest start have a result, or the VM is off.
pub(crate) fn healthy(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    one_line(request, mode, |state, id| {
        let Some(vm) = state.vms.get(VmId(id)) else { return Some(DELETED.to_owned()) };
        match vm.health() {
            None => Some("unchecked".to_owned()),
            Some(health @ (HealthState::Healthy | HealthState::Unhealthy)) => Some(health.to_string()),
            Some(HealthState::Unknown | HealthState::Degraded) => {
                let is_off = has_exited(vm) || (vm.is_settled() && !vm.power.is_running());
                is_off.then(|| vm.power.state_name())
            }
        }
    })
}

/// `sync`: a read barrier that returns the sequence number up to which this tree is current.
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
