//! poll(2), select(2) and epoll(7) on files that block. Each test runs on the node's mount and on `blixard mount`.

use super::fixture::{Node, TEST_TIMEOUT_S, simulated};
use super::fuse::assert_dies_from;
use super::remote_mount::RemoteMount;
use rustix::event::{PollFd, PollFlags, Timespec, epoll, poll};
use rustix::fs::OFlags;
use rustix::process::Signal;
use std::fs::File;
use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process::{Command, Stdio};

const NOW: Timespec = Timespec { tv_sec: 0, tv_nsec: 0 };
/// How long a file is watched to show that it does not become readable.
const BRIEFLY: Timespec = Timespec { tv_sec: 0, tv_nsec: 100_000_000 };
const TIMEOUT: Timespec = Timespec { tv_sec: TEST_TIMEOUT_S as i64, tv_nsec: 0 };

fn on_both_mounts(start: fn() -> Node, test: impl Fn(&Node, &Path)) {
    let node = start();
    test(&node, &node.mount());
    let node = start();
    test(&node, &RemoteMount::of_node(&node).path());
}

fn is_readable(file: &File, timeout: Timespec) -> bool {
    poll(&mut [PollFd::new(file, PollFlags::IN)], Some(&timeout)).unwrap() == 1
}

/// Waits until the file is readable, then reads once.
fn poll_and_read(mut file: &File, count: usize) -> String {
    assert!(is_readable(file, TIMEOUT));
    let mut buffer = vec![0; count];
    let length = file.read(&mut buffer).unwrap();
    String::from_utf8(buffer[..length].to_vec()).unwrap()
}

/// Calls `read` until it has returned as much text as expected, and compares.
fn assert_reads(expected: &str, mut read: impl FnMut() -> String) {
    let mut text = String::new();
    while text.len() < expected.len() {
        text += &read();
        assert!(expected.starts_with(&text), "expected:\n{expected}\nread:\n{text}");
    }
}

fn open_read_write(path: &Path) -> File {
    File::options().read(true).write(true).open(path).unwrap()
}

fn open_nonblocking(path: &Path) -> File {
    File::options().read(true).custom_flags(OFlags::NONBLOCK.bits().cast_signed()).open(path).unwrap()
}

/// Creates VMs and returns their events, as a reader that never polls sees them.
fn create_vms(node: &Node, count: usize) -> String {
    let events = open_nonblocking(&node.mount().join("vms/events"));
    for _ in 0..count {
        node.new_vm("image=tiny").unwrap();
    }
    let text = std::io::read_to_string(events).unwrap();
    assert!(text.lines().count() >= count, "{text}");
    text
}

fn shell_output(shell: &str, directory: &Path, script: &str) -> String {
    let output = Command::new(shell).args(["-c", script]).current_dir(directory).output().unwrap();
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

struct Epoll(OwnedFd);

impl Epoll {
    fn watch(file: &File, flags: epoll::EventFlags) -> Epoll {
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC).unwrap();
        epoll::add(&epoll, file, epoll::EventData::new_u64(0), flags).unwrap();
        Epoll(epoll)
    }

    fn wakes(&self, timeout: Timespec) -> bool {
        let mut events = Vec::with_capacity(1);
        epoll::wait(&self.0, rustix::buffer::spare_capacity(&mut events), Some(&timeout)).unwrap() == 1
    }
}

#[test]
fn zsh_read_times_out_and_loses_no_event() {
    on_both_mounts(simulated, |node, mount| {
        let expected = open_nonblocking(&node.mount().join("vms/events"));
        let script = format!(
            "read -t 0.2 line < events || echo timeout
             exec 3< vms/events
             read -t 0.2 line <&3 || echo timeout
             echo image=tiny > vms/new; echo image=tiny > vms/new
             for n in 1 2; do read -r -t {TEST_TIMEOUT_S} line <&3; print -r -- $line; done"
        );
        let printed = shell_output("zsh", mount, &script);
        let events: String = BufReader::new(expected).lines().take(2).map(|line| line.unwrap() + "\n").collect();
        assert_eq!(printed, format!("timeout\ntimeout\n{events}"));
    });
}

/// bash ignores every other timeout on a regular file.
#[test]
fn bash_read_with_a_timeout_of_zero_tests_for_an_event() {
    on_both_mounts(simulated, |_, mount| {
        let script = format!(
            "exec 3< vms/events
             read -t 0 <&3 || echo none
             echo image=tiny > vms/new
             until read -t 0 <&3; do ((SECONDS < {TEST_TIMEOUT_S})) || exit; sleep 0.01; done
             read -r line <&3; echo \"$line\""
        );
        let printed = shell_output("bash", mount, &script);
        assert!(printed.starts_with("none\n") && printed.contains("vms/1 "), "{printed}");
    });
}

#[test]
fn level_triggered_epoll_delivers_each_event_once() {
    on_both_mounts(simulated, |node, mount| {
        let events = File::open(mount.join("vms/events")).unwrap();
        let epoll = Epoll::watch(&events, epoll::EventFlags::IN);
        for count in [1, 20, 1] {
            assert!(!epoll.wakes(BRIEFLY));
            assert_reads(&create_vms(node, count), || {
                assert!(epoll.wakes(TIMEOUT));
                poll_and_read(&events, 7)
            });
        }
    });
}

