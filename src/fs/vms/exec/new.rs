//! `vms/ID/exec/new` and `vms/ID/dial`: the clone files that start sessions.

use super::dial;
use super::registry::{Class, ExecSessions};
use super::request::{ExecRequest, USAGE};
use super::session::{HostExecSession, SessionRef, guest_failure};
use crate::core::handles::OpenContext;
use crate::core::reply_buffer::ReplyBuffer;
use crate::core::table::RequestContext;
use crate::forward;
use crate::vms::session_log;
use blixard_engine::local::Awake;
use blixard_engine_state::{ActualState, State, Vm, VmId};
use blixard_fs_tree::{Completion, Handle, Lines, OpenMode, gone};
use blixard_guest::any_agent::AnyAgent;
use blixard_guest::qemu_ga;
use blixard_guest::session::SessionSpec;
use blixard_ninep::client::ClientError;
use blixard_text::{Code, Message, Refusal, message};
use bytes::Bytes;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// How long the agent may take to connect and start a command. 9P clients give up on a write after 30 s.
const START_TIMEOUT: Duration = Duration::from_secs(25);
const WAKE_TIMEOUT: Duration = Duration::from_secs(20);
/// Its agent is connected already, unless the daemon has just started or the VM has just arrived.
const EARLIER_GUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// Enough for a session's number and a newline, in bytes.
const NUMBER_BYTES_MAX: usize = 32;

/// Counts as an open file of the session that was started last.
enum Started {
    Local { _session: SessionRef },
    Remote { _new: Arc<dyn Handle> },
}

/// What tells the two files apart.
#[derive(Clone, Copy)]
struct Starter {
    path: &'static str,
    usage: &'static str,
    parse: fn(&Vm, &[u8]) -> Result<ExecRequest, Refusal>,
}

#[derive(Clone)]
struct NewFile {
    starter: Starter,
    open: OpenContext,
    reply: ReplyBuffer,
    started: Arc<Mutex<Option<Started>>>,
}

pub(super) fn open(request: &RequestContext<'_>, _mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    Ok(new_file(request, Starter { path: "exec/new", usage: USAGE, parse: |_, line| ExecRequest::parse(line) }))
}

pub(crate) fn open_dial(request: &RequestContext<'_>, _mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    Ok(new_file(request, Starter { path: "dial", usage: dial::USAGE, parse: dial::parse }))
}

fn new_file(request: &RequestContext<'_>, starter: Starter) -> Arc<dyn Handle> {
    Arc::new(NewFile {
        starter,
        open: OpenContext::of(request),
        reply: ReplyBuffer::default(),
        started: Arc::default(),
    })
}

impl Handle for NewFile {
    fn read(&self, _offset: u64, count: usize) -> Completion<Bytes> {
        self.reply.read(count, || Bytes::from_static(self.starter.usage.as_bytes()))
    }

    fn write(&self, _offset: u64, data: Bytes) -> Completion<usize> {
        if data.is_empty() {
            return Completion::Now(Ok(0));
        }
        let file = self.clone();
        self.reply.compute(data.len(), async move {
            let (number, started) = file.open.record_error(start(&file.open, file.starter, data).await)?;
            *file.started.lock() = Some(started);
            Ok(number)
        })
    }

    fn rehearse(&self, line: Lines) -> Completion<()> {
        let state = self.open.server.state();
        let vm = state.vms.get(VmId(self.open.object)).ok_or_else(gone);
        self.reply.rehearse(std::future::ready(vm.and_then(|vm| (self.starter.parse)(vm, &line.text))))
    }
}

/// Starts a session and returns its number as a line.
async fn start(open: &OpenContext, starter: Starter, line: Bytes) -> Result<(String, Started), Refusal> {
    let vm = VmId(open.object);
    let request = (starter.parse)(open.server.state().vms.get(vm).ok_or_else(gone)?, &line)?;
    let still_waking = |_| Refusal::again(message!("VM ", vm, " is still waking; try again"));
    let awake = timeout(WAKE_TIMEOUT, open.server.host().keep_awake(vm)).await.map_err(still_waking)??;
    let state = open.server.state();
    // A guest that shuts down waits briefly for a share that it has lost. In a restart, its VM is `starting` by then.
    let actual = state.vms.get(vm).map(|vm| vm.power.actual());
    let may_be_shutting_down = matches!(actual, Some(ActualState::Stopping | ActualState::Starting));
    if !(may_be_shutting_down && request.is_share()) {
        check_ready(&state, vm)?;
    }
    let read_write = OpenMode { read: true, write: true, ..OpenMode::default() };
    match forward::open_vm_file(&open.request(&state), starter.path, read_write, forward::READ_TIMEOUT)? {
        Some(new) => start_remote(new, line).await,
        None => {
            let timed_out =
                |_| Refusal::timed_out(message!("timed out: the guest agent in VM ", vm, " did not answer"));
            timeout(START_TIMEOUT, start_local(open, vm, &request, awake)).await.map_err(timed_out)?
        }
    }
}

fn check_ready(state: &State, id: VmId) -> Result<(), Refusal> {
    let vm = state.vms.get(id).ok_or_else(gone)?;
    let verb = |verb: &str| Message::write(format!("vms/{id}/ctl"), verb);
    let off = |state: &str| Err(Refusal::busy(message!("VM ", id, " {state}; start it with ", verb("start"))));
    match vm.power.actual() {
        ActualState::Running if vm.power.run().has_any_agent() => Ok(()),
        ActualState::Running | ActualState::Starting => Err(Refusal::busy(message!(
            "no guest agent has answered in VM ",
            id,
            ": it is still booting (",
            Message::read(format!("vms/{id}/ready")),
            " waits for that), or its image does not run blixard-guest or qemu-guest-agent"
        ))),
        ActualState::Paused => Err(Refusal::busy(message!("VM ", id, " is paused; resume it with ", verb("resume")))),
        ActualState::Defined => off("has never started"),
        ActualState::Stopped => off(&format!("is {}", vm.power.state_name())),
        ActualState::Failed => off("has failed"),
        other => Err(Refusal::busy(message!("VM ", id, " is {other}, not running"))),
    }
}

