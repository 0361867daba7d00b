//! Runs a container's entry point, and stops it.

use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};

use blixard_guest::container::ContainerConfig;
use blixard_guest::service::Settings;
use nix::sys::signal::Signal;

use super::output::Output;
use super::processes::{Process, Processes};
use super::{pid1, with_context};
use crate::account::{self, Account};
use crate::oom;
use crate::subprocess::{OWN_BINARY, say};

/// Docker's numbers, which are glibc's.
const SIGRTMIN: i32 = 34;
const SIGRTMAX: i32 = 64;

pub(super) struct EntryPoint {
    /// Its standard input stays open, so that an image whose command is a shell keeps running.
    child: Child,
    processes: Processes,
    output: Output,
    stop_signal: i32,
}

impl EntryPoint {
    /// None if there is no command.
    pub(super) fn start(config: &ContainerConfig, settings: &Settings) -> io::Result<Option<EntryPoint>> {
        let is_pid1 = settings.is_pid1.unwrap_or_else(pid1::is_needed);
        let argv = config.argv(&[]);
        let Some((program, arguments)) = argv.split_first() else { return Ok(None) };
        let mut command = account::command(&config.user, program);
        if is_pid1 {
            command = Command::new(OWN_BINARY);
            command.arg(pid1::FLAG).args(account::prefix(&config.user)).arg(program);
        }
        let dir = Path::new("/").join(&config.dir);
        std::fs::create_dir_all(&dir).map_err(with_context(format!("cannot create {}", dir.display())))?;
        command.args(arguments).current_dir(dir).env_clear();
        command.env("HOSTNAME", &*rustix::system::uname().nodename().to_string_lossy());
        command.env("HOME", Account::of(&config.user)?.home).envs(config.variables());

        let (output, writer) = Output::open()?;
        command.stdin(Stdio::piped()).stdout(writer.try_clone()?).stderr(writer);
        let processes = Processes::adopt()?;
        let spawned = if is_pid1 { pid1::spawn(&mut command) } else { command.spawn() };
        let child = spawned.map_err(with_context(format!("cannot run {program}")))?;
        let stop_signal = signal_number(&config.stop_signal).unwrap_or(Signal::SIGTERM as i32);
        Ok(Some(EntryPoint { child, processes, output, stop_signal }))
    }

    /// Runs until it exits. After `stop` has resolved, no exit is a failure.
    pub(super) async fn run(mut self, stop: impl Future) -> io::Result<()> {
        let main = Process(self.child.id());
        let status = tokio::select! {
            status = self.output.during(self.processes.wait_for(main)) => status,
            _ = stop => {
                let stopped = self.processes.stop(main, self.stop_signal, rustix::fs::sync);
                self.output.during(stopped).await;
                self.output.finish().await;
                return Ok(());
            }
        };
        self.output.finish().await;
        say(&format!("the entry point has ended ({status})"));
        if status.success() { Ok(()) } else { Err(io::Error::other(describe(status))) }
    }
}

fn describe(status: ExitStatus) -> String {
    let cause = if oom::kill_count() > 0 { ", after the guest ran out of memory; raise memory=" } else { "" };
    match status.code() {
        Some(code) => format!("the entry point exited with {code}{cause}"),
        None => format!("the entry point was killed by signal {}{cause}", status.signal().unwrap_or_default()),
    }
}

/// Parses a `STOPSIGNAL`.
fn signal_number(text: &str) -> Option<i32> {
    let text = text.to_ascii_uppercase();
    let name = text.trim_start_matches("SIG");
    let number = match name.split_at_checked("RTMIN".len()) {
        Some(("RTMIN", "")) => SIGRTMIN,
        Some(("RTMAX", "")) => SIGRTMAX,
        Some(("RTMIN", offset)) => SIGRTMIN.checked_add(offset.parse().ok()?)?,
        Some(("RTMAX", offset)) => SIGRTMAX.checked_add(offset.parse().ok()?)?,
        _ if let Ok(signal) = format!("SIG{name}").parse::<Signal>() => signal as i32,
        _ => name.parse().ok()?,
    };
    (1..=SIGRTMAX).contains(&number).then_some(number)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stop_signals_are_read_as_docker_reads_them() {
        let valid = ["SIGQUIT", "int", "9", "SIGRTMIN+3", "RTMIN", "SIGRTMAX-1", "37"];
        assert_eq!(valid.map(signal_number), [3, 2, 9, 37, 34, 63, 37].map(Some));
        assert_eq!(["", "0", "SIGRTMAX+1", "SIGNOTHING"].map(signal_number), [None; 4]);
    }
}
