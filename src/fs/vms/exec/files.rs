//! The open files of a session: `ctl`, `in`, `out`, `err` and `wait`.

use super::ctl::{self, Verb};
use super::registry::ExecSessions;
use super::request::InputMode;
use super::session::{Cursor, ExecOutput, SessionRef};
use crate::core::handles::{OpenContext, not_open_for};
use crate::core::table::RequestContext;
use crate::forward;
use blixard_engine_state::VmId;
use blixard_fs_tree::{Completion, Handle, Lines, OpenMode, gone};
use blixard_text::Refusal;
use blixard_util::task::TaskKind;
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::runtime::Handle as Runtime;
use tokio::sync::{Mutex, OwnedMutexGuard};

static END_INPUT: TaskKind = TaskKind::new("exec-end-input");

type OpenResult = Result<Arc<dyn Handle>, Refusal>;

#[derive(Debug, Clone, Copy)]
enum SessionFileRole {
    Ctl,
    In,
    Output(ExecOutput),
    Wait,
}

pub(super) fn open_ctl(request: &RequestContext<'_>, mode: OpenMode) -> OpenResult {
    open(request, mode, "ctl", SessionFileRole::Ctl)
}

pub(super) fn open_in(request: &RequestContext<'_>, mode: OpenMode) -> OpenResult {
    open(request, mode, "in", SessionFileRole::In)
}

pub(super) fn open_out(request: &RequestContext<'_>, mode: OpenMode) -> OpenResult {
    open(request, mode, "out", SessionFileRole::Output(ExecOutput::Stdout))
}

pub(super) fn open_err(request: &RequestContext<'_>, mode: OpenMode) -> OpenResult {
    open(request, mode, "err", SessionFileRole::Output(ExecOutput::Stderr))
}

pub(super) fn open_wait(request: &RequestContext<'_>, mode: OpenMode) -> OpenResult {
    open(request, mode, "wait", SessionFileRole::Wait)
}

fn open(request: &RequestContext<'_>, mode: OpenMode, name: &str, role: SessionFileRole) -> OpenResult {
    let sessions = request.server.extension::<ExecSessions>()?;
    if let Some(remote) = forward::open_vm_file(request, &format!("exec/{}/{name}", request.member), mode, None)? {
        return Ok(match (role, sessions.runtime.clone()) {
            (SessionFileRole::In, Some(runtime)) if mode.write => {
                Arc::new(RemoteInput { remote, runtime, written: false.into() })
            }
            _ => remote,
        });
    }
    let session = sessions.get(VmId(request.object), request.member, &request.caller.user).ok_or_else(gone)?;
    let (open, session) = (OpenContext::of(request), SessionRef::new(session));
    Ok(Arc::new(SessionFile(Arc::new(SessionFileShared { open, session, role, mode, reading: Mutex::default() }))))
}

/// A file of a session on this node.
struct SessionFile(Arc<SessionFileShared>);

struct SessionFileShared {
    open: OpenContext,
    session: SessionRef,
    role: SessionFileRole,
    mode: OpenMode,
    reading: Mutex<ReadState>,
}

#[derive(Default)]
struct ReadState {
    /// `out`, `err`: held from the first read until the close.
    cursor: Option<OwnedMutexGuard<Cursor>>,
    /// `ctl`, `wait`: the unread rest of the text.
    text: Option<Bytes>,
}

impl SessionFileShared {
    async fn read(&self, count: usize) -> Result<Bytes, Refusal> {
        let mut reading = self.reading.lock().await;
        let text = match (self.role, reading.text.take()) {
            (_, Some(rest)) => rest,
            (SessionFileRole::Ctl, None) => Bytes::from_static(ctl::USAGE.as_bytes()),
            (SessionFileRole::In, None) => Bytes::new(),
            (SessionFileRole::Wait, None) if self.mode.nonblock && self.session.status().is_none() => {
                return Ok(Bytes::new());
            }
            (SessionFileRole::Wait, None) => format!("{}\n", self.session.wait().await?).into(),
            // `grep -r` opens files this way, and must not consume the output of a running copy.
            (SessionFileRole::Output(_), None) if self.mode.nonblock => return Ok(Bytes::new()),
            (SessionFileRole::Output(output), None) => {
                let cursor = match &mut reading.cursor {
                    Some(cursor) => cursor,
                    unclaimed => unclaimed.insert(self.session.claim(output).await),
                };
                return self.session.read(output, cursor, count).await;
            }
        };
        let text = reading.text.insert(text);
        Ok(text.split_to(count.min(text.len())))
    }

    async fn write(&self, data: Bytes) -> Result<(), Refusal> {
        match self.role {
            SessionFileRole::Ctl => Verb::parse(&data)?.apply(&self.session).await,
            SessionFileRole::In => self.session.write_input(data).await,
            SessionFileRole::Output(_) | SessionFileRole::Wait => Err(not_open_for("writing")),
        }
    }
}

impl Drop for SessionFileShared {
    fn drop(&mut self) {
        if matches!(self.role, SessionFileRole::In) && self.mode.write && self.session.input_mode == InputMode::Open {
            self.session.end_input();
        }
    }
}

impl Handle for SessionFile {
    fn read(&self, _offset: u64, count: usize) -> Completion<Bytes> {
        let shared = self.0.clone();
        Completion::Later(Box::pin(async move { shared.open.record_error(shared.read(count).await) }))
    }

    fn write(&self, _offset: u64, data: Bytes) -> Completion<usize> {
        let (shared, length) = (self.0.clone(), data.len());
        Completion::Later(Box::pin(async move { shared.open.record_error(shared.write(data).await).map(|()| length) }))
    }

    fn rehearse(&self, line: Lines) -> Completion<()> {
        Completion::Now(match self.0.role {
            SessionFileRole::Ctl => Verb::parse(&line.text).map(drop),
            _ => Err(not_open_for("writing")),
        })
    }
}

/// `in` of a session on another node. A forwarded file is opened there at its first use, but a close must end the input
/// even if nothing was written.
struct RemoteInput {
    remote: Arc<dyn Handle>,
    runtime: Runtime,
    written: AtomicBool,
}

impl Handle for RemoteInput {
    fn read(&self, offset: u64, count: usize) -> Completion<Bytes> {
        self.remote.read(offset, count)
    }

    fn write(&self, offset: u64, data: Bytes) -> Completion<usize> {
        self.written.store(true, Ordering::Relaxed);
        self.remote.write(offset, data)
    }
}

impl Drop for RemoteInput {
    fn drop(&mut self) {
        if !*self.written.get_mut() {
            // The write has a deadline, and records its own failure in /err.
            END_INPUT.spawn_on(&self.runtime, self.remote.write(0, Bytes::new()).resolve()).detach();
        }
    }
}
