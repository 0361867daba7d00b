//! The zygote (fork server): a blixard process that is started once and forks a shim for each job.
//!
//! Executing a binary as large as blixard costs more than all the rest of a job's start, because the loader applies
//! about 100,000 relocations. So the daemon executes it once (`blixard shim`) and sends it each job's run directory and
//! socket.
//!
//! The zygote exits when the daemon's end of their connection closes, however the daemon exits. Its shims keep running.
//! Until a shim exists, its listening socket is held only by the message in flight and then by the zygote. If the
//! zygote is killed the socket closes, so a client's connection is refused and it knows that there is no shim.

use super::init::ChildReaper;
use crate::process::limits::START_TIMEOUT;
use crate::process::plan;
use crate::process::plan::FAULT;
use crate::process::sandbox::exec::restrict_privileges;
use crate::process::sandbox::fork::{Forked, SingleThreaded, exit_with};
use crate::process::sandbox::host_paths::ReadOnlyPath;
use crate::process::sandbox::prebuilt::{NamespaceCache, Prebuilt};
use crate::process::sandbox::rootfs::with_context;
use parking_lot::Mutex;
use rustix::cmsg_space;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::Mode;
use rustix::io::Errno;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, SocketFlags, SocketType, recvmsg, sendmsg, socketpair,
};
use std::fs::{DirEntry, File};
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd, RawFd};
use std::path::{Path, PathBuf};
use std::process::Stdio;

/// The descriptors sent for each job: its run directory, its listening socket and, if it has any, its secrets.
const FDS_PER_JOB: usize = 3;

/// The exit code of a shim whose job's processes have all exited and cannot have passed descriptors outside the
/// sandbox.
pub(super) const CLEAN_EXIT: i32 = 0;

/// Makes mimalloc commit memory lazily. Otherwise it starts with three huge pages, which each fork has to split on its
/// first write. Jobs do not inherit this variable.
const ALLOCATOR_ENV: (&str, &str) = ("MIMALLOC_ARENA_EAGER_COMMIT", "0");

/// The daemon's handle to the zygote.
#[derive(Debug)]
pub(crate) struct Zygote {
    program: PathBuf,
    read_only_paths: Vec<ReadOnlyPath>,
    /// The connection to the zygote; `None` until its first use.
    connection: Mutex<Option<OwnedFd>>,
}

impl Zygote {
    /// `program` is the blixard executable.
    pub(crate) fn new(program: &Path) -> Zygote {
        Zygote { program: program.to_owned(), read_only_paths: Vec::new(), connection: Mutex::default() }
    }

    /// Another zygote, whose commands also see these paths.
    pub(crate) fn with_read_only_paths(&self, read_only_paths: Vec<ReadOnlyPath>) -> Zygote {
        Zygote { read_only_paths, ..Zygote::new(&self.program) }
    }

    /// Requests a shim for this run directory and socket. Blocks while the zygote is overloaded, for at most
    /// [`START_TIMEOUT`]. After an error, no shim will be started.
    pub(crate) fn start_shim(
        &self,
        run_dir: BorrowedFd<'_>,
        socket: BorrowedFd<'_>,
        secrets: Option<BorrowedFd<'_>>,
    ) -> io::Result<()> {
        let fds: Vec<_> = [run_dir, socket].into_iter().chain(secrets).collect();
        let mut connection = self.connection.lock();
        match connection.as_ref().map(|connection| send_fds(connection, &fds)) {
            // There is no zygote yet, or it was killed.
            None | Some(Err(Errno::PIPE | Errno::CONNRESET)) => {}
            Some(fds) => return Ok(fds?),
        }
        let started =
            spawn_zygote(&self.program, &self.read_only_paths).map_err(with_context(self.program.display()))?;
        send_fds(&started, &fds)?;
        *connection = Some(started);
        Ok(())
    }
}

fn spawn_zygote(program: &Path, read_only_paths: &[ReadOnlyPath]) -> io::Result<OwnedFd> {
    // SEQPACKET delivers each request completely or not at all.
    let (ours, theirs) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
    set_socket_timeout(&ours, Timeout::Send, Some(START_TIMEOUT))?;
    let mut command = tokio::process::Command::new(program);
    command.arg("shim").env_clear().envs([ALLOCATOR_ENV]).current_dir("/");
    command.args(read_only_paths.iter().flat_map(|added| [&added.path, &added.resolved]));
    command.stdin(Stdio::from(theirs)).stdout(Stdio::null()).stderr(Stdio::null());
    // Do not wait for the child: the runtime reaps it if it exits before the daemon.
    command.spawn().map(|_child| ours)
}

fn send_fds(connection: &OwnedFd, fds: &[BorrowedFd<'_>]) -> Result<(), Errno> {
    let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(FDS_PER_JOB))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(fds));
    // An empty packet would look like EOF.
    sendmsg(connection, &[IoSlice::new(b"j")], &mut control, SendFlags::NOSIGNAL).map(drop)
}

