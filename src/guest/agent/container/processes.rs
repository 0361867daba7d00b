//! The processes of a service: reaps them, and stops them.
//!
//! A shell passes no signal on to its command, so the stop signal also goes to the commands of shells. Any other
//! program is trusted to stop its own children. The supervisor is a subreaper, so it gets those that are left.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitStatus};
use std::time::Duration;

use nix::libc::{SIGCHLD, SIGCONT, SIGINT, SIGTERM, SIGURG, SIGWINCH};
use rustix::process::{WaitOptions, getpid, set_child_subreaper, wait};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::timeout;

use super::BUSYBOX;

const SHELLS: [&str; 6] = ["sh", "ash", "bash", "dash", "ksh", "zsh"];
/// A process that outlives its parent may have got the signal from it. Some programs abort at a second one.
const ORPHAN_DELAY: Duration = Duration::from_secs(5);

pub(super) struct Processes {
    exits: Signal,
    signalled: BTreeSet<Process>,
    /// The later commands of pipelines, which end with their input, after they have passed on the last output.
    draining: BTreeSet<Process>,
}

impl Processes {
    /// Call it before the entry point starts. Nothing else may wait for a child while a method of this runs.
    pub(super) fn adopt() -> io::Result<Processes> {
        set_child_subreaper(Some(getpid()))?;
        Ok(Processes { exits: signal(SignalKind::child())?, signalled: BTreeSet::new(), draining: BTreeSet::new() })
    }

    pub(super) async fn wait_for(&mut self, main: Process) -> ExitStatus {
        loop {
            if let Some((_, status)) = reap().into_iter().find(|(process, _)| *process == main) {
                return status;
            }
            self.exits.recv().await;
        }
    }

    /// Returns when no process is left. The host kills the VM if that takes longer than its grace period.
    pub(super) async fn stop(&mut self, main: Process, stop_signal: i32, flush_disks: fn()) {
        self.signal(main, stop_signal);
        loop {
            let signalled = self.signalled.clone();
            self.wait_while_any(|child| signalled.contains(child), flush_disks).await;
            if Process::own().children().is_empty() {
                return;
            }
            let draining = self.draining.clone();
            // Any other process would have died of the signal.
            let may_be_stopping =
                |child: &Process| child.catches(stop_signal) || child.catches(SIGTERM) || draining.contains(child);
            let _elapsed = timeout(ORPHAN_DELAY, self.wait_while_any(may_be_stopping, flush_disks)).await;
            for orphan in Process::own().children() {
                self.signal(orphan, stop_signal);
            }
        }
    }

    async fn wait_while_any(&mut self, is_awaited: impl Fn(&Process) -> bool, flush_disks: fn()) {
        reap();
        while Process::own().children().iter().any(&is_awaited) {
            // One may never exit, and the kill would lose the last writes of the others.
            flush_disks();
            self.exits.recv().await;
            reap();
        }
    }

    fn signal(&mut self, process: Process, number: i32) {
        if !self.signalled.insert(process) {
            return;
        }
        let is_shell = process.is_shell_without_trap(number);
        let commands = if is_shell { process.children() } else { Vec::new() };
        let is_fed = |command: &Process| commands.iter().any(|other| other != command && other.pipes_into(*command));
        let (fed, heads): (Vec<Process>, Vec<Process>) = commands.iter().copied().partition(is_fed);
        self.draining.extend(fed);
        // Shells and their background commands ignore some signals. The shell goes first, so that it starts no more.
        process.send(if process.ignores(number) { SIGTERM } else { number });
        for command in heads {
            self.signal(command, number);
        }
    }
}

fn reap() -> Vec<(Process, ExitStatus)> {
    let mut ended = Vec::new();
    while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG) {
        ended.push((Process(pid.as_raw_pid().cast_unsigned()), ExitStatus::from_raw(status.as_raw())));
    }
    ended
}

/// One that has ended has no children and no handlers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Process(pub(super) u32);

impl Process {
    fn own() -> Process {
        Process(std::process::id())
    }

    fn children(self) -> Vec<Process> {
        let threads = fs::read_dir(format!("/proc/{}/task", self.0)).into_iter().flatten().flatten();
        let numbers = String::from_iter(threads.flat_map(|thread| fs::read_to_string(thread.path().join("children"))));
        numbers.split_whitespace().flat_map(str::parse).map(Process).collect()
    }

