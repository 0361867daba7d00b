//! An open file of the 9P client.

use super::connection::RawReply;
use super::fid::{Fid, ListedEntry};
use super::{ClientError, MUTATION_TIMEOUT, REQUEST_TIMEOUT, TEXT_BYTES_MAX, unexpected};
use crate::{Data, Reply, Request};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use std::time::Duration;
use tokio::sync::Mutex;

/// An open file. It is closed on drop.
pub struct ClientFile {
    /// Declared before `fid`, so that a pending read is cancelled before the fid is clunked.
    stream_read: Mutex<StreamRead>,
    fid: Fid,
}

/// The state of [`ClientFile::read_stream`] between calls.
#[derive(Default)]
struct StreamRead {
    in_flight: Option<BoxFuture<'static, Result<Bytes, ClientError>>>,
    /// Received bytes that did not fit the caller's count.
    leftover: Bytes,
}

/// The data of an Rread, which must not exceed `count` bytes.
pub(super) fn decode_read(response: Result<RawReply, ClientError>, count: u32) -> Result<Bytes, ClientError> {
    let response = response?;
    match response.reply()? {
        Reply::Read { data: Data(data) } if data.len() <= count as usize => Ok(response.slice(data)),
        other => Err(unexpected(&other)),
    }
}

/// Checks that the reply is an Rwrite for all `length` bytes.
fn check_written(response: Result<RawReply, ClientError>, length: usize) -> Result<(), ClientError> {
    let response = response?;
    match response.reply()? {
        Reply::Write { count } if count as usize == length => Ok(()),
        Reply::Write { count } => Err(ClientError::Protocol(format!("it wrote only {count} of {length} bytes"))),
        other => Err(unexpected(&other)),
    }
}

impl ClientFile {
    pub(super) fn new(fid: Fid) -> ClientFile {
        ClientFile { stream_read: Mutex::default(), fid }
    }

    /// A cancel-safe [`ClientFile::read_some`] for streams. Dropping the future leaves the request in flight, because
    /// the server consumes the bytes that it sends. The next call returns them.
    pub async fn read_stream(&self, offset: u64, count: u32, limit: Option<Duration>) -> Result<Bytes, ClientError> {
        let mut reading = self.stream_read.lock().await;
        if reading.leftover.is_empty() {
            let (connection, fid) = (self.fid.connection.clone(), self.fid.number);
            let count = count.min(connection.data_max());
            let start_read = || {
                let reply = async move {
                    decode_read(connection.call(limit, &Request::Read { fid, offset, count }).await, count)
                };
                reply.boxed()
            };
            let reply = reading.in_flight.get_or_insert_with(start_read).await;
            reading.in_flight = None;
            reading.leftover = reply?;
        }
        let count = usize::try_from(count).unwrap_or(usize::MAX).min(reading.leftover.len());
        Ok(reading.leftover.split_to(count))
    }

    /// Reads at most `count` bytes at `offset`; empty means end of file. Without a `limit` it blocks until the file has
    /// data. Dropping the future cancels the read.
    pub async fn read_some(&self, offset: u64, count: u32, limit: Option<Duration>) -> Result<Bytes, ClientError> {
        let count = count.min(self.fid.connection.data_max());
        decode_read(
            self.fid.connection.call(limit, &Request::Read { fid: self.fid.number, offset, count }).await,
            count,
        )
    }

    /// Reads up to one message's payload, without a timeout.
    pub async fn read(&self, offset: u64) -> Result<Bytes, ClientError> {
        self.read_some(offset, u32::MAX, None).await
    }

    /// Reads to the end of the file. Fails beyond [`TEXT_BYTES_MAX`].
    pub async fn read_all(&self) -> Result<Vec<u8>, ClientError> {
        let mut text = Vec::new();
        loop {
            let chunk = self.read_some(text.len() as u64, u32::MAX, Some(REQUEST_TIMEOUT)).await?;
            if chunk.is_empty() {
                return Ok(text);
            }
            if text.len() + chunk.len() > TEXT_BYTES_MAX {
                return Err(ClientError::TooLong(format!("the file exceeds the limit of {TEXT_BYTES_MAX} bytes")));
            }
            text.extend_from_slice(&chunk);
        }
    }

    /// The maximum size of one write, in bytes.
    pub fn write_max(&self) -> usize {
        self.fid.connection.data_max() as usize
    }

    /// Writes all of `data` in one message, so that the server accepts or refuses it as one transaction.
    ///
    /// # Errors
    /// Also fails if `data` exceeds [`ClientFile::write_max`], and on a short write.
    pub async fn write(&self, offset: u64, data: &[u8]) -> Result<(), ClientError> {
        self.write_with_timeout(Some(MUTATION_TIMEOUT), offset, data).await
    }

    /// Like [`ClientFile::write`], with this timeout or none. Dropping the future cancels the write.
    pub async fn write_with_timeout(
        &self,
        limit: Option<Duration>,
        offset: u64,
        data: &[u8],
    ) -> Result<(), ClientError> {
        let request = self.write_request(offset, data)?;
        check_written(self.fid.connection.call(limit, &request).await, data.len())
    }

    /// Writes `request` and reads the response, up to one message's payload, in one round trip. For request-response
    /// files, such as Blixard's clone files.
    pub async fn write_and_read(&self, request: &[u8]) -> Result<Bytes, ClientError> {
        let (connection, count) = (&self.fid.connection, self.fid.connection.data_max());
        let (twrite, reading) =
            (self.write_request(0, request)?, Request::Read { fid: self.fid.number, offset: 0, count });
        let [written, read] = connection.call_all(Some(MUTATION_TIMEOUT), [&twrite, &reading]).await?;
        check_written(written, request.len())?;
        match decode_read(read, count)? {
            // 9P does not order concurrent requests, so the read may have run before the write.
            reply if reply.is_empty() => self.read_some(0, count, Some(REQUEST_TIMEOUT)).await,
            reply => Ok(reply),
        }
    }

    /// Closes the file and waits until the server has seen that. It discards some writes if the connection ends first.
    pub async fn close(self) -> Result<(), ClientError> {
        let ClientFile { stream_read, mut fid } = self;
        drop(stream_read);
        fid.needs_clunk = false;
        let response = fid.connection.call(Some(REQUEST_TIMEOUT), &Request::Clunk { fid: fid.number }).await?;
        response.reply().map(drop)
    }

    fn write_request<'d>(&self, offset: u64, data: &'d [u8]) -> Result<Request<'d>, ClientError> {
        let max_bytes = self.write_max();
        if data.len() > max_bytes {
            let message = format!("{} bytes are too long for one write; the limit is {max_bytes}", data.len());
            return Err(ClientError::TooLong(message));
        }
        Ok(Request::Write { fid: self.fid.number, offset, data: Data(data) })
    }

    /// Reads directory entries; see [`Fid::list`].
    pub async fn list(&self, offset: u64, count: u32) -> Result<Vec<ListedEntry>, ClientError> {
        self.fid.list(offset, count).await
    }
}
