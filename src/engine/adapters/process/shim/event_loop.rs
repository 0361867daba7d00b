//! The shim's one loop: moves what the job prints and reads, looks at the clock, and answers on the socket, until the job's first process
//! has ended.

use super::capped_output::{Kept, OutputFile};
use super::connection::{Talk, Wants};
use super::init::{self, Children};
use super::protocol::{Reply, Request};
use crate::engine::adapters::process::limits::{CHUNK_BYTES, CONNECTIONS_MAX, FOLLOWERS_MAX};
use crate::engine::adapters::process::plan;
use crate::engine::adapters::{How, Which};
use crate::engine::host::{BootClock, HostClock};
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

/// The job's first process.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Job {
    /// As it is numbered in the job.
    pub(crate) pid: Pid,
    /// As the host counts it.
    pub(super) host_pid: u32,
}

/// Our ends of the job's streams.
pub(crate) struct Streams {
    pub(crate) input: Option<OwnedFd>,
    /// Standard output and error, and where they go.
    pub(super) outputs: [(OwnedFd, Kept<OutputFile>); 2],
}

/// One of the job's outputs.
struct Stream {
    which: Which,
    /// None: it is at its end.
    pipe: Option<OwnedFd>,
    kept: Kept<OutputFile>,
}

/// The job's input.
struct Input {
    /// None: it takes no more.
    pipe: Option<OwnedFd>,
    taken: u64,
    /// It is to be closed when nobody feeds it any more.
    ends: bool,
}

/// When the job is to be ended, on the clock that goes on while the host sleeps.
struct Times {
    timer: OwnedFd,
    /// Its time is over then; and so long it has from then on.
    over: Option<(u64, u64)>,
    /// All of it is killed then.
    kill_ns: Option<u64>,
    /// It was asked to end, because of this.
    asked: Option<How>,
}

pub(crate) struct Serve {
    listener: UnixListener,
    children: Children,
    job: Job,
    input: Input,
    outputs: [Stream; 2],
    times: Times,
    talks: Vec<Talk>,
    /// Room for what is read; empty between two reads. No more of it is touched than has come: each page that a shim writes to is a fault.
    chunk: Vec<u8>,
    /// When its time began, if that was said.
    begun_ms: Option<u64>,
}

/// What there is to wait for. The order is that in which it is looked at: what ends the job by itself comes before what would end it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Source {
    Children,
    Out,
    Err,
    Input,
    Timer,
    Talk(usize),
    Listener,
}

const MS: u64 = 1_000_000;

impl Serve {
    /// `timeout` is so long, and so long again between SIGTERM and SIGKILL, in milliseconds from now.
    pub(crate) fn new(
        listener: UnixListener,
        children: Children,
        job: Job,
        streams: Streams,
        timeout: Option<(u64, u64)>,
    ) -> io::Result<Serve> {
        let Streams { input, outputs: [(out, kept_out), (err, kept_err)] } = streams;
        let timer = timerfd_create(TimerfdClockId::Boottime, TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK)?;
        let over = timeout.map(|(after_ms, grace_ms)| (later(after_ms), grace_ms));
        let mut times = Times { timer, over, kill_ns: None, asked: None };
        times.arm()?;
        Ok(Serve {
            listener,
            children,
            job,
            input: Input { pipe: input, taken: 0, ends: false },
            outputs: [
                Stream { which: Which::Out, pipe: Some(out), kept: kept_out },
                Stream { which: Which::Err, pipe: Some(err), kept: kept_err },
            ],
            times,
            talks: Vec::new(),
            chunk: Vec::with_capacity(CHUNK_BYTES),
            begun_ms: None,
        })
    }

    /// When its time began, in milliseconds since 1970, if that was later than its start.
    pub(super) fn begun_ms(&self) -> Option<u64> {
        self.begun_ms
    }

    /// Returns when the job's first process has ended, with how it did, and why it was asked to, if it was.
    pub(super) fn until_the_job_ends(&mut self) -> io::Result<(WaitStatus, Option<How>)> {
        loop {
            for (source, flags) in self.wait()? {
                match source {
                    Source::Children => {
                        let job = |(pid, status)| (pid == self.job.pid).then_some(status);
                        if let Some(status) = self.children.take_leave()?.into_iter().find_map(job) {
                            return Ok((status, self.times.asked.take()));
                        }
                    }
                    Source::Out => self.take_output(Which::Out)?,
                    Source::Err => self.take_output(Which::Err)?,
                    Source::Input => self.feed(flags),
                    Source::Timer => self.times.look()?,
                    Source::Talk(index) => self.talk(index, flags)?,
                    Source::Listener => self.accept(),
                }
            }
            if self.talks.iter().any(|talk| talk.holds() && !talk.goes_on()) {
                let why = "the daemon went while it gave the job its machine".to_owned();
                self.times.end_within(0, How::Lost(why))?;
            }
            self.talks.retain(Talk::goes_on);
            self.input.close_if_done(&self.talks);
        }
    }

