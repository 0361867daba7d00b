//! The sandbox's `unsafe` code: fork, vfork-style clone, `_exit` and signal dispositions.
//!
//! fork(2) copies only the calling thread, so a lock held by another thread would stay locked in the child forever.
//! Forking therefore requires a proof that the process is single-threaded. The holder of that proof must not start
//! threads.

use nix::errno::Errno;
use nix::libc;
use nix::sys::signal::{SigHandler, Signal};
use nix::unistd::ForkResult;
use rustix::process::Pid;
use std::ffi::{c_int, c_void};
use std::io;
use std::mem::MaybeUninit;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// Proof that this process is single-threaded. Create it before running any code that could start a thread.
#[derive(Debug)]
pub(crate) struct SingleThreaded {
    /// The child's stack in [`vfork`].
    stack: Box<[MaybeUninit<u8>]>,
}

impl SingleThreaded {
    /// Fails if the process has several threads or /proc is unreadable.
    pub(crate) fn verify() -> io::Result<SingleThreaded> {
        match std::fs::read_dir("/proc/self/task")?.count() {
            1 => Ok(SingleThreaded { stack: Box::new_uninit_slice(STACK_BYTES) }),
            threads => Err(io::Error::other(format!("cannot fork a process that has {threads} threads"))),
        }
    }
}

/// The result of a fork.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Forked {
    Child,
    /// Holds the child's PID.
    Parent(Pid),
}

/// Forks. The child must exit through [`exit_with`], so that it never returns into its parent's code.
pub(crate) fn fork(_proof: &SingleThreaded) -> io::Result<Forked> {
    // SAFETY: fork(2) is safe in a single-threaded process: no other thread can hold a lock (of the allocator or the
    // standard library) that would stay locked in the child, so the child may do anything that the parent may.
    // `SingleThreaded` was checked against the kernel's thread count, and its holder, the shim, is a separate process
    // that has no runtime and starts no threads.
    #[allow(unsafe_code)]
    let forked = unsafe { nix::unistd::fork() };
    match forked {
        Ok(ForkResult::Child) => Ok(Forked::Child),
        Ok(ForkResult::Parent { child }) => child_pid(child.as_raw()).map(Forked::Parent),
        Err(error) => Err(error.into()),
    }
}

/// Runs `work` and exits with its return value, or with 1 on a panic. Nothing is cleaned up: the resources belong to
/// the parent, and touching their pages would cost more than the rest of the exit.
pub(crate) fn exit_with(work: impl FnOnce() -> i32) -> ! {
    let code = catch_unwind(AssertUnwindSafe(work)).unwrap_or(1);
    // SAFETY: _exit(2) is always safe to call. It runs no handlers, and this process has no buffered output, since it
    // prints nothing.
    #[allow(unsafe_code)]
    unsafe {
        libc::_exit(code)
    }
}

/// The stack size for [`vfork`]: enough for a few system calls and their error handling.
const STACK_BYTES: usize = 256 << 10;

/// Runs `work` in a child that shares this process's memory, as with vfork(2). The parent is suspended until the child
/// execs or exits, and then sees the child's writes. Memory that the child has allocated at the time of the exec is
/// leaked.
pub(crate) fn vfork(proof: &mut SingleThreaded, mut work: impl FnMut()) -> io::Result<Pid> {
    extern "C" fn child_main<W: FnMut()>(work: *mut c_void) -> c_int {
        // SAFETY: `vfork` passes a pointer to its own `W`, which nothing else uses until this process has execed or
        // exited.
        #[allow(unsafe_code)]
        let work = unsafe { &mut *work.cast::<W>() };
        c_int::from(catch_unwind(AssertUnwindSafe(work)).is_err())
    }
    fn entry<W: FnMut()>(_of: &W) -> extern "C" fn(*mut c_void) -> c_int {
        child_main::<W>
    }
    let (top, entry) = (proof.stack.as_mut_ptr_range().end, entry(&work));
    let flags = libc::CLONE_VM | libc::CLONE_VFORK | libc::SIGCHLD;
    // SAFETY: CLONE_VFORK suspends this thread, the only one (`SingleThreaded`), for as long as the child uses its
    // memory, as if it had called `child_main` itself. The child has its own stack, aligned by clone(3) and exclusively
    // borrowed (`&mut`). It never returns into this function's frames, because clone(3) exits the process when
    // `child_main` returns. Its changes to descriptors, signals and credentials are private, because CLONE_FILES,
    // CLONE_SIGHAND and CLONE_FS are not set.
    #[allow(unsafe_code)]
    let pid = unsafe { libc::clone(entry, top.cast(), flags, (&raw mut work).cast()) };
    child_pid(Errno::result(pid)?)
}

/// Converts the result of a successful fork or clone. Check for errors first: [`Pid::from_raw`] does not reject -1.
fn child_pid(raw: c_int) -> io::Result<Pid> {
    Pid::from_raw(raw).ok_or_else(|| io::Error::other("the kernel returned no child PID"))
}

/// Restores the default action of each signal, because an ignored one stays ignored through exec. The Rust runtime
/// ignores SIGPIPE, and nohup(1) or a shell's `&` start the daemon with others ignored.
pub(super) fn reset_signals() -> io::Result<()> {
    for signal in Signal::iterator() {
        // Their action cannot be changed.
        if matches!(signal, Signal::SIGKILL | Signal::SIGSTOP) {
            continue;
        }
        // SAFETY: no handler function is installed.
        #[allow(unsafe_code)]
        unsafe { nix::sys::signal::signal(signal, SigHandler::SigDfl) }?;
    }
    Ok(())
}
