//! `vms/ID/console`: the serial console, both ways at once through one open.

use crate::engine::hypervisor::Console;
use crate::engine::state::VmId;
use crate::fs::core::exclusive::Lent;
use crate::fs::core::handles::{Open, slice};
use crate::fs::core::table::Asked;
use crate::fs::core::tree::{Answer, Handle, OpenMode};
use crate::fs::forward;
use crate::text::Refusal;
use bytes::{Bytes, BytesMut};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::broadcast::error::{RecvError, TryRecvError};
use tokio::sync::{OnceCell, broadcast, mpsc};
use tokio::time::timeout;

/// How long a guest may take to read what was typed before.
const TAKEN_WITHIN: Duration = Duration::from_secs(5);

/// Opens it; the machine is asked for it at the first use.
pub(crate) fn open(asked: &Asked<'_>, how: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    if let Some(elsewhere) = forward::of_vm(asked, "console", how, None)? {
        return Ok(elsewhere);
    }
    Ok(Arc::new(ConsoleHandle { shared: Arc::new(Shared::new(Open::of(asked), how.nonblock)) }))
}

/// The line to the machine.
struct Line {
    input: mpsc::Sender<Bytes>,
    /// None while somebody reads.
    output: Mutex<Option<Output>>,
}

/// What the machine prints.
struct Output {
    pieces: broadcast::Receiver<Bytes>,
    /// Of the last piece, not read yet.
    rest: Bytes,
}

struct Shared {
    open: Open,
    nonblock: bool,
    line: OnceCell<Line>,
}

struct ConsoleHandle {
    shared: Arc<Shared>,
}

impl Shared {
    fn new(open: Open, nonblock: bool) -> Shared {
        Shared { open, nonblock, line: OnceCell::new() }
    }

    async fn line(&self) -> Result<&Line, Refusal> {
        let connect = || async {
            let Console { output: pieces, input } = self.open.server.host().console(VmId(self.open.object)).await?;
            Ok(Line { input, output: Mutex::new(Some(Output { pieces, rest: Bytes::new() })) })
        };
        self.line.get_or_try_init(connect).await
    }

    async fn read(&self, count: usize) -> Result<Bytes, Refusal> {
        let line = self.line().await?;
        let mut lent = Lent::of(&line.output)?;
        match lent.get() {
            Some(output) => Ok(output.read(count, self.nonblock).await),
            None => Ok(Bytes::new()),
        }
    }

    async fn write(&self, data: Bytes) -> Result<usize, Refusal> {
        let (line, length) = (self.line().await?, data.len());
        let gone = |_closed| Refusal::busy("busy with nothing: the machine is not running any more");
        // Others may want to write, and the kernel lets one at a time.
        let late = |_| Refusal::again("busy: the guest reads nothing of what was typed before; nothing was written");
        timeout(TAKEN_WITHIN, line.input.send(data)).await.map_err(late)?.map_err(gone)?;
        Ok(length)
    }
}

impl Handle for ConsoleHandle {
    fn read(&self, _offset: u64, count: usize) -> Answer<Bytes> {
        if count == 0 {
            return Answer::Now(Ok(Bytes::new()));
        }
        let shared = self.shared.clone();
        Answer::Later(Box::pin(async move {
            let read = shared.read(count).await;
            shared.open.noted(read)
        }))
    }

    fn write(&self, _offset: u64, data: Bytes) -> Answer<usize> {
        let shared = self.shared.clone();
        Answer::Later(Box::pin(async move {
            let written = shared.write(data).await;
            shared.open.noted(written)
        }))
    }
}

impl Output {
    /// Up to `count` bytes of what there is; none at the machine's end. A piece may have a few, and whoever is far away would get one a round trip.
    async fn read(&mut self, count: usize, nonblock: bool) -> Bytes {
        if self.rest.is_empty() {
            self.rest = self.next(nonblock).await;
        }
        if !self.rest.is_empty() && self.rest.len() < count && !self.pieces.is_empty() {
            let mut more = BytesMut::from(self.rest.clone());
            while more.len() < count && !self.pieces.is_empty() {
                more.extend_from_slice(&self.next(true).await);
            }
            self.rest = more.freeze();
        }
        let part = slice(&self.rest, 0, count);
        self.rest = self.rest.slice(part.len()..);
        part
    }

    async fn next(&mut self, nonblock: bool) -> Bytes {
        let lost = |n: u64| Bytes::from(format!("\n# lost: {n} pieces of output; vms/ID/log has them\n"));
        if nonblock {
            return match self.pieces.try_recv() {
                Ok(piece) => piece,
                Err(TryRecvError::Lagged(n)) => lost(n),
                Err(TryRecvError::Empty | TryRecvError::Closed) => Bytes::new(),
            };
        }
        match self.pieces.recv().await {
            Ok(piece) => piece,
            Err(RecvError::Lagged(n)) => lost(n),
            Err(RecvError::Closed) => Bytes::new(),
        }
    }
}
