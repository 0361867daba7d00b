//! A command's standard input, which the host writes by offset.

use blixard_text::{Code, Refusal};
use std::io;
use tokio::net::unix::pipe;
use tokio::sync::watch;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum InputEnd {
    Complete,
    /// Its reader went away first.
    Broken,
}

#[derive(Debug, Default)]
pub(super) struct Input {
    /// None once it is closed.
    pub(super) pipe: Option<pipe::Sender>,
    pub(super) end: watch::Sender<Option<InputEnd>>,
    written_bytes: u64,
}

impl Input {
    pub(super) fn new(pipe: Option<pipe::Sender>) -> Input {
        Input { pipe, ..Input::default() }
    }

    /// Skips the bytes that were already written.
    pub(super) async fn write(&mut self, offset: u64, bytes: &[u8]) -> Result<usize, Refusal> {
        let Some(skip) = self.written_bytes.checked_sub(offset) else {
            return Err(Refusal::invalid(format!(
                "invalid offset: only {} bytes have been written",
                self.written_bytes
            )));
        };
        let mut rest = bytes.get(usize::try_from(skip).unwrap_or(usize::MAX)..).unwrap_or_default();
        while !rest.is_empty() {
            let pipe = self.pipe.as_ref().ok_or_else(input_closed)?;
            // Count every partial write, so that a cancelled write can be resumed.
            match pipe.writable().await.and_then(|()| pipe.try_write(rest)) {
                Ok(written) => {
                    self.written_bytes += written as u64;
                    rest = rest.get(written..).unwrap_or_default();
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(_) => self.close(InputEnd::Broken),
            }
        }
        Ok(bytes.len())
    }

    pub(super) fn close(&mut self, end: InputEnd) {
        if self.pipe.take().is_some() {
            self.end.send_replace(Some(end));
        }
    }
}

pub(super) fn input_closed() -> Refusal {
    Refusal::new(Code::BadFile, "the command's stdin is closed")
}
