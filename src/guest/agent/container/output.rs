//! Sends the entry point's output to the host.
//!
//! The serial port costs the host a write for each byte, so the output goes through the agent's virtio channel. Only
//! the daemon reads that. While it is away, the newest output waits here, and the service goes on.
//!
//! Images link their logs to /proc/1/fd/1, because Docker's process 1 is the entry point. Here that is init, whose
//! descriptors only root can open. So the output is a FIFO, and its directory covers /proc/1/fd.

use std::collections::VecDeque;
use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use blixard_guest::service::FRAME_BYTES_MAX;
use rustix::fs::{CWD, FileType, Mode, mknodat};
use rustix::mount::mount_bind;
use rustix::termios::{InputModes, OptionalActions, tcdrain, tcgetattr, tcsetattr};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::unix::pipe;
use tokio::net::{UnixListener, UnixStream};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::{OUTPUT_SOCKET, relay, with_context};
use crate::subprocess::say;

/// It has the FIFO under the names 1 and 2.
const STREAMS_DIR: &str = "/.blixard/streams";
const INIT_DESCRIPTORS_DIR: &str = "/proc/1/fd";
/// The capacity of a pipe.
const PIPE_BYTES: usize = 64 << 10;
/// As much as the host's log keeps.
const BACKLOG_BYTES_MAX: usize = 1 << 20;
/// A host that has stored nothing for this long is taken to be away.
const HOST_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct Output {
    pipe: pipe::Receiver,
    sender: Sender,
}

impl Output {
    /// Also returns the service's end.
    pub(super) fn open() -> io::Result<(Output, OwnedFd)> {
        // Only a console that is no terminal fails here.
        let _ = disable_flow_control();
        // The lines of the boot come first in the log.
        flush_console();
        let (pipe, writer) =
            create_streams(Path::new(STREAMS_DIR)).map_err(with_context(format!("cannot create {STREAMS_DIR}")))?;
        // Most services run without it.
        if let Err(error) = mount_bind(STREAMS_DIR, INIT_DESCRIPTORS_DIR) {
            say(&format!("only root can write to {INIT_DESCRIPTORS_DIR}/1 ({error}); other users need pid1=yes"));
        }
        Ok((Output { pipe, sender: Sender::listen(OUTPUT_SOCKET)? }, writer))
    }

    /// Passes the output on until the work has ended.
    pub(super) async fn during<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        let mut buffer = vec![0; PIPE_BYTES];
        loop {
            let held_until = self.sender.holds_service_until();
            tokio::select! {
                Ok(count @ 1..) = self.pipe.read(&mut buffer), if held_until.is_none() => self.show(&buffer, count),
                () = sleep_until(held_until.unwrap_or_else(Instant::now)), if held_until.is_some() => {}
                () = self.sender.advance() => {}
                outcome = &mut work => return outcome,
            }
        }
    }

    /// Passes on what is left.
    pub(super) async fn finish(mut self) {
        // The entry point's children may keep the pipe open.
        let mut buffer = vec![0; PIPE_BYTES];
        let count = rustix::io::read(&self.pipe, &mut *buffer).unwrap_or(0);
        self.show(&buffer, count);
        write_to_console(&self.sender.flush().await);
    }

    fn show(&mut self, buffer: &[u8], count: usize) {
        self.sender.push(buffer.get(..count).unwrap_or_default());
    }
}

/// Creates the directory with the FIFO, and returns both ends of that.
fn create_streams(dir: &Path) -> io::Result<(pipe::Receiver, OwnedFd)> {
    let stdout = dir.join("1");
    fs::create_dir(dir)?;
    mknodat(CWD, &stdout, FileType::Fifo, Mode::empty(), 0)?;
    fs::hard_link(&stdout, dir.join("2"))?;
    // A service that has dropped its privileges may open it, also as /dev/stdout.
    fs::set_permissions(dir, Permissions::from_mode(0o755))?;
    fs::set_permissions(&stdout, Permissions::from_mode(0o622))?;
    // The reader is a writer too. Otherwise it would see the end when the entry point closes its own descriptors.
    let reader = pipe::OpenOptions::new().read_write(true).open_receiver(&stdout)?;
    Ok((reader, File::options().write(true).open(&stdout)?.into()))
}

struct Sender {
    listener: UnixListener,
    host: Option<UnixStream>,
    backlog: VecDeque<u8>,
    /// The bytes that were dropped from the front of the backlog since the last frame.
    dropped: usize,
    /// The frame that the host has not acknowledged yet, with its header; empty if there is none.
    frame: Vec<u8>,
    /// How much of it the present connection has got.
    written: usize,
    last_progress: Instant,
}

impl Sender {
    fn listen(socket: &str) -> io::Result<Sender> {
        let listener = relay::listen(socket)?;
        listener.set_nonblocking(true)?;
        Ok(Sender {
            listener: listener.try_into()?,
            host: None,
            backlog: VecDeque::new(),
            dropped: 0,
            frame: Vec::new(),
            written: 0,
            last_progress: Instant::now(),
        })
    }

    fn is_idle(&self) -> bool {
        self.frame.is_empty() && self.backlog.is_empty()
    }

