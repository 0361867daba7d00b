//! Runs a container's entry point, copies its output to the console, and stops it.

use std::io::{self, Write};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};

use blixard_guest::container::ContainerConfig;
use nix::sys::signal::Signal;
use rustix::fs::Mode;
use rustix::termios::{InputModes, OptionalActions, tcdrain, tcgetattr, tcsetattr};
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;

use super::processes::{Process, Processes};
use super::{pid1, with_context};
use crate::account::{self, Account};
use crate::oom;
use crate::subprocess::{OWN_BINARY, say};

/// Docker's numbers, which are glibc's.
const SIGRTMIN: i32 = 34;
const SIGRTMAX: i32 = 64;
/// The capacity of a pipe.
const OUTPUT_BYTES: usize = 64 << 10;

pub(super) struct EntryPoint {
    /// Its standard input stays open, so that an image whose command is a shell keeps running.
    child: Child,
    processes: Processes,
    output: pipe::Receiver,
    stop_signal: i32,
}

impl EntryPoint {
    /// None if there is no command.
    pub(super) fn start(config: &ContainerConfig, is_pid1: bool) -> io::Result<Option<EntryPoint>> {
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

        // Only a console that is no terminal fails here.
        let _ = disable_flow_control();
        let (writer, output) = pipe::pipe()?;
        let writer = writer.into_blocking_fd()?;
        // A service that has dropped its privileges may open /dev/stdout.
        rustix::fs::fchmod(&writer, Mode::from_raw_mode(0o622))?;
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
            status = show_output_during(&mut self.output, self.processes.wait_for(main)) => status,
            _ = stop => {
                let stopped = self.processes.stop(main, self.stop_signal, rustix::fs::sync);
                show_output_during(&mut self.output, stopped).await;
                return Ok(());
            }
        };
        say(&format!("the entry point has ended ({status})"));
        if status.success() { Ok(()) } else { Err(io::Error::other(describe(status))) }
    }
}

async fn show_output_during<T>(output: &mut pipe::Receiver, work: impl Future<Output = T>) -> T {
    let mut work = std::pin::pin!(work);
    let mut buffer = vec![0; OUTPUT_BYTES];
    loop {
        tokio::select! {
            Ok(count @ 1..) = output.read(&mut buffer) => show(&buffer, count),
            outcome = &mut work => {
                // Its children may keep the pipe open.
                let count = rustix::io::read(&*output, &mut *buffer).unwrap_or(0);
                show(&buffer, count);
                return outcome;
            }
        }
    }
}

fn show(buffer: &[u8], count: usize) {
    // The service must go on without a console.
    let _ = io::stderr().write_all(buffer.get(..count).unwrap_or_default());
}

/// Ctrl-S on the console would block the service's output.
fn disable_flow_control() -> io::Result<()> {
    let mut settings = tcgetattr(io::stderr())?;
    settings.input_modes.remove(InputModes::IXON);
    Ok(tcsetattr(io::stderr(), OptionalActions::Now, &settings)?)
}

/// Waits until the host has the last lines.
pub(super) fn flush_console() {
    let _no_terminal = tcdrain(io::stderr());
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
