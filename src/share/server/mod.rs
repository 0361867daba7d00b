//! The user's side of a share. One thread handles a request at a time, so a guest can queue nothing here.

mod feed;
mod hiding;
mod requests;
mod scope;
mod watch;

use std::io::{self, BufReader, BufWriter, PipeReader, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;

use crate::protocol::{self, DATA_BYTES_MAX, Message, MountSpec, Request, Target};
use feed::Feed;
pub use hiding::{Pattern, PatternError};
use scope::Scope;
use watch::Watches;

/// The pause between scans of the directories that have no events.
const SCAN_INTERVAL: Duration = Duration::from_millis(400);
/// A pause also lasts this many times as long as its scan, which bounds the load.
const SCAN_PAUSE_FACTOR: u32 = 3;

#[derive(Debug, Clone, Default)]
pub struct Options {
    pub mount: MountSpec,
    pub hidden: Vec<Pattern>,
    /// Files and directories that are hidden under every name.
    pub private: Vec<PathBuf>,
    /// Replaces the default limit of inotify watches.
    pub watches_max: Option<usize>,
}

pub struct Server {
    scope: Scope,
    watches: Watches,
    mount: MountSpec,
}

impl Server {
    pub fn new(dir: &Path, options: Options) -> io::Result<Server> {
        let scope = Scope::new(dir, options.hidden, &options.private, &options.mount.local)?;
        Ok(Server { scope, watches: Watches::new(options.watches_max), mount: options.mount })
    }

    /// Serves until the guest closes the stream. It asks the guest to do so when the other end of `stop` is closed.
    pub fn run(
        self,
        stream: UnixStream,
        stop: PipeReader,
        on_mounted: impl FnOnce(Result<(), String>),
    ) -> io::Result<()> {
        let output = BufWriter::with_capacity(DATA_BYTES_MAX as usize, stream.try_clone()?);
        let mut connection = Connection {
            feed: Feed::new(self.scope, self.watches, output),
            input: BufReader::with_capacity(DATA_BYTES_MAX as usize, stream),
            stop: Some(stop),
            next_scan: Instant::now(),
        };
        match connection.serve(&self.mount, on_mounted) {
            Err(error) if is_closed(&error) => Ok(()),
            ended => ended,
        }
    }
}

fn is_closed(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset)
}

struct Connection {
    feed: Feed,
    input: BufReader<UnixStream>,
    stop: Option<PipeReader>,
    next_scan: Instant,
}

impl Connection {
    fn serve(&mut self, mount: &MountSpec, on_mounted: impl FnOnce(Result<(), String>)) -> io::Result<()> {
        let root = self.feed.scope.attributes(&self.feed.scope.find(&Target::Root)?)?;
        self.feed.send(&Message::Start(mount.clone(), root))?;
        let mut on_mounted = Some(on_mounted);
        loop {
            let request = self.next_request()?;
            if let Request::Mounted(outcome) = &request
                && let Some(report) = on_mounted.take()
            {
                report(outcome.clone());
            }
            // Earlier events must not be taken for this request's echo.
            self.feed.report_events()?;
            let outcome = if mount.is_read_only && requests::is_write(&request) {
                Err(Errno::ROFS.into())
            } else {
                requests::handle(&mut self.feed, &request)
            };
            if outcome.is_err() {
                requests::correct_replica(&mut self.feed, request)?;
            }
            self.feed.report_events()?;
            let reply = outcome.map_err(|error| error.raw_os_error().unwrap_or(Errno::INVAL.raw_os_error()));
            self.feed.send(&Message::Reply(reply))?;
        }
    }

    /// Reports changes while it waits.
    fn next_request(&mut self) -> io::Result<Request> {
        loop {
            let now = Instant::now();
            if self.feed.needs_scans() && now >= self.next_scan {
                self.feed.scan();
                self.next_scan = Instant::now() + SCAN_INTERVAL.max(now.elapsed() * SCAN_PAUSE_FACTOR);
                self.feed.report_events()?;
            }
            if !self.input.buffer().is_empty() || self.wait()? {
                return protocol::receive(&mut self.input);
            }
            self.feed.report_events()?;
        }
    }

    /// True if there is input.
    fn wait(&mut self) -> io::Result<bool> {
        self.feed.output.flush()?;
        let mut sources = vec![PollFd::new(self.input.get_ref(), PollFlags::IN)];
        sources.extend(self.feed.watches.inotify.iter().map(|inotify| PollFd::new(inotify, PollFlags::IN)));
        sources.extend(self.stop.iter().map(|stop| PollFd::new(stop, PollFlags::IN)));
        let until_scan = Timespec::try_from(self.next_scan.saturating_duration_since(Instant::now())).ok();
        let timeout = until_scan.filter(|_| self.feed.needs_scans());
        rustix::io::retry_on_intr(|| poll(&mut sources, timeout.as_ref()))?;
        let [has_input, is_stopped] =
            [sources.first(), sources.last()].map(|source| source.is_some_and(|source| !source.revents().is_empty()));
        if is_stopped && self.stop.take().is_some() {
            self.feed.send(&Message::End)?;
        }
        Ok(has_input)
    }
}
