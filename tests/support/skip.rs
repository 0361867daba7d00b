//! Preconditions of tests that need root, a tool or the like: `if skip::unless_root() { return; }`.
//!
//! A skipped test passes, so every skip is printed. With `BLIXARD_NO_SKIP` set, as in `./test`, it fails instead.

use std::fmt::Display;
use std::io::Write;

/// Reports that the calling test is skipped. The caller returns afterwards.
#[track_caller]
pub fn because(reason: impl Display) {
    assert!(std::env::var_os("BLIXARD_NO_SKIP").is_none(), "BLIXARD_NO_SKIP is set, but the test cannot run: {reason}");
    report(reason);
}

/// Reports a skip that even `./test` permits, because it cannot install what is missing.
pub fn report(reason: impl Display) {
    let line = format!("SKIPPED: {reason} ({})\n", std::thread::current().name().unwrap_or("unnamed test"));
    // Both test runners hide the output of a test that passes. `cargo test` captures only the print macros; nextest
    // captures the descriptors, which leaves the terminal.
    std::io::stderr().write_all(line.as_bytes()).unwrap();
    if std::env::var_os("NEXTEST").is_some() {
        let terminal = std::fs::File::options().write(true).open("/dev/tty");
        let _ = terminal.and_then(|mut terminal| terminal.write_all(line.as_bytes()));
    }
}

/// Returns true, and reports the skip, if the precondition is not met.
#[must_use = "return from the test if this is true"]
#[track_caller]
pub fn unless(is_met: bool, reason: impl Display) -> bool {
    if !is_met {
        because(reason);
    }
    !is_met
}

#[must_use = "return from the test if this is true"]
#[track_caller]
pub fn unless_root() -> bool {
    unless(rustix::process::geteuid().is_root(), "root is required")
}
