//! Text files that are replaced as a whole or appended to, and the offsets at which they can be written.
//!
//! The writes of one open are one text. A write that ends within a line is held until the rest arrives, or until a
//! read, an fsync or the close. One that ends with a line may be the whole text, so it is committed, and rolled back if
//! a later one is rejected. Either way, a text with an error leaves the file as it was.

use super::commit::{self, EmptyWrite, End, Progress, Sink, WriteError};
use super::handles::OpenContext;
use super::lines::{as_whole_line, is_start_of_long_line};
use super::table::ReplaceableFile;
use super::text_files::TextHandle;
use super::truncations::{Holes, TruncationWatch};
use super::warnings::rehearse;
use blixard_api::document::CONFIRM_OFFSET;
use blixard_fs_tree::{Completion, END_LINE_OFFSET, Handle, OpenMode};
use blixard_text::lines::is_terminated;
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
    /// The text in progress.
    draft: Option<Draft>,
    /// The first write, if it was refused, and why. Only this may be written again.
    refused: Option<(Bytes, Refusal)>,
    /// Present in a file that is open for writing, until its first write.
    unwritten: Option<Unwritten>,
}

struct Unwritten {
    has_truncate_flag: bool,
    truncations: TruncationWatch,
}

/// A text that arrives in one or more writes.
#[derive(Default)]
struct Draft {
    append: bool,
    /// All writes so far.
    bytes: Vec<u8>,
    /// The length of the decoded text that an append has committed.
    appended: usize,
    /// A write has ended a line and begun another, so the writer cuts its text at the ends of a buffer.
    is_buffered: bool,
    /// The file's text before the first chunk.
    original: String,
    /// The file's text after the last committed chunk.
    committed: Option<String>,
}

impl Draft {
    /// Whether the last write has ended within a line, and is not committed.
    fn is_held(&self) -> bool {
        !is_terminated(&self.bytes)
    }
}

pub(super) fn open(text: TextHandle, definition: &'static ReplaceableFile, mode: OpenMode) -> Arc<dyn Handle> {
    let open = text.open.clone();
    let unwritten = mode.write.then(|| Unwritten {
        has_truncate_flag: mode.truncate,
        truncations: open.server.truncations().watch(&open.caller, open.file, Holes::Allowed),
    });
    let sink = TextSink { open, definition, position: WritePosition::new(mode), draft: None, refused: None, unwritten };
    let writer = commit::open(text.open.clone(), sink, commit::write_only);
    Arc::new(ReplaceableHandle { text: Arc::new(text), writer, is_writable: mode.write })
}

struct ReplaceableHandle {
    text: Arc<TextHandle>,
    writer: Arc<dyn Handle>,
    is_writable: bool,
}

impl Handle for ReplaceableHandle {
    fn read(&self, offset: u64, count: usize) -> Completion<Bytes> {
        if !self.is_writable {
            return self.text.read(offset, count);
        }
        let (text, ending) = (self.text.clone(), self.writer.write(END_LINE_OFFSET, Bytes::new()));
        Completion::Later(Box::pin(async move {
            ending.resolve().await?;
            text.read(offset, count).resolve().await
        }))
    }

    fn write(&self, offset: u64, data: Bytes) -> Completion<usize> {
        self.writer.write(offset, data)
    }

    fn abort_upload(&self) {
        self.writer.abort_upload();
    }
}

impl Sink for TextSink {
    const EMPTY_WRITE: EmptyWrite = EmptyWrite::Passed;

    async fn write(&mut self, offset: u64, data: Bytes) -> Result<Progress, WriteError> {
        if data.is_empty() && offset == END_LINE_OFFSET {
            return self.end_line().await.map(|()| Progress::Accepted).map_err(WriteError::Resumable);
        }
        if data.is_empty() && offset == CONFIRM_OFFSET {
            let Some(draft) = self.draft.as_ref().filter(|draft| draft.is_held()) else {
                return Ok(Progress::Accepted);
            };
            return self.rehearse(draft).await.map(|()| Progress::Accepted).map_err(WriteError::Resumable);
        }
        // The remaining pieces of a refused text must not pass for a text of their own.
        if let Some((_, refusal)) = self.refused.take().filter(|(first, _)| *first != data) {
            return Err(WriteError::Fatal(refusal));
        }
        self.unwritten = None;
        let original = self.stored();
        let append = self.position.appends(offset, original.len()).map_err(WriteError::Resumable)?;
        let is_first = self.draft.is_none();
        let mut draft = self.draft.take().unwrap_or(Draft { append, original, ..Draft::default() });
        let added = self.add(&mut draft, &data).await;
        // A write that timed out may have taken effect, so the next one must not replace it.
        if added.as_ref().err().is_none_or(|refusal| refusal.code == Code::TimedOut) {
            self.position.advance(offset, data.len());
        }
        let Err(refusal) = added else {
            self.draft = Some(draft);
            return Ok(Progress::Accepted);
        };
        if is_first {
            self.refused = Some((data, refusal.clone()));
            return Err(WriteError::Resumable(refusal));
        }
        self.roll_back(draft).await;
        Err(WriteError::Fatal(refusal))
    }

    fn cancelled(&self) -> Option<Refusal> {
        None
    }

    fn close(&mut self, end: End) -> Result<(), Refusal> {
        let Some(draft) = self.draft.take() else { return self.check_not_emptied() };
        // Whole lines that were appended do not depend on those that are missing.
        let needs_rest = !draft.append || draft.is_buffered;
        let is_cut_short = draft.is_held() || (end == End::Aborted && needs_rest);
        if !is_cut_short {
            return Ok(());
        }
        if draft.committed == Some(self.stored()) {
            self.open.server.submit_on_close(self.open.principal(), (self.definition.command)(draft.original, false));
        }
        Err(commit::not_saved("text"))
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
        if !draft.is_held() {
            return self.commit_draft(draft).await;
        }
        draft.is_buffered |= data.contains(&b'\n');
        if draft.is_buffered || is_start_of_long_line(&draft.bytes, data.len()) {
            return Ok(());
        }
        // Shells ignore errors at close.
        self.rehearse(draft).await.map_err(as_whole_line)
    }

    /// Ends the text. Later writes append to it.
    async fn end_line(&mut self) -> Result<(), Refusal> {
        self.refused = None;
        let Some(mut draft) = self.draft.take().filter(Draft::is_held) else { return Ok(()) };
        let committed = self.commit_draft(&mut draft).await;
        if committed.is_err() {
            self.roll_back(draft).await;
        }
        committed
    }

    /// The text that a commit would submit, and the length of the whole decoded text.
    fn uncommitted(&self, draft: &Draft) -> Result<(String, usize), Refusal> {
        let text = blixard_text::decode(&draft.bytes)?;
        let normalized = (self.definition.normalize)(text.get(draft.appended..).unwrap_or_default())?;
        Ok((normalized, text.len()))
    }

    async fn rehearse(&self, draft: &Draft) -> Result<(), Refusal> {
        let command = (self.definition.command)(self.uncommitted(draft)?.0, draft.append);
        rehearse(&OpenContext { records_errors: false, ..self.open.clone() }, vec![(1, command)]).await
    }

    async fn commit_draft(&self, draft: &mut Draft) -> Result<(), Refusal> {
        let (text, length) = self.uncommitted(draft)?;
        self.submit(text, draft.append).await?;
        draft.committed = Some(self.stored());
        if draft.append {
            draft.appended = length;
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
