//! The shim's event loop. It moves the job's input and output, enforces deadlines and serves the socket until the job's
//! main process exits.

use super::capped_output::{CappedOutput, OutputFile};
use super::connection::{DeferredReply, ShimConnection};
use super::init::{self, ChildReaper};
use super::protocol::{ShimReply, ShimRequest};
use crate::process::limits::{CHUNK_BYTES, CONNECTIONS_MAX, FOLLOWERS_MAX};
use crate::process::plan;
use crate::{AttemptOutcome, OutputStream};
use blixard_engine_host::{BootClock, HostClock};
use rustix::buffer::spare_capacity;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use rustix::process::{Pid, WaitStatus};
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixListener;

/// The job's main process.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MainProcess {
    /// Its PID in the job's namespace.
    pub(crate) pid: Pid,
    /// Its PID on the host.
    pub(super) host_pid: u32,
}

/// The shim's ends of the job's pipes.
pub(crate) struct ShimStreams {
    pub(crate) input: Option<OwnedFd>,
    /// The stdout and stderr pipes, each with its destination.
    pub(super) outputs: [(OwnedFd, CappedOutput<OutputFile>); 2],
}

/// The job's stdout or stderr.
struct OutputPipe {
    which: OutputStream,
    /// `None` after EOF.
    pipe: Option<OwnedFd>,
    output: CappedOutput<OutputFile>,
}

/// The job's stdin.
struct InputPipe {
    /// `None` once closed.
    pipe: Option<OwnedFd>,
    accepted_bytes: u64,
    /// Close the pipe when no feed is pending.
    eof_requested: bool,
}

/// The job's deadlines, on `CLOCK_BOOTTIME`, which keeps counting while the host is suspended.
struct Deadlines {
    timer: OwnedFd,
    /// The time of the timeout in nanoseconds, and the grace period in milliseconds.
    timeout: Option<(u64, u64)>,
    /// When to send SIGKILL.
    kill_ns: Option<u64>,
    /// The reason that the job was told to stop, if it was.
    stop_reason: Option<AttemptOutcome>,
}

pub(crate) struct ShimLoop {
    listener: UnixListener,
    children: ChildReaper,
    job: MainProcess,
    input: InputPipe,
    outputs: [OutputPipe; 2],
    deadlines: Deadlines,
    connections: Vec<ShimConnection>,
    /// The read buffer, empty between reads. It is left uninitialized, because each page that a shim touches costs a
    /// page fault.
    chunk: Vec<u8>,
    /// When the `begin` request arrived, if it did.
    clock_started_ms: Option<u64>,
}

/// The event sources, in the order in which they are handled. A job's own exit takes precedence over events that would
/// stop it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EventSource {
    Children,
    Out,
    Err,
    Input,
    Timer,
    Connection(usize),
    Listener,
}

const NS_PER_MS: u64 = 1_000_000;

impl ShimLoop {
    /// `timeout` is the time limit from now and the grace period between SIGTERM and SIGKILL, both in milliseconds.
    pub(crate) fn new(
        listener: UnixListener,
        children: ChildReaper,
        job: MainProcess,
        streams: ShimStreams,
        timeout: Option<(u64, u64)>,
    ) -> io::Result<ShimLoop> {
        let ShimStreams { input, outputs: [(out, out_sink), (err, err_sink)] } = streams;
        let timer = timerfd_create(TimerfdClockId::Boottime, TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK)?;
        let deadline = timeout.map(|(after_ms, grace_ms)| (deadline_ns(after_ms), grace_ms));
        let mut deadlines = Deadlines { timer, timeout: deadline, kill_ns: None, stop_reason: None };
        deadlines.arm()?;
        Ok(ShimLoop {
            listener,
            children,
            job,
            input: InputPipe { pipe: input, accepted_bytes: 0, eof_requested: false },
            outputs: [
                OutputPipe { which: OutputStream::Out, pipe: Some(out), output: out_sink },
                OutputPipe { which: OutputStream::Err, pipe: Some(err), output: err_sink },
            ],
            deadlines,
            connections: Vec::new(),
            chunk: Vec::with_capacity(CHUNK_BYTES),
            clock_started_ms: None,
        })
    }

