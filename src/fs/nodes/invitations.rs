//! `/nodes/new`: an invitation is written, the token is read back on the same open. The token is nowhere else: the cluster keeps the
//! hash of its secret alone.

use crate::engine::state::{Command, NodeRole};
use crate::fs::core::handles::OpenContext;
use crate::fs::core::reply_buffer::ReplyBuffer;
use crate::fs::core::table::RequestContext;
use crate::fs::core::tree::{Completion, Handle, OpenMode};
use crate::fs::core::verbs::Attributes;
use crate::text::{Refusal, attrs, duration};
use bytes::Bytes;
use std::sync::Arc;

/// How long an invitation is open unless it is said, in milliseconds.
const DEFAULT_EXPIRY_MS: u64 = 3_600_000;

const USAGE: &str = "# Write attr=value here, for one machine; read the token back on the same open file, and start that machine with\n\
     #     blixard serve --join TOKEN --advertise HOST\n\
     # role=voter   voter (has the log, and a vote), learner (has the log) or worker (follows it); three or five voters are usual\n\
     # expires=1h   how long the token is good, at most 168h; it works once\n";

struct InvitationHandle {
    open: OpenContext,
    reply: ReplyBuffer,
}

/// Opens it.
pub(crate) fn open(request: &RequestContext<'_>, _mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    Ok(Arc::new(InvitationHandle { open: OpenContext::of(request), reply: ReplyBuffer::default() }))
}

impl InvitationHandle {
    /// The command, and the token that goes with it.
    fn parse(&self, data: &[u8]) -> Result<(usize, Command, String), Refusal> {
        let lines = attrs::parse_lines(data)?;
        let [line] = lines.as_slice() else {
            return Err(Refusal::invalid(
                "invalid text: one line is one invitation; reading this file shows what it takes",
            ));
        };
        let attributes = Attributes::new(&line.attrs, &["role", "expires"], "nodes/new")?;
        let role = attributes.parsed("role", str::parse::<NodeRole>)?.unwrap_or_default();
        let valid_ms = attributes.parsed("expires", duration::parse)?.unwrap_or(DEFAULT_EXPIRY_MS);
        let (token, secret_sha256) = self.open.server.host().invite()?;
        let expires_ms = self.open.server.now()?.millis().saturating_add(valid_ms);
        Ok((line.number, Command::InviteNew { secret_sha256, role, expires_ms }, token))
    }
}

impl Handle for InvitationHandle {
    fn read(&self, _offset: u64, count: usize) -> Completion<Bytes> {
        self.reply.read(count, || Bytes::from_static(USAGE.as_bytes()))
    }

    fn write(&self, _offset: u64, data: Bytes) -> Completion<usize> {
        if data.is_empty() {
            return Completion::Now(Ok(0));
        }
        let (commands, token) = match self.parse(&data) {
            Ok((number, command, token)) => (Ok(vec![(number, command)]), token),
            Err(refusal) => (Err(refusal), String::new()),
        };
        self.reply.submit(&self.open, data.len(), commands, move |_replies| format!("{token}\n"))
    }
}
