//! Where shims come from: a process of blixard's that is started once, and becomes two for each job.
//!
//! To start a program as large as blixard takes longer than all else that a job costs: its loader has some 100,000 addresses to write. So the
//! daemon starts it once (`blixard shim`), and for each job hands it the run folder and the socket; the copy that it makes of itself is the job's
//! shim (`shim.rs`).
//!
//! The nursery ends when the daemon's end of their connection is closed: with the daemon, however that ends. Its shims go on. Until a shim has its
//! socket the message has it, and then the nursery: if that is killed nobody has it any more, so who connects is refused and knows that there
//! is no shim.

use super::init::ChildReaper;
use crate::engine::adapters::process::limits::START_TIMEOUT;
use crate::engine::adapters::process::plan;
use crate::engine::adapters::process::plan::FAULT;
use crate::engine::adapters::process::sandbox::exec::restrict_privileges;
use crate::engine::adapters::process::sandbox::fork::{Forked, SingleThreaded, exit_with};
use crate::engine::adapters::process::sandbox::prebuilt::{NamespaceCache, Prebuilt};
use crate::engine::adapters::process::sandbox::rootfs::with_context;
use rustix::cmsg_space;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::Mode;
use rustix::io::Errno;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, SocketFlags, SocketType, recvmsg, sendmsg, socketpair,
};
use std::fs::{DirEntry, File};
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd, RawFd};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Mutex, PoisonError};

/// What is handed over for a job: its run folder, and its socket, which listens.
const FDS_PER_JOB: usize = 2;

/// How a shim ends that has seen the end of all processes of its job, and has handed nothing of theirs to anybody.
pub(super) const CLEAN_EXIT: i32 = 0;

/// Memory as it is needed, and not at once for what may come: else the allocator (mimalloc) has three huge pages from the start, which each copy
/// takes apart when it first writes to them. A job's program is not told of it.
const ALLOCATOR_ENV: (&str, &str) = ("MIMALLOC_ARENA_EAGER_COMMIT", "0");

/// The daemon's end.
#[derive(Debug)]
pub(crate) struct Zygote {
    program: PathBuf,
    /// None: none has been needed yet.
    connection: Mutex<Option<OwnedFd>>,
}

impl Zygote {
    /// `program` is blixard's own.
    pub(crate) fn new(program: &Path) -> Zygote {
        Zygote { program: program.to_owned(), connection: Mutex::default() }
    }

    /// A shim for this run folder, with this socket. Blocks while the nursery has too much to do, and for [`START_TIMEOUT`] at most.
    ///
    /// # Errors
    /// There is no shim, and will be none.
    pub(crate) fn start_shim(&self, run_dir: BorrowedFd<'_>, socket: BorrowedFd<'_>) -> io::Result<()> {
        let fds = [run_dir, socket];
        let mut connection = self.connection.lock().unwrap_or_else(PoisonError::into_inner);
        match connection.as_ref().map(|connection| send_fds(connection, &fds)) {
            // The first, or somebody has ended the last one.
            None | Some(Err(Errno::PIPE | Errno::CONNRESET)) => {}
            Some(fds) => return Ok(fds?),
        }
        let started = spawn_zygote(&self.program).map_err(with_context(self.program.display()))?;
        send_fds(&started, &fds)?;
        *connection = Some(started);
        Ok(())
    }
}

fn spawn_zygote(program: &Path) -> io::Result<OwnedFd> {
    // Of packets: each is there as a whole, or not at all.
    let (ours, theirs) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
    set_socket_timeout(&ours, Timeout::Send, Some(START_TIMEOUT))?;
    let mut command = tokio::process::Command::new(program);
    command.arg("shim").env_clear().envs([ALLOCATOR_ENV]).current_dir("/");
    command.stdin(Stdio::from(theirs)).stdout(Stdio::null()).stderr(Stdio::null());
    // It is not waited for here: the runtime takes note of its end, if this daemon lives to see it.
    command.spawn().map(|_child| ours)
}

