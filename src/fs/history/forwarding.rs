//! Queries on a worker, which has no history database. A member runs them as the same user.

use super::render::Format;
use super::slots::WAIT_TIMEOUT;
use crate::core::handles::OpenContext;
use crate::forward::{self, members::members_to_try};
use blixard_engine::storage::archive::Query;
use blixard_fs_tree::{Handle, OpenMode};
use blixard_text::{Code, Refusal};
use bytes::Bytes;
use serde_bytes::ByteBuf;
use std::time::Duration;

/// The limit on a member's reply: a slot, the query, and a margin for the database to catch up.
const REPLY_TIMEOUT: Duration = WAIT_TIMEOUT.saturating_add(Query::TIMEOUT).saturating_add(Duration::from_secs(15));

/// What a worker reads from a member's query file. An error is sent as data, because 9P2000.L would drop its message.
type Reply = Result<ByteBuf, Refusal>;

pub(super) fn encode_reply(text: Result<Vec<u8>, Refusal>) -> Result<Vec<u8>, Refusal> {
    let reply: Reply = text.map(ByteBuf::from);
    rmp_serde::to_vec_named(&reply).map_err(|error| Refusal::fault(format!("cannot encode a query's reply: {error}")))
}

/// Tries the members until one is able to run the query. Dropping the future closes the member's file, which interrupts
/// the query there.
pub(super) async fn run_on_member(open: &OpenContext, sql: String, format: Format) -> Result<Vec<u8>, Refusal> {
    let (state, sql) = (open.server.state(), Bytes::from(sql));
    let mut last_refusal = Refusal::again("this worker knows no member that could run the query; try again");
    for member in members_to_try(&state) {
        let path = format!("history/{}", format.file_name());
        let mode = OpenMode { read: true, write: true, ..OpenMode::default() };
        let misrouted = || "the query was forwarded to a worker; try again".to_owned();
        let file = forward::open_at(&open.request(&state), member, path, mode, Some(REPLY_TIMEOUT), misrouted)?;
        match ask(&*file, sql.clone()).await {
            Err(refusal) if matches!(refusal.code, Code::HostDown | Code::Again | Code::Fault) => {
                last_refusal = refusal
            }
            reply => return reply,
        }
    }
    Err(last_refusal)
}

async fn ask(file: &dyn Handle, sql: Bytes) -> Result<Vec<u8>, Refusal> {
    file.write(0, sql).resolve().await?;
    let mut encoded = Vec::new();
    loop {
        let part = file.read(0, usize::MAX).resolve().await?;
        if part.is_empty() {
            break;
        }
        encoded.extend_from_slice(&part);
    }
    let reply: Reply = rmp_serde::from_slice(&encoded)
        .map_err(|error| Refusal::fault(format!("cannot decode a member's reply to a query: {error}")))?;
    reply.map(ByteBuf::into_vec)
}