    /// When the job's clock was started, in milliseconds since the Unix epoch, if that was after the process started.
    pub(super) fn clock_started_ms(&self) -> Option<u64> {
        self.clock_started_ms
    }

    /// Runs until the job's main process exits. Returns its status and, if it was told to stop, the reason.
    pub(super) fn run_until_exit(&mut self) -> io::Result<(WaitStatus, Option<AttemptOutcome>)> {
        loop {
            for (source, flags) in self.wait()? {
                match source {
                    EventSource::Children => {
                        let job = |(pid, status)| (pid == self.job.pid).then_some(status);
                        if let Some(status) = self.children.reap()?.into_iter().find_map(job) {
                            return Ok((status, self.deadlines.stop_reason.take()));
                        }
                    }
                    EventSource::Out => self.read_output(OutputStream::Out)?,
                    EventSource::Err => self.read_output(OutputStream::Err)?,
                    EventSource::Input => self.feed(flags),
                    EventSource::Timer => self.deadlines.on_timer()?,
                    EventSource::Connection(index) => self.serve_connection(index, flags)?,
                    EventSource::Listener => self.accept(),
                }
            }
            if self.connections.iter().any(|connection| connection.is_holding() && !connection.is_open()) {
                let reason = "the daemon exited while handing the VM to the job".to_owned();
                self.deadlines.stop_with_grace(0, AttemptOutcome::Lost(reason))?;
            }
            self.connections.retain(ShimConnection::is_open);
            self.input.close_if_done(&self.connections);
        }
    }

    /// Drains the pipes after all the job's processes have exited. Returns each output's total size and whether it was
    /// truncated.
    pub(super) fn finish(&mut self) -> [(u64, bool); 2] {
        let chunk = &mut self.chunk;
        self.outputs.each_mut().map(|stream| {
            // Read only the bytes present now, so that this ends even if the write end was passed outside the job.
            // After a splice(2) they can exceed the pipe's capacity.
            let available = stream.pipe.as_ref().and_then(|pipe| rustix::io::ioctl_fionread(pipe).ok()).unwrap_or(0);
            let mut left = usize::try_from(available).unwrap_or(usize::MAX);
            while left > 0 {
                match stream.read_chunk(chunk) {
                    Ok(count) if count > 0 => left = left.saturating_sub(count),
                    _ => break,
                }
            }
            stream.output.finish()
        })
    }

    fn wait(&self) -> io::Result<Vec<(EventSource, PollFlags)>> {
        let mut sources = vec![(EventSource::Children, PollFd::new(&self.children, PollFlags::IN))];
        for (source, stream) in [EventSource::Out, EventSource::Err].into_iter().zip(&self.outputs) {
            sources.extend(stream.pipe.iter().map(|pipe| (source, PollFd::new(pipe, PollFlags::IN))));
        }
        let wanted =
            if self.connections.iter().any(ShimConnection::is_feeding) { PollFlags::OUT } else { PollFlags::empty() };
        sources.extend(self.input.pipe.iter().map(|pipe| (EventSource::Input, PollFd::new(pipe, wanted))));
        sources.push((EventSource::Timer, PollFd::new(&self.deadlines.timer, PollFlags::IN)));
        for (index, connection) in self.connections.iter().enumerate() {
            // While a reply is pending, watch the connection only for hangup.
            let wanted = if connection.has_pending() { PollFlags::empty() } else { PollFlags::IN };
            sources.push((EventSource::Connection(index), PollFd::new(connection.stream(), wanted)));
        }
        if self.connections.len() < CONNECTIONS_MAX {
            sources.push((EventSource::Listener, PollFd::new(&self.listener, PollFlags::IN)));
        }
        let (sources, mut fds): (Vec<_>, Vec<_>) = sources.into_iter().unzip();
        match poll(&mut fds, None) {
            // The shim was stopped and continued.
            Err(Errno::INTR) => return Ok(Vec::new()),
            polled => drop(polled?),
        }
        let ready = sources.into_iter().zip(fds.iter().map(PollFd::revents));
        Ok(ready.filter(|(_, flags)| !flags.is_empty()).collect())
    }