fn send_fds(connection: &OwnedFd, fds: &[BorrowedFd<'_>; FDS_PER_JOB]) -> Result<(), Errno> {
    let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(FDS_PER_JOB))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(fds));
    // A packet of nothing would be taken for the end.
    sendmsg(connection, &[IoSlice::new(b"j")], &mut control, SendFlags::NOSIGNAL).map(drop)
}

/// The next that is handed over; None: there is no daemon any more.
fn receive_fds(daemon: &OwnedFd) -> io::Result<Option<[OwnedFd; FDS_PER_JOB]>> {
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
    let fds: Vec<OwnedFd> = fds.flatten().collect();
    fds.try_into().map(Some).map_err(|_few| io::Error::other("no descriptor is free"))
}

/// What a shim has from the nursery.
pub(crate) struct ShimResources {
    pub(crate) run_dir: OwnedFd,
    /// It listens.
    pub(crate) socket: OwnedFd,
    pub(crate) prebuilt: Prebuilt,
    /// Its own.
    pub(super) children: ChildReaper,
}

/// The nursery itself: makes shims until there is no daemon any more. Standard input is its end of the connection. `shim` is what a shim does:
/// its code is [`CLEAN_EXIT`], or another one.
pub(crate) fn run(shim: fn(&mut SingleThreaded, ShimResources) -> i32) -> io::Result<()> {
    let mut single_threaded = SingleThreaded::verify()?;
    close_inherited_fds()?;
    // What a terminal tells the daemon is not for this process.
    rustix::process::setsid()?;
    // What a shim makes says itself who may what.
    rustix::process::umask(Mode::empty());
    restrict_privileges()?;
    let daemon = rustix::io::fcntl_dupfd_cloexec(rustix::stdio::stdin(), 3)?;
    redirect_stdio_to_null()?;
    let children = ChildReaper::new()?;
    let mounts = File::open("/proc/self/mountinfo")?;
    let mut cache = NamespaceCache::new()?;
    loop {
        let mut poll_fds = [
            PollFd::new(&daemon, PollFlags::IN),
            PollFd::new(&children, PollFlags::IN),
            // There are others than at the last look (proc(5)).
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
        let Some([run_dir, socket]) = receive_fds(&daemon)? else { return Ok(()) };
        let prebuilt = cache.take_prebuilt()?;
        match cache.fork_as_init(&single_threaded)? {
            Ok(Forked::Parent(shim)) => cache.mark_in_use(shim, prebuilt),
            Ok(Forked::Child) => {
                cache.close();
                drop((daemon, mounts));
                exit_with(|| shim(&mut single_threaded, ShimResources { run_dir, socket, prebuilt, children }))
            }
            // Nobody will take the socket: why is written down before it is let go of.
            Err(error) => {
                let _ = plan::write(run_dir.as_fd(), FAULT, &format!("no process can be made: {error}"));
            }
        }
    }
}

/// Standard input, output and error are nothing from now on.
fn redirect_stdio_to_null() -> io::Result<()> {
    let null = File::options().read(true).write(true).open("/dev/null")?;
    rustix::stdio::dup2_stdin(&null)?;
    rustix::stdio::dup2_stdout(&null)?;
    rustix::stdio::dup2_stderr(&null)?;
    Ok(())
}

/// Whatever the daemon was started with and has left open: the jobs would have it, too.
fn close_inherited_fds() -> io::Result<()> {
    let number = |entry: io::Result<DirEntry>| entry.ok()?.file_name().to_str()?.parse::<RawFd>().ok();
    let open: Vec<RawFd> = std::fs::read_dir("/proc/self/fd")?.filter_map(number).collect();
    for fd in open.into_iter().filter(|fd| *fd > 2) {
        // The folder's own is closed by now.
        let _ = nix::unistd::close(fd);
    }
    Ok(())
}
