//! The open files of a session: `ctl`, `in`, `out`, `err` and `wait`.

use super::ctl::{self, Verb};
use super::request::InputMode;
use super::session::{Cursor, Output, SessionRef};
use crate::engine::state::VmId;
use crate::fs::core::handles::{Open, not_for};
use crate::fs::core::table::Asked;
use crate::fs::core::tree::{Answer, Handle, OpenMode, gone};
use crate::fs::forward;
use crate::text::Refusal;
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::runtime::Handle as Runtime;
use tokio::sync::{Mutex, OwnedMutexGuard};

type Opened = Result<Arc<dyn Handle>, Refusal>;

#[derive(Debug, Clone, Copy)]
enum Role {
    Ctl,
    In,
    Output(Output),
    Wait,
}

pub(super) fn open_ctl(asked: &Asked<'_>, how: OpenMode) -> Opened {
    open(asked, how, "ctl", Role::Ctl)
}

pub(super) fn open_in(asked: &Asked<'_>, how: OpenMode) -> Opened {
    open(asked, how, "in", Role::In)
}

pub(super) fn open_out(asked: &Asked<'_>, how: OpenMode) -> Opened {
    open(asked, how, "out", Role::Output(Output::Stdout))
}

pub(super) fn open_err(asked: &Asked<'_>, how: OpenMode) -> Opened {
    open(asked, how, "err", Role::Output(Output::Stderr))
}

pub(super) fn open_wait(asked: &Asked<'_>, how: OpenMode) -> Opened {
    open(asked, how, "wait", Role::Wait)
}

fn open(asked: &Asked<'_>, how: OpenMode, name: &str, role: Role) -> Opened {
    let sessions = asked.server.exec_sessions();
    if let Some(remote) = forward::of_vm(asked, &format!("exec/{}/{name}", asked.member), how, None)? {
        return Ok(match (role, sessions.runtime.clone()) {
            (Role::In, Some(runtime)) if how.write => Arc::new(RemoteInput { remote, runtime, written: false.into() }),
            _ => remote,
        });
    }
    let session = sessions.get(VmId(asked.object), asked.member, &asked.who.user).ok_or_else(gone)?;
    let (open, session) = (Open::of(asked), SessionRef::new(session));
    Ok(Arc::new(SessionFile(Arc::new(Shared { open, session, role, how, reading: Mutex::default() }))))
}

/// A file of a session on this node.
struct SessionFile(Arc<Shared>);

struct Shared {
    open: Open,
    session: SessionRef,
    role: Role,
    how: OpenMode,
    reading: Mutex<Reading>,
}

#[derive(Default)]
struct Reading {
    /// `out`, `err`: held from the first read until the close.
    cursor: Option<OwnedMutexGuard<Cursor>>,
    /// `ctl`, `wait`: the unread rest of the text.
    text: Option<Bytes>,
}

impl Shared {
    async fn read(&self, count: usize) -> Result<Bytes, Refusal> {
        let mut reading = self.reading.lock().await;
        let text = match (self.role, reading.text.take()) {
            (_, Some(rest)) => rest,
            (Role::Ctl, None) => Bytes::from_static(ctl::USAGE.as_bytes()),
            (Role::In, None) => Bytes::new(),
            (Role::Wait, None) if self.how.nonblock && self.session.status().is_none() => return Ok(Bytes::new()),
            (Role::Wait, None) => format!("{}\n", self.session.wait().await?).into(),
            // `grep -r` opens files this way, and must not consume the output of a running copy.
            (Role::Output(_), None) if self.how.nonblock => return Ok(Bytes::new()),
            (Role::Output(output), None) => {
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
            Role::Ctl => Verb::parse(&data)?.apply(&self.session).await,
            Role::In => self.session.write_input(data).await,
            Role::Output(_) | Role::Wait => Err(not_for("writing")),
        }
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        if matches!(self.role, Role::In) && self.how.write && self.session.input_mode == InputMode::Open {
            self.session.end_input();
        }
    }
}

impl Handle for SessionFile {
    fn read(&self, _offset: u64, count: usize) -> Answer<Bytes> {
        let shared = self.0.clone();
        Answer::Later(Box::pin(async move { shared.open.noted(shared.read(count).await) }))
    }

    fn write(&self, _offset: u64, data: Bytes) -> Answer<usize> {
        let (shared, length) = (self.0.clone(), data.len());
        Answer::Later(Box::pin(async move { shared.open.noted(shared.write(data).await).map(|()| length) }))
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
    fn read(&self, offset: u64, count: usize) -> Answer<Bytes> {
        self.remote.read(offset, count)
    }

    fn write(&self, offset: u64, data: Bytes) -> Answer<usize> {
        self.written.store(true, Ordering::Relaxed);
        self.remote.write(offset, data)
    }
}

impl Drop for RemoteInput {
    fn drop(&mut self) {
        if !*self.written.get_mut() {
            // The write has a deadline, and notes its own failure in /err.
            self.runtime.spawn(self.remote.write(0, Bytes::new()).resolve());
        }
    }
}
