//! A client for QMP, the QEMU Machine Protocol (QEMU's docs/interop/qmp-spec): JSON lines over a Unix socket.
//!
//! One task owns the connection. It matches responses to commands by id and broadcasts events. Cancelled calls are
//! cleaned up, and unknown events are ignored.

mod commands;
mod replies;
mod version;

pub(super) use commands::*;
pub(super) use replies::*;
pub(crate) use version::Version;

use crate::HypervisorError;
use blixard_util::task::{LinkedTask, TaskKind};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncWriteExt, BufReader, Interest};
use tokio::net::UnixStream;
use tokio::net::unix::OwnedWriteHalf;
use tokio::sync::{broadcast, mpsc, oneshot};

static QMP: TaskKind = TaskKind::new("qmp");

/// How long QEMU may take to respond to a command. Its main loop is never busy for long.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest message accepted from QEMU. The responses to our commands are far smaller.
const MESSAGE_BYTES_MAX: usize = 1 << 20;
/// The capacity of the call and event queues. Only one actor uses a monitor, so they hold a few items at most.
const QUEUE_MAX: usize = 64;

type QmpResult = Result<Value, String>;

struct QmpCall {
    command: &'static str,
    arguments: Value,
    /// Sent along with the command.
    fd: Option<OwnedFd>,
    reply: oneshot::Sender<QmpResult>,
}

/// A QMP connection.
#[derive(Debug)]
pub(crate) struct Monitor {
    calls: mpsc::Sender<QmpCall>,
    events: broadcast::Sender<QmpEvent>,
    task: LinkedTask,
    /// The task owns it, so that the connection ends with the task.
    socket: Weak<OwnedFd>,
}

/// The QMP events that the daemon handles.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum QmpEvent {
    /// The guest powered itself off.
    GuestShutdown,
    /// The guest rebooted.
    GuestReset,
    /// The guest kernel panicked.
    GuestPanicked,
    /// The CPUs were stopped, for any reason.
    Stopped,
    /// A block job has a new status.
    JobChanged,
    /// A migration has a new status.
    MigrationChanged,
    DeviceDeleted,
    /// The guest opened or closed the port of qemu-guest-agent. No other port has an id, and so an event.
    PortChanged {
        is_open: bool,
    },
}

impl Monitor {
    pub(super) async fn connect(stream: UnixStream) -> Result<Monitor, HypervisorError> {
        Monitor::connect_within(RESPONSE_TIMEOUT, stream).await
    }

    /// Waits for the greeting and negotiates capabilities. The timeout applies to each.
    pub(super) async fn connect_within(timeout: Duration, stream: UnixStream) -> Result<Monitor, HypervisorError> {
        let owned_socket = Arc::new(stream.as_fd().try_clone_to_owned().map_err(socket_error)?);
        let socket = Arc::downgrade(&owned_socket);
        let (reader, writer) = stream.into_split();
        let mut reader = BufReader::new(reader);
        let greeting = tokio::time::timeout(timeout, read_message(&mut reader)).await;
        let greeting = greeting.map_err(|_| timeout_error("the connection attempt", timeout))?;
        let greeting = greeting.map_err(HypervisorError::Transient)?.ok_or(HypervisorError::Gone)?;
        if greeting.get("QMP").is_none() {
            return Err(HypervisorError::Transient(format!(
                "QEMU's monitor sent {greeting}, which is not a QMP greeting"
            )));
        }
        let (calls, call_queue) = mpsc::channel(QUEUE_MAX);
        let (events, _) = broadcast::channel(QUEUE_MAX);
        let task = QMP.link(serve(reader, writer, call_queue, events.clone(), owned_socket));
        let monitor = Monitor { calls, events, task, socket };
        monitor.execute_within(timeout, QmpCapabilities {}).await?;
        Ok(monitor)
    }

    pub(super) async fn execute<C: Command>(&self, command: C) -> Result<C::Reply, HypervisorError> {
        self.execute_within(RESPONSE_TIMEOUT, command).await
    }

