//! Opens other files of this tree as the user of `/dump`, so that their rights and their forwarding apply.

use crate::core::handles::OpenContext;
use blixard_fs_tree::{Caller, Handle, OpenMode, QidPath, Tree};
use blixard_text::Refusal;
use bytes::Bytes;
use std::sync::Arc;

const READ_BYTES: usize = 1 << 20;
/// A plan's list of one VM's backups has about 100 bytes for each.
const REPLY_BYTES_MAX: usize = 64 << 20;

/// A file that takes a line, and gives a reply that ends with an empty read.
pub(super) struct RequestFile(Arc<dyn Handle>);

impl RequestFile {
    pub(super) fn open(open: &OpenContext, path: &str) -> Result<RequestFile, Refusal> {
        RequestFile::open_as(open, path, OpenMode { read: true, write: true, ..OpenMode::default() })
    }

    pub(super) fn open_as(open: &OpenContext, path: &str, mode: OpenMode) -> Result<RequestFile, Refusal> {
        // A request from a witness may be forwarded once more, since none of these files leads back to `/dump`.
        let caller =
            Caller { authenticated_by: "the request to /dump", from: "dump".to_owned(), ..open.caller.clone() };
        let mut file = QidPath::ROOT;
        for name in path.split('/') {
            file = open.server.walk(&caller, file, name)?;
        }
        Ok(RequestFile(open.server.open(&caller, file, mode)?.handle))
    }

    pub(super) async fn send(&self, line: &str) -> Result<(), Refusal> {
        self.0.write(0, format!("{line}\n").into()).resolve().await.map(drop)
    }

    /// Returns how many bytes it has taken.
    pub(super) async fn write(&self, data: Bytes) -> Result<usize, Refusal> {
        self.0.write(0, data).resolve().await
    }

    /// Empty at the end.
    pub(super) async fn read(&self) -> Result<Bytes, Refusal> {
        self.0.read(0, READ_BYTES).resolve().await
    }

    pub(super) async fn ask(&self, line: &str) -> Result<Vec<u8>, Refusal> {
        self.send(line).await?;
        let mut reply = Vec::new();
        while reply.len() <= REPLY_BYTES_MAX {
            let part = self.read().await?;
            if part.is_empty() {
                return Ok(reply);
            }
            reply.extend_from_slice(&part);
        }
        Err(Refusal::fault(format!("the reply to '{line}' is too long")))
    }
}
