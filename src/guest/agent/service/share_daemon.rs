//! The process that serves all shares of one client machine, in their [`CommonFileSystem`].
//!
//! The first share starts it, and it exits after the last. The process of each share's session passes its streams to
//! the daemon, enters the share's mount namespace, and then only waits.
//! Either side ends the connection by closing their socket. A share with `--keep` then waits here for its client.

use super::kept_shares::{self, DIRECTORY};
use super::share_mount::{self, end_signals, wait_for_end_signal};
use crate::fuse_driver;
use crate::subprocess::OWN_BINARY;
use blixard_share::mount::{CommonFileSystem, MountNamespace, Share};
use blixard_share::protocol::{self, Start};
use blixard_util::task::TaskKind;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::{Deserialize, Serialize};
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Read, Write};
use std::net::Shutdown;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

static THREAD: TaskKind = TaskKind::new("share-daemon");

/// The daemon's first argument. The second is its key, and its standard input is its listening socket.
pub(super) const FLAG: &str = "--share-daemon";
/// A daemon that is just exiting drops a new connection.
const ATTEMPTS_MAX: usize = 3;
const ANSWER_TIMEOUT: Duration = Duration::from_secs(50);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// What the daemon needs of a session's process. The paths are in /proc.
#[derive(Serialize, Deserialize)]
struct Session {
    input: String,
    output: String,
    namespace: String,
    has_own_namespace: bool,
}

/// A session's connection to the daemon, which has accepted its share.
pub(super) struct Daemon(Arc<UnixStream>);

/// After an error, the streams are still unused.
pub(super) fn offer(key: u64, start: &Start, streams: [&File; 2], has_own_namespace: bool) -> io::Result<Daemon> {
    let process = format!("/proc/{}", std::process::id());
    let [input, output] = streams.map(|stream| format!("{process}/fd/{}", stream.as_raw_fd()));
    let session = Session { input, output, namespace: format!("{process}/ns/mnt"), has_own_namespace };
    let mut attempts = 0;
    loop {
        attempts += 1;
        let daemon = connect(&format!("{key:x}"))?;
        match introduce(&daemon, &session, start) {
            Ok(()) => return Ok(Daemon(Arc::new(daemon))),
            Err(error) if attempts == ATTEMPTS_MAX || error.kind() == ErrorKind::WouldBlock => {
                return Err(io::Error::other(format!("the process that serves the shares does not answer: {error}")));
            }
            Err(_) => {}
        }
    }
}

impl Daemon {
    /// Reports whether this process has entered the share's namespace, and returns at the share's end.
    pub(super) fn continue_after(self, entered: io::Result<()>) -> io::Result<()> {
        let socket = self.0.clone();
        THREAD.thread(move || {
            wait_for_end_signal();
            let _ended_already = socket.shutdown(Shutdown::Write);
        })?;
        protocol::send(&mut &*self.0, &entered.map_err(|error| error.to_string()))?;
        wait_for_close(&self.0);
        Ok(())
    }
}

/// Starts the daemon unless it runs.
fn connect(key: &str) -> io::Result<UnixStream> {
    DirBuilder::new().recursive(true).mode(0o700).create(DIRECTORY)?;
    // Two shares that start at once must not start two daemons.
    let lock = File::open(DIRECTORY)?;
    lock.lock()?;
    let path = socket_path(key);
    if let Ok(daemon) = UnixStream::connect(&path) {
        return Ok(daemon);
    }
    let _unless_a_daemon_was_killed = fs::remove_file(&path);
    let listener = UnixListener::bind(&path)?;
    let daemon = UnixStream::connect(&path)?;
    let mut command = Command::new(OWN_BINARY);
    command.arg0("blixard-guest").args([FLAG, key]).current_dir("/").stdin(OwnedFd::from(listener));
    // The daemon outlives this session, so it must not get the session's signals. Init reaps it.
    command.process_group(0).spawn()?;
    Ok(daemon)
}

fn introduce(mut daemon: &UnixStream, session: &Session, start: &Start) -> io::Result<()> {
    protocol::send(&mut daemon, session)?;
    start.send(&mut daemon)?;
    daemon.set_read_timeout(Some(ANSWER_TIMEOUT))?;
    daemon.read_exact(&mut [0])?;
    daemon.set_read_timeout(None)
}

pub(super) fn run(key: &str) -> io::Result<()> {
    end_signals().thread_block()?;
    // Each share takes about ten descriptors.
    let files = getrlimit(Resource::Nofile);
    let _fewer_shares = setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files });
    let listener = UnixListener::from(io::stdin().as_fd().try_clone_to_owned()?);
    let common = Arc::new(CommonFileSystem::new(Path::new(DIRECTORY).join(key), kept_shares::records())?);
    // Other shares end with their sessions, but a lost one has none, and would delay the guest's shutdown.
    let until_exit = Arc::downgrade(&common);
    THREAD.thread(move || {
        wait_for_end_signal();
        if let Some(common) = until_exit.upgrade() {
            common.stop_holding();
        }
    })?;
    // The thread of each share has the writer, so the pipe closes with the last of them.
    let (all_ended, writer) = io::pipe()?;
    let mut writer = Arc::new(writer);
    loop {
        let next_writer = Arc::downgrade(&writer);
        match listener.accept() {
            Ok((socket, _)) => {
                let common = common.clone();
                let _session_sees_the_failure = THREAD.thread(move || {
                    let _session_sees_the_failure = serve(socket, &common);
                    drop(common);
                    drop(writer);
                });
            }
            Err(_) => {
                // The guest has run out of memory or descriptors.
                std::thread::sleep(ACCEPT_RETRY_DELAY);
                drop(writer);
            }
        }
        let mut sources = [PollFd::new(&listener, PollFlags::IN), PollFd::new(&all_ended, PollFlags::IN)];
        let _accept_waits_instead = rustix::io::retry_on_intr(|| poll(&mut sources, None));
        let Some(still_in_use) = next_writer.upgrade() else { break };
        writer = still_in_use;
    }
    // The next daemon uses the same mount point, and can start once the socket is gone.
    drop(common);
    fs::remove_file(socket_path(key))
}

fn serve(socket: UnixStream, common: &CommonFileSystem) -> io::Result<()> {
    let socket = Arc::new(socket);
    let Session { input, output, namespace, has_own_namespace } = protocol::receive(&mut &*socket)?;
    let start = Start::receive(&mut &*socket)?;
    let share = Share::new(start, File::open(input)?, File::options().write(true).open(output)?)?;
    let _reported_when_it_is_mounted = fuse_driver::load().and_then(|()| common.prepare(&share.start));
    // The session enters the share's namespace after this answer.
    (&*socket).write_all(&[0])?;

    let served = share_mount::serve(share, common, has_own_namespace, |share, proc| {
        let entered: Result<(), String> = protocol::receive(&mut &*socket)?;
        entered.map_err(io::Error::other)?;
        MountNamespace::open(namespace.as_ref())?.enter(proc)?;
        let socket = socket.clone();
        share.cut_after(move || wait_for_close(&socket))
    });
    let _closed_already = socket.shutdown(Shutdown::Both);
    if let Some(lost) = served? {
        common.hold(lost);
    }
    Ok(())
}

fn wait_for_close(mut socket: &UnixStream) {
    let _closed_either_way = io::copy(&mut socket, &mut io::sink());
}

fn socket_path(key: &str) -> PathBuf {
    Path::new(DIRECTORY).join(format!("{key}.socket"))
}
