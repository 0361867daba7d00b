//! An open file.

use super::connection::Answered;
use super::fid::{Fid, Seen};
use super::{ANSWER_WITHIN, CHANGE_WITHIN, ClientError, TEXT_BYTES_MAX, unexpected};
use crate::ninep::{Data, Reply, Request};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use std::time::Duration;
use tokio::sync::Mutex;

/// An open file. Dropped, it is closed.
pub struct File {
    /// Before the fid: what is asked of that is cancelled before it goes.
    reading: Mutex<Reading>,
    fid: Fid,
}

/// How a stream is read on.
#[derive(Default)]
struct Reading {
    asked: Option<BoxFuture<'static, Result<Bytes, ClientError>>>,
    /// What has come, and did not fit.
    rest: Bytes,
}

/// What was fetched together with an open.
#[derive(Debug, Clone)]
pub struct Ahead {
    /// What the server told of the file.
    pub seen: Seen,
    /// Its first bytes.
    pub data: Bytes,
}

/// The data of an Rread, of at most so many bytes.
pub(super) fn data(answered: Result<Answered, ClientError>, count: u32) -> Result<Bytes, ClientError> {
    let answered = answered?;
    match answered.reply()? {
        Reply::Read { data: Data(data) } if data.len() <= count as usize => Ok(answered.part(data)),
        other => Err(unexpected(&other)),
    }
}

/// Is it the Rwrite for all of so many bytes?
fn is_written(answered: Result<Answered, ClientError>, length: usize) -> Result<(), ClientError> {
    let answered = answered?;
    match answered.reply()? {
        Reply::Write { count } if count as usize == length => Ok(()),
        Reply::Write { count } => Err(ClientError::Protocol(format!("it took {count} bytes of {length}"))),
        other => Err(unexpected(&other)),
    }
}

impl File {
    pub(super) fn new(fid: Fid) -> File {
        File { reading: Mutex::default(), fid }
    }

    /// The next bytes of a stream, as [`File::read_some`]. Dropping the future cancels nothing: what the server gives meanwhile is out of the stream, and the
    /// next read gets it.
    ///
    /// # Errors
    /// As for every request.
    pub async fn read_on(&self, offset: u64, count: u32, limit: Option<Duration>) -> Result<Bytes, ClientError> {
        let mut reading = self.reading.lock().await;
        if reading.rest.is_empty() {
            let (connection, fid) = (self.fid.connection.clone(), self.fid.number);
            let count = count.min(connection.data_max());
            let ask = || {
                let answer =
                    async move { data(connection.ask(limit, &Request::Read { fid, offset, count }).await, count) };
                answer.boxed()
            };
            let answer = reading.asked.get_or_insert_with(ask).await;
            reading.asked = None;
            reading.rest = answer?;
        }
        let count = usize::try_from(count).unwrap_or(usize::MAX).min(reading.rest.len());
        Ok(reading.rest.split_to(count))
    }

    /// Some bytes from `offset`, `count` at most; none at the end. Without a limit it may wait for as long as the file has
    /// nothing to say: dropping the future cancels it.
    ///
    /// # Errors
    /// As for every request.
    pub async fn read_some(&self, offset: u64, count: u32, limit: Option<Duration>) -> Result<Bytes, ClientError> {
        let count = count.min(self.fid.connection.data_max());
        data(self.fid.connection.ask(limit, &Request::Read { fid: self.fid.number, offset, count }).await, count)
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
            let part = self.read_some(text.len() as u64, u32::MAX, Some(ANSWER_WITHIN)).await?;
            if part.is_empty() {
                return Ok(text);
            }
            if text.len() + part.len() > TEXT_BYTES_MAX {
                return Err(ClientError::TooLong(format!("the file has more than {TEXT_BYTES_MAX} bytes")));
            }
            text.extend_from_slice(&part);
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
        self.write_within(Some(CHANGE_WITHIN), offset, data).await
    }

    /// The same, however long it takes if there is no limit: dropping the future cancels it.
    ///
    /// # Errors
    /// As [`File::write`].
    pub async fn write_within(&self, limit: Option<Duration>, offset: u64, data: &[u8]) -> Result<(), ClientError> {
        let request = self.writing(offset, data)?;
        is_written(self.fid.connection.ask(limit, &request).await, data.len())
    }

    /// Writes to a file that answers, as a clone file of blixard's does, and reads the answer, for one journey: as much of it as a message holds.
    ///
    /// # Errors
    /// As [`File::write`].
    pub async fn ask(&self, question: &[u8]) -> Result<Bytes, ClientError> {
        let (connection, count) = (&self.fid.connection, self.fid.connection.data_max());
        let (writing, reading) = (self.writing(0, question)?, Request::Read { fid: self.fid.number, offset: 0, count });
        let [written, read] = connection.ask_all(Some(CHANGE_WITHIN), [&writing, &reading]).await?;
        is_written(written, question.len())?;
        match data(read, count)? {
            // 9P promises no order among requests that are on their way together: the read may have come first.
            answer if answer.is_empty() => self.read_some(0, count, Some(ANSWER_WITHIN)).await,
            answer => Ok(answer),
        }
    }

    fn writing<'d>(&self, offset: u64, data: &'d [u8]) -> Result<Request<'d>, ClientError> {
        let most = self.write_max();
        if data.len() > most {
            let sentence = format!("{} bytes are too long for one write; {most} is the most", data.len());
            return Err(ClientError::TooLong(sentence));
        }
        Ok(Request::Write { fid: self.fid.number, offset, data: Data(data) })
    }

    /// The entries of a directory: see [`Fid::list`].
    ///
    /// # Errors
    /// As for every request.
    pub async fn list(&self, offset: u64, count: u32) -> Result<Vec<super::Entry>, ClientError> {
        self.fid.list(offset, count).await
    }
}
