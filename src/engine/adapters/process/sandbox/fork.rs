//! All that needs `unsafe`: a process that becomes two, and how each of them ends or becomes a program.
//!
//! fork(2) copies only the thread that calls it. In a process of several threads another one may hold a lock at that moment, which
//! nobody would ever open in the copy. So a fork costs a proof that there is one thread; who has it makes no other.

use nix::libc;
use nix::sys::signal::{SigHandler, Signal};
use nix::unistd::ForkResult;
use rustix::process::Pid;
use std::ffi::{c_int, c_void};
use std::io;
use std::mem::MaybeUninit;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// The proof that this process has one thread. Made before anything that a thread could be made by.
#[derive(Debug)]
pub(crate) struct SingleThreaded {
    /// For [`vfork`].
    stack: Box<[MaybeUninit<u8>]>,
}

impl SingleThreaded {
    /// # Errors
    /// There are more, or it can't be found out.
    pub(crate) fn verify() -> io::Result<SingleThreaded> {
        match std::fs::read_dir("/proc/self/task")?.count() {
            1 => Ok(SingleThreaded { stack: Box::new_uninit_slice(STACK_BYTES) }),
            threads => Err(io::Error::other(format!("a process of {threads} threads can't be forked"))),
        }
    }
}

/// Who one is after a fork.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Forked {
    /// The new process.
    Child,
    /// The old one, with the new one's number.
    Parent(Pid),
}

/// Becomes two. The child ends with [`exit_with`], so that it never goes on as its parent.
pub(crate) fn fork(_proof: &SingleThreaded) -> io::Result<Forked> {
    // SAFETY: fork(2) is safe to call in a process of one thread: no other one can hold a lock (of the allocator, of the standard library)
    // which stays closed in the child, and all that the parent may do the child may do. `SingleThreaded` has been counted by the kernel, and
    // what has it, `shim.rs`, starts no thread: it is a process of its own without a runtime.
    #[allow(unsafe_code)]
    let forked = unsafe { nix::unistd::fork() };
    match forked {
        Ok(ForkResult::Child) => Ok(Forked::Child),
        Ok(ForkResult::Parent { child }) => {
            let child = Pid::from_raw(child.as_raw()).ok_or_else(|| io::Error::other("a child without a number"))?;
            Ok(Forked::Parent(child))
        }
        Err(error) => Err(error.into()),
    }
}

/// Does this, and ends the process with its code, whatever comes. Nothing is done after it: what a copy would clear up is its parent's, and to
/// touch it costs more than the rest of the end.
pub(crate) fn exit_with(work: impl FnOnce() -> i32) -> ! {
    let code = catch_unwind(AssertUnwindSafe(work)).unwrap_or(1);
    // SAFETY: _exit(2) can always be called. It runs no handler, and no output waits in this process: it prints nothing.
    #[allow(unsafe_code)]
    unsafe {
        libc::_exit(code)
    }
}

/// What the stack of [`vfork`] has, in bytes: for some calls of the kernel and their errors.
const STACK_BYTES: usize = 256 << 10;

/// Does this in a new process, which has this one's memory instead of a copy until it has become a program or has ended. This one waits for
/// that, and sees what was written there. What was allocated and not freed when the program began stays so.
pub(crate) fn vfork(proof: &mut SingleThreaded, mut work: impl FnMut()) -> io::Result<Pid> {
    extern "C" fn child_main<W: FnMut()>(work: *mut c_void) -> c_int {
        // SAFETY: `start` gives a pointer to its own `W`, which nobody else uses until this process is gone from its memory.
        #[allow(unsafe_code)]
        let work = unsafe { &mut *work.cast::<W>() };
        c_int::from(catch_unwind(AssertUnwindSafe(work)).is_err())
    }
    fn entry<W: FnMut()>(_of: &W) -> extern "C" fn(*mut c_void) -> c_int {
        child_main::<W>
    }
    let (top, entry) = (proof.stack.as_mut_ptr_range().end, entry(&work));
    let flags = libc::CLONE_VM | libc::CLONE_VFORK | libc::SIGCHLD;
    // SAFETY: with CLONE_VFORK this thread, which is the only one (`SingleThreaded`), stands still as long as the other process uses its memory, as if
    // it had called `begin` itself. That has a stack of its own, aligned by clone(3), which nobody else has (`&mut`); it never returns into this
    // function's frames, since clone(3) ends the process behind it; and what it changes of descriptors, signals and rights is its own, since
    // neither CLONE_FILES nor CLONE_SIGHAND nor CLONE_FS is asked for.
    #[allow(unsafe_code)]
    let pid = unsafe { libc::clone(entry, top.cast(), flags, (&raw mut work).cast()) };
    match Pid::from_raw(pid) {
        Some(pid) if !pid.is_init() => Ok(pid),
        _ => Err(io::Error::last_os_error()),
    }
}

/// A broken pipe ends this process, as programs expect it. Rust's own begin with ignoring it, and what is ignored stays so in the next program.
pub(super) fn reset_sigpipe() -> io::Result<()> {
    // SAFETY: no function is given that could be called at a wrong moment.
    #[allow(unsafe_code)]
    unsafe { nix::sys::signal::signal(Signal::SIGPIPE, SigHandler::SigDfl) }?;
    Ok(())
}
