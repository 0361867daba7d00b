//! An open file.

use super::connection::RawReply;
use super::fid::{Fid, GetattrReply};
use super::{ClientError, MUTATION_TIMEOUT, REQUEST_TIMEOUT, TEXT_BYTES_MAX, unexpected};
use crate::ninep::{Data, Reply, Request};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use std::time::Duration;
use tokio::sync::Mutex;

/// An open file. Dropped, it is closed.
pub struct ClientFile {
    /// Before the fid: what is asked of that is cancelled before it goes.
    stream_read: Mutex<StreamRead>,
    fid: Fid,
}

/// How a stream is read on.
#[derive(Default)]
struct StreamRead {
    in_flight: Option<BoxFuture<'static, Result<Bytes, ClientError>>>,
    /// What has come, and did not fit.
    leftover: Bytes,
}

/// What was fetched together with an open.
#[derive(Debug, Clone)]
pub struct OpenPrefetch {
    /// What the server told of the file.
    pub getattr: GetattrReply,
    /// Its first bytes.
    pub data: Bytes,
}

/// The data of an Rread, of at most so many bytes.
pub(super) fn decode_read(response: Result<RawReply, ClientError>, count: u32) -> Result<Bytes, ClientError> {
    let response = response?;
    match response.reply()? {
        Reply::Read { data: Data(data) } if data.len() <= count as usize => Ok(response.slice(data)),
        other => Err(unexpected(&other)),
    }
}

/// Is it the Rwrite for all of so many bytes?
fn check_written(response: Result<RawReply, ClientError>, length: usize) -> Result<(), ClientError> {
    let response = response?;
    match response.reply()? {
        Reply::Write { count } if count as usize == length => Ok(()),
        Reply::Write { count } => Err(ClientError::Protocol(format!("it took {count} bytes of {length}"))),
        other => Err(unexpected(&other)),
    }
}

impl ClientFile {
    pub(super) fn new(fid: Fid) -> ClientFile {
        ClientFile { stream_read: Mutex::default(), fid }
    }

    /// The next bytes of a stream, as [`ClientFile::read_some`]. Dropping the future cancels nothing: what the server gives meanwhile is out of the stream, and the
    /// next read gets it.
    ///
    /// # Errors
    /// As for every request.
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

    /// Some bytes from `offset`, `count` at most; none at the end. Without a limit it may wait for as long as the file has
    /// nothing to say: dropping the future cancels it.
    ///
    /// # Errors
    /// As for every request.
    pub async fn read_some(&self, offset: u64, count: u32, limit: Option<Duration>) -> Result<Bytes, ClientError> {
        let count = count.min(self.fid.connection.data_max());
        decode_read(
            self.fid.connection.call(limit, &Request::Read { fid: self.fid.number, offset, count }).await,
            count,
        )
    }

    /// The same, as many as a message holds, and however long it takes.
    ///
    /// # Errors
    /// As for every request.
    pub async fn read(&self, offset: u64) -> Result<Bytes, ClientError> {
        self.read_some(offset, u32::MAX, None).await
    }

    /// All that there is to read, of a file that has an end.
    ///
    /// # Errors
    /// As for every request; more than [`TEXT_BYTES_MAX`] bytes.
    pub async fn read_all(&self) -> Result<Vec<u8>, ClientError> {
        let mut text = Vec::new();
        loop {
            let chunk = self.read_some(text.len() as u64, u32::MAX, Some(REQUEST_TIMEOUT)).await?;
            if chunk.is_empty() {
                return Ok(text);
            }
            if text.len() + chunk.len() > TEXT_BYTES_MAX {
                return Err(ClientError::TooLong(format!("the file has more than {TEXT_BYTES_MAX} bytes")));
            }
            text.extend_from_slice(&chunk);
        }
    }

    /// The most bytes that one write takes.
    pub fn write_max(&self) -> usize {
        self.fid.connection.data_max() as usize
    }

    /// Writes all of `data` in one message, so that the server takes it as one transaction, or refuses.
    ///
    /// # Errors
    /// As for every request; more data than a message holds; fewer bytes taken than given.
    pub async fn write(&self, offset: u64, data: &[u8]) -> Result<(), ClientError> {
        self.write_with_timeout(Some(MUTATION_TIMEOUT), offset, data).await
    }

    /// The same, however long it takes if there is no limit: dropping the future cancels it.
    ///
    /// # Errors
    /// As [`ClientFile::write`].
    pub async fn write_with_timeout(
        &self,
        limit: Option<Duration>,
        offset: u64,
        data: &[u8],
    ) -> Result<(), ClientError> {
        let request = self.write_request(offset, data)?;
        check_written(self.fid.connection.call(limit, &request).await, data.len())
    }

    /// Writes to a file that answers, as a clone file of blixard's does, and reads the answer, for one journey: as much of it as a message holds.
    ///
    /// # Errors
    /// As [`ClientFile::write`].
    pub async fn write_and_read(&self, request: &[u8]) -> Result<Bytes, ClientError> {
        let (connection, count) = (&self.fid.connection, self.fid.connection.data_max());
        let (twrite, reading) =
            (self.write_request(0, request)?, Request::Read { fid: self.fid.number, offset: 0, count });
        let [written, read] = connection.call_all(Some(MUTATION_TIMEOUT), [&twrite, &reading]).await?;
        check_written(written, request.len())?;
        match decode_read(read, count)? {
            // 9P promises no order among requests that are on their way together: the read may have come first.
            reply if reply.is_empty() => self.read_some(0, count, Some(REQUEST_TIMEOUT)).await,
            reply => Ok(reply),
        }
    }

    fn write_request<'d>(&self, offset: u64, data: &'d [u8]) -> Result<Request<'d>, ClientError> {
        let max_bytes = self.write_max();
        if data.len() > max_bytes {
            let message = format!("{} bytes are too long for one write; {max_bytes} is the most", data.len());
            return Err(ClientError::TooLong(message));
        }
        Ok(Request::Write { fid: self.fid.number, offset, data: Data(data) })
    }

    /// The entries of a directory: see [`Fid::list`].
    ///
    /// # Errors
    /// As for every request.
    pub async fn list(&self, offset: u64, count: u32) -> Result<Vec<super::ListedEntry>, ClientError> {
        self.fid.list(offset, count).await
    }
}
