//! The supervisor's requests to the host.

use std::io::{self, ErrorKind, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use blixard_guest::service::{ExtentHeader, Message};

/// The guest powers off even if its host's daemon hangs, or has no quorum.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Host(pub(super) UnixStream);

impl Host {
    pub(super) fn send(&mut self, message: &Message) -> io::Result<()> {
        self.0.write_all(message.print().as_bytes()).map_err(lost)
    }

    /// Returns when the host has handled all messages, because only then does it close its own end.
    pub(super) fn close(mut self) -> io::Result<()> {
        self.0.shutdown(Shutdown::Write)?;
        self.0.set_nonblocking(false)?;
        self.0.set_read_timeout(Some(CLOSE_TIMEOUT))?;
        self.0.read(&mut [0]).map(drop)
    }

    /// Calls `store` with the offset and the data of each extent of the answer. Returns the file's size.
    pub(super) fn fetch(
        &mut self,
        request: &Message,
        mut store: impl FnMut(u64, &[u8]) -> io::Result<()>,
    ) -> io::Result<u64> {
        self.send(request)?;
        let mut stored = Ok(());
        let mut data = Vec::new();
        loop {
            let mut header = ExtentHeader::default();
            self.0.read_exact(header.as_flattened_mut()).map_err(lost)?;
            let [offset, length] = header.map(u64::from_le_bytes);
            if length == 0 {
                return stored.map(|()| offset);
            }
            data.resize(usize::try_from(length).map_err(io::Error::other)?, 0);
            self.0.read_exact(&mut data).map_err(lost)?;
            // The host hears of a failure only when it has sent everything.
            if stored.is_ok() {
                stored = store(offset, &data);
            }
        }
    }
}

fn lost(error: io::Error) -> io::Error {
    io::Error::new(ErrorKind::NotConnected, error)
}

/// True if the host's daemon has gone, or the VM has moved. The host then connects again.
pub(super) fn is_lost(error: &io::Error) -> bool {
    error.kind() == ErrorKind::NotConnected
}
