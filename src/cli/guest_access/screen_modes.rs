//! Undoes the modes that a guest's output may have set in the terminal on standard output.

use std::io::{self, IsTerminal, Write};

const ENTER_ALTERNATE_SCREEN: [u8; 8] = *b"\x1b[?1049h";
const LEAVE_ALTERNATE_SCREEN: [u8; 8] = *b"\x1b[?1049l";
/// Unlike a full reset, this keeps the cursor's position and the text before it.
const DEFAULT_MODES: &str = concat!(
    "\x1b7\x1b[r\x1b8",                                        // scroll the whole screen
    "\x1b[0m\x1b(B\x0f",                                       // default colours and character set
    "\x1b[?7h\x1b[4l\x1b[?25h",                                // wrap lines, overwrite, show the cursor
    "\x1b[?1l\x1b>\x1b[?2004l",                                // plain cursor keys, keypad and pastes
    "\x1b[?1000l\x1b[?1002l\x1b[?1003l\x1b[?1004l\x1b[?1006l", // no reports of the mouse or the focus
    "\x1b[J",                                                  // the shell's prompt must not land inside a menu
);

/// Dropping it restores the default modes.
#[derive(Default)]
pub(super) struct ScreenModes {
    last_output: [u8; 8],
    is_on_alternate_screen: bool,
}

impl ScreenModes {
    pub(super) fn observe(&mut self, output: &[u8]) {
        for byte in output {
            self.last_output.rotate_left(1);
            self.last_output[7] = *byte;
            match self.last_output {
                ENTER_ALTERNATE_SCREEN => self.is_on_alternate_screen = true,
                LEAVE_ALTERNATE_SCREEN => self.is_on_alternate_screen = false,
                _ => {}
            }
        }
    }
}

impl Drop for ScreenModes {
    fn drop(&mut self) {
        let mut stdout = io::stdout();
        if !stdout.is_terminal() {
            return;
        }
        // On the normal screen, this sequence would move the cursor to an old position.
        let leave: &[u8] = if self.is_on_alternate_screen { &LEAVE_ALTERNATE_SCREEN } else { &[] };
        let _terminal_is_gone = stdout.write_all(&[leave, DEFAULT_MODES.as_bytes()].concat());
        let _terminal_is_gone = stdout.flush();
    }
}
