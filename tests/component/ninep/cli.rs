//! The CLI's file commands against the toy tree.

use super::fixture::TestServer;
use super::toy_tree::README;
use crate::support::wait::wait_for;
use std::io::{BufRead, BufReader, Read, Write};
use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::Ordering;

fn blixard(server: &TestServer, arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_blixard"));
    command.args(arguments).env("BLIXARD", server.unix().to_string());
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

fn run(server: &TestServer, arguments: &[&str]) -> Output {
    blixard(server, arguments).output().unwrap()
}

/// Runs a command that must succeed, and returns its stdout.
fn stdout_of(server: &TestServer, arguments: &[&str]) -> String {
    let output = run(server, arguments);
    assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// Runs a command that must fail, and returns its stderr.
fn stderr_of(server: &TestServer, arguments: &[&str]) -> String {
    let output = run(server, arguments);
    assert_eq!((output.status.code(), output.stdout.len()), (Some(1), 0), "{arguments:?}");
    String::from_utf8(output.stderr).unwrap()
}

fn with_input(server: &TestServer, arguments: &[&str], input: &[u8]) -> Output {
    let mut child = blixard(server, arguments).stdin(Stdio::piped()).spawn().unwrap();
    // The command may fail before reading all its input.
    let _ = child.stdin.take().unwrap().write_all(input);
    child.wait_with_output().unwrap()
}

#[test]
fn ls_and_cat() {
    let server = TestServer::start();
    assert_eq!(stdout_of(&server, &["ls", "dir"]), "sub\nup\n");
    assert_eq!(stdout_of(&server, &["ls", "link/sub"]), "leaf\n");
    assert_eq!(stdout_of(&server, &["ls", "README"]), "README\n");
    assert!(stdout_of(&server, &["ls"]).starts_with("README\nbig\necho\n"));
    let long = stdout_of(&server, &["ls", "-l"]);
    assert!(long.contains("-r--r--r--   1    42    43       15 2023-11-14T22:13:20.123Z README\n"), "{long}");
    assert!(long.contains(" link -> dir\n"), "{long}");
    assert_eq!(stdout_of(&server, &["ls", "-l", "many"]).lines().count(), 5000);
    assert_eq!(
        stdout_of(&server, &["cat", "README", "dir/sub/leaf", "dir/up"]).as_bytes(),
        [README, b"leaf\n", README].concat()
    );
    assert_eq!(stderr_of(&server, &["cat", "nowhere"]), "blixard: nowhere: No such file or directory\n");
    assert_eq!(stderr_of(&server, &["cat", "secret"]), "blixard: secret: permission denied: the toy tree says so\n");
    let tcp = server.tcp.to_string();
    assert_eq!(stdout_of(&server, &["--at", &tcp, "cat", "README"]).as_bytes(), README);
}

#[test]
fn write_sends_one_message_and_prints_the_error_text() {
    let server = TestServer::start();
    assert_eq!(stdout_of(&server, &["write", "ctl", "ok"]), "");
    assert_eq!(stdout_of(&server, &["write", "--append", "ctl", "ok\nok"]), "");
    let message = "blixard: ctl: invalid command 'strat': only ok is known\n";
    assert_eq!(stderr_of(&server, &["write", "ctl", "strat"]), message);
    assert_eq!(stderr_of(&server, &["write", "ctl", "strat"]), message, "the second time too");
    assert!(stderr_of(&server, &["write", "README", "x"]).starts_with("blixard: README: permission denied"));
    for arguments in [&["write", "ctl"][..], &["write", "ctl", "-"]] {
        assert!(with_input(&server, arguments, b"ok\nok\n").status.success());
        let long = with_input(&server, arguments, &vec![b'x'; 2 << 20]);
        let message = String::from_utf8(long.stderr).unwrap();
        assert!(message.contains("exceeds the limit of 131048 bytes"), "{message}");
    }
    assert!(stderr_of(&server, &["rm", "README"]).contains("no permission: rmdir the object's directory"));
    assert_eq!(stdout_of(&server, &["rm", "link/sub"]), "");
}

#[test]
fn debug_flag_prints_9p_messages() {
    let server = TestServer::start();
    let output = run(&server, &["-D", "cat", "README"]);
    assert_eq!(output.stdout, README);
    let text = String::from_utf8(output.stderr).unwrap();
    let lines: Vec<&str> = text.lines().collect();
    assert_eq!(lines[0], "Tversion tag 65535 msize 131072 version '9P2000.L'");
    assert_eq!(lines[1], "Rversion tag 65535 msize 131072 version '9P2000.L'");
    let walk = |line: &&str| line.starts_with("Twalk tag ") && line.ends_with(" nwname 1 0:README");
    assert!(lines.iter().any(walk), "{text}");
    let read = |line: &&str| line.starts_with("Rread tag ") && line.contains("count 15 '");
    assert!(lines.iter().any(read), "{text}");
    assert!(lines.iter().all(|line| line.starts_with(['T', 'R'])), "{text}");
}

#[test]
fn missing_server_is_reported_with_advice() {
    let server = TestServer::start();
    let message = stderr_of(&server, &["--at", "unix!/nowhere/sock", "status"]);
    assert!(message.starts_with("blixard: no server answers at unix!/nowhere/sock: "), "{message}");
    assert!(
        message
            .ends_with("is a node running? start one with 'blixard serve', or select another with --at or BLIXARD\n")
    );
    let wrong = run(&server, &["--at", "/nowhere/sock", "status"]);
    assert_eq!(wrong.status.code(), Some(2));
    assert!(String::from_utf8(wrong.stderr).unwrap().contains("expected a form such as tcp!127.0.0.1!564"));
}

fn wait(mut child: Child) -> Option<i32> {
    let mut code = None;
    wait_for("the command to exit", || {
        code = child.try_wait().unwrap().map(|status| status.code());
        code.is_some()
    });
    code.flatten()
}

#[test]
fn cat_streams_output_and_exits_when_its_pipe_closes() {
    let server = TestServer::start();
    let is_blocked = || server.toy.waiting.load(Ordering::SeqCst) == 1;
    let mut cat = blixard(&server, &["cat", "block"]).spawn().unwrap();
    let mut lines = BufReader::new(cat.stdout.take().unwrap());
    let mut line = String::new();
    for _ in 0..2 {
        wait_for("the read to block", is_blocked);
        server.toy.release();
        lines.read_line(&mut line).unwrap();
    }
    assert_eq!(line, "released\nreleased\n");
    wait_for("the read to block", is_blocked);
    // Close the pipe while the stream is idle, so that no write can fail with EPIPE.
    drop(lines);
    let mut error = cat.stderr.take().unwrap();
    assert_eq!(wait(cat), Some(141));
    let mut stderr = String::new();
    error.read_to_string(&mut stderr).unwrap();
    assert_eq!(stderr, "");
    wait_for("the read to be cancelled", || server.toy.waiting.load(Ordering::SeqCst) == 0);
}
