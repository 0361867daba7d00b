//! Applies writes to `jobs/routes`.

use crate::transaction::context::Context;
use crate::{EventKind, ObjectKind, Reply, Routes, Subject};
use blixard_text::Refusal;

impl Routes {
    /// Replaces the routing rules, or appends to them.
    pub(crate) fn write(&mut self, cx: &mut Context, text: &str, add: bool) -> Result<Reply, Refusal> {
        let written = if add { self.appended(text)? } else { self.replaced(text)? };
        if written.version() == self.version() {
            return Ok(Reply::Unchanged);
        }
        *self = written;
        cx.event(Subject::Routes, EventKind::Set);
        cx.touch(ObjectKind::Job);
        Ok(Reply::Done)
    }
}