    pub(super) async fn execute_within<C: Command>(
        &self,
        timeout: Duration,
        command: C,
    ) -> Result<C::Reply, HypervisorError> {
        let reply = self.call(timeout, C::NAME, arguments(command)?, None).await?;
        serde_json::from_value(reply)
            .map_err(|error| HypervisorError::Transient(format!("QEMU's reply to {} is invalid: {error}", C::NAME)))
    }

    /// Gives QEMU a descriptor, which a later command takes by this name.
    pub(super) async fn pass_fd(&self, fdname: &str, fd: OwnedFd) -> Result<(), HypervisorError> {
        self.call(RESPONSE_TIMEOUT, GetFd::NAME, arguments(GetFd { fdname })?, Some(fd)).await.map(drop)
    }

    /// Gives QEMU a descriptor, which a later command opens as `/dev/fdset/ID`.
    pub(super) async fn add_fd(&self, fd: OwnedFd) -> Result<u64, HypervisorError> {
        let reply = self.call(RESPONSE_TIMEOUT, AddFd::NAME, arguments(AddFd {})?, Some(fd)).await?;
        let id = reply.get("fdset-id").and_then(Value::as_u64);
        id.ok_or_else(|| HypervisorError::Transient("QEMU's reply to add-fd is invalid".to_owned()))
    }

    pub(super) async fn run_state(&self) -> Result<RunState, HypervisorError> {
        Ok(self.execute(QueryStatus {}).await?.status)
    }

    async fn call(
        &self,
        timeout: Duration,
        command: &'static str,
        arguments: Value,
        fd: Option<OwnedFd>,
    ) -> Result<Value, HypervisorError> {
        let call = async {
            let (reply, response) = oneshot::channel();
            // If the task has ended, this drops `reply`.
            let _ = self.calls.send(QmpCall { command, arguments, fd, reply }).await;
            match response.await {
                Ok(response) => Ok(response),
                Err(_closed) => {
                    Err(self.closed().await.map_or_else(HypervisorError::Transient, |()| HypervisorError::Gone))
                }
            }
        };
        match tokio::time::timeout(timeout, call).await {
            Ok(reply) => reply?
                .map_err(|description| HypervisorError::Transient(format!("QEMU refused {command}: {description}"))),
            Err(_elapsed) => Err(timeout_error(command, timeout)),
        }
    }

    /// Resolves when the connection has ended: with `Ok` if QEMU closed it, and otherwise with the failure.
    pub(super) async fn closed(&self) -> Result<(), String> {
        self.task.ended().await
    }

    /// The connection, for a process that takes it over if this one dies.
    pub(super) fn share_socket(&self) -> Result<OwnedFd, HypervisorError> {
        self.socket.upgrade().ok_or(HypervisorError::Gone)?.try_clone().map_err(socket_error)
    }

    /// Subscribes to future events.
    pub(super) fn events(&self) -> broadcast::Receiver<QmpEvent> {
        self.events.subscribe()
    }
}

fn arguments(command: impl Command) -> Result<Value, HypervisorError> {
    serde_json::to_value(command).map_err(|error| HypervisorError::Permanent(error.to_string()))
}

/// A command for a monitor on standard input. Its name is its id.
pub(super) fn request<C: Command>(command: C) -> Value {
    json!({"execute": C::NAME, "arguments": command, "id": C::NAME})
}

/// The reply to a [`request`] among these messages.
pub(super) fn reply_to<C: Command>(messages: &[Value]) -> Option<C::Reply> {
    let message = messages.iter().find(|message| message.get("id").is_some_and(|id| id == C::NAME))?;
    C::Reply::deserialize(message.get("return")?).ok()
}

fn socket_error(error: io::Error) -> HypervisorError {
    HypervisorError::Transient(format!("cannot duplicate the connection to QEMU: {error}"))
}

