//! A command's standard input, which the host writes by offset.

use blixard_text::{Code, Refusal};
use bytes::Bytes;
use std::io;
use tokio::net::unix::pipe;
use tokio::sync::watch;

use super::offload::PipeEnd;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum InputEnd {
    Complete,
    /// Its reader went away first.
    Broken,
}

#[derive(Debug, Default)]
pub(super) struct Input {
    /// None once it is closed.
    pub(super) pipe: Option<PipeEnd<pipe::Sender>>,
    pub(super) end: watch::Sender<Option<InputEnd>>,
    written_bytes: u64,
}

impl Input {
    pub(super) fn new(pipe: Option<PipeEnd<pipe::Sender>>) -> Input {
        Input { pipe, ..Input::default() }
    }

    /// Skips the bytes that were already written.
    pub(super) async fn write(&mut self, offset: u64, bytes: Bytes) -> Result<usize, Refusal> {
        let Some(skip) = self.written_bytes.checked_sub(offset) else {
            return Err(Refusal::invalid(format!(
                "invalid offset: only {} bytes have been written",
                self.written_bytes
            )));
        };
        let mut rest = bytes.slice(skip.min(bytes.len() as u64) as usize..);
        while !rest.is_empty() {
            // Count every partial write, so that a cancelled write can be resumed.
            match self.write_some(rest.clone()).await {
                Ok(written) => {
                    self.written_bytes += written as u64;
                    rest = rest.slice(written..);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(_) => {
                    self.close(InputEnd::Broken);
                    return Err(input_closed());
                }
            }
        }
        Ok(bytes.len())
    }

    async fn write_some(&mut self, bytes: Bytes) -> io::Result<usize> {
        self.pipe.as_ref().ok_or(io::ErrorKind::BrokenPipe)?.get()?.writable().await?;
        // A cancellation from here on closes the input, because nobody would know how much was written.
        let pipe = self.pipe.take().ok_or(io::ErrorKind::BrokenPipe)?;
        let written = pipe.call(move |pipe| pipe.try_write(&bytes)).await?;
        self.pipe = Some(pipe);
        written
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
