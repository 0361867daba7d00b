//! `blixard exec` and `blixard console` on a real pseudo-terminal.

use super::Fixture;
use crate::support::wait::TEST_TIMEOUT;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, Signal, kill_process};
use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, unlockpt};
use rustix::termios::{LocalModes, Winsize, tcgetattr, tcsetwinsize};
use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::process::{Child, Command};

/// `blixard` as the foreground process of a new terminal.
struct Terminal {
    master: File,
    slave: OwnedFd,
    child: Child,
    settings: String,
    unread: String,
}

impl Terminal {
    fn run(fixture: &Fixture, arguments: &[&str]) -> Terminal {
        let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
        let master = File::from(openpt(flags).unwrap());
        unlockpt(&master).unwrap();
        resize(&master, 100, 30);
        let slave = ioctl_tiocgptpeer(&master, flags).unwrap();
        let settings = format!("{:?}", tcgetattr(&slave).unwrap());
        let mut command = Command::new("setsid");
        command.args(["--ctty", env!("CARGO_BIN_EXE_blixard")]).args(arguments);
        command.env("BLIXARD", fixture.node.dial()).env("TERM", "vt220");
        let stream = || slave.try_clone().unwrap();
        let child = command.stdin(stream()).stdout(stream()).stderr(stream()).spawn().unwrap();
        Terminal { master, slave, child, settings, unread: String::new() }
    }

    fn send(&mut self, keys: &str) {
        self.master.write_all(keys.as_bytes()).unwrap();
    }

    /// Reads up to and including `text`.
    #[track_caller]
    fn expect(&mut self, text: &str) {
        while !self.unread.contains(text) {
            let timeout = Timespec::try_from(TEST_TIMEOUT).unwrap();
            let ready = poll(&mut [PollFd::new(&self.master, PollFlags::IN)], Some(&timeout)).unwrap();
            assert_eq!(ready, 1, "no {text:?} in {:?}", self.unread);
            let mut buffer = [0; 4096];
            let count = self.master.read(&mut buffer).unwrap();
            self.unread.push_str(&String::from_utf8_lossy(&buffer[..count]));
        }
        self.unread = self.unread.split_once(text).unwrap().1.to_owned();
    }

    fn is_raw(&self) -> bool {
        !tcgetattr(&self.slave).unwrap().local_modes.intersects(LocalModes::ICANON | LocalModes::ISIG)
    }

    /// Waits for the exit code, and checks that the terminal was restored.
    #[track_caller]
    fn finish(mut self) -> Option<i32> {
        let status = self.child.wait().unwrap();
        assert_eq!(format!("{:?}", tcgetattr(&self.slave).unwrap()), self.settings);
        status.code()
    }
}

fn resize(master: &File, columns: u16, rows: u16) {
    tcsetwinsize(master, Winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 }).unwrap();
}

/// Types a command that runs until Ctrl-C, interrupts it, and checks that the guest's shell still answers.
fn interrupt_a_command(terminal: &mut Terminal) {
    terminal.send("sh -c 'echo run$((1 + 1)); exec sleep 1000'\r");
    terminal.expect("run2");
    terminal.send("\x03");
    terminal.expect("# ");
    terminal.send("echo status=$?\r");
    terminal.expect("status=130");
}

pub(super) fn exec_gives_the_command_a_terminal(f: &Fixture) {
    let mut shell = Terminal::run(f, &["exec", "web"]);
    shell.expect("# ");
    assert!(shell.is_raw());
    shell.send("echo $TERM $(stty size) $(tty)\r");
    shell.expect("vt220 30 100 /dev/pts/");
    resize(&shell.master, 120, 40);
    shell.send("until [ \"$(stty size)\" = '40 120' ]; do sleep 0.1; done; echo resized$((1 + 1))\r");
    shell.expect("resized2");
    interrupt_a_command(&mut shell);
    shell.send("exit 5\r");
    assert_eq!(shell.finish(), Some(5));

    for (flag, is_raw) in [("-t", true), ("-T", false)] {
        let mut sleep = Terminal::run(f, &["exec", flag, "web", "sh", "-c", "echo started; exec sleep 1000"]);
        sleep.expect("started");
        assert_eq!(sleep.is_raw(), is_raw);
        sleep.send("\x03");
        assert_eq!(sleep.finish(), Some(130));
    }

    // A signal to the client hangs up the shell and its foreground job.
    let mut shell = Terminal::run(f, &["exec", "web"]);
    shell.expect("# ");
    shell.send("sh -c 'echo $$ $PPID > /tmp/pids; echo run$((1 + 1)); exec sleep 1000'\r");
    shell.expect("run2");
    kill_process(Pid::from_child(&shell.child), Signal::TERM).unwrap();
    assert_eq!(shell.finish(), Some(143));
    f.wait_in_guest("for pid in $(cat /tmp/pids); do test ! -e /proc/$pid || exit 1; done");

    assert_eq!(
        f.ok("printf abc | blixard exec -t web sh -c 'cat > /tmp/typed'; blixard cp web:/tmp/typed -"),
        "abcabc"
    );
    f.fails("blixard exec -t web no-such", 127, "");
}

pub(super) fn the_console_is_raw_until_it_detaches(f: &Fixture) {
    let attach = || {
        let mut console = Terminal::run(f, &["console", "web"]);
        console.expect("Ctrl-] to detach");
        assert!(console.is_raw());
        console
    };
    let mut console = attach();
    console.send("\r");
    console.expect("# ");
    interrupt_a_command(&mut console);
    console.send("printf '\\033[?1049h\\033[?7l'\r");
    console.expect("\x1b[?7l");
    console.send("\x1d");
    console.expect("\x1b[?1049l");
    console.expect("\x1b[?7h");
    console.expect("detached");
    assert_eq!(console.finish(), Some(0));

    for signal in [Signal::TERM, Signal::INT, Signal::HUP, Signal::QUIT] {
        let console = attach();
        kill_process(Pid::from_child(&console.child), signal).unwrap();
        assert_eq!(console.finish(), Some(128 + signal.as_raw()));
    }

    let mut console = attach();
    console.send("poweroff -f\r");
    console.expect("web has stopped");
    assert_eq!(console.finish(), Some(0));
}
