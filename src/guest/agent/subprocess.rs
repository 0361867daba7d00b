//! What the processes that the agent starts from its own binary share: its path, and how they report a failure.

use std::ffi::OsString;
use std::io::{self, Write};
use std::process::ExitCode;

/// This path works even if the agent's file has been deleted or unmounted.
pub(super) const OWN_BINARY: &str = "/proc/self/exe";

/// Exit statuses as env(1) defines them.
pub(super) const EXIT_SETUP_FAILED: u8 = 125;
const EXIT_NOT_EXECUTABLE: u8 = 126;
const EXIT_NOT_FOUND: u8 = 127;

pub(super) fn exec_failed(program: &OsString, error: &io::Error) -> ExitCode {
    match error.kind() {
        io::ErrorKind::NotFound => fail(EXIT_NOT_FOUND, &format!("{}: command not found", program.display())),
        _ => fail(EXIT_NOT_EXECUTABLE, &format!("{}: {error}", program.display())),
    }
}

pub(super) fn fail(code: u8, message: &str) -> ExitCode {
    say(message);
    ExitCode::from(code)
}

pub(super) fn say(message: &str) {
    // There is nowhere else to report a failure of this write.
    let _ = io::stderr().write_all(format!("blixard-guest: {message}\n").as_bytes());
}