fn timeout_error(operation: &str, timeout: Duration) -> HypervisorError {
    HypervisorError::Transient(format!("QEMU hangs: no response to {operation} within {}s", timeout.as_secs()))
}

/// Reads the next message. Returns None on EOF. Fails on malformed JSON or an oversized message; the connection is then
/// unusable.
async fn read_message(reader: &mut (impl AsyncBufRead + Unpin)) -> Result<Option<Value>, String> {
    let mut line = Vec::new();
    loop {
        let Some(buffer) = reader.fill_buf().await.ok().filter(|b| !b.is_empty()) else { return Ok(None) };
        let end = buffer.iter().position(|b| *b == b'\n');
        let consumed = end.map_or(buffer.len(), |e| e + 1);
        line.extend_from_slice(buffer.get(..consumed).unwrap_or_default());
        reader.consume(consumed);
        if line.len() > MESSAGE_BYTES_MAX {
            return Err(format!("QEMU's monitor sent a message of more than {MESSAGE_BYTES_MAX} bytes"));
        }
        if end.is_some() {
            let malformed = |error| format!("QEMU's monitor sent malformed JSON: {error}");
            return serde_json::from_slice(&line).map(Some).map_err(malformed);
        }
    }
}

async fn write_message(writer: &mut OwnedWriteHalf, message: &[u8], fd: Option<OwnedFd>) -> io::Result<()> {
    let Some(fd) = fd else { return writer.write_all(message).await };
    let socket: &UnixStream = writer.as_ref();
    let send = || {
        let (fds, mut space) = ([fd.as_fd()], [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))]);
        let mut control = SendAncillaryBuffer::new(&mut space);
        control.push(SendAncillaryMessage::ScmRights(&fds));
        Ok(sendmsg(socket, &[IoSlice::new(message)], &mut control, SendFlags::NOSIGNAL)?)
    };
    let sent = socket.async_io(Interest::WRITABLE, send).await?;
    writer.write_all(message.get(sent..).unwrap_or_default()).await
}

/// Runs the connection until it closes or the [`Monitor`] is dropped.
async fn serve(
    mut reader: impl AsyncBufRead + Unpin,
    mut writer: OwnedWriteHalf,
    mut call_queue: mpsc::Receiver<QmpCall>,
    events: broadcast::Sender<QmpEvent>,
    _socket: Arc<OwnedFd>,
) -> Result<(), String> {
    let mut pending: BTreeMap<u64, oneshot::Sender<QmpResult>> = BTreeMap::new();
    let mut last_id = 0;
    let (messages, mut read) = mpsc::channel(QUEUE_MAX);
    // Reading a message is not cancel safe, so it runs in its own loop. Both loops end together.
    let reading = async {
        while let Some(message) = read_message(&mut reader).await? {
            if messages.send(message).await.is_err() {
                break;
            }
        }
        Ok::<(), String>(())
    };
    let serving = async {
        loop {
            tokio::select! {
                call = call_queue.recv() => {
                    let Some(call) = call else { return };
                    pending.retain(|_, reply| !reply.is_closed());
                    last_id += 1;
                    let message = json!({ "execute": call.command, "arguments": call.arguments, "id": last_id });
                    let text = format!("{message}\n");
                    if write_message(&mut writer, text.as_bytes(), call.fd).await.is_err() {
                        return;
                    }
                    pending.insert(last_id, call.reply);
                }
                message = read.recv() => {
                    let Some(message) = message else { return };
                    dispatch(message, &mut pending, &events);
                }
            }
        }
    };
    tokio::select! {
        ended = reading => ended,
        () = serving => Ok(()),
    }
}