    fn is_shell_without_trap(self, number: i32) -> bool {
        let command_line = self.read("cmdline");
        let program = command_line.split('\0').next().unwrap_or_default();
        // A shell catches SIGINT even without a trap, and a script that traps it traps SIGTERM too.
        let has_trap = self.catches(if number == SIGINT { SIGTERM } else { number });
        SHELLS.contains(&program.rsplit('/').next().unwrap_or_default()) && !has_trap
    }

    fn pipes_into(self, reader: Process) -> bool {
        let open_file = |process: Process, number: u8| fs::read_link(format!("/proc/{}/fd/{number}", process.0)).ok();
        let Some(output) = open_file(self, 1) else { return false };
        output.to_string_lossy().starts_with("pipe:") && open_file(reader, 0) == Some(output)
    }

    fn catches(self, number: i32) -> bool {
        self.has_in_mask("SigCgt:", number)
    }

    fn ignores(self, number: i32) -> bool {
        let is_ignored_by_default = [SIGCHLD, SIGCONT, SIGURG, SIGWINCH].contains(&number);
        self.has_in_mask("SigIgn:", number) || is_ignored_by_default && !self.catches(number)
    }

    fn has_in_mask(self, key: &str, number: i32) -> bool {
        let status = self.read("status");
        let digits = status.lines().find_map(|line| line.strip_prefix(key)).unwrap_or_default();
        u64::from_str_radix(digits.trim(), 16).is_ok_and(|mask| (mask >> (number - 1)) & 1 == 1)
    }

    fn read(self, file: &str) -> String {
        String::from_utf8_lossy(&fs::read(format!("/proc/{}/{file}", self.0)).unwrap_or_default()).into_owned()
    }

    fn send(self, number: i32) {
        if let Ok(signal) = nix::sys::signal::Signal::try_from(number) {
            let _has_ended = nix::sys::signal::kill(nix::unistd::Pid::from_raw(self.0.cast_signed()), signal);
        } else {
            // The libraries have no safe call for a real-time signal.
            let _has_ended = Command::new(BUSYBOX).args(["kill", &format!("-{number}"), &self.0.to_string()]).status();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::libc::SIGQUIT;
    use std::io::{BufRead, BufReader};
    use std::process::Stdio;

    /// Prints each signal, and takes a moment to save its data.
    const SERVICE: &str = r#"$| = 1; $SIG{$_} = sub { print "$_[0] "; $stops = 1 } for qw(TERM INT QUIT WINCH);
        print "up\n";
        select undef, undef, undef, 0.05 until $stops; select undef, undef, undef, 0.1; print "saved""#;

    #[tokio::test]
    async fn a_service_gets_its_signal_once_and_is_waited_for() {
        let service = r#"perl -e "$SERVICE""#;
        let scripts = [
            format!("{service}; :"),
            format!("sh -c '{service}; :' | cat"),
            format!("sleep 1000 & exec {service}"),
            format!("exec dash -c 'while :; do {service}; done'"),
            format!("trap 'kill -$0 $!; exit' TERM INT QUIT WINCH; {service} & wait"),
        ];
        for (shell, script) in scripts.iter().flat_map(|script| [("dash", script), ("bash", script)]) {
            for (number, name) in [(SIGTERM, "TERM"), (SIGINT, "INT"), (SIGQUIT, "QUIT"), (SIGWINCH, "WINCH")] {
                let mut processes = Processes::adopt().unwrap();
                let dir = tempfile::tempdir().unwrap();
                let mut command = Command::new("env");
                command.args(["--default-signal", shell, "-c", script, name]).env("SERVICE", SERVICE);
                #[expect(clippy::zombie_processes, reason = "`stop` reaps it")]
                let mut child = command.current_dir(&dir).stdout(Stdio::piped()).spawn().unwrap();
                let mut output = BufReader::new(child.stdout.take().unwrap());
                output.read_line(&mut String::new()).unwrap();
                processes.stop(Process(child.id()), number, || ()).await;
                assert!(Process::own().children().is_empty());
                assert_eq!(io::read_to_string(output).unwrap(), format!("{name} saved"), "{shell}: {script}");
            }
        }
    }
}