/// Go and tokio work this way.
#[test]
fn edge_triggered_epoll_reads_until_eagain() {
    on_both_mounts(simulated, |node, mount| {
        let mut events = File::open(mount.join("vms/events")).unwrap();
        let epoll = Epoll::watch(&events, epoll::EventFlags::IN | epoll::EventFlags::ET);
        rustix::fs::fcntl_setfl(&events, OFlags::NONBLOCK).unwrap();
        for count in [1, 20, 1] {
            assert_reads(&create_vms(node, count), || {
                assert!(epoll.wakes(TIMEOUT));
                let mut text = Vec::new();
                assert_eq!(events.read_to_end(&mut text).unwrap_err().kind(), ErrorKind::WouldBlock);
                String::from_utf8(text).unwrap()
            });
        }
    });
}

#[test]
fn resuming_discards_events_that_were_read_ahead() {
    on_both_mounts(simulated, |node, mount| {
        let mut events = open_read_write(&mount.join("vms/events"));
        let mut history = create_vms(node, 3);
        // First with a read-ahead that has completed, then with one that is still waiting.
        for readable in [true, false] {
            assert_eq!(is_readable(&events, if readable { TIMEOUT } else { BRIEFLY }), readable);
            let (_, rest) = history.split_once('\n').unwrap();
            let from = rest.split(' ').next().unwrap();
            events.write_all(format!("from={from}\n").as_bytes()).unwrap();
            assert_reads(rest, || poll_and_read(&events, 4096));
            history = rest.to_owned();
        }
        assert!(!is_readable(&events, BRIEFLY));
        assert!(events.write(b"from=never\n").is_err());
        assert_reads(&create_vms(node, 1), || poll_and_read(&events, 4096));
    });
}

#[test]
fn job_output_and_wait_wake_a_poll() {
    on_both_mounts(Node::qemu, |node, mount| {
        node.write("jobs/new", "cmd='cat; sleep 1000' in=open\n").unwrap();
        let [out, wait] = ["out", "wait"].map(|name| File::open(mount.join("jobs/1").join(name)).unwrap());
        assert!(!is_readable(&out, BRIEFLY));
        node.write("jobs/1/in", "one\ntwo\n").unwrap();
        assert_reads("one\ntwo\n", || poll_and_read(&out, 4096));
        assert!(!is_readable(&out, BRIEFLY) && !is_readable(&wait, BRIEFLY));
        node.write("jobs/1/ctl", "cancel\n").unwrap();
        assert_eq!(poll_and_read(&wait, 4096), node.read("jobs/1/wait"));
        for file in [&out, &wait] {
            assert_eq!(poll_and_read(file, 4096), "", "the end of the file is readable");
        }
    });
}

#[test]
fn files_that_never_block_are_always_ready() {
    on_both_mounts(simulated, |_, mount| {
        for path in ["status", "err", "log", "sync", "vms/new"] {
            assert!(is_readable(&File::open(mount.join(path)).unwrap(), NOW), "{path}");
        }
        let events = open_nonblocking(&mount.join("vms/events"));
        assert!(is_readable(&events, NOW));
        assert_eq!(poll_and_read(&events, 4096), "");
        let mut new = open_read_write(&mount.join("vms/new"));
        assert!(is_readable(&new, NOW));
        new.write_all(b"image=tiny\n").unwrap();
        assert_eq!(poll_and_read(&new, 4096), "1\n", "the reply, not the usage text");
    });
}

#[test]
fn killed_reader_of_a_polled_file_loses_no_event() {
    on_both_mounts(simulated, |node, mount| {
        let events = File::open(mount.join("vms/events")).unwrap();
        assert!(!is_readable(&events, BRIEFLY));
        let mut cat = Command::new("cat").stdin(events.try_clone().unwrap()).stdout(Stdio::piped()).spawn().unwrap();
        let expected = create_vms(node, 1);
        let mut text = vec![0; expected.len()];
        cat.stdout.as_mut().unwrap().read_exact(&mut text).unwrap();
        assert_eq!(text, expected.as_bytes());
        assert!(!is_readable(&events, BRIEFLY));
        assert_dies_from(cat, Signal::KILL);
        assert_reads(&create_vms(node, 1), || poll_and_read(&events, 4096));
    });
}

/// Go polls every file from its open on.
#[test]
fn a_polled_call_gives_each_reply_once_and_repeats_no_verb() {
    on_both_mounts(simulated, |node, mount| {
        node.new_vm("image=tiny memory=64M").unwrap();
        let mut call = open_read_write(&mount.join("vms/1/call"));
        for verb in ["start\n", "restart\n", "restart\n"] {
            assert!(is_readable(&call, TIMEOUT));
            call.write_all(verb.as_bytes()).unwrap();
            assert_reads("done\n", || poll_and_read(&call, 2));
        }
        // A reply that a poll has fetched outlasts a refusal.
        call.write_all(b"start\n").unwrap();
        assert!(is_readable(&call, TIMEOUT));
        call.write_all(b"fly\n").unwrap_err();
        assert!(is_readable(&call, TIMEOUT));
        call.write_all(b"start\n").unwrap();
        assert_reads("done\nrefused EINVAL", || poll_and_read(&call, 1));
        let script = "grep ^generation status; exec 3<>call; cd ..; echo delete force=yes >&3; sleep 0.5; cat <&3";
        assert_eq!(shell_output("bash", &mount.join("vms/1"), script), "generation 3\ndone\n");
    });
}
