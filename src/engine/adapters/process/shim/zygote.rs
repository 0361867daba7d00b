//! Where shims come from: a process of blixard's that is started once, and becomes two for each job.
//!
//! To start a program as large as blixard takes longer than all else that a job costs: its loader has some 100,000 addresses to write. So the
//! daemon starts it once (`blixard shim`), and for each job hands it the run folder and the socket; the copy that it makes of itself is the job's
//! shim (`shim.rs`).
//!
//! The nursery ends when the daemon's end of their connection is closed: with the daemon, however that ends. Its shims go on. Until a shim has its
//! socket the message has it, and then the nursery: if that is killed nobody has it any more, so who connects is refused and knows that there
//! is no shim.

use super::init::Children;
use crate::engine::adapters::process::limits::START_WITHIN;
use crate::engine::adapters::process::plan;
use crate::engine::adapters::process::plan::FAULT;
use crate::engine::adapters::process::sandbox::exec::renounce;
use crate::engine::adapters::process::sandbox::fork::{Forked, OneThread, end_with};
use crate::engine::adapters::process::sandbox::prebuilt::{Ready, Stock};
use crate::engine::adapters::process::sandbox::rootfs::named;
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
const HANDED: usize = 2;

/// How a shim ends that has seen the end of all processes of its job, and has handed nothing of theirs to anybody.
pub(super) const ALL_ENDED: i32 = 0;

/// Memory as it is needed, and not at once for what may come: else the allocator (mimalloc) has three huge pages from the start, which each copy
/// takes apart when it first writes to them. A job's program is not told of it.
const ALLOCATOR: (&str, &str) = ("MIMALLOC_ARENA_EAGER_COMMIT", "0");

/// The daemon's end.
#[derive(Debug)]
pub(crate) struct Nursery {
    program: PathBuf,
    /// None: none has been needed yet.
    process: Mutex<Option<OwnedFd>>,
}

impl Nursery {
    /// `program` is blixard's own.
    pub(crate) fn new(program: &Path) -> Nursery {
        Nursery { program: program.to_owned(), process: Mutex::default() }
    }

    /// A shim for this run folder, with this socket. Blocks while the nursery has too much to do, and for [`START_WITHIN`] at most.
    ///
    /// # Errors
    /// There is no shim, and will be none.
    pub(crate) fn start_shim(&self, run_dir: BorrowedFd<'_>, socket: BorrowedFd<'_>) -> io::Result<()> {
        let handed = [run_dir, socket];
        let mut process = self.process.lock().unwrap_or_else(PoisonError::into_inner);
        match process.as_ref().map(|process| hand(process, &handed)) {
            // The first, or somebody has ended the last one.
            None | Some(Err(Errno::PIPE | Errno::CONNRESET)) => {}
            Some(handed) => return Ok(handed?),
        }
        let started = start(&self.program).map_err(named(self.program.display()))?;
        hand(&started, &handed)?;
        *process = Some(started);
        Ok(())
    }
}

fn start(program: &Path) -> io::Result<OwnedFd> {
    // Of packets: each is there as a whole, or not at all.
    let (ours, theirs) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
    set_socket_timeout(&ours, Timeout::Send, Some(START_WITHIN))?;
    let mut command = tokio::process::Command::new(program);
    command.arg("shim").env_clear().envs([ALLOCATOR]).current_dir("/");
    command.stdin(Stdio::from(theirs)).stdout(Stdio::null()).stderr(Stdio::null());
    // It is not waited for here: the runtime takes note of its end, if this daemon lives to see it.
    command.spawn().map(|_child| ours)
}

fn hand(process: &OwnedFd, handed: &[BorrowedFd<'_>; HANDED]) -> Result<(), Errno> {
    let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(HANDED))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(handed));
    // A packet of nothing would be taken for the end.
    sendmsg(process, &[IoSlice::new(b"j")], &mut control, SendFlags::NOSIGNAL).map(drop)
}

