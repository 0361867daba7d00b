//! The user's side of a share. One thread handles a request at a time, so a guest can queue nothing here.

mod claim;
mod creations;
mod descriptor;
mod failed_writes;
mod feed;
mod git_locks;
mod hiding;
mod locks;
mod requests;
mod scope;
mod watch;
mod worktree_locks;

use std::ffi::OsString;
use std::io::{self, BufReader, BufWriter, PipeReader, PipeWriter, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;

use crate::protocol::{self, DATA_BYTES_MAX, Message, MountSpec, Notice, Request, Target, hashed_id};
pub use creations::CreationLog;
use creations::Creations;
pub use failed_writes::FailedWrite;
use failed_writes::FailedWrites;
use feed::Feed;
use git_locks::GitLocks;
pub use hiding::{Pattern, PatternError};
use locks::Locks;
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
    /// A name in the directory that the guest can neither remove nor move away.
    pub pinned: Option<OsString>,
    /// The git directories of the worktrees that the guest must see as locked.
    pub locked_worktrees: Vec<PathBuf>,
    /// Replaces the default limit of inotify watches.
    pub watches_max: Option<usize>,
    pub creations: CreationLog,
}

/// What the guest reports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    Notice(Notice),
    Mounted(Result<(), String>),
    /// Its programs see all changes from before this token was sent.
    CaughtUp(u8),
    /// All files that lack data because a write has failed, whenever that list changes.
    FailedWrites(Vec<FailedWrite>),
}

/// Asks for an [`Event::CaughtUp`].
pub struct CatchUp {
    pub token: u8,
    /// Also find the changes that have no event, which takes a stat of each file that the guest knows.
    pub searches: bool,
}

impl CatchUp {
    pub fn send(self, mut control: &PipeWriter) -> io::Result<()> {
        control.write_all(&[self.token, self.searches.into()])
    }

    /// None at the end of the pipe.
    fn receive(mut control: &PipeReader) -> Option<CatchUp> {
        let mut bytes = [0; 2];
        control.read_exact(&mut bytes).ok()?;
        Some(CatchUp { token: bytes[0], searches: bytes[1] != 0 })
    }
}

pub struct Server {
    scope: Scope,
    watches: Watches,
    mount: MountSpec,
    creations: CreationLog,
}

impl Server {
    pub fn new(dir: &Path, options: Options) -> io::Result<Server> {
        let scope = Scope::new(dir, &options)?;
        // Only a share with `--keep` repeats requests on another connection.
        let creations = if options.mount.extras.is_kept { options.creations } else { CreationLog::default() };
        let mut server = Server { scope, watches: Watches::new(options.watches_max), mount: options.mount, creations };
        let machine = hashed_id(std::fs::read("/proc/sys/kernel/random/boot_id").unwrap_or_default()) as u32;
        server.mount.extras.origin = Some(format!("blixard@{machine:08x}:{}", server.directory()?.display()));
        Ok(server)
    }

    /// The canonical path of the directory that was opened.
    pub fn directory(&self) -> io::Result<PathBuf> {
        std::fs::read_link(descriptor::path_of(&self.scope.find(&Target::Root)?))
    }

    /// The device and the inode of that directory.
    pub fn inode(&self) -> (u64, u64) {
        self.scope.root_inode
    }

    /// `path` starts from the directory.
    pub fn hides(&self, path: &Path) -> bool {
        self.scope.is_hidden(path)
    }

    /// Serves until the guest closes the stream. `control` carries [`CatchUp`]s, and its end asks the guest to close.
    pub fn run(self, stream: UnixStream, control: PipeReader, on_event: impl FnMut(Event)) -> io::Result<()> {
        let output = BufWriter::with_capacity(DATA_BYTES_MAX as usize, stream.try_clone()?);
        let mut connection = Connection {
            feed: Feed::new(self.scope, self.watches, output),
            input: BufReader::with_capacity(DATA_BYTES_MAX as usize, stream),
            locks: Locks::new(self.mount.is_read_only),
            git_locks: GitLocks::default(),
            creations: self.creations.begin_connection(),
            failed_writes: FailedWrites::default(),
            control: Some(control),
            next_scan: Instant::now(),
        };
        let outcome = connection.serve(&self.mount, on_event);
        // Any other share may be mounted again under a git that still runs.
        if self.mount.is_private {
            connection.git_locks.remove_all(&connection.feed.scope);
        }
        match outcome {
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
    locks: Locks,
    git_locks: GitLocks,
    creations: Creations,
    failed_writes: FailedWrites,
    control: Option<PipeReader>,
    next_scan: Instant,
}

impl Connection {
    fn serve(&mut self, mount: &MountSpec, mut on_event: impl FnMut(Event)) -> io::Result<()> {
        let root = self.feed.scope.attributes(&self.feed.scope.find(&Target::Root)?)?;
        self.feed.send(Message::Start(mount.clone(), root))?;
        loop {
            let request = self.next_request()?;
            match &request {
                Request::Notice(notice) => on_event(Event::Notice(notice.clone())),
                Request::Mounted(outcome) => on_event(Event::Mounted(outcome.clone())),
                Request::CaughtUp(token) => on_event(Event::CaughtUp(*token)),
                _ => {}
            }
            // Earlier events must not be taken for this request's echo.
            self.feed.report_events()?;
            let outcome = if mount.is_read_only && requests::is_write(&request) {
                Err(Errno::ROFS.into())
            } else {
                let handle = |feed: &mut Feed| requests::handle(feed, &mut self.locks, &self.creations, &request);
                self.failed_writes.guard(&mut self.feed, &request, handle)
            };
            if let Some(files) = self.failed_writes.take_change() {
                on_event(Event::FailedWrites(files));
            }
            if outcome.is_ok() {
                self.git_locks.record(&self.feed.scope, &request);
            } else {
                requests::correct_replica(&mut self.feed, request)?;
            }
            self.feed.report_events()?;
            let reply = outcome.map_err(|error| error.raw_os_error().unwrap_or(Errno::INVAL.raw_os_error()));
            self.feed.send(Message::Reply(reply))?;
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
        sources.extend(self.control.iter().map(|control| PollFd::new(control, PollFlags::IN)));
        let until_scan = Timespec::try_from(self.next_scan.saturating_duration_since(Instant::now())).ok();
        let timeout = until_scan.filter(|_| self.feed.needs_scans());
        rustix::io::retry_on_intr(|| poll(&mut sources, timeout.as_ref()))?;
        let is_ready = |source: &PollFd<'_>| !source.revents().is_empty();
        let has_input = sources.first().is_some_and(is_ready);
        let has_control = self.control.is_some() && sources.last().is_some_and(is_ready);
        if has_control {
            self.read_control()?;
        }
        Ok(has_input)
    }

    fn read_control(&mut self) -> io::Result<()> {
        let Some(CatchUp { token, searches }) = self.control.as_ref().and_then(CatchUp::receive) else {
            self.control = None;
            return self.feed.send(Message::End);
        };
        self.feed.scan();
        self.feed.report_events()?;
        if searches {
            self.feed.search_for_changes()?;
        }
        self.feed.send(Message::CatchUp(token))
    }
}
