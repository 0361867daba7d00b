//! `vms/ID/console`: the serial console, full duplex through one open.

use super::{following, session_log};
use crate::core::exclusive::Checkout;
use crate::core::handles::{OpenContext, slice};
use crate::core::table::RequestContext;
use crate::forward;
use blixard_engine::local::Awake;
use blixard_engine_hypervisor::Console;
use blixard_engine_state::VmId;
use blixard_engine_state::archive::session::Session;
use blixard_fs_tree::{Completion, Handle, OpenMode};
use blixard_text::Refusal;
use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::broadcast::error::{RecvError, TryRecvError};
use tokio::sync::{OnceCell, broadcast, mpsc};
use tokio::time::timeout;

/// How long a write waits for the guest to consume earlier input.
const INPUT_TIMEOUT: Duration = Duration::from_secs(5);

/// Opens the file. The console is attached at the first read or write.
pub(crate) fn open(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    following::open(request, mode, open_on_current_node)
}

fn open_on_current_node(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    if let Some(forwarded) = forward::open_vm_file(request, "console", mode, None)? {
        return Ok(forwarded);
    }
    Ok(Arc::new(ConsoleHandle { shared: Arc::new(ConsoleShared::new(OpenContext::of(request), mode)) }))
}

/// The connection to the VM's console.
struct ConsoleConnection {
    input: mpsc::Sender<Bytes>,
    /// `None` while a read is in progress.
    output: Mutex<Option<ConsoleOutput>>,
    _awake: Option<Awake>,
}

struct ConsoleOutput {
    chunks: broadcast::Receiver<Bytes>,
    /// The unread remainder of the last chunk.
    rest: Bytes,
}

struct ConsoleShared {
    open: OpenContext,
    mode: OpenMode,
    connection: OnceCell<ConsoleConnection>,
}

struct ConsoleHandle {
    shared: Arc<ConsoleShared>,
}

impl ConsoleShared {
    fn new(open: OpenContext, mode: OpenMode) -> ConsoleShared {
        ConsoleShared { open, mode, connection: OnceCell::new() }
    }

    async fn connection(&self) -> Result<&ConsoleConnection, Refusal> {
        let connect = || async {
            let (host, vm) = (self.open.server.host(), VmId(self.open.object));
            // A program such as `grep -r` only passes by.
            let is_session = self.mode.write || !self.mode.nonblock;
            let awake = if is_session { Some(host.keep_awake(vm).await?) } else { None };
            let Console { output: chunks, input } = host.console(vm).await?;
            if is_session {
                session_log::record(&self.open, Session::Console)?;
            }
            Ok(ConsoleConnection {
                input,
                _awake: awake,
                output: Mutex::new(Some(ConsoleOutput { chunks, rest: Bytes::new() })),
            })
        };
        self.connection.get_or_try_init(connect).await
    }

    async fn read(&self, count: usize) -> Result<Bytes, Refusal> {
        let connection = self.connection().await?;
        let mut checkout = Checkout::take(&connection.output)?;
        match checkout.get() {
            Some(output) => Ok(output.read(count, self.mode.nonblock).await),
            None => Ok(Bytes::new()),
        }
    }

    async fn write(&self, data: Bytes) -> Result<usize, Refusal> {
        let (connection, length) = (self.connection().await?, data.len());
        let gone = |_closed| Refusal::busy("busy: the vm is no longer running");
        // The kernel allows one write at a time, so an unbounded wait would block other writers.
        let timed_out = |_| Refusal::again("busy: the guest is not reading earlier input; nothing was written");
        timeout(INPUT_TIMEOUT, connection.input.send(data)).await.map_err(timed_out)?.map_err(gone)?;
        Ok(length)
    }
}

impl Handle for ConsoleHandle {
    fn read(&self, _offset: u64, count: usize) -> Completion<Bytes> {
        if count == 0 {
            return Completion::Now(Ok(Bytes::new()));
        }
        let shared = self.shared.clone();
        Completion::Later(Box::pin(async move {
            let read = shared.read(count).await;
            shared.open.record_error(read)
        }))
    }

    fn write(&self, _offset: u64, data: Bytes) -> Completion<usize> {
        let shared = self.shared.clone();
        Completion::Later(Box::pin(async move {
            let written = shared.write(data).await;
            shared.open.record_error(written)
        }))
    }
}

impl ConsoleOutput {
    /// Returns up to `count` available bytes, or none once the VM has exited. Queued chunks are coalesced: a chunk may
    /// hold only a few bytes, and a remote reader would otherwise need a round trip for each.
    async fn read(&mut self, count: usize, nonblock: bool) -> Bytes {
        if self.rest.is_empty() {
            self.rest = self.next(nonblock).await;
        }
        if !self.rest.is_empty() && self.rest.len() < count && !self.chunks.is_empty() {
            let mut more = BytesMut::from(self.rest.clone());
            while more.len() < count && !self.chunks.is_empty() {
                more.extend_from_slice(&self.next(true).await);
            }
            self.rest = more.freeze();
        }
        let part = slice(&self.rest, 0, count);
        self.rest = self.rest.slice(part.len()..);
        part
    }

    async fn next(&mut self, nonblock: bool) -> Bytes {
        let lost = |n: u64| Bytes::from(format!("\n# lost: {n} chunks of output; see vms/ID/log\n"));
        if nonblock {
            return match self.chunks.try_recv() {
                Ok(chunk) => chunk,
                Err(TryRecvError::Lagged(n)) => lost(n),
                Err(TryRecvError::Empty | TryRecvError::Closed) => Bytes::new(),
            };
        }
        match self.chunks.recv().await {
            Ok(chunk) => chunk,
            Err(RecvError::Lagged(n)) => lost(n),
            Err(RecvError::Closed) => Bytes::new(),
        }
    }
}
