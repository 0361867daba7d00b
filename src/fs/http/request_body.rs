//! Request bodies, within a size limit and a deadline.

use super::response::HttpError;
use axum::body::{Body, BodyDataStream, HttpBody};
use axum::http::StatusCode;
use blixard_text::{Refusal, size};
use bytes::Bytes;
use futures::StreamExt;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

pub(super) struct BodyReader {
    chunks: BodyDataStream,
    received_bytes: usize,
    bytes_max: usize,
    deadline: Instant,
}

impl BodyReader {
    /// Fails if the announced length exceeds the limit.
    pub(super) fn new(body: Body, bytes_max: usize, limit: Duration) -> Result<BodyReader, HttpError> {
        if body.size_hint().lower() > bytes_max as u64 {
            return Err(too_large(bytes_max));
        }
        let (chunks, deadline) = (body.into_data_stream(), Instant::now() + limit);
        Ok(BodyReader { chunks, received_bytes: 0, bytes_max, deadline })
    }

    /// The next chunk, which is never empty; `None` after the last. A body that breaks off is an error.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, HttpError> {
        let timed_out = |_elapsed| HttpError::new(StatusCode::REQUEST_TIMEOUT, "timed out waiting for the body");
        while let Some(chunk) = timeout_at(self.deadline, self.chunks.next()).await.map_err(timed_out)? {
            let chunk = chunk.map_err(|error| Refusal::invalid(format!("invalid body: {error}")))?;
            self.received_bytes += chunk.len();
            if self.received_bytes > self.bytes_max {
                return Err(too_large(self.bytes_max));
            }
            if !chunk.is_empty() {
                return Ok(Some(chunk));
            }
        }
        Ok(None)
    }
}

/// Receives a whole body, so that an interrupted request writes nothing.
pub(super) async fn receive(body: Body, bytes_max: usize, limit: Duration) -> Result<Vec<u8>, HttpError> {
    let (mut reader, mut data) = (BodyReader::new(body, bytes_max, limit)?, Vec::new());
    while let Some(chunk) = reader.next().await? {
        data.extend_from_slice(&chunk);
    }
    Ok(data)
}

fn too_large(bytes_max: usize) -> HttpError {
    let message = format!("the body is too long: the limit is {}", size::print(bytes_max as u64));
    HttpError::new(StatusCode::PAYLOAD_TOO_LARGE, message)
}
