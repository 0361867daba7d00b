//! The data of an import as it arrives, from an upload, a download or a snapshot.

use super::checksum::Checksum;
use blixard_engine_host::upload::Verdict;
use blixard_text::Refusal;
use bytes::Bytes;
use futures::stream::BoxStream;

/// Part of a source. An empty one only extends the source to its offset.
#[derive(Debug)]
pub(super) struct Chunk {
    pub(super) offset: u64,
    pub(super) data: Bytes,
    /// Makes it a question, which changes nothing: would the source be accepted if this were its last part?
    pub(super) verdict: Option<Verdict>,
}

/// The bytes of an image as they arrive.
pub(super) struct Source {
    pub(super) chunks: BoxStream<'static, Result<Chunk, Refusal>>,
    /// The size that a server has announced.
    pub(super) total_bytes: Option<u64>,
    /// The vendor's checksum.
    pub(super) checksum: Option<Checksum>,
}
