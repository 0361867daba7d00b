//! Tells a command that a person has typed from one that a script runs on a terminal.

use std::io::{self, IsTerminal};

/// An interactive shell makes each command the leader of the foreground process group. A script that was started from
/// a terminal leads that group itself.
pub(crate) fn is_typed() -> bool {
    let has_terminals = io::stdin().is_terminal() && io::stdout().is_terminal() && io::stderr().is_terminal();
    if !has_terminals || rustix::termios::tcgetpgrp(io::stdin()) != Ok(rustix::process::getpid()) {
        return false;
    }
    // sudo gives a command a terminal of its own, also in a script. So the outermost sudo must lead the user's.
    let mut outermost = None;
    let mut parent = Process::read("self").and_then(|own| own.parent());
    while let Some(sudo) = parent.filter(|process| process.name == "sudo") {
        parent = sudo.parent();
        outermost = Some(sudo);
    }
    outermost.is_none_or(|sudo| sudo.is_foreground_leader())
}

/// Some fields of /proc/PID/stat.
#[derive(Debug, PartialEq, Eq)]
struct Process {
    pid: String,
    name: String,
    parent_pid: String,
    /// The foreground process group of its terminal.
    foreground_group: String,
}

impl Process {
    /// None on a system without /proc.
    fn read(pid: &str) -> Option<Process> {
        Process::parse(&std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)
    }

    fn parse(stat: &str) -> Option<Process> {
        let (pid, rest) = stat.split_once(" (")?;
        // The name may have any character.
        let (name, rest) = rest.rsplit_once(") ")?;
        let [_state, parent_pid, _group, _session, _terminal, foreground_group, ..] = *Vec::from_iter(rest.split(' '))
        else {
            return None;
        };
        let [pid, name, parent_pid, foreground_group] = [pid, name, parent_pid, foreground_group].map(str::to_owned);
        Some(Process { pid, name, parent_pid, foreground_group })
    }

    fn parent(&self) -> Option<Process> {
        Process::read(&self.parent_pid)
    }

    fn is_foreground_leader(&self) -> bool {
        self.foreground_group == self.pid
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_leader_of_the_foreground_group_counts() {
        let typed = Process::parse("70 (sudo) S 60 70 60 34816 70 4194560 0").unwrap();
        let in_script = Process::parse("71 (a) (b) S 70 70 60 34816 70 4194560 0").unwrap();
        assert!(typed.is_foreground_leader() && !in_script.is_foreground_leader());
        assert_eq!((&*in_script.name, &*in_script.parent_pid), ("a) (b", "70"));
    }
}