    /// What is left in the pipes is kept; nobody of the job can write to them any more. Gives of each how much there was, and whether it was
    /// cut.
    pub(super) fn finish(&mut self) -> [(u64, bool); 2] {
        let chunk = &mut self.chunk;
        self.outputs.each_mut().map(|stream| {
            // No more than there is now, so this ends also if somebody outside of the job was given its other end. After a splice(2) it can be more than the
            // pipe's size.
            let there = stream.pipe.as_ref().and_then(|pipe| rustix::io::ioctl_fionread(pipe).ok()).unwrap_or(0);
            let mut left = usize::try_from(there).unwrap_or(usize::MAX);
            while left > 0 {
                match stream.take(chunk) {
                    Ok(count) if count > 0 => left = left.saturating_sub(count),
                    _ => break,
                }
            }
            stream.kept.end()
        })
    }

    fn wait(&self) -> io::Result<Vec<(Source, PollFlags)>> {
        let mut sources = vec![(Source::Children, PollFd::new(&self.children, PollFlags::IN))];
        for (source, stream) in [Source::Out, Source::Err].into_iter().zip(&self.outputs) {
            sources.extend(stream.pipe.iter().map(|pipe| (source, PollFd::new(pipe, PollFlags::IN))));
        }
        let wanted = if self.talks.iter().any(Talk::feeds) { PollFlags::OUT } else { PollFlags::empty() };
        sources.extend(self.input.pipe.iter().map(|pipe| (Source::Input, PollFd::new(pipe, wanted))));
        sources.push((Source::Timer, PollFd::new(&self.times.timer, PollFlags::IN)));
        for (index, talk) in self.talks.iter().enumerate() {
            // Who waits for an answer is not listened to, but heard when it goes.
            let wanted = if talk.waits() { PollFlags::empty() } else { PollFlags::IN };
            sources.push((Source::Talk(index), PollFd::new(talk.stream(), wanted)));
        }
        if self.talks.len() < CONNECTIONS_MAX {
            sources.push((Source::Listener, PollFd::new(&self.listener, PollFlags::IN)));
        }
        let (sources, mut fds): (Vec<_>, Vec<_>) = sources.into_iter().unzip();
        match poll(&mut fds, None) {
            // It was stopped, and goes on.
            Err(Errno::INTR) => return Ok(Vec::new()),
            polled => drop(polled?),
        }
        let ready = sources.into_iter().zip(fds.iter().map(PollFd::revents));
        Ok(ready.filter(|(_, flags)| !flags.is_empty()).collect())
    }