/// The next that is handed over; None: there is no daemon any more.
fn take(daemon: &OwnedFd) -> io::Result<Option<[OwnedFd; HANDED]>> {
    let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(HANDED))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut byte = [0];
    let got = recvmsg(daemon, &mut [IoSliceMut::new(&mut byte)], &mut control, RecvFlags::CMSG_CLOEXEC)?;
    if got.bytes == 0 {
        return Ok(None);
    }
    let handed = control.drain().filter_map(|message| match message {
        RecvAncillaryMessage::ScmRights(handed) => Some(handed),
        _ => None,
    });
    let handed: Vec<OwnedFd> = handed.flatten().collect();
    handed.try_into().map(Some).map_err(|_few| io::Error::other("no descriptor is free"))
}

/// What a shim has from the nursery.
pub(crate) struct Given {
    pub(crate) run_dir: OwnedFd,
    /// It listens.
    pub(crate) socket: OwnedFd,
    pub(crate) ready: Ready,
    /// Its own.
    pub(super) children: Children,
}

/// The nursery itself: makes shims until there is no daemon any more. Standard input is its end of the connection. `shim` is what a shim does:
/// its code is [`ALL_ENDED`], or another one.
pub(crate) fn run(shim: fn(&mut OneThread, Given) -> i32) -> io::Result<()> {
    let mut one_thread = OneThread::prove()?;
    close_others()?;
    // What a terminal tells the daemon is not for this process.
    rustix::process::setsid()?;
    // What a shim makes says itself who may what.
    rustix::process::umask(Mode::empty());
    renounce()?;
    let daemon = rustix::io::fcntl_dupfd_cloexec(rustix::stdio::stdin(), 3)?;
    silence()?;
    let children = Children::new()?;
    let mounts = File::open("/proc/self/mountinfo")?;
    let mut stock = Stock::new()?;
    loop {
        let mut all = [
            PollFd::new(&daemon, PollFlags::IN),
            PollFd::new(&children, PollFlags::IN),
            // There are others than at the last look (proc(5)).
            PollFd::new(&mounts, PollFlags::PRI),
        ];
        match poll(&mut all, None) {
            Err(Errno::INTR) => continue,
            polled => drop(polled?),
        }
        let [told, ended, mounted] = all.map(|one| !one.revents().is_empty());
        if ended {
            for (shim, status) in children.take_leave()? {
                stock.take_back(shim, status.exit_status() == Some(ALL_ENDED))?;
            }
        }
        if mounted {
            stock.forget_root();
        }
        if !told {
            continue;
        }
        let Some([run_dir, socket]) = take(&daemon)? else { return Ok(()) };
        let ready = stock.next()?;
        match stock.fork_first(&one_thread)? {
            Ok(Forked::Parent(shim)) => stock.lend(shim, ready),
            Ok(Forked::Child) => {
                stock.close();
                drop((daemon, mounts));
                end_with(|| shim(&mut one_thread, Given { run_dir, socket, ready, children }))
            }
            // Nobody will take the socket: why is written down before it is let go of.
            Err(error) => {
                let _ = plan::write(run_dir.as_fd(), FAULT, &format!("no process can be made: {error}"));
            }
        }
    }
}

/// Standard input, output and error are nothing from now on.
fn silence() -> io::Result<()> {
    let nothing = File::options().read(true).write(true).open("/dev/null")?;
    rustix::stdio::dup2_stdin(&nothing)?;
    rustix::stdio::dup2_stdout(&nothing)?;
    rustix::stdio::dup2_stderr(&nothing)?;
    Ok(())
}

/// Whatever the daemon was started with and has left open: the jobs would have it, too.
fn close_others() -> io::Result<()> {
    let number = |entry: io::Result<DirEntry>| entry.ok()?.file_name().to_str()?.parse::<RawFd>().ok();
    let open: Vec<RawFd> = std::fs::read_dir("/proc/self/fd")?.filter_map(number).collect();
    for fd in open.into_iter().filter(|fd| *fd > 2) {
        // The folder's own is closed by now.
        let _ = nix::unistd::close(fd);
    }
    Ok(())
}
