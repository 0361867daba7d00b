//! `blixard exec` without a terminal.

use super::Fixture;
use rustix::process::{Pid, Signal, kill_process};
use std::io::{BufRead, BufReader};
use std::process::Child;

/// Starts a shell line in the guest and waits for its first line of output.
fn spawn(fixture: &Fixture, line: &str) -> Child {
    let mut child = fixture.command(&["exec", "web", "--", "sh", "-c", line]).spawn().unwrap();
    let mut first = String::new();
    BufReader::new(child.stdout.as_mut().unwrap()).read_line(&mut first).unwrap();
    assert_eq!(first, "started\n");
    child
}

#[test]
fn streams_statuses_and_signals_pass_through() {
    let f = Fixture::boot();
    f.ok("head -c 3000000 /dev/urandom > data
          blixard exec web -- sh -c 'tee /tmp/data; cat /tmp/data >&2' < data > out 2> err
          cmp data out; cmp data err");
    let arguments = r#"blixard exec web printf '[%s]' '' 'a b' "it's" '$HOME' $'\e\n\r\\' -t"#;
    assert_eq!(f.ok(arguments), "[][a b][it's][$HOME][\x1b\n\r\\][-t]");
    assert_eq!(
        f.ok("blixard exec web -- sh -c 'echo $HOME $PWD $USER ${PATH%%:*} ${PATH##*:}'"),
        "/root /root root /usr/local/sbin /snap/bin\n"
    );
    assert_eq!(f.ok("blixard exec web --env A='x y' --cwd /tmp -- sh -c 'echo $A $PWD'"), "x y /tmp\n");
    assert_eq!(f.ok("echo 'echo $((6 * 7))' | blixard exec web"), "42\n");
    assert_eq!(f.ok("echo kept | { blixard exec -n web cat; echo end; cat; }"), "end\nkept\n");
    assert_eq!(f.ok("blixard exec web -- head -c 3 < /dev/zero | wc -c"), "3\n");

    f.fails("blixard exec web -- sh -c 'echo no >&2; exit 7'", 7, "no");
    f.fails("blixard exec web -- sh -c 'kill -9 $$'", 137, "");
    f.fails("blixard exec web -- no-such", 127, "no-such: command not found");
    f.fails("blixard exec web -- /etc/passwd", 126, "Permission denied");
    f.fails("blixard exec web --cwd /no/such -- true", 125, "/no/such");
    f.fails("blixard exec web --env A -- true", 125, "NAME=VALUE");
    f.fails("blixard exec db -- true", 125, "VM 'db' was not found");
    f.fails("blixard exec web -- yes | head -n 1", 141, "");

    for (signal, code) in [(Signal::INT, 9), (Signal::TERM, 8)] {
        let mut child = spawn(&f, "trap 'exit 9' INT; trap 'exit 8' TERM; echo started; while :; do sleep 1; done");
        kill_process(Pid::from_child(&child), signal).unwrap();
        assert_eq!(child.wait().unwrap().code(), Some(code));
    }

    // The command gets SIGHUP when its client dies.
    let mut child = spawn(&f, "trap 'touch /tmp/hangup; exit' HUP; echo started; while :; do sleep 1; done");
    child.kill().unwrap();
    child.wait().unwrap();
    f.wait_in_guest("test -e /tmp/hangup");

    // More commands than either side keeps at a time.
    f.ok("for i in $(seq 70); do blixard exec web true; done");
    f.fails("blixard exec web sh -c 'sleep 2; reboot -f'", 125, "rebooted");
    f.wait_for_no_sessions();
}

#[test]
fn daemons_outlive_their_session_and_the_host_daemon() {
    let mut f = Fixture::boot();
    // Each daemon holds the session's output and keeps writing to it.
    for (flag, name) in [("-T", "pipes"), ("-t", "terminal")] {
        f.ok(&format!("blixard exec {flag} web -- sh -c 'while echo tick; do touch /tmp/{name}; sleep 0.2; done &'"));
    }
    f.ok("blixard exec web -- sh -c 'yes & echo $! > /tmp/yes' > /dev/null
          blixard exec web -- sh -c 'kill $(cat /tmp/yes)'");

    let child = spawn(&f, "echo $$ > /tmp/pid; echo started; exec sleep 1000");
    f.node.kill();
    assert_eq!(child.wait_with_output().unwrap().status.code(), Some(125));
    f.node.start();
    f.ok("blixard exec web -- rm -f /tmp/pipes /tmp/terminal");
    f.wait_in_guest("test -e /tmp/pipes -a -e /tmp/terminal -a ! -e /proc/$(cat /tmp/pid)");

    let child = spawn(&f, "echo started; sleep 1000");
    f.node.write("vms/web/ctl", "pause\n").unwrap();
    assert_eq!(f.node.read("vms/web/wait"), "paused\n");
    f.fails("blixard exec web true", 125, "is paused");
    f.node.write("vms/web/ctl", "kill\n").unwrap();
    let output = child.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(125));
    assert!(String::from_utf8_lossy(&output.stderr).contains("the VM has stopped"), "{output:?}");
    assert_eq!(f.node.read("vms/web/wait"), "stopped\n");
    f.fails("blixard exec web true", 125, "is stopped; start it with 'blixard start web'");
    f.fails("blixard console web", 1, "is not running");
    f.wait_for_no_sessions();
}
