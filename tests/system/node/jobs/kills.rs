//! SIGKILL of the daemon around jobs: each byte that they print and each code that they end with is there afterwards.

use super::{end_of, follows, leaves_nothing, line_of, new_job, out, text, until, whole};
use crate::node::support::Node;
use rustix::process::{Signal, kill_process};
use std::io::{BufReader, Write};
use std::os::unix::net::UnixStream;

/// A file of the tree for writing.
fn writes(node: &Node, path: &str) -> std::fs::File {
    std::fs::File::options().write(true).open(node.mount().join(path)).unwrap()
}

/// A job that has printed `begun`, and goes on when it is told something.
fn begun(node: &Node, then: &str) -> u64 {
    let id = new_job(node, &format!("cmd='echo begun; read -r word; {then}' in=open on-lost=fail"));
    let mut printed = BufReader::new(std::fs::File::open(node.mount().join(format!("jobs/{id}/out"))).unwrap());
    assert_eq!(line_of(&mut printed), "begun\n");
    id
}

fn tell(node: &Node, id: u64) {
    node.write(&format!("jobs/{id}/in"), "word\n").unwrap();
    node.write(&format!("jobs/{id}/ctl"), "go\n").unwrap();
}

#[test]
fn what_runs_goes_on_and_is_taken_back() {
    let mut node = Node::qemu();
    let (id, other) = (begun(&node, "echo \"$word\"; exit 7"), begun(&node, "echo \"$word\"; kill -9 $$"));
    let pid = node.value(&format!("jobs/{id}/status"), "pid").unwrap();
    for _ in 0..3 {
        node.kill();
        node.start();
        assert_eq!(node.value(&format!("jobs/{id}/status"), "pid").unwrap(), pid);
    }
    tell(&node, id);
    tell(&node, other);
    assert_eq!((end_of(&node, id), end_of(&node, other)), ("failed".to_owned(), "failed".to_owned()));
    let exit = |id| node.value(&format!("jobs/{id}/result"), "exit").unwrap();
    assert_eq!((exit(id), exit(other)), ("code 7".to_owned(), "signal 9".to_owned()));
    assert_eq!((out(&node, id), out(&node, other)), ("begun\nword\n".to_owned(), "begun\nword\n".to_owned()));
    assert_eq!(node.value(&format!("jobs/{id}/status"), "attempt").as_deref(), Some("1"));
    leaves_nothing(&node);
}

/// The kernel can't say where such a process is.
#[test]
fn one_that_is_deeper_in_folders_than_a_path_is_long_keeps_no_daemon_from_starting() {
    let mut node = Node::qemu();
    let deep = "name=$(printf %0250d 0); for n in $(seq 20); do mkdir $name; cd $name; done";
    let id = begun(&node, &format!("{deep}; echo deep; read -r word; exit 3"));
    let mut input = writes(&node, &format!("jobs/{id}/in"));
    input.write_all(b"word\n").unwrap();
    let mut printed = BufReader::new(std::fs::File::open(node.mount().join(format!("jobs/{id}/out"))).unwrap());
    assert_eq!([line_of(&mut printed), line_of(&mut printed)], ["begun\n", "deep\n"]);
    drop(printed);
    node.kill();
    node.start();
    input = writes(&node, &format!("jobs/{id}/in"));
    input.write_all(b"word\n").unwrap();
    drop(input);
    assert_eq!(end_of(&node, id), "failed");
    assert_eq!(node.value(&format!("jobs/{id}/result"), "exit").as_deref(), Some("code 3"));
    leaves_nothing(&node);
}

#[test]
fn what_ends_while_nobody_is_there_has_ended_as_it_did() {
    let mut node = Node::qemu();
    // What it was told might be in the log only when the daemon dies, and not with the job: it goes on by itself.
    let line = "echo begun; sleep 2; head -c 200000 /dev/zero | tr \"\\\\0\" x; echo lost >&2; exit 9";
    let id = new_job(&node, &format!("cmd='{line}' in=none on-lost=fail"));
    let mut printed = BufReader::new(std::fs::File::open(node.mount().join(format!("jobs/{id}/out"))).unwrap());
    assert_eq!(line_of(&mut printed), "begun\n");
    drop(printed);
    node.kill();
    until(&node, "its end", || node.job_processes().is_empty());
    node.start();
    assert_eq!(end_of(&node, id), "failed");
    assert_eq!(node.value(&format!("jobs/{id}/result"), "exit").as_deref(), Some("code 9"));
    assert!(whole(&node, &format!("jobs/{id}/out")) == [b"begun\n".to_vec(), vec![b'x'; 200_000]].concat());
    assert_eq!(text(&node, &format!("jobs/{id}/err")), "lost\n");
    leaves_nothing(&node);
}