async fn start_local(
    open: &OpenContext,
    vm: VmId,
    request: &ExecRequest,
    awake: Awake,
) -> Result<(String, Started), Refusal> {
    let mut spec = request.spec.clone();
    let is_for_earlier_guest = request.is_share() && is_restarting(open, vm).await?;
    if !is_for_earlier_guest {
        spec.env = [open.server.host().prepare_exec(vm).await?, spec.env].concat();
    }
    spec.check_size()?;
    let current = open.server.state().vms.get(vm).cloned().ok_or_else(gone)?;
    let (guest, class) = if current.power.run().has_qemu_ga {
        if request.is_copy() {
            return Err(no_exact_copies(vm));
        }
        check_fits_qemu_ga(&current, &spec)?;
        (AnyAgent::QemuGa(open.server.host().qemu_ga(vm).await), Class::Command)
    } else {
        own_agent(open, vm, request).await?
    };
    if let Some(number) = &mut spec.share {
        let share = open.server.extension::<ExecSessions>()?.get(vm, *number, &open.caller.user);
        let in_guest = share.and_then(|share| share.command.number());
        *number = in_guest.ok_or_else(|| Refusal::not_found("the session of share= was not found"))?;
    }
    let slot = open.server.extension::<ExecSessions>()?.reserve(vm, class)?;
    let (command, lease) = guest.start_session(&spec).await.map_err(|error| match error {
        ClientError::Refused { errno } if errno == Code::NotFound.errno() => agent_too_old(vm),
        other if (spec.is_service || spec.user.is_some()) && other.is_refused_with(Code::Invalid) => agent_too_old(vm),
        other => guest_failure(&other),
    })?;
    if request.spec.is_service && !request.is_copy() {
        // It closes this stream once it has started.
        let reason = command.read_stderr(0).await.map_err(|error| guest_failure(&error))?;
        if !reason.is_empty() {
            return Err(dial::unreachable(request, &String::from_utf8_lossy(&reason)));
        }
    }
    let number = slot.number();
    session_log::record(open, request.kind.clone())?;
    let session =
        HostExecSession::spawn(open.clone(), request, command, lease, |session| (slot.publish(session), awake));
    Ok((format!("{number}\n"), Started::Local { _session: session }))
}

/// True if the guest from before a restart still runs. Fails if the VM is booting instead.
async fn is_restarting(open: &OpenContext, vm: VmId) -> Result<bool, Refusal> {
    let is_starting = || open.server.state().vms.get(vm).is_some_and(|vm| vm.power.actual() == ActualState::Starting);
    if !is_starting() {
        return Ok(false);
    }
    // A new process is reported as running long before its agent answers.
    let has_agent = matches!(timeout(EARLIER_GUEST_TIMEOUT, open.server.host().guest(vm)).await, Ok(Ok(_)));
    if has_agent && is_starting() {
        return Ok(true);
    }
    check_ready(&open.server.state(), vm).map(|()| false)
}

/// Blixard's own agent, if it can serve the request, and how it counts the session.
async fn own_agent(open: &OpenContext, vm: VmId, request: &ExecRequest) -> Result<(AnyAgent, Class), Refusal> {
    let guest = open.server.host().guest(vm).await?;
    if let Some(feature) = request.needs
        && !guest.has(feature).await.map_err(|error| guest_failure(&error))?
    {
        return Err(agent_too_old(vm));
    }
    let class = if request.is_connection() { Class::Connection } else { Class::Command };
    Ok((AnyAgent::Own(guest), class))
}

fn check_fits_qemu_ga(vm: &Vm, spec: &SessionSpec) -> Result<(), Refusal> {
    let needs_unix = spec.cwd.is_some() || !spec.env.is_empty();
    let part = match qemu_ga::unsupported_part(spec) {
        Some(part) => part,
        None if needs_unix && vm.effective_spec().is_windows() => "env= or cwd= on Windows",
        None => return Ok(()),
    };
    let message = message!(
        "{part} is not supported in VM ",
        vm.id,
        ", which has only qemu-guest-agent; run a plain command with 'exec', or log in with 'console'"
    );
    Err(Refusal::new(Code::Unsupported, message))
}

async fn start_remote(new: Arc<dyn Handle>, line: Bytes) -> Result<(String, Started), Refusal> {
    new.write(0, line).resolve().await?;
    let number = new.read(0, NUMBER_BYTES_MAX).resolve().await?;
    Ok((String::from_utf8_lossy(&number).into_owned(), Started::Remote { _new: new }))
}

fn agent_too_old(vm: VmId) -> Refusal {
    let message = message!("the guest agent in VM ", vm, " is too old for this; restart the VM");
    Refusal::new(Code::Unsupported, message)
}

fn no_exact_copies(vm: VmId) -> Refusal {
    let message = message!(
        "an exact copy is not supported in VM ",
        vm,
        ", which has only qemu-guest-agent; 'blixard cp -r SOURCE -' prints an archive for the guest's own tar"
    );
    Refusal::new(Code::Unsupported, message)
}
