//! A share's connection, with calls that fail once it is cut.
//!
//! The process may serve other shares afterwards, so no thread may stay blocked on a client that has stopped.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, ErrorKind, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use rustix::event::{EventfdFlags, PollFd, PollFlags, eventfd, poll};

use crate::protocol::DATA_BYTES_MAX;

pub(super) struct Connection {
    pub(super) input: BufReader<Stream>,
    pub(super) output: BufWriter<Stream>,
    /// Cuts both directions.
    pub(super) cut: EndSignal,
}

impl Connection {
    pub(super) fn new(input: File, output: File) -> io::Result<Connection> {
        let cut = EndSignal::new()?;
        let input = BufReader::with_capacity(DATA_BYTES_MAX as usize, Stream::new(input, cut.clone())?);
        let output = BufWriter::new(Stream::new(output, cut.clone())?);
        Ok(Connection { input, output, cut })
    }
}

#[derive(Clone)]
pub(super) struct EndSignal(Arc<OwnedFd>);

impl EndSignal {
    pub(super) fn new() -> io::Result<EndSignal> {
        Ok(EndSignal(Arc::new(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?)))
    }

    pub(super) fn raise(&self) {
        let _raised_already = rustix::io::write(&self.0, &1_u64.to_ne_bytes());
    }

    /// Waits until the file is ready. Fails once the signal is raised.
    pub(super) fn wait_for(&self, file: &impl AsFd, ready: PollFlags) -> io::Result<()> {
        let mut sources = [PollFd::new(file, ready), PollFd::new(&self.0, PollFlags::IN)];
        rustix::io::retry_on_intr(|| poll(&mut sources, None))?;
        let [_, end] = sources;
        if end.revents().is_empty() { Ok(()) } else { Err(ErrorKind::NotConnected.into()) }
    }
}

pub(super) struct Stream {
    file: File,
    end: EndSignal,
}

impl Stream {
    fn new(file: File, end: EndSignal) -> io::Result<Stream> {
        rustix::io::ioctl_fionbio(&file, true)?;
        Ok(Stream { file, end })
    }
}

impl Read for Stream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            self.end.wait_for(&self.file, PollFlags::IN)?;
            match self.file.read(buffer) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                outcome => return outcome,
            }
        }
    }
}

impl Write for Stream {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        loop {
            match self.file.write(data) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => self.end.wait_for(&self.file, PollFlags::OUT)?,
                outcome => return outcome,
            }
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