    /// A service that writes faster than the host stores must wait, but not for a host that is away.
    fn holds_service_until(&self) -> Option<Instant> {
        let deadline = self.last_progress + HOST_TIMEOUT;
        let is_full = self.backlog.len() + PIPE_BYTES > BACKLOG_BYTES_MAX;
        (is_full && self.host.is_some() && Instant::now() < deadline).then_some(deadline)
    }

    fn push(&mut self, output: &[u8]) {
        if self.is_idle() {
            self.last_progress = Instant::now();
        }
        self.backlog.extend(output);
        let excess = self.backlog.len().saturating_sub(BACKLOG_BYTES_MAX);
        self.backlog.drain(..excess);
        self.dropped += excess;
    }

    /// Takes one step of the exchange with the host. It can be cancelled.
    async fn advance(&mut self) {
        if self.frame.is_empty() && !self.backlog.is_empty() && self.host.is_some() {
            let output = self.take_output();
            self.frame = [&(output.len() as u32).to_le_bytes()[..], &output].concat();
            self.written = 0;
        }
        let unsent = self.frame.get(self.written..).unwrap_or_default();
        let exchange = async {
            let host = self.host.as_mut()?;
            Some(if unsent.is_empty() { host.read(&mut [0]).await } else { host.write(unsent).await })
        };
        tokio::select! {
            Ok((host, _)) = self.listener.accept() => {
                self.host = Some(host);
                self.written = 0;
            }
            Some(exchanged) = exchange => match exchanged {
                Ok(0) | Err(_) => self.host = None,
                Ok(count) if !unsent.is_empty() => self.written += count,
                Ok(_acknowledged) => {
                    self.frame.clear();
                    self.last_progress = Instant::now();
                }
            },
            // The guest has run out of memory or descriptors.
            else => tokio::time::sleep(HOST_TIMEOUT).await,
        }
    }

    fn take_output(&mut self) -> Vec<u8> {
        let mut output = Vec::new();
        if self.dropped > 0 {
            let dropped = std::mem::take(&mut self.dropped);
            output.extend(format!("\nblixard-guest: {dropped} bytes were dropped while the host was away\n").bytes());
        }
        let count = self.backlog.len().min(FRAME_BYTES_MAX - output.len());
        output.extend(self.backlog.drain(..count));
        output
    }

    /// Returns the end of what the host has not taken.
    async fn flush(&mut self) -> Vec<u8> {
        self.last_progress = Instant::now();
        while !self.is_idle() && timeout_at(self.last_progress + HOST_TIMEOUT, self.advance()).await.is_ok() {}
        // More would keep the serial port busy for too long.
        let excess = self.backlog.len().saturating_sub(FRAME_BYTES_MAX / 2);
        self.backlog.drain(..excess);
        self.dropped += excess;
        let unacknowledged = self.frame.get(size_of::<u32>()..).unwrap_or_default().to_vec();
        [unacknowledged, self.take_output()].concat()
    }
}

fn write_to_console(bytes: &[u8]) {
    // The service must go on without a console.
    let _ = io::stderr().write_all(bytes);
}

/// Ctrl-S on the console would block the service's output.
fn disable_flow_control() -> io::Result<()> {
    let mut settings = tcgetattr(io::stderr())?;
    settings.input_modes.remove(InputModes::IXON);
    Ok(tcsetattr(io::stderr(), OptionalActions::Now, &settings)?)
}

/// Waits until the host has the last lines.
pub(super) fn flush_console() {
    let _no_terminal = tcdrain(io::stderr());
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn receive(sender: &mut Sender, host: &mut UnixStream) -> Vec<u8> {
        let mut read = std::pin::pin!(async {
            let mut frame = vec![0; host.read_u32_le().await.unwrap() as usize];
            host.read_exact(&mut frame).await.unwrap();
            frame
        });
        loop {
            tokio::select! {
                frame = &mut read => return frame,
                () = sender.advance() => {}
            }
        }
    }

    #[tokio::test]
    async fn the_output_can_be_opened_by_name_after_the_entry_point_has_closed_it() {
        let scratch = tempfile::tempdir().unwrap();
        let dir = scratch.path().join("streams");
        let (mut reader, writer) = create_streams(&dir).unwrap();
        File::from(writer).write_all(b"own ").unwrap();
        fs::write(dir.join("1"), "out ").unwrap();
        fs::write(dir.join("2"), "err").unwrap();
        let mut output = [0; 11];
        reader.read_exact(&mut output).await.unwrap();
        assert_eq!(&output, b"own out err");
        assert_eq!(fs::metadata(dir.join("1")).unwrap().permissions().mode() & 0o777, 0o622);
    }

    #[tokio::test]
    async fn the_next_host_gets_what_the_last_has_not_acknowledged() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("socket").display().to_string();
        let mut sender = Sender::listen(&socket).unwrap();
        sender.push(b"first");
        assert_eq!(receive(&mut sender, &mut UnixStream::connect(&socket).await.unwrap()).await, b"first");

        sender.advance().await;
        sender.push(&vec![b'x'; 2 * BACKLOG_BYTES_MAX]);
        assert_eq!(sender.holds_service_until(), None);
        let mut host = UnixStream::connect(&socket).await.unwrap();
        assert_eq!(receive(&mut sender, &mut host).await, b"first");
        host.write_u8(0).await.unwrap();
        assert!(receive(&mut sender, &mut host).await.starts_with(b"\nblixard-guest: 1048576 bytes were dropped"));
    }
}
