//! `history/query`: writes collect a statement, and the first read runs it.
//!
//! A shell writes a text line by line, so only a read shows that the statement is complete. A read can also be
//! interrupted, which a FUSE write cannot.

use super::forwarding;
use super::render::Format;
use super::slots::QuerySlots;
use crate::access::open_quota::QuotaGuard;
use crate::core::handles::{OpenContext, slice};
use crate::core::table::RequestContext;
use blixard_engine::storage::archive::{Archive, Query};
use blixard_engine_state::{AccessTarget, Permission};
use blixard_fs_tree::{AUTH_BY_NODE, Completion, Handle, OpenMode};
use blixard_text::{Code, Refusal, sql};
use blixard_util::blocking;
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;

pub(crate) const USAGE: &str = "\
# Write one SELECT statement, then read its rows from the same open:
#   { echo 'select * from jobs limit 5' >&3; cat <&3; } 3<> history/query
# The statement may take several writes. The first read runs it, and fails if it is invalid: see err,
# which also has a warning about a time or a size that the tables hold in another form.
# history/schema describes the tables. Users see their own rows, and admins all rows.
";

struct QueryHandle {
    open: OpenContext,
    format: Format,
    is_readable: bool,
    phase: Mutex<Phase>,
}

enum Phase {
    /// Nothing has been written, and this is the unread part of the usage text.
    Usage(Bytes),
    Writing(Vec<u8>),
    /// The statement has been too long. Neither its start nor its rest may run, since either could be valid alone.
    Overflowed,
    /// The next write starts a new statement.
    Reading(Arc<Execution>),
}

/// A complete statement, and its result once a read has waited for it.
struct Execution {
    sql: Vec<u8>,
    output: tokio::sync::Mutex<Option<Output>>,
}

struct Output {
    text: Bytes,
    offset: u64,
    /// The [`row_filter`] with which it was computed.
    viewer: Option<String>,
    _quota: QuotaGuard,
}

pub(super) fn open(request: &RequestContext<'_>, mode: OpenMode, format: Format) -> Result<Arc<dyn Handle>, Refusal> {
    let phase = Mutex::new(Phase::Usage(Bytes::from_static(USAGE.as_bytes())));
    Ok(Arc::new(QueryHandle { open: OpenContext::of(request), format, is_readable: mode.read, phase }))
}

impl QueryHandle {
    fn phase(&self) -> MutexGuard<'_, Phase> {
        self.phase.lock()
    }

    fn append(&self, data: &[u8]) -> Result<usize, Refusal> {
        if !self.is_readable {
            return Err(Refusal::invalid(
                "invalid use: the rows are read from the same open, so open the file for reading too, as in \
                 '{ ...; } 3<> history/query', or run 'blixard sql'",
            ));
        }
        row_filter(&self.open)?;
        if data.is_empty() {
            return Ok(0);
        }
        let mut phase = self.phase();
        let mut sql = match std::mem::replace(&mut *phase, Phase::Overflowed) {
            Phase::Usage(_) | Phase::Reading(_) => Vec::new(),
            Phase::Writing(sql) => sql,
            Phase::Overflowed => return Err(too_long()),
        };
        if sql.len() + data.len() > Query::SQL_BYTES_MAX {
            return Err(too_long());
        }
        sql.extend_from_slice(data);
        *phase = Phase::Writing(sql);
        Ok(data.len())
    }
}

impl Handle for QueryHandle {
    fn read(&self, _offset: u64, count: usize) -> Completion<Bytes> {
        let mut phase = self.phase();
        let execution = match &mut *phase {
            Phase::Usage(rest) => return Completion::Now(Ok(rest.split_to(count.min(rest.len())))),
            Phase::Overflowed => return Completion::Now(self.open.record_error(Err(too_long()))),
            Phase::Writing(sql) => Arc::new(Execution { sql: std::mem::take(sql), output: Default::default() }),
            Phase::Reading(execution) => execution.clone(),
        };
        *phase = Phase::Reading(execution.clone());
        let (open, format) = (self.open.clone(), self.format);
        Completion::Later(Box::pin(async move { open.record_error(execution.read(&open, format, count).await) }))
    }

    fn write(&self, _offset: u64, data: Bytes) -> Completion<usize> {
        Completion::Now(self.open.record_error(self.append(&data)))
    }
}

impl Execution {
    /// After a failure or an interruption the next read runs the statement again, so that it never looks empty.
    async fn read(&self, open: &OpenContext, format: Format, count: usize) -> Result<Bytes, Refusal> {
        let mut output = self.output.lock().await;
        let output = match &mut *output {
            Some(output) => output,
            none => none.insert(self.run(open, format).await?),
        };
        if row_filter(open)? != output.viewer {
            return Err(Refusal::denied("no permission: your role has changed since the query ran; write it again"));
        }
        let part = slice(&output.text, output.offset, count);
        output.offset += part.len() as u64;
        Ok(part)
    }

    async fn run(&self, open: &OpenContext, format: Format) -> Result<Output, Refusal> {
        let viewer = row_filter(open)?;
        let query = Query { sql: blixard_text::decode(&self.sql)?.into_owned(), viewer: viewer.clone() };
        if let Some(warning) = sql::warning(&query.sql) {
            open.record_unreturned(Refusal::invalid(format!("warning: {warning}")));
        }
        let text = match open.server.engine().archive() {
            None => forwarding::run_on_member(open, query.sql, format).await?,
            Some(archive) if open.caller.authenticated_by == AUTH_BY_NODE => {
                forwarding::encode_reply(run_here(open, archive, query, format).await)?
            }
            Some(archive) => run_here(open, archive, query, format).await?,
        };
        let quota = open.server.open_quota().acquire(&open.caller)?;
        quota.charge(text.len())?;
        Ok(Output { text: text.into(), offset: 0, viewer, _quota: quota })
    }
}

async fn run_here(open: &OpenContext, archive: &Archive, query: Query, format: Format) -> Result<Vec<u8>, Refusal> {
    let slots = open.server.extension::<QuerySlots>()?;
    let slot = slots.acquire(&open.caller.user).await?;
    let rows = archive.query(query).await?;
    let text = blocking::run(move || {
        let _slot = slot;
        format.render(&rows)
    });
    text.await.map_err(Refusal::fault)?
}

/// The user to whose rows the caller is limited; `None` for an admin. It does not depend on the setting `private`.
fn row_filter(open: &OpenContext) -> Result<Option<String>, Refusal> {
    let (state, user) = (open.server.state(), &open.caller.user);
    if state.users.named(user).is_none() {
        return Err(Refusal::denied(format!("no permission to query the history: user '{user}' has no account")));
    }
    let is_admin = state.may(user, AccessTarget::Cluster, Permission::Administer);
    Ok((!is_admin).then(|| user.clone()))
}

fn too_long() -> Refusal {
    let limit_kib = Query::SQL_BYTES_MAX >> 10;
    Refusal::new(Code::TooLong, format!("the query exceeds {limit_kib} KiB; open the file again for a shorter one"))
}
