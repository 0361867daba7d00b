//! The life of one reader: it boots, mounts its version, runs commands, and ends when it is unused or anything fails.

use super::disk::VersionDisk;
use super::nbd::{self, NbdEnd};
use super::version::Found;
use crate::core::handles::OpenContext;
use blixard_api::dump::status;
use blixard_engine_adapters::vm::reader::{ReaderProcess, ReaderVm};
use blixard_guest::client::{ClientError, GuestClient, GuestCommandHandle, SessionLease};
use blixard_guest::exec_protocol::GuestExitReason;
use blixard_guest::session::{READER_SERVICE, SessionSpec};
use blixard_text::{Code, Refusal, message, one_line};
use bytes::Bytes;
use futures::future::join_all;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::UnixListener;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until, timeout};

/// For the boot, and for each reply of the guest.
const SILENCE_MAX: Duration = Duration::from_secs(120);
/// How long a reader waits for the next request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long it waits for a client that has stopped reading an answer.
const STALL_TIMEOUT: Duration = Duration::from_secs(3_600);
/// How long a process that has closed its channel may take to give its reason.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
const MESSAGE_CHARS_MAX: usize = 1_000;
const CRASHED: &str = "its reader has crashed, most likely at a damaged file system; restore it and run fsck";

pub(super) struct Reader {
    pub(super) open: OpenContext,
    pub(super) found: Found,
    pub(super) started_ms: u64,
    stage: watch::Sender<Stage>,
    usage: watch::Sender<Usage>,
    /// Tells the requests that wait for a place when this reader becomes idle or ends.
    freed: Arc<Notify>,
}

#[derive(Clone)]
enum Stage {
    Starting,
    Ready(Arc<GuestClient>),
    Ended(Refusal),
}

#[derive(Clone, Copy)]
struct Usage {
    requests: usize,
    last: Instant,
}

/// Counts as a request of its reader until it is dropped.
pub(super) struct Lease(Arc<Reader>);

impl Drop for Lease {
    fn drop(&mut self) {
        self.0.usage.send_modify(|usage| *usage = Usage { requests: usage.requests - 1, last: Instant::now() });
        self.0.freed.notify_waiters();
    }
}

impl Lease {
    pub(super) fn new(reader: &Arc<Reader>) -> Lease {
        reader.usage.send_modify(|usage| *usage = Usage { requests: usage.requests + 1, last: Instant::now() });
        Lease(reader.clone())
    }

    /// Waits for the reader's boot first.
    pub(super) async fn start(&self, arguments: Vec<String>) -> Result<Output, Refusal> {
        let mut stage = self.0.stage.subscribe();
        let stage = stage.wait_for(|stage| !matches!(stage, Stage::Starting)).await.map(|stage| stage.clone());
        match stage {
            Ok(Stage::Ready(guest)) => Output::start(self.0.clone(), &guest, arguments).await,
            _ => Err(self.0.ended().await),
        }
    }
}

/// The output of a command in a reader.
pub(super) struct Output {
    reader: Arc<Reader>,
    command: GuestCommandHandle,
    offset: u64,
    _session: SessionLease,
}

impl Output {
    async fn start(reader: Arc<Reader>, guest: &GuestClient, arguments: Vec<String>) -> Result<Output, Refusal> {
        let argv = [vec![READER_SERVICE.to_owned()], arguments].concat();
        let spec = SessionSpec { argv, is_service: true, ..SessionSpec::default() };
        let (command, session) = reader.call(guest.start_session(&spec)).await?;
        Ok(Output { reader, command, offset: 0, _session: session })
    }

    /// None once the command has succeeded.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, Refusal> {
        let data = self.reader.call(self.command.read_stdout(self.offset)).await?;
        if !data.is_empty() {
            self.offset += data.len() as u64;
            return Ok(Some(data));
        }
        let code = match self.reader.call(self.command.wait()).await?.reason {
            GuestExitReason::Code(0) => return Ok(None),
            GuestExitReason::Code(status::NOT_FOUND) => Code::NotFound,
            GuestExitReason::Code(status::UNREADABLE) => Code::Unsupported,
            GuestExitReason::Code(status::WRONG_TYPE) => Code::Invalid,
            _ => Code::Fault,
        };
        let errors = self.reader.call(self.command.read_stderr(0)).await?;
        let reason = String::from_iter(one_line(&String::from_utf8_lossy(&errors)).chars().take(MESSAGE_CHARS_MAX));
        let reason = if reason.is_empty() { "its reader has failed".to_owned() } else { reason };
        Err(self.reader.named(&Refusal::new(code, reason)))
    }
}

impl Reader {
    pub(super) fn new(open: OpenContext, found: Found, freed: Arc<Notify>) -> Reader {
        let started_ms = open.server.now().map_or(0, |now| now.millis());
        let usage = watch::Sender::new(Usage { requests: 0, last: Instant::now() });
        Reader { open, found, started_ms, stage: watch::Sender::new(Stage::Starting), usage, freed }
    }

    pub(super) fn user(&self) -> &str {
        &self.open.caller.user
    }

    pub(super) fn has_ended(&self) -> bool {
        matches!(*self.stage.borrow(), Stage::Ended(_))
    }

    /// None while it has requests.
    pub(super) fn idle_since(&self) -> Option<Instant> {
        let usage = *self.usage.borrow();
        (usage.requests == 0).then_some(usage.last)
    }

    /// The first reason stays.
    pub(super) fn end(&self, reason: &Refusal) {
        let reason = self.named(reason);
        self.stage.send_modify(|stage| {
            if !matches!(stage, Stage::Ended(_)) {
                *stage = Stage::Ended(reason);
            }
        });
        self.freed.notify_waiters();
    }