    fn read_output(&mut self, which: OutputStream) -> io::Result<()> {
        for stream in self.outputs.iter_mut().filter(|stream| stream.which == which) {
            match stream.read_chunk(&mut self.chunk) {
                Ok(0) => stream.pipe = None,
                Ok(_) | Err(Errno::AGAIN | Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
            let length = stream.output.stored_bytes();
            for connection in &mut self.connections {
                connection.notify_output(which, length);
            }
        }
        Ok(())
    }

    /// Writes as much pending input as the job's pipe accepts.
    fn feed(&mut self, flags: PollFlags) {
        let reader_is_gone = flags.intersects(PollFlags::ERR | PollFlags::NVAL);
        let feeder = self.connections.iter_mut().find(|connection| connection.is_feeding());
        let Some(pipe) = &self.input.pipe else { return };
        if !reader_is_gone && let Some(connection) = feeder {
            match connection.feed(pipe, self.input.accepted_bytes) {
                Ok(accepted) => self.input.accepted_bytes = accepted,
                Err(Errno::AGAIN | Errno::INTR) => {}
                // The job has closed its input.
                Err(_) => self.input.pipe = None,
            }
        } else if reader_is_gone {
            self.input.pipe = None;
        }
        if self.input.pipe.is_none() {
            let accepted = self.input.accepted_bytes;
            self.connections
                .iter_mut()
                .filter(|connection| connection.is_feeding())
                .for_each(|connection| connection.send_reply(ShimReply::Closed(accepted)));
        }
    }

    fn accept(&mut self) {
        // The client is gone, or descriptors are exhausted. A waiting client is retried in the next iteration.
        if let Ok((stream, _)) = self.listener.accept() {
            self.connections.extend(ShimConnection::new(stream));
        }
    }

    fn serve_connection(&mut self, index: usize, flags: PollFlags) -> io::Result<()> {
        let Some(connection) = self.connections.get_mut(index) else { return Ok(()) };
        connection.receive(flags, self.chunk.spare_capacity_mut());
        loop {
            let Some(parsed) = self.connections.get_mut(index).and_then(ShimConnection::next_request) else {
                return Ok(());
            };
            let reply = match parsed {
                Some(request) => self.handle_request(index, request)?,
                None => Some(ShimReply::Unknown),
            };
            if let (Some(reply), Some(connection)) = (reply, self.connections.get_mut(index)) {
                connection.send_reply(reply);
            }
        }
    }

    /// Handles a request. Returns `None` if the reply is deferred.
    fn handle_request(&mut self, index: usize, request: ShimRequest) -> io::Result<Option<ShimReply>> {
        Ok(match request {
            ShimRequest::Job => Some(ShimReply::Job(Some(self.job.host_pid))),
            ShimRequest::Taken => Some(ShimReply::Taken(self.input.accepted_bytes)),
            ShimRequest::EndInput => {
                self.input.eof_requested = true;
                Some(ShimReply::Taken(self.input.accepted_bytes))
            }
            ShimRequest::Cancel { grace_ms } => {
                self.deadlines.stop_with_grace(grace_ms, AttemptOutcome::Cancelled)?;
                Some(ShimReply::Done)
            }
            ShimRequest::Feed { offset, count } => {
                let accepted = self.input.accepted_bytes;
                if self.input.pipe.is_none() || self.input.eof_requested {
                    return Ok(Some(ShimReply::Closed(accepted)));
                }
                if offset > accepted {
                    return Ok(Some(ShimReply::Gap(accepted)));
                }
                self.defer_reply(index, DeferredReply::Feed { offset, count });
                None
            }
            ShimRequest::Hold => {
                self.defer_reply(index, DeferredReply::ClockStart);
                None
            }
            ShimRequest::Begin { timeout_ms, grace_ms, output_bytes_max } => {
                self.clock_started_ms = Some(plan::now_ms());
                self.outputs.iter_mut().for_each(|stream| stream.output.set_limit(output_bytes_max));
                if timeout_ms > 0 {
                    let running_ns = self.deadlines.timeout.map_or(u64::MAX, |(at_ns, _)| at_ns);
                    self.deadlines.timeout = Some((deadline_ns(timeout_ms).min(running_ns), grace_ms));
                }
                self.deadlines.arm()?;
                self.connections
                    .iter_mut()
                    .filter(|connection| connection.is_holding())
                    .for_each(|connection| connection.send_reply(ShimReply::Done));
                Some(ShimReply::Done)
            }
            ShimRequest::More { which, offset } => {
                let stream = self.outputs.iter().find(|stream| stream.which == which);
                let length = stream.map_or(0, |stream| stream.output.stored_bytes());
                if length > offset {
                    return Ok(Some(ShimReply::More(length)));
                }
                if self.connections.iter().filter(|connection| connection.is_following()).count() >= FOLLOWERS_MAX {
                    return Ok(Some(ShimReply::Busy));
                }
                self.defer_reply(index, DeferredReply::More { which, offset });
                None
            }
        })
    }

    fn defer_reply(&mut self, index: usize, pending: DeferredReply) {
        if let Some(connection) = self.connections.get_mut(index) {
            connection.defer(pending);
        }
    }
}

impl OutputPipe {
    /// Reads and stores the next chunk. Returns 0 at EOF.
    fn read_chunk(&mut self, chunk: &mut Vec<u8>) -> Result<usize, Errno> {
        let Some(pipe) = &self.pipe else { return Ok(0) };
        let count = rustix::io::read(pipe, spare_capacity(chunk))?;
        if count > 0 {
            self.output.append_if_space(chunk);
            chunk.clear();
        }
        Ok(count)
    }
}

impl InputPipe {
    fn close_if_done(&mut self, connections: &[ShimConnection]) {
        if self.eof_requested && !connections.iter().any(ShimConnection::is_feeding) {
            self.pipe = None;
        }
    }
}

impl Deadlines {
    /// Handles the deadlines that have passed.
    fn on_timer(&mut self) -> io::Result<()> {
        let now_ns = HostClock.now_ns();
        if self.kill_ns.is_some_and(|kill_ns| kill_ns <= now_ns) {
            init::kill_all()?;
            self.kill_ns = None;
        }
        if let Some((timeout_ns, grace_ms)) = self.timeout
            && timeout_ns <= now_ns
        {
            self.timeout = None;
            self.stop_with_grace(grace_ms, AttemptOutcome::TimedOut)?;
        }
        // Rearming also clears the timer's readiness.
        self.arm()
    }

    /// Sends SIGTERM and schedules SIGKILL. The first reason and the earliest deadline win.
    fn stop_with_grace(&mut self, grace_ms: u64, reason: AttemptOutcome) -> io::Result<()> {
        let at_ns = deadline_ns(grace_ms);
        self.kill_ns = Some(self.kill_ns.map_or(at_ns, |before_ns| before_ns.min(at_ns)));
        self.stop_reason.get_or_insert(reason);
        init::terminate_all()?;
        self.arm()
    }

    fn arm(&mut self) -> io::Result<()> {
        const NS_PER_SECOND: u64 = 1_000_000_000;
        let next_ns = self.timeout.map(|(timeout_ns, _)| timeout_ns).into_iter().chain(self.kill_ns).min();
        // 0 would disarm the timer.
        let at_ns = next_ns.map_or(0, |next_ns| next_ns.max(1));
        let seconds = i64::try_from(at_ns / NS_PER_SECOND).unwrap_or(i64::MAX);
        let at = Timespec { tv_sec: seconds, tv_nsec: i64::try_from(at_ns % NS_PER_SECOND).unwrap_or(0) };
        let once = Itimerspec { it_interval: Timespec { tv_sec: 0, tv_nsec: 0 }, it_value: at };
        timerfd_settime(&self.timer, TimerfdTimerFlags::ABSTIME, &once)?;
        Ok(())
    }
}

/// The boot clock's time, in nanoseconds, `after_ms` from now.
fn deadline_ns(after_ms: u64) -> u64 {
    HostClock.now_ns().saturating_add(after_ms.saturating_mul(NS_PER_MS))
}
