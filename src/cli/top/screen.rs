//! Takes over the terminal, and restores it on drop and on a panic.

use blixard_command::failure::Failure;
use ratatui::backend::CrosstermBackend;
use ratatui::crossterm::terminal::{disable_raw_mode, enable_raw_mode, is_raw_mode_enabled};
use ratatui::{Frame, Terminal};
use rustix::process::{Signal, kill_current_process_group};
use std::io::{self, BufWriter, IsTerminal, Stdout, Write};
use std::mem::ManuallyDrop;

/// Switches on the alternate screen and bracketed paste.
const ENTER: &str = "\x1b[?1049h\x1b[?2004h";
/// Undoes what a guest's console may have left: attributes, character set, scroll region, and modes.
const RESET: &str = "\x1b[0m\x0f\x1b(B\x1b[r\x1b[?7h\x1b[4l\x1b[?1l\x1b>\x1b[?1000l\x1b[?1002l\x1b[?1003l";
/// Undoes [`ENTER`], and shows the cursor.
const LEAVE: &str = "\x1b[0m\x1b[?2004l\x1b[?1049l\x1b[?25h";
/// The exit status of a Rust program that panics.
const EXIT_PANIC: i32 = 101;

pub(super) fn check_terminal() -> Result<(), Failure> {
    let is_dumb = std::env::var_os("TERM").is_some_and(|name| name == "dumb");
    if io::stdin().is_terminal() && io::stdout().is_terminal() && !is_dumb { Ok(()) } else { Err(Failure::NoTerminal) }
}

pub(super) struct Screen {
    /// Never dropped: its destructor panics if the terminal has hung up.
    terminal: ManuallyDrop<Terminal<CrosstermBackend<BufWriter<Stdout>>>>,
    is_lent: bool,
}

impl Screen {
    pub(super) fn open() -> io::Result<Screen> {
        let report = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            restore();
            report(panic);
            // The panic of a task would be caught, and drawing would continue over the shell's screen.
            std::process::exit(EXIT_PANIC);
        }));
        let terminal = Terminal::new(CrosstermBackend::new(BufWriter::new(io::stdout())))?;
        let mut screen = Screen { terminal: ManuallyDrop::new(terminal), is_lent: false };
        screen.enter()?;
        Ok(screen)
    }

    pub(super) fn draw(&mut self, render: impl FnOnce(&mut Frame<'_>)) -> io::Result<()> {
        self.terminal.draw(render).map(drop)
    }

    /// Makes the next frame repaint everything.
    pub(super) fn clear(&mut self) -> io::Result<()> {
        // `Terminal::clear` would read the cursor's position from standard input.
        let size = self.terminal.size()?;
        self.terminal.resize(size.into())
    }

    /// Restores the terminal while `work` runs.
    pub(super) async fn lend<T>(&mut self, work: impl Future<Output = T>) -> io::Result<T> {
        restore();
        self.is_lent = true;
        let result = work.await;
        self.is_lent = false;
        self.enter().map(|()| result)
    }

    /// Does what Ctrl-Z does outside raw mode. Returns when the shell has resumed the job.
    pub(super) fn suspend(&mut self) -> io::Result<()> {
        restore();
        kill_current_process_group(Signal::TSTP)?;
        self.enter()
    }

    fn enter(&mut self) -> io::Result<()> {
        enable_raw_mode()?;
        send(&[ENTER, RESET].concat())?;
        self.clear()
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        if self.is_lent {
            // A signal has ended a console, whose modes must be reset. This fails only if the terminal is gone.
            let _ = self.enter();
        }
        restore();
    }
}

fn restore() {
    if is_raw_mode_enabled().unwrap_or(false) {
        // Both fail only if the terminal is gone.
        let _ = send(LEAVE);
        let _ = disable_raw_mode();
    }
}

fn send(sequences: &str) -> io::Result<()> {
    io::stdout().write_all(sequences.as_bytes()).and_then(|()| io::stdout().flush())
}