#[test]
fn what_was_cancelled_is_ended_though_the_daemon_dies_at_once() {
    let mut node = Node::qemu();
    let id = begun(&node, "sleep 1000");
    node.write(&format!("jobs/{id}/ctl"), "cancel\n").unwrap();
    node.kill();
    node.start();
    assert_eq!(end_of(&node, id), "cancelled");
    until(&node, "that it is gone", || node.job_processes().is_empty());
    leaves_nothing(&node);
}

/// What was acknowledged is there, what was not may be; who goes on from there has given the job each byte once.
#[test]
fn input_goes_on_where_it_was_cut_off() {
    let mut node = Node::qemu();
    let words: Vec<u8> = (0..20_000_u32).flat_map(|n| format!("{n}\n").into_bytes()).collect();
    let id = new_job(&node, "cmd=cat in=open");
    let path = format!("jobs/{id}/in");
    let (mut acknowledged, mut open) = (0, Vec::new());
    for (round, part) in words.chunks(10_000).enumerate() {
        // A close is the end: it stays open, or the daemon is killed before it is closed.
        let mut input = writes(&node, &path);
        input.write_all(part).unwrap();
        open.push(input);
        acknowledged += part.len();
        if round % 3 == 1 {
            node.kill();
            open.clear();
            node.start();
        }
        assert!(whole(&node, &path) == words[..acknowledged], "what was acknowledged is kept");
    }
    node.write(&format!("jobs/{id}/ctl"), "go\n").unwrap();
    assert_eq!(end_of(&node, id), "succeeded");
    assert!(whole(&node, &format!("jobs/{id}/out")) == words);
    leaves_nothing(&node);
}

/// A node that is stopped, as for an update, lets go of all that is open; that is nobody's close.
#[test]
fn input_is_not_over_since_the_node_goes_down() {
    let mut node = Node::qemu();
    let mut writer = follows(&node, &["run", "cat", "--stdin", "--follow"]);
    writer.stdin.as_mut().unwrap().write_all(b"one\n").unwrap();
    // Without a reader it would cancel the job.
    let mut printed = BufReader::new(writer.stdout.take().unwrap());
    assert_eq!(line_of(&mut printed), "one\n");
    let here = writes(&node, "jobs/1/in");
    node.stop();
    assert!(!writer.wait().unwrap().success(), "it hears of it");
    drop(here);
    node.start();
    assert_eq!(node.read("jobs/1/state"), "running\n");
    node.write("jobs/1/in", "two\n").unwrap();
    assert_eq!(end_of(&node, 1), "succeeded");
    assert_eq!(out(&node, 1), "one\ntwo\n");
    leaves_nothing(&node);
}

/// Between the number and the process: it begins after the next start.
#[test]
fn what_was_made_is_run() {
    let mut node = Node::qemu();
    let mut ids = Vec::new();
    for round in 0..4 {
        let once = new_job(&node, &format!("cmd='echo once {round}' in=none on-lost=fail"));
        let more = new_job(&node, &format!("cmd='echo {round}; exit {round}' in=none"));
        ids.push((round, once, more));
        node.kill();
        node.start();
    }
    for (round, once, more) in ids {
        assert_eq!(end_of(&node, more), if round == 0 { "succeeded" } else { "failed" });
        assert_eq!(node.value(&format!("jobs/{more}/result"), "exit").unwrap(), format!("code {round}"));
        assert_eq!(out(&node, more), format!("{round}\n"));
        // At most once: it has run, or it was lost, and nobody has tried again.
        let (state, status) = (end_of(&node, once), node.read(&format!("jobs/{once}/status")));
        assert!(status.contains("\nattempt 1\n"), "{status}");
        match &*state {
            "succeeded" => assert_eq!(out(&node, once), format!("once {round}\n")),
            // Its process may have begun or not: nobody was there to see it.
            "failed" => assert!(status.contains("\nerror ") && !status.contains("\nexit "), "{status}"),
            other => panic!("{other}: {status}"),
        }
    }
    leaves_nothing(&node);
}

/// The daemon dies when it has written down what is to be begun, and before there is a process: nothing has run, so it is begun.
#[test]
fn what_was_written_down_and_has_no_process_is_begun() {
    let mut node = Node::qemu();
    for how in ["retry", "fail"] {
        // It makes the shims, and will not make this one.
        let nursery = node.child("shim");
        kill_process(nursery, Signal::STOP).unwrap();
        let id = new_job(&node, &format!("cmd='echo begun' in=none on-lost={how}"));
        let socket = node.data().join(format!("jobs/{id}-1-process/socket"));
        until(&node, "that it is written down", || socket.exists());
        node.kill();
        kill_process(nursery, Signal::KILL).unwrap();
        until(&node, "that nobody has its socket", || UnixStream::connect(&socket).is_err());
        node.start();
        assert_eq!(end_of(&node, id), "succeeded", "{}", node.read(&format!("jobs/{id}/status")));
        assert_eq!(node.value(&format!("jobs/{id}/result"), "attempt").as_deref(), Some("1"));
        assert_eq!(out(&node, id), "begun\n");
    }
    leaves_nothing(&node);
}
