//! The I/O loop of one 9P connection. A single task moves bytes between the socket and the session, so a message needs
//! no handoff between tasks.
//!
//! Backpressure: while too much output is unsent, no requests are read or handled and no completed replies are
//! collected.

use super::limits::{DRAIN_TIMEOUT, FIRST_MESSAGE_TIMEOUT, UNSENT_BYTES_MAX};
use super::session::{NinepSession, ProtocolError};
use blixard_ninep::Malformed;
use blixard_ninep::frame::{FrameReader, FrameWriter};
use std::future::poll_fn;
use std::io;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::yield_now;
use tokio::time::timeout;

/// How long a continuously busy connection may run before it yields the thread.
const TIME_SLICE: Duration = Duration::from_millis(1);

/// Why a connection ended.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConnectionEnd {
    #[error("the client closed it")]
    Closed,
    /// The client violated the protocol.
    #[error(transparent)]
    Protocol(#[from] ProtocolError),
    /// Version negotiation did not finish in time.
    #[error("no version was negotiated within {} s", FIRST_MESSAGE_TIMEOUT.as_secs())]
    VersionTimeout,
    #[error("the socket failed: {0}")]
    Socket(#[from] io::Error),
}

impl From<Malformed> for ConnectionEnd {
    fn from(malformed: Malformed) -> Self {
        ConnectionEnd::Protocol(malformed.into())
    }
}

pub(super) struct Connection<S> {
    stream: S,
    input: FrameReader,
    output: FrameWriter,
    session: NinepSession,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<S> {
    pub fn new(stream: S, session: NinepSession) -> Self {
        Connection { stream, input: FrameReader::default(), output: FrameWriter::default(), session }
    }

    /// Serves the connection until it ends.
    pub async fn run(mut self) -> ConnectionEnd {
        let negotiated = timeout(FIRST_MESSAGE_TIMEOUT, self.serve_while(|session| !session.is_negotiated())).await;
        let end = match negotiated {
            Err(_elapsed) => ConnectionEnd::VersionTimeout,
            Ok(Err(end)) => end,
            Ok(Ok(())) => match self.serve_while(|_| true).await {
                Ok(()) => ConnectionEnd::Closed,
                Err(end) => end,
            },
        };
        if matches!(end, ConnectionEnd::Closed) {
            // The client has closed its sending side but may still read the replies.
            let _ = timeout(DRAIN_TIMEOUT, poll_fn(|context| self.poll_drain(context))).await;
        }
        end
    }

    async fn serve_while(&mut self, condition: fn(&NinepSession) -> bool) -> Result<(), ConnectionEnd> {
        let mut slice_start = Instant::now();
        while condition(&self.session) {
            if self.handle_next()? {
                if slice_start.elapsed() > TIME_SLICE {
                    yield_now().await;
                    slice_start = Instant::now();
                }
                continue;
            }
            let mut polls = 0_u32;
            poll_fn(|context| {
                polls = polls.saturating_add(1);
                self.poll_progress(context)
            })
            .await?;
            // The task was suspended, so a new time slice starts.
            if polls > 1 {
                slice_start = Instant::now();
            }
        }
        Ok(())
    }

    fn has_output_room(&self) -> bool {
        self.output.len() < UNSENT_BYTES_MAX
    }

    /// Handles the next message if it is complete and the output has room. Returns whether it did.
    fn handle_next(&mut self) -> Result<bool, ConnectionEnd> {
        if !self.has_output_room() {
            return Ok(false);
        }
        let Some((header, body)) = self.input.message(self.session.size_max())? else { return Ok(false) };
        self.session.handle(header, body, &mut self.output)?;
        self.session.update_stats();
        self.input.consume(header);
        Ok(true)
    }

    /// Collects completed replies, sends and receives. Pending if none of these makes progress.
    fn poll_progress(&mut self, context: &mut Context<'_>) -> Poll<Result<(), ConnectionEnd>> {
        let mut progressed = !self.has_output_room();
        // Requests that waited for the same commit complete together, so their replies go out in one write.
        while self.has_output_room() && self.session.poll_pending(&mut self.output, context)?.is_ready() {
            progressed = true;
        }
        // A blocked send registers a wakeup; other work may be possible meanwhile.
        let _all_sent = self.output.poll_send_all(&mut self.stream, context)?.is_ready();
        if !self.has_output_room() {
            return Poll::Pending;
        }
        if progressed {
            return Poll::Ready(Ok(()));
        }
        match self.input.poll_fill(&mut self.stream, context)? {
            Poll::Ready(0) => Poll::Ready(Err(ConnectionEnd::Closed)),
            Poll::Ready(_) => Poll::Ready(Ok(())),
            Poll::Pending => Poll::Pending,
        }
    }

    fn poll_drain(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.output.poll_send_all(&mut self.stream, context)
    }
}