    fn take_output(&mut self, which: Which) -> io::Result<()> {
        for stream in self.outputs.iter_mut().filter(|stream| stream.which == which) {
            match stream.take(&mut self.chunk) {
                Ok(0) => stream.pipe = None,
                Ok(_) | Err(Errno::AGAIN | Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
            let length = stream.kept.kept();
            for talk in &mut self.talks {
                talk.tell_of_more(which, length);
            }
        }
        Ok(())
    }

    /// Gives the job what is fed, as much as its pipe takes.
    fn feed(&mut self, flags: PollFlags) {
        let reader_is_gone = flags.intersects(PollFlags::ERR | PollFlags::NVAL);
        let feeder = self.talks.iter_mut().find(|talk| talk.feeds());
        let Some(pipe) = &self.input.pipe else { return };
        if !reader_is_gone && let Some(talk) = feeder {
            match talk.feed(pipe, self.input.taken) {
                Ok(taken) => self.input.taken = taken,
                Err(Errno::AGAIN | Errno::INTR) => {}
                // The job has closed it.
                Err(_) => self.input.pipe = None,
            }
        } else if reader_is_gone {
            self.input.pipe = None;
        }
        if self.input.pipe.is_none() {
            let taken = self.input.taken;
            self.talks.iter_mut().filter(|talk| talk.feeds()).for_each(|talk| talk.answer(Reply::Closed(taken)));
        }
    }

    fn accept(&mut self) {
        // One that went away again, or a lack of descriptors: whoever is there is met the next time.
        if let Ok((stream, _)) = self.listener.accept() {
            self.talks.extend(Talk::new(stream));
        }
    }

    fn talk(&mut self, index: usize, flags: PollFlags) -> io::Result<()> {
        let Some(talk) = self.talks.get_mut(index) else { return Ok(()) };
        talk.hear(flags, self.chunk.spare_capacity_mut());
        loop {
            let Some(asked) = self.talks.get_mut(index).and_then(Talk::next) else { return Ok(()) };
            let reply = match asked {
                Some(request) => self.obey(index, request)?,
                None => Some(Reply::What),
            };
            if let (Some(reply), Some(talk)) = (reply, self.talks.get_mut(index)) {
                talk.answer(reply);
            }
        }
    }

    /// None: the answer comes later.
    fn obey(&mut self, index: usize, request: Request) -> io::Result<Option<Reply>> {
        Ok(match request {
            Request::Job => Some(Reply::Job(Some(self.job.host_pid))),
            Request::Taken => Some(Reply::Taken(self.input.taken)),
            Request::EndInput => {
                self.input.ends = true;
                Some(Reply::Taken(self.input.taken))
            }
            Request::Cancel { grace_ms } => {
                self.times.end_within(grace_ms, How::Cancelled)?;
                Some(Reply::Done)
            }
            Request::Feed { offset, count } => {
                let taken = self.input.taken;
                if self.input.pipe.is_none() || self.input.ends {
                    return Ok(Some(Reply::Closed(taken)));
                }
                if offset > taken {
                    return Ok(Some(Reply::Gap(taken)));
                }
                self.want(index, Wants::Feed { offset, count });
                None
            }
            Request::Hold => {
                self.want(index, Wants::Begun);
                None
            }
            Request::Begin { timeout_ms, grace_ms, output_bytes_max } => {
                self.begun_ms = Some(plan::now_ms());
                self.outputs.iter_mut().for_each(|stream| stream.kept.limit(output_bytes_max));
                self.times.over = (timeout_ms > 0).then(|| (later(timeout_ms), grace_ms));
                self.times.arm()?;
                self.talks.iter_mut().filter(|talk| talk.holds()).for_each(|talk| talk.answer(Reply::Done));
                Some(Reply::Done)
            }
            Request::More { which, offset } => {
                let stream = self.outputs.iter().find(|stream| stream.which == which);
                let length = stream.map_or(0, |stream| stream.kept.kept());
                if length > offset {
                    return Ok(Some(Reply::More(length)));
                }
                if self.talks.iter().filter(|talk| talk.follows()).count() >= FOLLOWERS_MAX {
                    return Ok(Some(Reply::Busy));
                }
                self.want(index, Wants::More { which, offset });
                None
            }
        })
    }

    fn want(&mut self, index: usize, wants: Wants) {
        if let Some(talk) = self.talks.get_mut(index) {
            talk.want(wants);
        }
    }
}

impl Stream {
    /// The next that is there. 0: it is at its end.
    fn take(&mut self, chunk: &mut Vec<u8>) -> Result<usize, Errno> {
        let Some(pipe) = &self.pipe else { return Ok(0) };
        let count = rustix::io::read(pipe, spare_capacity(chunk))?;
        if count > 0 {
            self.kept.take_if_room(chunk);
            chunk.clear();
        }
        Ok(count)
    }
}

impl Input {
    fn close_if_done(&mut self, talks: &[Talk]) {
        if self.ends && !talks.iter().any(Talk::feeds) {
            self.pipe = None;
        }
    }
}

impl Times {
    /// The timer has gone off: is it time?
    fn look(&mut self) -> io::Result<()> {
        let now_ns = HostClock.now_ns();
        if self.kill_ns.is_some_and(|kill_ns| kill_ns <= now_ns) {
            init::kill_all()?;
            self.kill_ns = None;
        }
        if let Some((over_ns, grace_ms)) = self.over
            && over_ns <= now_ns
        {
            self.over = None;
            self.end_within(grace_ms, How::TimedOut)?;
        }
        // Set anew it is not readable any more.
        self.arm()
    }

    /// Asks all of it to end, and sees to it that it does. The first cause counts; of the times the earliest.
    fn end_within(&mut self, grace_ms: u64, why: How) -> io::Result<()> {
        let at_ns = later(grace_ms);
        self.kill_ns = Some(self.kill_ns.map_or(at_ns, |before_ns| before_ns.min(at_ns)));
        self.asked.get_or_insert(why);
        init::ask_all_to_end()?;
        self.arm()
    }

    fn arm(&mut self) -> io::Result<()> {
        const NS: u64 = 1_000_000_000;
        let next_ns = self.over.map(|(over_ns, _)| over_ns).into_iter().chain(self.kill_ns).min();
        // 0 would stop it.
        let at_ns = next_ns.map_or(0, |next_ns| next_ns.max(1));
        let seconds = i64::try_from(at_ns / NS).unwrap_or(i64::MAX);
        let at = Timespec { tv_sec: seconds, tv_nsec: i64::try_from(at_ns % NS).unwrap_or(0) };
        let once = Itimerspec { it_interval: Timespec { tv_sec: 0, tv_nsec: 0 }, it_value: at };
        timerfd_settime(&self.timer, TimerfdTimerFlags::ABSTIME, &once)?;
        Ok(())
    }
}

/// So long from now, on the boot clock.
fn later(after_ms: u64) -> u64 {
    HostClock.now_ns().saturating_add(after_ms.saturating_mul(MS))
}
