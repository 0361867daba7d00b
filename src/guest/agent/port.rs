//! The guest's end of a virtio-serial port. Linux lets only one process open it, returns 0 from reads while no host is
//! connected, and wakes pollers when the connection state changes.

use blixard_guest::CHANNEL_NAME_PREFIX;
use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::collections::BTreeSet;
use std::fs::File;
use std::io::IoSliceMut;
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::io::BufReader;
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The sysfs directory that holds the port names.
const PORTS_SYSFS_DIR: &str = "/sys/class/virtio-ports";

/// The driver fills each slice of a read from one page.
const PAGE_BYTES: usize = 4096;
/// A reader's own buffer would be zeroed before each read.
const BUFFER_BYTES: usize = 2 * blixard_guest::MSIZE as usize;

/// A port to the host.
pub(super) struct VirtioPort(Arc<File>);

impl VirtioPort {
    /// Opens the agent's ports that are not yet in `known`, and adds them to it.
    pub(super) fn open_new(known: &mut BTreeSet<PathBuf>) -> io::Result<Vec<VirtioPort>> {
        let devices = std::fs::read_dir(PORTS_SYSFS_DIR)?.flatten().filter_map(|entry| device(&entry.path()));
        devices.filter(|device| known.insert(device.clone())).map(|device| VirtioPort::open(&device)).collect()
    }

    fn open(device: &Path) -> io::Result<VirtioPort> {
        let flags = i32::try_from(rustix::fs::OFlags::NONBLOCK.bits()).map_err(io::Error::other)?;
        let file = File::options().read(true).write(true).custom_flags(flags).open(device)?;
        Ok(VirtioPort(Arc::new(file)))
    }

    /// Resolves when a host is connected.
    pub(super) async fn connected(&self) -> io::Result<BufReader<HostConnection>> {
        let port = self.0.clone();
        tokio::task::spawn_blocking(move || wait_for_host(&port)).await.map_err(io::Error::other)??;
        #[expect(deprecated, reason = "deprecated for types that may not own their descriptor; a File owns it")]
        AsyncFd::new(self.0.clone()).map(|port| BufReader::with_capacity(BUFFER_BYTES, HostConnection(port)))
    }
}

fn device(port: &Path) -> Option<PathBuf> {
    let name = std::fs::read_to_string(port.join("name")).ok()?;
    name.starts_with(CHANNEL_NAME_PREFIX).then(|| Path::new("/dev").join(port.file_name().unwrap_or_default()))
}

fn has_host(port: &File) -> io::Result<bool> {
    let mut state = [PollFd::new(port, PollFlags::OUT)];
    poll(&mut state, Some(&Timespec { tv_sec: 0, tv_nsec: 0 }))?;
    Ok(!state.iter().any(|state| state.revents().contains(PollFlags::HUP)))
}

/// Edge-triggered (EPOLLET), because a port without a host always polls as ready (hangup).
fn wait_for_host(port: &File) -> io::Result<()> {
    let changes = epoll::create(CreateFlags::CLOEXEC)?;
    epoll::add(&changes, port, EventData::new_u64(0), EventFlags::IN | EventFlags::OUT | EventFlags::ET)?;
    loop {
        if has_host(port)? {
            return Ok(());
        }
        let mut events = [epoll::Event { flags: EventFlags::empty(), data: EventData::new_u64(0) }];
        match epoll::wait(&changes, events.as_mut_slice(), None) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
}

/// The port's byte stream for the duration of one host connection.
pub(super) struct HostConnection(AsyncFd<Arc<File>>);

impl AsyncRead for HostConnection {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        loop {
            let mut guard = ready!(self.0.poll_read_ready(context))?;
            let has_hung_up = guard.ready().is_read_closed();
            let mut pages = Vec::from_iter(buf.initialize_unfilled().chunks_mut(PAGE_BYTES).map(IoSliceMut::new));
            if let Ok(read) = guard.try_io(|port| port.get_ref().as_ref().read_vectored(&mut pages)) {
                let read = read?;
                buf.advance(read);
                return Poll::Ready(Ok(()));
            }
            // The next host has connected already, as after a migration. Tokio never clears a hangup.
            if has_hung_up {
                return Poll::Ready(Ok(()));
            }
        }
    }
}

impl AsyncWrite for HostConnection {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        loop {
            let mut guard = ready!(self.0.poll_write_ready(context))?;
            let written = guard.try_io(|port| match port.get_ref().as_ref().write(bytes) {
                // Linux returns EAGAIN when no host is connected. Fail instead: the data was meant for the host that
                // disconnected.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock && !has_host(port.get_ref())? => {
                    Err(io::ErrorKind::BrokenPipe.into())
                }
                written => written,
            });
            if let Ok(written) = written {
                return Poll::Ready(written);
            }
        }
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
