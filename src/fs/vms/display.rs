//! `vms/ID/vnc` and `vms/ID/screen`: the display as a VNC connection, and as a PNG file.
//!
//! A VNC session has state in the VM's process, so it ends with a migration, and the viewer connects again.

use super::{render, session_log};
use crate::core::handles::OpenContext;
use crate::core::streams::{StreamChunk, StreamHandle, StreamPosition};
use crate::core::table::RequestContext;
use crate::forward;
use blixard_engine_hypervisor::{HypervisorError, Screen};
use blixard_engine_state::VmId;
use blixard_engine_state::archive::session::Session;
use blixard_fs_tree::{Completion, Handle, OpenMode};
use blixard_text::{Refusal, message};
use blixard_util::task::TaskKind;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{self, AsyncReadExt, AsyncWriteExt};
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::runtime;
use tokio::sync::{Mutex, OnceCell};
use tokio::time::timeout;

static DISCONNECT: TaskKind = TaskKind::new("vnc-disconnect");

/// How long a write waits for QEMU to consume earlier input.
const INPUT_TIMEOUT: Duration = Duration::from_secs(5);
const READ_BYTES_MAX: usize = 256 << 10;

pub(super) fn open_screen(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    if let Some(forwarded) = forward::open_vm_file(request, "screen", mode, None)? {
        return Ok(forwarded);
    }
    let has_display = render::vm(request)?.effective_spec().has_display();
    let open = OpenContext::of(request);
    let source = move |position: StreamPosition| {
        let open = open.clone();
        let shot = async move {
            let png = if has_display { with_screen(&open, |screen| screen.screenshot()).await? } else { Vec::new() };
            Ok(StreamChunk { text: png.into(), upto: position.after, part: 0, end: true })
        };
        shot.boxed()
    };
    Ok(Arc::new(StreamHandle::new(request, mode, 0, Box::new(source))))
}

/// The viewer is connected at the first read or write.
pub(super) fn open_vnc(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    let viewer = Viewer { open: OpenContext::of(request), mode, socket: OnceCell::new() };
    Ok(forward::open_vm_file(request, "vnc", mode, None)?.unwrap_or_else(|| Arc::new(VncHandle(Arc::new(viewer)))))
}

async fn with_screen<T>(
    open: &OpenContext,
    request: fn(&dyn Screen) -> BoxFuture<'_, Result<T, HypervisorError>>,
) -> Result<T, Refusal> {
    let id = VmId(open.object);
    let has_display = render::vm(&open.request(&open.server.state()))?.effective_spec().has_display();
    let instance = open.server.host().instance(id);
    let result = match instance.as_deref().and_then(|instance| instance.screen()) {
        _ if !has_display => Err(Refusal::busy(message!("vm ", id, " has no display: set display=vnc and restart it"))),
        Some(screen) => request(screen).await.map_err(|error| Refusal::fault(error.to_string())),
        None => Err(Refusal::busy(message!("the display of vm ", id, " is busy: no real guest is running; start it"))),
    };
    open.record_error(result)
}

struct VncHandle(Arc<Viewer>);

struct Viewer {
    open: OpenContext,
    mode: OpenMode,
    socket: OnceCell<Socket>,
}

struct Socket {
    output: Mutex<OwnedReadHalf>,
    input: Mutex<OwnedWriteHalf>,
    runtime: runtime::Handle,
}

/// QEMU discards unread keys when its peer hangs up. So only the input is closed, and QEMU then closes the rest.
impl Drop for Viewer {
    fn drop(&mut self) {
        let Some(Socket { output, input, runtime }) = self.socket.take() else { return };
        drop(input);
        let drain = async { timeout(INPUT_TIMEOUT, io::copy(&mut output.into_inner(), &mut io::sink())).await };
        DISCONNECT.spawn_on(&runtime, drain).detach();
    }
}

impl Viewer {
    async fn socket(&self) -> Result<&Socket, Refusal> {
        let connect = || async {
            let (output, input) = with_screen(&self.open, |screen| screen.viewer()).await?.into_split();
            session_log::record(&self.open, Session::Vnc)?;
            Ok(Socket { output: output.into(), input: input.into(), runtime: runtime::Handle::current() })
        };
        self.socket.get_or_try_init(connect).await
    }

    /// Any end of the connection is the end of the file.
    async fn read(self: Arc<Self>, count: usize) -> Result<Bytes, Refusal> {
        // A reader that cannot answer, such as `grep -r`, would wait forever after the server's greeting.
        if !self.mode.write {
            return Ok(Bytes::new());
        }
        let mut data = vec![0; count.min(READ_BYTES_MAX)];
        let length = self.socket().await?.output.lock().await.read(&mut data).await.unwrap_or_default();
        data.truncate(length);
        Ok(data.into())
    }

    async fn write(self: Arc<Self>, data: Bytes) -> Result<usize, Refusal> {
        let mut input = self.socket().await?.input.lock().await;
        if let Ok(Ok(())) = timeout(INPUT_TIMEOUT, input.write_all(&data)).await {
            return Ok(data.len());
        }
        // A part of the message may have been sent.
        let _closed = input.shutdown().await;
        self.open.record_error(Err(Refusal::busy("busy: the connection to the display has ended; open it again")))
    }
}

impl Handle for VncHandle {
    fn read(&self, _offset: u64, count: usize) -> Completion<Bytes> {
        if count == 0 {
            Completion::Now(Ok(Bytes::new()))
        } else {
            Completion::Later(self.0.clone().read(count).boxed())
        }
    }

    fn write(&self, _offset: u64, data: Bytes) -> Completion<usize> {
        Completion::Later(self.0.clone().write(data).boxed())
    }
}