/// Receives the next job's descriptors; `None` if the daemon is gone.
fn receive_fds(daemon: &OwnedFd) -> io::Result<Option<(OwnedFd, OwnedFd, Option<OwnedFd>)>> {
    let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(FDS_PER_JOB))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut byte = [0];
    let received = recvmsg(daemon, &mut [IoSliceMut::new(&mut byte)], &mut control, RecvFlags::CMSG_CLOEXEC)?;
    if received.bytes == 0 {
        return Ok(None);
    }
    let fds = control.drain().filter_map(|message| match message {
        RecvAncillaryMessage::ScmRights(fds) => Some(fds),
        _ => None,
    });
    let mut fds = fds.flatten().collect::<Vec<OwnedFd>>().into_iter();
    match (fds.next(), fds.next()) {
        // A job must not start without its secrets because their descriptor was dropped.
        (Some(run_dir), Some(socket)) if !received.flags.contains(ReturnFlags::CTRUNC) => {
            Ok(Some((run_dir, socket, fds.next())))
        }
        _ => Err(io::Error::other("out of file descriptors")),
    }
}

/// The resources that a shim inherits from the zygote.
pub(crate) struct ShimResources {
    pub(crate) run_dir: OwnedFd,
    /// The listening socket.
    pub(crate) socket: OwnedFd,
    /// A memfd with the job's secrets.
    pub(crate) secrets: Option<OwnedFd>,
    pub(crate) prebuilt: Prebuilt,
    /// After the fork, this reports the shim's own children.
    pub(super) children: ChildReaper,
}

/// The zygote's main loop: forks shims until the daemon is gone. Standard input is the connection to the daemon. `shim`
/// is the shim's main function and returns its exit code, such as [`CLEAN_EXIT`]. `arguments` has the two paths of each
/// [`ReadOnlyPath`].
pub(crate) fn run(shim: fn(&mut SingleThreaded, ShimResources) -> i32, arguments: &[PathBuf]) -> io::Result<()> {
    let mut single_threaded = SingleThreaded::verify()?;
    close_inherited_fds()?;
    // Do not receive signals from the daemon's terminal.
    rustix::process::setsid()?;
    // Shims set file modes explicitly.
    rustix::process::umask(Mode::empty());
    // Jobs must not inherit the daemon's protection from the OOM killer. This fails only if there is none.
    let _ = std::fs::write("/proc/self/oom_score_adj", "0");
    restrict_privileges()?;
    let daemon = rustix::io::fcntl_dupfd_cloexec(rustix::stdio::stdin(), 3)?;
    redirect_stdio_to_null()?;
    let children = ChildReaper::new()?;
    let mounts = File::open("/proc/self/mountinfo")?;
    let (pairs, _) = arguments.as_chunks();
    let read_only_paths = pairs.iter().cloned().map(|[path, resolved]| ReadOnlyPath { path, resolved });
    let mut cache = NamespaceCache::new(read_only_paths.collect())?;
    loop {
        let mut poll_fds = [
            PollFd::new(&daemon, PollFlags::IN),
            PollFd::new(&children, PollFlags::IN),
            // Signals a change of the mount table (proc(5)).
            PollFd::new(&mounts, PollFlags::PRI),
        ];
        match poll(&mut poll_fds, None) {
            Err(Errno::INTR) => continue,
            polled => drop(polled?),
        }
        let [has_request, has_exits, mounts_changed] = poll_fds.map(|poll_fd| !poll_fd.revents().is_empty());
        if has_exits {
            for (shim, status) in children.reap()? {
                cache.recycle(shim, status.exit_status() == Some(CLEAN_EXIT))?;
            }
        }
        if mounts_changed {
            cache.invalidate_root();
        }
        if !has_request {
            continue;
        }
        let Some((run_dir, socket, secrets)) = receive_fds(&daemon)? else { return Ok(()) };
        let prebuilt = cache.take_prebuilt()?;
        match cache.fork_as_init(&single_threaded)? {
            Ok(Forked::Parent(shim)) => cache.mark_in_use(shim, prebuilt),
            Ok(Forked::Child) => {
                cache.close();
                drop((daemon, mounts));
                exit_with(|| shim(&mut single_threaded, ShimResources { run_dir, socket, secrets, prebuilt, children }))
            }
            // No shim will serve the socket. Record the reason before closing it.
            Err(error) => {
                let _ = plan::write(run_dir.as_fd(), FAULT, &format!("cannot fork: {error}"));
            }
        }
    }
}

/// Redirects standard input, output and error to /dev/null.
fn redirect_stdio_to_null() -> io::Result<()> {
    let null = File::options().read(true).write(true).open("/dev/null")?;
    rustix::stdio::dup2_stdin(&null)?;
    rustix::stdio::dup2_stdout(&null)?;
    rustix::stdio::dup2_stderr(&null)?;
    Ok(())
}

/// Closes descriptors inherited from the daemon, which would otherwise leak into jobs.
fn close_inherited_fds() -> io::Result<()> {
    let number = |entry: io::Result<DirEntry>| entry.ok()?.file_name().to_str()?.parse::<RawFd>().ok();
    let open: Vec<RawFd> = std::fs::read_dir("/proc/self/fd")?.filter_map(number).collect();
    for fd in open.into_iter().filter(|fd| *fd > 2) {
        // The descriptor of the directory listing is already closed.
        let _ = nix::unistd::close(fd);
    }
    Ok(())
}
