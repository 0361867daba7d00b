//! Text files that are replaced as a whole or appended to, and the offsets at which they can be written.
//!
//! Editors and stdio write a long text in chunks that are multiples of 4 KiB. A chunk that ends inside a line is held
//! until the rest arrives. One that ends with a line may be the whole text, so it is committed, and rolled back if a
//! later chunk is rejected. Either way, a text with an error leaves the file as it was.

use super::commit::{self, EmptyWrite, End, Progress, Sink, WriteError};
use super::handles::OpenContext;
use super::table::ReplaceableFile;
use super::text_files::TextHandle;
use super::truncations::{Holes, TruncationWatch};
use blixard_fs_tree::{Handle, OpenMode, ends_mid_line, may_continue};
use blixard_text::{Code, Refusal, attrs};
use bytes::Bytes;
use std::sync::Arc;

/// Decides by its offset whether a write replaces the text or appends to it. Offsets count, because 9P2000 clients send
/// `>>` as a write at the file's size, with no flag.
pub(crate) struct WritePosition {
    /// The file was opened with O_APPEND, which makes offsets meaningless.
    append_only: bool,
    /// The client's offset after its last accepted write. It differs from the size if the text was normalized.
    end: Option<u64>,
}

impl WritePosition {
    pub(crate) fn new(mode: OpenMode) -> WritePosition {
        WritePosition { append_only: mode.append, end: None }
    }

    /// Whether a write at `offset` appends to a text of `size` bytes. Only a first write at 0 replaces it: some clients
    /// send every write with offset 0.
    pub(crate) fn appends(&self, offset: u64, size: usize) -> Result<bool, Refusal> {
        if offset == 0 && !self.append_only {
            return Ok(self.end.is_some());
        }
        if self.append_only || offset == size as u64 || self.end == Some(offset) {
            return Ok(true);
        }
        Err(Refusal::invalid(format!(
            "invalid offset {offset}: write at 0 to replace the text, or at its end ({size}) to append; nothing was \
             written"
        )))
    }

    /// Records an accepted write.
    pub(crate) fn advance(&mut self, offset: u64, length: usize) {
        self.end = Some(offset.saturating_add(length as u64));
    }
}

struct TextSink {
    open: OpenContext,
    definition: &'static ReplaceableFile,
    position: WritePosition,
    /// The text in progress, if the last write may have been one chunk of it.
    draft: Option<Draft>,
    /// Present in a file that is open for writing, until its first write.
    unwritten: Option<Unwritten>,
}

struct Unwritten {
    has_truncate_flag: bool,
    truncations: TruncationWatch,
}

/// A text that arrives in one or more writes.
struct Draft {
    append: bool,
    /// For a replacement, all chunks so far. For an append, those that are not committed yet.
    bytes: Vec<u8>,
    /// The last chunk ended inside a line, and is not committed.
    is_held: bool,
    /// The file's text before the first chunk.
    original: String,
    /// The file's text after the last committed chunk.
    committed: Option<String>,
}

pub(super) fn open(text: TextHandle, definition: &'static ReplaceableFile, mode: OpenMode) -> Arc<dyn Handle> {
    let open = text.open.clone();
    let unwritten = mode.write.then(|| Unwritten {
        has_truncate_flag: mode.truncate,
        truncations: open.server.truncations().watch(&open.caller, open.file, Holes::Allowed),
    });
    let sink = TextSink { open, definition, position: WritePosition::new(mode), draft: None, unwritten };
    commit::open(text.open.clone(), sink, move |offset, count| text.read(offset, count))
}

impl Sink for TextSink {
    const EMPTY_WRITE: EmptyWrite = EmptyWrite::Passed;

    async fn write(&mut self, offset: u64, data: Bytes) -> Result<Progress, WriteError> {
        self.unwritten = None;
        let original = self.stored();
        let append = self.position.appends(offset, original.len()).map_err(WriteError::Resumable)?;
        let is_first = self.draft.is_none();
        let mut draft =
            self.draft.take().unwrap_or(Draft { append, bytes: Vec::new(), is_held: false, original, committed: None });
        let added = self.add(&mut draft, &data).await;
        // A write that timed out may have taken effect, so the next one must not replace it.
        if added.as_ref().err().is_none_or(|refusal| refusal.code == Code::TimedOut) {
            self.position.advance(offset, data.len());
        }
        let Err(refusal) = added else {
            self.draft = may_continue(&data).then_some(draft);
            return Ok(Progress::Accepted);
        };
        if is_first && (!may_continue(&data) || refusal.code == Code::Again) {
            return Err(WriteError::Resumable(refusal));
        }
        self.roll_back(draft).await;
        // The remaining chunks must not pass for a text of their own.
        Err(WriteError::Fatal(refusal))
    }

    fn cancelled(&self) -> Option<Refusal> {
        None
    }

    fn close(&mut self, end: End) -> Result<(), Refusal> {
        let Some(draft) = self.draft.take() else { return self.check_not_emptied() };
        if end == End::Aborted && draft.committed == Some(self.stored()) {
            self.open.server.submit_on_close(self.open.principal(), (self.definition.command)(draft.original, false));
        }
        let message = "invalid text: it stops in the middle of a line at a multiple of 4 KiB, so it looks incomplete \
                       and was not saved; end it with a newline";
        if draft.is_held { Err(Refusal::invalid(message)) } else { Ok(()) }
    }
}

impl TextSink {
    fn stored(&self) -> String {
        (self.definition.text)(&self.open.server.state())
    }

    /// A truncation without a write changes nothing, because `generator > FILE` looks the same if the generator fails.
    fn check_not_emptied(&self) -> Result<(), Refusal> {
        let Some(unwritten) = &self.unwritten else { return Ok(()) };
        let is_truncated = unwritten.has_truncate_flag || unwritten.truncations.is_emptied();
        if !is_truncated || self.stored().trim().is_empty() {
            return Ok(());
        }
        let path = self.definition.path;
        Err(Refusal::invalid(format!(
            "invalid text: nothing was written, so {path} keeps its contents; to remove them, use 'echo > {path}'"
        )))
    }

    async fn add(&self, draft: &mut Draft, data: &[u8]) -> Result<(), Refusal> {
        draft.bytes.extend_from_slice(data);
        if draft.bytes.len() > attrs::TEXT_BYTES_MAX {
            let message = format!("the text is too long: the limit is {} bytes", attrs::TEXT_BYTES_MAX);
            return Err(Refusal::new(Code::TooLong, message));
        }
        draft.is_held = ends_mid_line(data);
        if draft.is_held {
            return Ok(());
        }
        let text = (self.definition.normalize)(&blixard_text::decode(&draft.bytes)?)?;
        self.submit(text, draft.append).await?;
        draft.committed = Some(self.stored());
        if draft.append {
            draft.bytes.clear();
        }
        Ok(())
    }

    async fn submit(&self, text: String, append: bool) -> Result<(), Refusal> {
        let command = (self.definition.command)(text, append);
        self.open.server.engine().submit(self.open.principal(), vec![command]).await.map(drop)
    }

    /// Undoes the committed chunks of a rejected text, unless another writer has changed the file since.
    async fn roll_back(&self, draft: Draft) {
        if draft.committed == Some(self.stored())
            && let Err(refusal) = self.submit(draft.original, false).await
        {
            blixard_util::warn!(%refusal, "cannot roll back the first part of a rejected text");
        }
    }
}
