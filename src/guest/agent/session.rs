//! The processes of an exec session.
//!
//! Unlike a job, a session kills nothing. If the host abandons a running command, the command gets SIGHUP. Processes
//! that outlive the command keep running, and their further output is discarded.

use super::account::Account;
use super::leader;
use super::offload::PipeEnd;
use super::output_buffer::{COLLECTOR, GuestOutputBuffer};
use blixard_guest::session::{SessionSpec, WindowSize};
use rustix::mount::{MountFlags, mount};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, unlockpt};
use rustix::termios::{Winsize, tcgetpgrp, tcsetwinsize};
use std::io;
use std::os::fd::AsFd;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::process::{Child, Command};
use std::sync::Arc;
use tokio::net::unix::pipe;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

/// Root's search path after a login.
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:/snap/bin";
/// Two messages, so that the command works on one while the host sends or fetches the other.
pub(super) const PIPE_BYTES: usize = 256 << 10;
/// The size of one read of discarded output, in bytes.
const DISCARD_BYTES: usize = 4096;

#[derive(Debug)]
pub(super) struct Session {
    pub(super) leader: Pid,
    /// The master side of the pseudo-terminal, if there is one.
    terminal: Option<OwnedFd>,
    /// Cancelled when the leader has been reaped.
    pub(super) exited: CancellationToken,
    /// Cancelled when the host has abandoned the session.
    released: CancellationToken,
}

/// The agent's ends of a session's standard streams.
struct Streams {
    input: pipe::Sender,
    /// Standard output, then standard error unless the session has a terminal.
    outputs: Vec<pipe::Receiver>,
    terminal: Option<OwnedFd>,
}

impl Session {
    /// Starts the leader and the tasks that copy its output into `outputs`. The caller must reap the child.
    pub(super) fn start(
        spec: &SessionSpec,
        share: Option<i32>,
        outputs: &[Arc<GuestOutputBuffer>; 2],
    ) -> io::Result<(Session, Child, PipeEnd<pipe::Sender>)> {
        restore_default_signals()?;
        let mut command = leader::command(spec, share);
        set_login_environment(&mut command, spec.user.as_deref());
        command.envs(spec.env.iter().map(|(name, value)| (name, value)));
        let streams = match spec.terminal {
            Some(size) => connect_terminal(&mut command, size)?,
            None => connect_pipes(&mut command)?,
        };
        let child = command.spawn()?;
        let (exited, released) = (CancellationToken::new(), CancellationToken::new());
        let session = Session { leader: Pid::from_child(&child), terminal: streams.terminal, exited, released };
        let may_block = spec.terminal.is_none() && !spec.is_service;
        let mut sources = streams.outputs.into_iter().map(|pipe| PipeEnd::new(pipe, may_block));
        for output in outputs {
            match sources.next() {
                Some(source) => drop(COLLECTOR.spawn(session.collect(source, output.clone())).detach()),
                None => output.finish(),
            }
        }
        Ok((session, child, PipeEnd::new(streams.input, may_block)))
    }

    /// Buffers one output for the host, then discards it until its last writer is gone, so that a daemon that inherited
    /// it neither blocks nor dies of SIGPIPE.
    fn collect(
        &self,
        source: PipeEnd<pipe::Receiver>,
        output: Arc<GuestOutputBuffer>,
    ) -> impl Future<Output = ()> + use<> {
        let (exited, released, is_terminal) = (self.exited.clone(), self.released.clone(), self.terminal.is_some());
        async move {
            tokio::select! {
                _ = output.fill_from(&source, exited.clone()) => {}
                // Closing the master hangs up the terminal.
                () = released.cancelled() => if is_terminal && !exited.is_cancelled() { return },
            }
            drop(output);
            let _closed = discard(&source).await;
        }
    }

    /// Signals the terminal's foreground process group, or else the command's process group.
    pub(super) fn signal(&self, signal: Signal) {
        let foreground = self.terminal.as_ref().and_then(|master| tcgetpgrp(master).ok());
        self.signal_group(foreground.unwrap_or(self.leader), signal);
    }

    fn signal_group(&self, group: Pid, signal: Signal) {
        // The leader's pid may be reused once it is reaped. Its group does not exist until it has called setsid.
        if !self.exited.is_cancelled() && kill_process_group(group, signal).is_err() {
            let _ = kill_process(self.leader, signal);
        }
    }

    /// Changes the terminal's size, which sends SIGWINCH.
    pub(super) fn resize(&self, size: WindowSize) -> io::Result<()> {
        set_size(self.terminal.as_ref().ok_or_else(|| io::Error::other("the session has no terminal"))?, size)
    }

    /// The host has abandoned the session.
    pub(super) fn hang_up(&self) {
        self.signal_group(self.leader, Signal::HUP);
        self.signal_group(self.leader, Signal::CONT);
        self.released.cancel();
    }

