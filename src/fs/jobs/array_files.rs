//! `get` and `results` of an array: one tar archive, with each member's files in a directory named after its index.

use super::array_output::member_gone;
use super::tar_prefix::{END_OF_ARCHIVE, TarPrefixer};
use crate::core::handles::OpenContext;
use crate::core::table::{OpenFn, RequestContext};
use blixard_engine_state::{JobId, JobSummary};
use blixard_fs_tree::{Handle, OpenMode};
use blixard_text::Refusal;
use bytes::{Bytes, BytesMut};
use std::sync::Arc;

const READ_BYTES: usize = 128 << 10;

pub(super) struct ArrayArchive {
    open: OpenContext,
    array: JobSummary,
    mode: OpenMode,
    /// Opens the same file of a member.
    open_archive: OpenFn,
    /// The index of the member that is being read.
    index: u32,
    member: Option<(Arc<dyn Handle>, TarPrefixer)>,
    /// Converted, but not delivered yet.
    pending: BytesMut,
}

impl ArrayArchive {
    pub(super) fn new(open: OpenContext, array: JobSummary, mode: OpenMode, open_archive: OpenFn) -> ArrayArchive {
        // The array has ended. A member that is retried later must be awaited, or it would seem to have no files.
        let mode = OpenMode { nonblock: false, ..mode };
        ArrayArchive { open, array, mode, open_archive, index: 0, member: None, pending: BytesMut::new() }
    }

    pub(super) async fn read(&mut self, count: usize) -> Result<Bytes, Refusal> {
        while self.pending.is_empty()
            && let Some(id) = self.array.member(self.index)
        {
            self.read_member(id).await?;
        }
        Ok(self.pending.split_to(count.min(self.pending.len())).freeze())
    }

    async fn read_member(&mut self, id: JobId) -> Result<(), Refusal> {
        let Some((archive, prefixer)) = &mut self.member else { return self.open_member(id) };
        let data = archive.read(0, READ_BYTES).resolve().await?;
        if !data.is_empty() {
            prefixer.convert(&data, &mut self.pending);
            return Ok(());
        }
        if !prefixer.is_complete() {
            return Err(Refusal::fault(format!("the archive of job {id} is incomplete; open the file again")));
        }
        (self.index, self.member) = (self.index + 1, None);
        if self.index == self.array.member_count {
            self.pending.extend_from_slice(&END_OF_ARCHIVE);
        }
        Ok(())
    }

    fn open_member(&mut self, id: JobId) -> Result<(), Refusal> {
        let state = self.open.server.state();
        let member = state.jobs.summary(id).ok_or_else(|| member_gone(self.array.id, id))?;
        let archive = (self.open_archive)(&RequestContext { object: id.0, ..self.open.request(&state) }, self.mode)?;
        let prefixer = TarPrefixer::start(&self.index.to_string(), member.changed.millis() / 1_000, &mut self.pending);
        self.member = Some((archive, prefixer));
        Ok(())
    }
}