    fn named(&self, refusal: &Refusal) -> Refusal {
        let name = &self.found.name;
        if name.starts_with(blixard_api::dump::SUPPLIED_PREFIX) || refusal.message.starts_with(name) {
            return refusal.clone();
        }
        Refusal::new(refusal.code, message!("{name}: ", refusal.to_message()))
    }

    async fn ended(&self) -> Refusal {
        let mut stage = self.stage.subscribe();
        loop {
            if let Stage::Ended(reason) = &*stage.borrow_and_update() {
                return reason.clone();
            }
            let _this_has_the_sender = stage.changed().await;
        }
    }

    /// A reply that arrives after the reader's end is dropped, because the guest may have lost a disk by then.
    async fn call<T>(&self, request: impl Future<Output = Result<T, ClientError>>) -> Result<T, Refusal> {
        self.usage.send_modify(|usage| usage.last = Instant::now());
        let reply = tokio::select! {
            reason = self.ended() => return Err(reason),
            reply = timeout(SILENCE_MAX, request) => reply,
        };
        match reply {
            Ok(Ok(reply)) if !self.has_ended() => return Ok(reply),
            Ok(Ok(_)) => {}
            Ok(Err(error)) if blixard_guest::client::is_at_capacity(&error) => {
                return Err(self.named(&Refusal::again("its reader has too many requests; try again")));
            }
            Ok(Err(_)) => self.end(&Refusal::fault(CRASHED)),
            Err(_) => {
                self.end(&Refusal::timed_out(format!("its reader has not answered for {}s", SILENCE_MAX.as_secs())))
            }
        }
        Err(self.ended().await)
    }

    /// Returns when nothing of it is left.
    pub(super) async fn run(self: Arc<Self>) {
        self.run_vm(true).await;
        // An upgraded QEMU may refuse the template.
        if !self.has_ended() {
            self.run_vm(false).await;
        }
    }

    /// Ends the reader, unless its VM could not be loaded from a template.
    async fn run_vm(self: &Arc<Self>, may_load_template: bool) {
        let started = self.open.server.host().start_reader(self.found.layout.disks.len(), may_load_template).await;
        let ReaderVm { channel, disks, process, has_template } = match started {
            Ok(vm) => vm,
            Err(reason) => return self.end(&reason),
        };
        let serve_disks = async {
            join_all(disks.iter().enumerate().map(|(number, listener)| self.serve_disk(number, listener))).await;
            std::future::pending().await
        };
        let serve_guest = async {
            match connect(&channel, &process, has_template).await {
                Ok(guest) => self.end(&self.serve_guest(guest).await),
                Err(reason) if has_template => blixard_util::info!(%reason, "a reader boots instead of its template"),
                Err(reason) => self.end(&Refusal::fault(format!("its reader has not started: {}", one_line(&reason)))),
            }
        };
        tokio::select! {
            _reason = self.ended() => {}
            reason = self.until_unused() => self.end(&reason),
            () = serve_disks => {}
            () = serve_guest => {}
        }
        if let Err(error) = process.remove().await {
            blixard_util::warn!(%error, "cannot remove a reader; the next start of the daemon tries again");
        }
    }

    async fn serve_disk(&self, number: usize, listener: &UnixListener) {
        let Ok((mut socket, _)) = listener.accept().await else { return };
        let mut disk = VersionDisk::new(&self.open, &self.found, number);
        // The reader ends before the socket closes, which would fail the guest's reads.
        match nbd::serve(&mut socket, &mut disk).await {
            Err(NbdEnd::Unreadable(reason)) => self.end(&reason),
            // While it boots, its process has a better reason.
            _ if matches!(*self.stage.borrow(), Stage::Starting) => {}
            _ => self.end(&Refusal::fault(CRASHED)),
        }
    }

    async fn serve_guest(self: &Arc<Self>, guest: GuestClient) -> Refusal {
        let guest = Arc::new(guest);
        if let Err(reason) = self.mount(&guest).await {
            return reason;
        }
        self.stage.send_modify(|stage| {
            if matches!(stage, Stage::Starting) {
                *stage = Stage::Ready(guest.clone());
            }
        });
        guest.closed().await;
        Refusal::fault(CRASHED)
    }

    async fn mount(self: &Arc<Self>, guest: &GuestClient) -> Result<(), Refusal> {
        let arguments = vec!["mount".to_owned(), serde_json::json!(self.found.layout).to_string()];
        match Output::start(self.clone(), guest, arguments).await?.next().await? {
            None => Ok(()),
            Some(_) => Err(Refusal::fault(CRASHED)),
        }
    }

    async fn until_unused(&self) -> Refusal {
        let mut usage = self.usage.subscribe();
        loop {
            let Usage { requests, last } = *usage.borrow_and_update();
            let limit = if requests == 0 { IDLE_TIMEOUT } else { STALL_TIMEOUT };
            tokio::select! {
                biased;
                _ = usage.changed() => {}
                () = sleep_until(last + limit) => return Refusal::again("its reader has ended unused; try again"),
            }
        }
    }
}

/// The error says why the guest has not started.
async fn connect(channel: &UnixListener, process: &ReaderProcess, resumes: bool) -> Result<GuestClient, String> {
    let connecting = async { GuestClient::connect(channel.accept().await.ok()?.0, resumes).await.ok() };
    let connected = tokio::select! {
        reason = process.ended() => return Err(reason),
        connected = timeout(SILENCE_MAX, connecting) => connected,
    };
    match connected {
        Ok(Some(guest)) => Ok(guest),
        _ => {
            Err(timeout(EXIT_TIMEOUT, process.ended()).await.unwrap_or_else(|_| "its guest does not answer".to_owned()))
        }
    }
}