    /// Resolves when the session accepts no more input.
    pub(super) async fn finished(&self) {
        tokio::select! {
            () = self.exited.cancelled() => {}
            () = self.released.cancelled() => {}
        }
    }
}

async fn discard(source: &PipeEnd<pipe::Receiver>) -> io::Result<()> {
    loop {
        source.get()?.readable().await?;
        match source.call(|pipe| pipe.try_read(&mut [0; DISCARD_BYTES])).await? {
            Ok(0) => return Ok(()),
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
            // A daemon that never stops writing must not starve the other tasks.
            _ => tokio::task::yield_now().await,
        }
    }
}

/// A shell's `&` and nohup(1) start the agent with these signals ignored, which commands would inherit. A signal that
/// has a handler is reset to its default action by exec, and tokio never removes a handler.
fn restore_default_signals() -> io::Result<()> {
    let inherited = [SignalKind::interrupt(), SignalKind::quit(), SignalKind::hangup()];
    inherited.into_iter().try_for_each(|kind| signal(kind).map(drop))
}

fn set_login_environment(command: &mut Command, user: Option<&str>) {
    let passwd = std::fs::read_to_string("/etc/passwd").unwrap_or_default();
    let (root_home, shell) = root_account(&passwd);
    // The session itself reports an unknown user.
    let account = user.and_then(|user| Account::of(user).ok());
    let (name, home) = account.as_ref().map_or(("root", root_home), |account| (&account.name, &account.home));
    command.env_clear().envs([("PATH", PATH), ("HOME", home), ("SHELL", shell)]);
    command.envs([("USER", name), ("LOGNAME", name), ("LANG", "C.UTF-8")]);
    command.current_dir(if Path::new(home).is_dir() { home } else { "/" });
    if let Some(config) = super::container::config() {
        command.envs(config.variables());
        if Path::new(&config.dir).is_dir() {
            command.current_dir(&config.dir);
        }
    }
}

/// Root's home directory and shell.
fn root_account(passwd: &str) -> (&str, &str) {
    let entry = passwd.lines().find(|line| line.starts_with("root:")).unwrap_or_default();
    let field = |index: usize| entry.split(':').nth(index).filter(|field| !field.is_empty());
    (field(5).unwrap_or("/root"), field(6).unwrap_or("/bin/sh"))
}

fn connect_pipes(command: &mut Command) -> io::Result<Streams> {
    let ((input, stdin), (stdout, out), (stderr, err)) = (pipe::pipe()?, pipe::pipe()?, pipe::pipe()?);
    for pipe in [stdin.as_fd(), stdout.as_fd()] {
        let _only_slower = rustix::pipe::fcntl_setpipe_size(pipe, PIPE_BYTES);
    }
    command.stdin(stdin.into_blocking_fd()?).stdout(stdout.into_blocking_fd()?).stderr(stderr.into_blocking_fd()?);
    Ok(Streams { input, outputs: vec![out, err], terminal: None })
}

fn connect_terminal(command: &mut Command, size: WindowSize) -> io::Result<Streams> {
    mount_devpts()?;
    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let master = openpt(flags)?;
    unlockpt(&master)?;
    set_size(&master, size)?;
    let slave = ioctl_tiocgptpeer(&master, flags)?;
    command.stdin(slave.try_clone()?).stdout(slave.try_clone()?).stderr(slave);
    rustix::io::ioctl_fionbio(&master, true)?;
    let input = pipe::Sender::from_owned_fd_unchecked(master.try_clone()?)?;
    let output = pipe::Receiver::from_owned_fd_unchecked(master.try_clone()?)?;
    Ok(Streams { input, outputs: vec![output], terminal: Some(master) })
}

/// Minimal images do not mount it themselves.
fn mount_devpts() -> io::Result<()> {
    if !Path::new("/dev/pts/ptmx").exists() {
        std::fs::create_dir_all("/dev/pts")?;
        mount("devpts", "/dev/pts", "devpts", MountFlags::NOSUID | MountFlags::NOEXEC, c"mode=0620")?;
    }
    Ok(())
}

fn set_size(master: &OwnedFd, size: WindowSize) -> io::Result<()> {
    Ok(tcsetwinsize(master, Winsize { ws_row: size.rows, ws_col: size.columns, ws_xpixel: 0, ws_ypixel: 0 })?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_account_comes_from_passwd_with_defaults() {
        let passwd = "rooter:x:5:5::/no:/bin/false\nroot:x:0:0:root:/admin:/bin/bash\n";
        assert_eq!(root_account(passwd), ("/admin", "/bin/bash"));
        assert_eq!(root_account("root:x:0:0:::\n"), ("/root", "/bin/sh"));
        assert_eq!(root_account(""), ("/root", "/bin/sh"));
    }
}
