//! Rewrites requests that web servers accept and hyper refuses, before hyper reads them.
//!
//! hyper still parses and checks all input, and serialises each request again. A mistake here can therefore damage a
//! client's own request, but cannot smuggle one. Input that is not understood passes unchanged.

mod http1;
mod http2;
mod huffman;

pub(super) use http1::Http1;
pub(super) use http2::Http2;

use super::HEAD_BYTES_MAX;
use bytes::{Buf, BytesMut};
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Divides a client's input into pieces.
pub(super) trait Framing: Unpin {
    /// The input begins where the last piece has ended, and is not empty.
    fn next_piece(&mut self, input: &[u8]) -> Piece;
}

pub(super) enum Piece {
    /// More input is needed.
    Incomplete,
    /// Its length, which is not 0. It may be longer than the input.
    Unchanged(u64),
    Replaced {
        length: usize,
        with: Vec<u8>,
    },
}

/// The rest of the connection.
const REST: Piece = Piece::Unchanged(u64::MAX);

/// A client's connection. Input that needs no change is not copied.
pub(super) struct Repaired<S, F> {
    stream: S,
    framing: F,
    /// What is left of the current unchanged piece.
    unchanged_bytes: u64,
    /// The beginning of an incomplete piece.
    partial: Vec<u8>,
    /// Waits for the reader.
    output: BytesMut,
}

impl<S, F: Framing> Repaired<S, F> {
    pub(super) fn new(stream: S, framing: F) -> Repaired<S, F> {
        Repaired { stream, framing, unchanged_bytes: 0, partial: Vec::new(), output: BytesMut::new() }
    }

    /// Returns how many of the first bytes can stay in the reader's buffer.
    fn accept(&mut self, fresh: &[u8]) -> usize {
        if self.partial.is_empty() {
            return self.scan(fresh, true);
        }
        let mut joined = std::mem::take(&mut self.partial);
        joined.extend_from_slice(fresh);
        self.scan(&joined, false)
    }

    fn scan(&mut self, mut input: &[u8], mut is_in_place: bool) -> usize {
        let mut in_place_bytes = 0;
        while !input.is_empty() {
            if self.unchanged_bytes == 0 {
                match self.framing.next_piece(input) {
                    // hyper will refuse it.
                    Piece::Incomplete if input.len() > HEAD_BYTES_MAX as usize => self.unchanged_bytes = u64::MAX,
                    Piece::Incomplete => break,
                    Piece::Unchanged(length) => self.unchanged_bytes = length,
                    Piece::Replaced { length, with } => {
                        is_in_place = false;
                        self.output.extend_from_slice(&with);
                        input = input.get(length..).unwrap_or_default();
                        continue;
                    }
                }
            }
            let length = usize::try_from(self.unchanged_bytes).unwrap_or(usize::MAX).min(input.len());
            let (piece, rest) = input.split_at(length);
            if is_in_place {
                in_place_bytes += length;
            } else {
                self.output.extend_from_slice(piece);
            }
            self.unchanged_bytes -= length as u64;
            input = rest;
        }
        self.partial = input.to_vec();
        in_place_bytes
    }
}

impl<S: AsyncRead + Unpin, F: Framing> AsyncRead for Repaired<S, F> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let start = buffer.filled().len();
        while self.output.is_empty() {
            ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
            let (_, fresh) = buffer.filled().split_at(start);
            if fresh.is_empty() {
                // The input has ended.
                self.output = BytesMut::from(std::mem::take(&mut self.partial).as_slice());
                break;
            }
            let in_place_bytes = self.accept(fresh);
            buffer.set_filled(start + in_place_bytes);
            if in_place_bytes > 0 {
                return Poll::Ready(Ok(()));
            }
        }
        let length = self.output.len().min(buffer.remaining());
        buffer.put_slice(self.output.split_at(length).0);
        self.output.advance(length);
        if self.output.is_empty() {
            // An idle connection keeps no buffer.
            self.output = BytesMut::new();
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin, F: Framing> AsyncWrite for Repaired<S, F> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, data)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, data)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

/// Percent-encodes what hyper refuses in a path or a query, as a browser does. None if there is nothing to encode.
fn escape_target(target: &[u8]) -> Option<Vec<u8>> {
    let query_start = target.iter().position(|byte| *byte == b'?').unwrap_or(target.len());
    let is_utf8 = str::from_utf8(target).is_ok();
    let is_refused = |position: usize, byte: u8| match byte {
        b'<' | b'>' => true,
        b'"' => position > query_start,
        b'`' => position < query_start,
        _ => !is_utf8 && !byte.is_ascii(),
    };
    if !target.iter().enumerate().any(|(position, byte)| is_refused(position, *byte)) {
        return None;
    }
    let mut escaped = Vec::new();
    for (position, &byte) in target.iter().enumerate() {
        if is_refused(position, byte) {
            escaped.extend(format!("%{byte:02X}").bytes());
        } else {
            escaped.push(byte);
        }
    }
    Some(escaped)
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use proptest::prelude::*;
    use tokio::io::AsyncReadExt;

    /// The result must not depend on how the input is divided into reads.
    pub(super) fn repaired<F: Framing + Default>(input: &[u8]) -> Vec<u8> {
        let read_by = |size: usize| {
            let (mut stream, mut output) = (Repaired::new(input, F::default()), Vec::new());
            let mut buffer = vec![0; size];
            while let count @ 1.. = stream.read(&mut buffer).now_or_never().unwrap().unwrap() {
                output.extend(&buffer[..count]);
            }
            output
        };
        let whole = read_by(1 << 20);
        for size in [1, 2, 7, 50] {
            assert_eq!(read_by(size), whole, "in reads of {size} bytes");
        }
        whole
    }

    proptest! {
        #[test]
        fn hyper_accepts_every_escaped_target(rest in prop::collection::vec(prop_oneof![33..127_u8, 128_u8..], 0..12)) {
            let target = [b"/", &rest[..]].concat();
            let escaped = escape_target(&target).unwrap_or(target);
            prop_assert!(hyper::Uri::try_from(escaped).is_ok());
        }
    }
}