fn dispatch(
    message: Value,
    pending: &mut BTreeMap<u64, oneshot::Sender<QmpResult>>,
    events: &broadcast::Sender<QmpEvent>,
) {
    if let Ok(event) = Event::deserialize(&message) {
        let event = match event {
            Event::Shutdown { data } if data.guest => QmpEvent::GuestShutdown,
            Event::Reset { data } if data.guest => QmpEvent::GuestReset,
            Event::GuestPanicked => QmpEvent::GuestPanicked,
            Event::Stop => QmpEvent::Stopped,
            Event::JobStatusChange => QmpEvent::JobChanged,
            Event::Migration => QmpEvent::MigrationChanged,
            Event::DeviceDeleted => QmpEvent::DeviceDeleted,
            Event::VserportChange { data } => QmpEvent::PortChanged { is_open: data.open },
            Event::Shutdown { .. } | Event::Reset { .. } => return,
        };
        // Sending fails only if there are no subscribers.
        let _ = events.send(event);
        return;
    }
    let Ok(response) = Response::deserialize(message) else { return };
    let Some(reply) = pending.remove(&response.id) else { return };
    let result = response.error.map_or(Ok(response.value), |error| Err(error.desc));
    // The caller may have given up.
    let _ = reply.send(result);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A fake QEMU that sends the greeting, then responds to each line with the next item of `script`.
    async fn fake_qemu(script: &'static [&'static str]) -> Result<Monitor, HypervisorError> {
        let (ours, theirs) = UnixStream::pair().unwrap();
        tokio::spawn(async move {
            let (reader, mut writer) = theirs.into_split();
            let mut lines = BufReader::new(reader).lines();
            writer.write_all(b"{\"QMP\": {\"version\": {}}}\r\n").await.unwrap();
            for response in ["{\"return\": {}, \"id\": 1}"].iter().chain(script) {
                let Ok(Some(_)) = lines.next_line().await else { return };
                if writer.write_all(format!("{response}\n").as_bytes()).await.is_err() {
                    return;
                }
            }
            let _ = lines.next_line().await;
        });
        Monitor::connect(ours).await
    }

    #[tokio::test]
    async fn handles_results_errors_and_unknown_events() {
        let script = &[
            "{\"event\": \"NEW_IN_QEMU_99\"}\n{\"return\": {\"status\": \"running\"}, \"id\": 2}",
            "{\"error\": {\"class\": \"GenericError\", \"desc\": \"no\"}, \"id\": 3}",
        ];
        let monitor = fake_qemu(script).await.unwrap();
        assert_eq!(monitor.run_state().await.unwrap(), RunState::Running);
        let refused = monitor.execute(Cont {}).await.unwrap_err();
        assert_eq!(refused, HypervisorError::Transient("QEMU refused cont: no".into()));
    }

    #[tokio::test]
    async fn guest_events_are_broadcast() {
        let script = &["{\"event\": \"SHUTDOWN\", \"data\": {\"guest\": true}}\n{\"return\": {}, \"id\": 2}"];
        let monitor = fake_qemu(script).await.unwrap();
        let mut events = monitor.events();
        monitor.execute(Cont {}).await.unwrap();
        assert_eq!(events.recv().await.unwrap(), QmpEvent::GuestShutdown);
    }

    #[tokio::test]
    async fn garbage_is_a_failure_and_not_an_exit() {
        let monitor = fake_qemu(&["not JSON"]).await.unwrap();
        for _ in 0..2 {
            let error = monitor.execute(Cont {}).await.unwrap_err();
            assert!(matches!(&error, HypervisorError::Transient(why) if why.contains("malformed JSON")), "{error}");
        }
        assert!(monitor.closed().await.unwrap_err().starts_with("the task qmp failed"));
    }

    #[tokio::test(start_paused = true)]
    async fn a_hung_monitor_is_distinguished_from_a_closed_one() {
        let (ours, theirs) = UnixStream::pair().unwrap();
        assert!(matches!(Monitor::connect(ours).await, Err(HypervisorError::Transient(s)) if s.contains("hangs")));
        drop(theirs);
        let (ours, theirs) = UnixStream::pair().unwrap();
        drop(theirs);
        assert!(matches!(Monitor::connect(ours).await, Err(HypervisorError::Gone)));
    }
}
