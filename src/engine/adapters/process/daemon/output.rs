//! Reads a job's output from the file that its shim writes. At the end of the file, the reader asks the shim to reply
//! when there is more. A refused connection means that the shim is gone and the output is complete.

use crate::process::limits::CHUNK_BYTES;
use crate::process::shim::client::{ShimClient, run_dir_error};
use crate::process::shim::protocol::{ShimReply, ShimRequest};
use crate::{AdapterError, JobOutput, OutputStream};
use async_trait::async_trait;
use blixard_util::blocking;
use bytes::Bytes;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub(crate) struct ShimOutputReader {
    run_dir: PathBuf,
    stream: OutputStream,
    file: Option<Arc<File>>,
    /// The shim is gone, so the file will not grow.
    complete: bool,
}

impl ShimOutputReader {
    pub(crate) fn new(run_dir: &Path, stream: OutputStream) -> ShimOutputReader {
        ShimOutputReader { run_dir: run_dir.to_owned(), stream, file: None, complete: false }
    }

    /// A reader for a directory that has no shim.
    pub(crate) fn of_complete(dir: &Path, stream: OutputStream) -> ShimOutputReader {
        ShimOutputReader { complete: true, ..ShimOutputReader::new(dir, stream) }
    }

    async fn read_file(&mut self, offset: u64, count: usize) -> io::Result<Bytes> {
        let file = match &self.file {
            Some(file) => file.clone(),
            None => match File::open(self.run_dir.join(self.stream.name())) {
                Ok(file) => self.file.insert(Arc::new(file)).clone(),
                // The job has no output yet.
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Bytes::new()),
                Err(error) => return Err(error),
            },
        };
        blocking::run(move || {
            let mut bytes = vec![0; count.min(CHUNK_BYTES)];
            let read = file.read_at(&mut bytes, offset)?;
            bytes.truncate(read);
            Ok(bytes.into())
        })
        .await
        .map_err(io::Error::other)?
    }

    /// Waits until the output is longer than `offset` or is complete.
    async fn wait(&mut self, offset: u64) -> Result<(), AdapterError> {
        // Use a new connection for each wait: the shim allows few connections, and a reader may stall indefinitely.
        let Some(mut link) = ShimClient::connect(&self.run_dir).await? else {
            self.complete = true;
            return Ok(());
        };
        let request = ShimRequest::More { which: self.stream, offset };
        match link.request(request, &[]).await.map_err(|error| run_dir_error(&self.run_dir, error))? {
            // `None`: the shim is gone, and the next connection will be refused.
            Some(ShimReply::More(_)) | None => {}
            Some(ShimReply::Busy) => {
                return Err(AdapterError::Failed("too many readers of the job's output; try again".to_owned()));
            }
            Some(other) => {
                return Err(run_dir_error(&self.run_dir, format!("unexpected reply from the job's shim: '{other}'")));
            }
        }
        Ok(())
    }
}

#[async_trait]
impl JobOutput for ShimOutputReader {
    async fn read(&mut self, offset: u64, count: usize) -> Result<Bytes, AdapterError> {
        if count == 0 {
            return Ok(Bytes::new());
        }
        loop {
            // Read the flag before the file, so that the final output is not missed.
            let complete = self.complete;
            let bytes = self.read_now(offset, count).await?;
            if complete || !bytes.is_empty() {
                return Ok(bytes);
            }
            self.wait(offset).await?;
        }
    }

    async fn read_now(&mut self, offset: u64, count: usize) -> Result<Bytes, AdapterError> {
        self.read_file(offset, count).await.map_err(|error| run_dir_error(&self.run_dir, error))
    }

    async fn size(&mut self) -> Result<u64, AdapterError> {
        match std::fs::metadata(self.run_dir.join(self.stream.name())) {
            Ok(metadata) => Ok(metadata.len()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
            Err(error) => Err(run_dir_error(&self.run_dir, error)),
        }
    }
}
