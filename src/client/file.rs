//! An open file of the tree, whose errors have its path.

use crate::{Cluster, Code, Error};
use blixard_api::behaviour::Behaviour;
use blixard_api::document::CONFIRM_OFFSET;
use blixard_ninep::client::error_log::{ErrorLog, explain};
use blixard_ninep::client::{ClientError, ClientFile};
use blixard_ninep::linux::open;
use bytes::Bytes;

/// Far above any line of a node, so that a broken one cannot fill the memory.
const LINE_BYTES_MAX: usize = 1 << 20;

pub(crate) struct File {
    pub(crate) path: String,
    pub(crate) raw: ClientFile,
    /// Also keeps the connection open.
    cluster: Cluster,
}

impl File {
    pub(crate) async fn open(cluster: &Cluster, path: &str, flags: u32) -> Result<File, Error> {
        match cluster.ninep().open(path, flags).await {
            Ok(raw) => Ok(File { path: path.to_owned(), raw, cluster: cluster.clone() }),
            // A failed walk leaves no message.
            Err(error) if flags == open::READ_ONLY || error.is_refused_with(Code::NotFound) => {
                Err(Error::at(path, error))
            }
            Err(error) => Err(with_message(cluster, path, error).await),
        }
    }

    pub(crate) fn error(&self, error: ClientError) -> Error {
        Error::at(&self.path, error)
    }

    /// For a refusal whose message the file itself has given. The log of errors adds its subject and its remedy.
    pub(crate) async fn refusal(&self, errno: i32, message: String) -> Error {
        let record = ErrorLog::read(self.cluster.ninep()).await.record_of(&self.path, &message);
        self.error(ClientError::Explained { errno, message, record: record.map(Box::new) })
    }

    /// Blocks until there is data; empty at the end.
    pub(crate) async fn read(&self, offset: u64) -> Result<Bytes, Error> {
        self.raw.read(offset).await.map_err(|error| self.error(error))
    }

    pub(crate) async fn write(&self, data: &[u8]) -> Result<(), Error> {
        match self.raw.write(0, data).await {
            Ok(()) => Ok(()),
            Err(error) => Err(with_message(&self.cluster, &self.path, error).await),
        }
    }

    /// Fails if this file takes a document, and has only a part of one. The close could not report that.
    pub(crate) async fn confirm(&self) -> Result<(), Error> {
        if !Behaviour::of_path(&self.path).writes.takes_document() {
            return Ok(());
        }
        match self.raw.write(CONFIRM_OFFSET, &[]).await {
            Ok(()) => Ok(()),
            Err(error) => Err(with_message(&self.cluster, &self.path, error).await),
        }
    }

    /// Writes to a clone file, and returns its reply without the last newline.
    pub(crate) async fn request(&self, text: &str) -> Result<String, Error> {
        match self.raw.write_and_read(terminated(text).as_bytes()).await {
            Ok(reply) => Ok(String::from_utf8_lossy(&reply).trim_end().to_owned()),
            Err(error) => Err(with_message(&self.cluster, &self.path, error).await),
        }
    }
}

/// 9P2000.L carries only an errno, and every file but `call` leaves its message in `errors`.
async fn with_message(cluster: &Cluster, path: &str, error: ClientError) -> Error {
    Error::at(path, explain(cluster.ninep(), path, error, &ErrorLog::default()).await)
}

/// A node holds back a last line that has no newline.
pub(crate) fn terminated(text: &str) -> String {
    format!("{}\n", text.trim_end_matches('\n'))
}

/// Reads a stream line by line.
pub(crate) struct LineReader {
    pub(crate) file: File,
    offset: u64,
    partial: Vec<u8>,
}

impl LineReader {
    pub(crate) fn new(file: File) -> LineReader {
        LineReader { file, offset: 0, partial: Vec::new() }
    }

    /// One or more whole lines, or None at the end. Dropping the future loses nothing.
    pub(crate) async fn next_lines(&mut self) -> Result<Option<String>, Error> {
        while self.partial.len() <= LINE_BYTES_MAX {
            let read = self.file.raw.read_stream(self.offset, u32::MAX, None).await;
            let data = read.map_err(|error| self.file.error(error))?;
            if data.is_empty() {
                return Ok(None);
            }
            self.offset += data.len() as u64;
            self.partial.extend_from_slice(&data);
            if let Some(end) = self.partial.iter().rposition(|byte| *byte == b'\n') {
                return Ok(Some(String::from_utf8_lossy(self.partial.drain(..=end).as_slice()).into_owned()));
            }
        }
        Err(Error::malformed(&self.file.path, "a line is too long"))
    }
}
