//! The supervisor's requests to the host.

use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;

use blixard_guest::service::{ExtentHeader, Message};

pub(super) struct Host(pub(super) UnixStream);

impl Host {
    pub(super) fn send(&mut self, message: &Message) -> io::Result<()> {
        self.0.write_all(message.print().as_bytes()).map_err(lost)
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
