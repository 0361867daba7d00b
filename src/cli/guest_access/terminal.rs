//! The terminal on standard input.

use blixard_command::failure::Failure;
use rustix::termios::{
    OptionalActions, QueueSelector, Termios, tcflush, tcgetattr, tcgetpgrp, tcgetwinsize, tcsetattr,
};
use std::io::{self, IsTerminal};

/// The size to assume for a terminal that reports none.
const DEFAULT_SIZE: &str = "80x24";

/// Raw mode. Dropping it restores the previous settings.
pub(super) struct RawMode {
    saved: Termios,
}

impl RawMode {
    /// Enters raw mode; None if standard input is not a terminal.
    pub(super) fn enter() -> Result<Option<RawMode>, Failure> {
        if !io::stdin().is_terminal() {
            return Ok(None);
        }
        let failed = |error| Failure::GuestAccess(format!("cannot put the terminal into raw mode: {error}"));
        let saved = tcgetattr(io::stdin()).map_err(failed)?;
        let mut raw = saved.clone();
        raw.make_raw();
        tcsetattr(io::stdin(), OptionalActions::Now, &raw).map_err(failed)?;
        Ok(Some(RawMode { saved }))
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        // Unread keystrokes were meant for the guest and must not reach the host's shell. Both calls fail only if the
        // terminal is gone.
        let _ = tcflush(io::stdin(), QueueSelector::IFlush);
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &self.saved);
    }
}

/// True if standard input is a terminal that this process cannot read without being stopped, as after `&` or under
/// timeout(1).
pub(super) fn is_background() -> bool {
    tcgetpgrp(io::stdin()).is_ok_and(|foreground| foreground != rustix::process::getpgrp())
}

/// The terminal's size as `COLUMNSxROWS`.
pub(super) fn size() -> String {
    match tcgetwinsize(io::stdin()).or_else(|_| tcgetwinsize(io::stdout())) {
        Ok(size) if size.ws_col > 0 && size.ws_row > 0 => format!("{}x{}", size.ws_col, size.ws_row),
        _ => DEFAULT_SIZE.to_owned(),
    }
}
