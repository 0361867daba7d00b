//! Applies writes to `jobs/routes`.

use crate::engine::state::context::Context;
use crate::engine::state::{EventKind, ObjectKind, Reply, Routes, Subject};
use crate::text::Refusal;

impl Routes {
    /// Replaces the routing rules, or appends to them.
    pub(in crate::engine::state) fn write(
        &mut self,
        cx: &mut Context,
        text: &str,
        add: bool,
    ) -> Result<Reply, Refusal> {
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
