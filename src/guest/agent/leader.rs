//! The session leader: the first process of an exec session.
//!
//! The agent runs its own binary with [`FLAG`] to do what must happen between fork and exec, without unsafe code:
//! create a session, take the controlling terminal and change the directory. Failures are reported as a shell reports
//! them, on the session's standard error and in the exit status.

use super::account;
use super::container::pid1;
use super::subprocess::{EXIT_SETUP_FAILED, OWN_BINARY, exec_failed, fail};
use blixard_guest::session::SessionSpec;
use nix::sched::{CloneFlags, setns};
use nix::sys::signal::{SigSet, Signal, raise};
use rustix::process::{Pid, ioctl_tiocsctty, setsid};
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitCode, ExitStatus};

/// The first argument of a leader. It is followed by a umask and a mount namespace, which may be empty words, and by
/// the mode, the directory and the command.
const FLAG: &str = "--session-leader";
const MODE_TERMINAL: &str = "terminal";
const MODE_PIPES: &str = "pipes";

/// The command that starts the leader of a session.
pub(super) fn command(spec: &SessionSpec, share: Option<i32>) -> Command {
    let mut command = own_binary();
    let mode = if spec.terminal.is_some() { MODE_TERMINAL } else { MODE_PIPES };
    let mut namespace = share.map(|pid| format!("/proc/{pid}/ns/mnt"));
    // A service joins it later by itself, because a container's /proc does not lead to the agent's binary.
    let service_namespace = namespace.take_if(|_| spec.is_service);
    command
        .arg(spec.umask.map(|mask| mask.to_string()).unwrap_or_default())
        .arg(namespace.unwrap_or_default())
        .args([mode, spec.cwd.as_deref().unwrap_or(".")])
        .args(account::prefix(spec.user.as_deref().unwrap_or_default()))
        .args(spec.is_service.then_some(OWN_BINARY))
        .args(&spec.argv)
        .args(service_namespace);
    command
}

fn own_binary() -> Command {
    let mut command = Command::new(OWN_BINARY);
    command.arg0("blixard-guest").arg(FLAG);
    command
}

/// Acts as a leader if this process was started as one.
pub(super) fn run_if_requested() -> Option<ExitCode> {
    let args: Vec<OsString> = std::env::args_os().skip(1).collect();
    match args.as_slice() {
        [flag, umask, share, mode, cwd, program, args @ ..] if flag == FLAG => {
            if let Ok(mask) = umask.to_string_lossy().parse() {
                rustix::process::umask(rustix::fs::Mode::from_raw_mode(mask));
            }
            Some(lead(share, mode == MODE_TERMINAL, cwd, program, args))
        }
        // See `release_foreground`.
        [flag] if flag == FLAG => Some(ExitCode::SUCCESS),
        _ => None,
    }
}

fn lead(share: &OsString, has_terminal: bool, cwd: &OsString, program: &OsString, args: &[OsString]) -> ExitCode {
    let session = setsid().and_then(|_| if has_terminal { ioctl_tiocsctty(io::stdin()) } else { Ok(()) });
    if let Err(error) = session {
        return fail(EXIT_SETUP_FAILED, &format!("cannot create a session: {error}"));
    }
    // The agent's own services signal by closing their streams, which a parent would keep open.
    let is_service = program == OWN_BINARY && args.first().is_some_and(|first| first != account::AS_USER);
    // The entry point's /proc does not have the share's process.
    let share = (!share.is_empty()).then(|| File::open(share));
    let has_joined = match if is_service { Ok(false) } else { pid1::join() } {
        Ok(has_joined) => has_joined,
        Err(error) => return fail(EXIT_SETUP_FAILED, &format!("cannot join the entry point's namespace: {error}")),
    };
    if let Some(Err(error)) = share.map(|namespace| io::Result::Ok(setns(namespace?, CloneFlags::CLONE_NEWNS)?)) {
        return fail(EXIT_SETUP_FAILED, &format!("cannot join the share's namespace: {error}"));
    }
    if let Err(error) = std::env::set_current_dir(cwd) {
        return fail(EXIT_SETUP_FAILED, &format!("cannot change to the directory {}: {error}", cwd.display()));
    }
    let mut command = Command::new(program);
    command.args(args);
    match if has_terminal || has_joined { supervise(&mut command) } else { Err(command.exec()) } {
        Ok(status) => exit_like(status),
        Err(error) => exec_failed(program, &error),
    }
}

/// Runs the command as a child, so that the leader can clean up after it.
fn supervise(command: &mut Command) -> io::Result<ExitStatus> {
    let mut child = command.spawn()?;
    // Signals to the process group are meant for the command. Only a hangup ends the leader.
    let mut blocked = SigSet::all();
    blocked.remove(Signal::SIGHUP);
    blocked.thread_block()?;
    let status = child.wait()?;
    // On failure, background processes get SIGHUP, as they do under sshd.
    let _ = release_foreground();
    Ok(status)
}

/// When a session leader exits, the kernel sends SIGHUP to the terminal's foreground process group, which includes
/// anything that `sh -c 'daemon &'` started. So put a process that exits at once into the foreground instead.
fn release_foreground() -> io::Result<()> {
    let mut placeholder = own_binary().process_group(0).spawn()?;
    let moved = rustix::termios::tcsetpgrp(io::stdin(), Pid::from_child(&placeholder));
    placeholder.wait()?;
    Ok(moved?)
}

/// Ends this process the way the command ended.
fn exit_like(status: ExitStatus) -> ExitCode {
    if let Some(signal) = status.signal().and_then(|number| Signal::try_from(number).ok()) {
        // If the signal does not end this process, the exit status below reports it.
        let _ = SigSet::from(signal).thread_unblock().and_then(|()| raise(signal));
    }
    let code = status.code().or(status.signal().map(|number| 128 + number));
    ExitCode::from(code.and_then(|code| u8::try_from(code).ok()).unwrap_or(EXIT_SETUP_FAILED))
}
