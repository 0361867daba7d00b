//! `vms/ID/exec/new`: the clone file that starts sessions.

use super::registry::too_many;
use super::request::{Request, USAGE};
use super::session::{Session, SessionRef, guest_failure};
use crate::engine::state::{Actual, State, VmId};
use crate::fs::core::handles::Open;
use crate::fs::core::reply_buffer::Answers;
use crate::fs::core::table::Asked;
use crate::fs::core::tree::{Answer, Handle, OpenMode, gone};
use crate::fs::forward;
use crate::ninep::client::ClientError;
use crate::text::{Code, Refusal};
use bytes::Bytes;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::time::timeout;

/// How long the agent may take to connect and start a command. 9P clients give up on a write after 30 s.
const START_TIMEOUT: Duration = Duration::from_secs(25);
/// Enough for a session's number and a newline, in bytes.
const NUMBER_BYTES_MAX: usize = 32;

/// Counts as an open file of the session that was started last.
enum Started {
    Local { _session: SessionRef },
    Remote { _new: Arc<dyn Handle> },
}

#[derive(Clone)]
struct NewFile {
    open: Open,
    answer: Answers,
    started: Arc<Mutex<Option<Started>>>,
}

pub(super) fn open(asked: &Asked<'_>, _how: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    Ok(Arc::new(NewFile { open: Open::of(asked), answer: Answers::default(), started: Arc::default() }))
}

impl Handle for NewFile {
    fn read(&self, _offset: u64, count: usize) -> Answer<Bytes> {
        self.answer.read(count, || Bytes::from_static(USAGE.as_bytes()))
    }

    fn write(&self, _offset: u64, data: Bytes) -> Answer<usize> {
        if data.is_empty() {
            return Answer::Now(Ok(0));
        }
        let file = self.clone();
        self.answer.compute(data.len(), async move {
            let (number, started) = file.open.noted(start(&file.open, data).await)?;
            *file.started.lock().unwrap_or_else(PoisonError::into_inner) = Some(started);
            Ok(number)
        })
    }
}

/// Starts a session and returns its number as a line.
async fn start(open: &Open, line: Bytes) -> Result<(String, Started), Refusal> {
    let (request, state, vm) = (Request::parse(&line)?, open.server.state(), VmId(open.object));
    check_ready(&state, vm)?;
    let read_write = OpenMode { read: true, write: true, ..OpenMode::default() };
    match forward::of_vm(&open.asked(&state), "exec/new", read_write, forward::ANSWERS_WITHIN)? {
        Some(new) => start_remote(new, vm, line).await,
        None => {
            let late = |_| Refusal::timed_out(format!("timed out: the guest agent in VM {vm} did not answer"));
            timeout(START_TIMEOUT, start_local(open, vm, &request)).await.map_err(late)?
        }
    }
}

fn check_ready(state: &State, id: VmId) -> Result<(), Refusal> {
    let vm = state.vm(id).ok_or_else(gone)?;
    match vm.actual {
        Actual::Running if vm.guest_ready => Ok(()),
        Actual::Running | Actual::Starting => Err(Refusal::busy(format!(
            "busy: no guest agent has answered in VM {id}: it is still booting (vms/{id}/ready waits for that), or \
             its image does not run blixard-guest"
        ))),
        Actual::Paused => Err(Refusal::busy(format!("busy: VM {id} is paused; resume it first"))),
        other => Err(Refusal::busy(format!("busy: VM {id} is not running (it is {other}); start it first"))),
    }
}

async fn start_local(open: &Open, vm: VmId, request: &Request) -> Result<(String, Started), Refusal> {
    let slot = open.server.exec_sessions().reserve(vm)?;
    let guest = open.server.host().guest(vm).await?;
    let (command, lease) = guest.start_session(&request.spec).await.map_err(|error| match error {
        ClientError::Refused { errno } if errno == Code::NotFound.errno() => agent_too_old(vm),
        other => guest_failure(&other),
    })?;
    let number = slot.number();
    // Arguments may contain secrets.
    let program = request.spec.argv.first();
    tracing::info!(%vm, session = number, user = open.who.user, ?program, "started an exec session");
    let session = Session::spawn(slot, open.who.user.clone(), request, command, lease);
    Ok((format!("{number}\n"), Started::Local { _session: session }))
}

async fn start_remote(new: Arc<dyn Handle>, vm: VmId, line: Bytes) -> Result<(String, Started), Refusal> {
    // Only the errno crosses the connection between nodes.
    new.write(0, line).resolve().await.map_err(|refusal| match refusal.code {
        Code::Unsupported => agent_too_old(vm),
        Code::NoSpace => too_many(vm),
        _ => refusal,
    })?;
    let number = new.read(0, NUMBER_BYTES_MAX).resolve().await?;
    Ok((String::from_utf8_lossy(&number).into_owned(), Started::Remote { _new: new }))
}

fn agent_too_old(vm: VmId) -> Refusal {
    let message = format!(
        "the guest agent in VM {vm} is too old for exec and cp; restart the VM (for a kernel image, rebuild the image \
         first)"
    );
    Refusal::new(Code::Unsupported, message)
}
