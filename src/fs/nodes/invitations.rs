//! `/nodes/new`: write an invitation, then read the join token from the same open. The token is not stored; the cluster
//! keeps only the hash of its secret.

use crate::core::handles::OpenContext;
use crate::core::reply_buffer::ReplyBuffer;
use crate::core::table::RequestContext;
use crate::core::verbs::Attributes;
use crate::core::warnings::{Preview, take_preview};
use blixard_api::call::{Line, Outcome};
use blixard_engine_state::{Command, NodeRole};
use blixard_fs_tree::{Completion, Handle, Lines, OpenMode};
use blixard_text::{Refusal, attrs, duration};
use bytes::Bytes;
use std::sync::Arc;

/// How long an invitation is valid by default.
const DEFAULT_EXPIRY_MS: u64 = 3_600_000;

pub(crate) const USAGE: &str = "\
# Write attr=value here to invite one host; read the token back from the same open file, and run this on that host:
#     blixard cluster join TOKEN --advertise HOST
# role=voter   voter (replicates the log and votes), learner (does not vote) or worker (only follows the log);
#              three or five voters are usual
# expires=1h   how long the token is valid, at most 168h; it can be used once
# preview=yes  invite nobody, and reply as `call` does, with the warnings
";

struct InvitationHandle {
    open: OpenContext,
    reply: ReplyBuffer,
}

/// A parsed write.
struct Invitation {
    /// The one command, with its line number.
    commands: Vec<(usize, Command)>,
    token: String,
    is_preview: bool,
}

pub(crate) fn open(request: &RequestContext<'_>, _mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    Ok(Arc::new(InvitationHandle { open: OpenContext::of(request), reply: ReplyBuffer::default() }))
}

impl InvitationHandle {
    fn parse(&self, data: &[u8]) -> Result<Invitation, Refusal> {
        let mut lines = attrs::parse_lines(data)?;
        let is_preview = take_preview(&mut lines)?;
        let [line] = lines.as_slice() else {
            return Err(Refusal::invalid(
                "invalid text: write exactly one line per invitation; read this file for its usage",
            ));
        };
        let attributes = Attributes::new(&line.attrs, &["role", "expires"], "an invitation")?;
        let role = attributes.parsed("role", str::parse::<NodeRole>)?.unwrap_or_default();
        let valid_ms = attributes.parsed("expires", duration::parse)?.unwrap_or(DEFAULT_EXPIRY_MS);
        let (token, secret_sha256) = self.open.server.host().invite()?;
        let expires_ms = self.open.server.now()?.millis().saturating_add(valid_ms);
        let commands = vec![(line.number, Command::InviteNew { secret_sha256, role, expires_ms })];
        Ok(Invitation { commands, token, is_preview })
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
            Ok(Invitation { commands, is_preview: true, .. }) => {
                return self.reply.compute(data.len(), preview(self.open.clone(), commands));
            }
            Ok(Invitation { commands, token, .. }) => (Ok(commands), token),
            Err(refusal) => (Err(refusal), String::new()),
        };
        self.reply.submit(&self.open, data.len(), commands, move |_replies| format!("{token}\n"))
    }

    fn rehearse(&self, line: Lines) -> Completion<()> {
        self.reply.rehearse(std::future::ready(self.parse(&line.text)))
    }
}

async fn preview(open: OpenContext, commands: Vec<(usize, Command)>) -> Result<String, Refusal> {
    let mut lines = Preview::default().run(&open, commands).await?;
    lines.push(Line::Outcome(Outcome::Done));
    Ok(lines.iter().map(|line| format!("{line}\n")).collect())
}
