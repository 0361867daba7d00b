//! The output of client commands, whose reader may exit at any time.

use super::failure::Failure;
use super::progress;
use futures::future::pending;
use std::fmt::Display;
use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;
use std::process::ExitCode;
use tokio::io::Interest;
use tokio::net::unix::pipe;
use tracing_subscriber::EnvFilter;

/// The filter for the log on stderr: warnings and changes of the connection's state. fuser warns of every
/// unsupported request, such as the ioctl of isatty(3).
const LOG_FILTER: &str = "warn,fuser=error,blixard=info";

pub fn print(bytes: &[u8]) -> Result<(), Failure> {
    progress::record_output(bytes);
    let mut output = io::stdout().lock();
    output.write_all(bytes).and_then(|()| output.flush()).map_err(|error| match error.kind() {
        io::ErrorKind::BrokenPipe => Failure::PipeClosed,
        _ => Failure::Output(error),
    })
}

/// Prints an array with one element per line, as the tree's `json` files do.
pub fn print_array(values: &[impl ToString]) -> Result<(), Failure> {
    let lines: Vec<String> = values.iter().map(ToString::to_string).collect();
    print(format!("[{}]\n", lines.join(",\n")).as_bytes())
}

/// Ends a command: prints its error, if it has one.
pub fn exit_code(result: Result<(), String>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(message) => {
            print_error(message);
            ExitCode::FAILURE
        }
    }
}

/// Like [`exit_code`], for a command whose result is a text to print.
pub fn report(result: Result<String, String>) -> ExitCode {
    exit_code(result.and_then(|text| io::stdout().write_all(text.as_bytes()).map_err(|error| error.to_string())))
}

pub fn print_error(text: impl Display) {
    // If stderr cannot be written, there is nowhere else to report the error.
    let _ = io::stderr().write_all(format!("blixard: {text}\n").as_bytes());
}

/// Asks on the terminal, and fails unless the answer is yes.
pub fn confirm(question: &str) -> Result<(), Failure> {
    match ask(&format!("{question} [y/N]"))?.as_deref() {
        Some("y" | "yes") => Ok(()),
        _ => Err(not_confirmed()),
    }
}

/// Asks whether to take the recommended one of two ways. An unclear answer takes neither.
pub fn offer(question: &str) -> Result<bool, Failure> {
    match ask(&format!("{question} [Y/n]"))?.as_deref() {
        Some("" | "y" | "yes") => Ok(true),
        Some("n" | "no") => Ok(false),
        _ => Err(not_confirmed()),
    }
}

/// None at the end of the input.
fn ask(prompt: &str) -> Result<Option<String>, Failure> {
    write!(io::stderr(), "{prompt} ").map_err(Failure::Output)?;
    let answer = io::stdin().lines().next().transpose().map_err(Failure::Input)?;
    Ok(answer.map(|line| line.trim().to_lowercase()))
}

fn not_confirmed() -> Failure {
    Failure::Object("not confirmed; nothing was changed".to_owned())
}

/// True if a user would see a question, and can answer it.
pub fn is_interactive() -> bool {
    // Ask the terminal first. A process group from outside our PID namespace has the number 0: `tcgetpgrp` returns an
    // error for it, but rustix's `getpgrp` would crash.
    let Ok(foreground) = rustix::termios::tcgetpgrp(io::stdin()) else { return false };
    // A background job would be stopped at its read.
    let is_in_foreground = foreground == rustix::process::getpgrp();
    is_in_foreground && io::stderr().is_terminal()
}

pub fn warn(message: impl AsRef<str>) {
    print_error(format_args!("warning: {}", blixard_text::one_line(message.as_ref())));
}

/// Returns when the reader of standard output has exited, so that `cat events | grep -m 1 x` ends with grep and not at
/// the next event.
pub async fn stdout_closed() {
    // An output that cannot be polled, such as a regular file, never closes.
    let watched = io::stdout().as_fd().try_clone_to_owned().and_then(pipe::Sender::from_owned_fd_unchecked);
    let Ok(output) = watched else { return pending().await };
    let Ok(_gone) = output.ready(Interest::ERROR).await else { return pending().await };
}

/// Starts the log of a command that keeps running.
pub fn log_to_stderr() {
    let subscriber = tracing_subscriber::fmt().with_writer(io::stderr).with_ansi(io::stderr().is_terminal());
    // The command must survive the loss of the terminal that it was started from.
    let subscriber = subscriber.log_internal_errors(false);
    // Keep a subscriber that is already installed, as in tests.
    let _ = subscriber.with_env_filter(EnvFilter::new(LOG_FILTER)).try_init();
}

/// Prints the readiness line that a parent process can wait for.
pub fn print_ready(place: &dyn Display) {
    let mut stdout = io::stdout();
    // A closed stdout is not an error: the tree is served regardless.
    let _ = writeln!(stdout, "ready {place}").and_then(|()| stdout.flush());
}
