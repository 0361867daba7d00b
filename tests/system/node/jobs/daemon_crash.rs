//! Jobs across a SIGKILL of the daemon: all output and exit codes are preserved.

use super::{
    delete_jobs_and_assert_clean, final_state, job_stdout, new_job, next_line, read_bytes, read_text, spawn_cli,
};
use crate::node::fixture::Node;
use crate::support::wait::wait_for;
use rustix::process::{Signal, kill_process};
use std::io::{BufReader, Write};
use std::os::unix::net::UnixStream;

/// Opens a tree file for writing.
fn open_for_write(node: &Node, path: &str) -> std::fs::File {
    std::fs::File::options().append(true).open(node.mount().join(path)).unwrap()
}

/// Starts a job that prints `begun`, waits for a line of input, and then runs `then`.
fn start_job(node: &Node, then: &str) -> u64 {
    let id = new_job(node, &format!("cmd='echo begun; read -r word; {then}' in=open on-lost=fail"));
    let mut stdout = BufReader::new(std::fs::File::open(node.mount().join(format!("jobs/{id}/out"))).unwrap());
    assert_eq!(next_line(&mut stdout), "begun\n");
    // The output can arrive before the report of the start.
    wait_for("the job's pid", || node.value(&format!("jobs/{id}/status"), "pid").is_some());
    id
}

fn send_input(node: &Node, id: u64) {
    node.write(&format!("jobs/{id}/in"), "word\n").unwrap();
    node.write(&format!("jobs/{id}/ctl"), "go\n").unwrap();
}

#[test]
fn running_jobs_survive_and_are_adopted() {
    let mut node = Node::qemu();
    let (id, other) = (start_job(&node, "echo \"$word\"; exit 7"), start_job(&node, "echo \"$word\"; kill -9 $$"));
    let pid = node.value(&format!("jobs/{id}/status"), "pid").unwrap();
    for _ in 0..3 {
        node.kill();
        node.start();
        assert_eq!(node.value(&format!("jobs/{id}/status"), "pid").unwrap(), pid);
    }
    send_input(&node, id);
    send_input(&node, other);
    assert_eq!((final_state(&node, id), final_state(&node, other)), ("failed".to_owned(), "failed".to_owned()));
    let exit = |id| node.value(&format!("jobs/{id}/result"), "exit").unwrap();
    assert_eq!((exit(id), exit(other)), ("code 7".to_owned(), "signal 9".to_owned()));
    assert_eq!(
        (job_stdout(&node, id), job_stdout(&node, other)),
        ("begun\nword\n".to_owned(), "begun\nword\n".to_owned())
    );
    assert_eq!(node.value(&format!("jobs/{id}/status"), "attempt").as_deref(), Some("1"));
    delete_jobs_and_assert_clean(&node);
}

/// The kernel cannot report the working directory of such a process.
#[test]
fn job_with_a_cwd_beyond_path_max_does_not_block_startup() {
    let mut node = Node::qemu();
    let deep = "name=$(printf %0250d 0); for n in $(seq 20); do mkdir $name; cd $name; done";
    let id = start_job(&node, &format!("{deep}; echo deep; read -r word; exit 3"));
    let mut input = open_for_write(&node, &format!("jobs/{id}/in"));
    input.write_all(b"word\n").unwrap();
    let mut stdout = BufReader::new(std::fs::File::open(node.mount().join(format!("jobs/{id}/out"))).unwrap());
    assert_eq!([next_line(&mut stdout), next_line(&mut stdout)], ["begun\n", "deep\n"]);
    drop(stdout);
    node.kill();
    node.start();
    input = open_for_write(&node, &format!("jobs/{id}/in"));
    input.write_all(b"word\n").unwrap();
    drop(input);
    assert_eq!(final_state(&node, id), "failed");
    assert_eq!(node.value(&format!("jobs/{id}/result"), "exit").as_deref(), Some("code 3"));
    delete_jobs_and_assert_clean(&node);
}

#[test]
fn exit_while_the_daemon_is_down_is_reported() {
    let mut node = Node::qemu();
    // The job must proceed without input: input might only be in the log, not yet delivered, when the daemon dies.
    let line = "echo begun; sleep 2; head -c 200000 /dev/zero | tr \"\\\\0\" x; echo lost >&2; exit 9";
    let id = new_job(&node, &format!("cmd='{line}' in=none on-lost=fail"));
    let mut stdout = BufReader::new(std::fs::File::open(node.mount().join(format!("jobs/{id}/out"))).unwrap());
    assert_eq!(next_line(&mut stdout), "begun\n");
    drop(stdout);
    node.kill();
    wait_for("the job to exit", || node.job_processes().is_empty());
    node.start();
    assert_eq!(final_state(&node, id), "failed");
    assert_eq!(node.value(&format!("jobs/{id}/result"), "exit").as_deref(), Some("code 9"));
    assert!(read_bytes(&node, &format!("jobs/{id}/out")) == [b"begun\n".to_vec(), vec![b'x'; 200_000]].concat());
    assert_eq!(read_text(&node, &format!("jobs/{id}/err")), "lost\n");
    delete_jobs_and_assert_clean(&node);
}

#[test]
fn cancel_survives_an_immediate_daemon_crash() {
    let mut node = Node::qemu();
    let id = start_job(&node, "sleep 1000");
    node.write(&format!("jobs/{id}/ctl"), "cancel\n").unwrap();
    node.kill();
    node.start();
    assert_eq!(final_state(&node, id), "cancelled");
    wait_for("the job to exit", || node.job_processes().is_empty());
    delete_jobs_and_assert_clean(&node);
}

/// Acknowledged input is kept, and unacknowledged input may be. A client that resumes from there delivers each byte
/// once.
#[test]
fn input_resumes_after_a_daemon_crash() {
    let mut node = Node::qemu();
    let words: Vec<u8> = (0..20_000_u32).flat_map(|n| format!("{n}\n").into_bytes()).collect();
    let id = new_job(&node, "cmd=cat in=open");
    let path = format!("jobs/{id}/in");
    let (mut acknowledged, mut open) = (0, Vec::new());
    for (round, part) in words.chunks(10_000).enumerate() {
        // A close would end the input, so keep the file open or kill the daemon first.
        let mut input = open_for_write(&node, &path);
        input.write_all(part).unwrap();
        open.push(input);
        acknowledged += part.len();
        if round % 3 == 1 {
            node.kill();
            open.clear();
            node.start();
        }
        assert!(read_bytes(&node, &path) == words[..acknowledged], "acknowledged input is kept");
    }
    node.write(&format!("jobs/{id}/ctl"), "go\n").unwrap();
    assert_eq!(final_state(&node, id), "succeeded");
    assert!(read_bytes(&node, &format!("jobs/{id}/out")) == words);
    delete_jobs_and_assert_clean(&node);
}

/// A clean shutdown, as for an upgrade, drops all open files. That must not count as a client's close.
#[test]
fn node_shutdown_does_not_close_job_input() {
    let mut node = Node::qemu();
    let mut writer = spawn_cli(&node, &["run", "cat", "--stdin", "--follow"]);
    writer.stdin.as_mut().unwrap().write_all(b"one\n").unwrap();
    // Without a reader, the CLI would cancel the job.
    let mut stdout = BufReader::new(writer.stdout.take().unwrap());
    assert_eq!(next_line(&mut stdout), "one\n");
    let mounted_input = open_for_write(&node, "jobs/1/in");
    node.stop();
    assert!(!writer.wait().unwrap().success(), "the client reports the shutdown");
    drop(mounted_input);
    node.start();
    assert_eq!(node.read("jobs/1/state"), "running\n");
    node.write("jobs/1/in", "two\n").unwrap();
    assert_eq!(final_state(&node, 1), "succeeded");
    assert_eq!(job_stdout(&node, 1), "one\ntwo\n");
    delete_jobs_and_assert_clean(&node);
}

/// A job that was created but not yet started runs after the restart.
#[test]
fn job_created_just_before_a_crash_runs() {
    let mut node = Node::qemu();
    let mut ids = Vec::new();
    for round in 0..4 {
        let once = new_job(&node, &format!("cmd='echo once {round}' in=none on-lost=fail"));
        let retried = new_job(&node, &format!("cmd='echo {round}; exit {round}' in=none"));
        ids.push((round, once, retried));
        node.kill();
        node.start();
    }
    for (round, once, retried) in ids {
        assert_eq!(final_state(&node, retried), if round == 0 { "succeeded" } else { "failed" });
        assert_eq!(node.value(&format!("jobs/{retried}/result"), "exit").unwrap(), format!("code {round}"));
        assert_eq!(job_stdout(&node, retried), format!("{round}\n"));
        // At most once: the job either ran, or was lost and not retried.
        let (state, status) = (final_state(&node, once), node.read(&format!("jobs/{once}/status")));
        assert!(status.contains("\nattempt 1\n"), "{status}");
        match &*state {
            "succeeded" => assert_eq!(job_stdout(&node, once), format!("once {round}\n")),
            // It is unknown whether the process started.
            "failed" => assert!(status.contains("\nerror ") && !status.contains("\nexit "), "{status}"),
            other => panic!("{other}: {status}"),
        }
    }
    delete_jobs_and_assert_clean(&node);
}

/// The daemon dies after writing the plan but before a process exists. Nothing has run, so the attempt is started.
#[test]
fn recorded_attempt_without_a_process_is_started() {
    let mut node = Node::qemu();
    for on_lost in ["retry", "fail"] {
        // Freeze the zygote so that it does not fork this job's shim.
        let zygote = node.child_pid("shim");
        kill_process(zygote, Signal::STOP).unwrap();
        let id = new_job(&node, &format!("cmd='echo begun' in=none on-lost={on_lost}"));
        let socket = node.data().join(format!("jobs/{id}-1-process/socket"));
        wait_for("the attempt's socket", || socket.exists());
        node.kill();
        kill_process(zygote, Signal::KILL).unwrap();
        wait_for("the socket to close", || UnixStream::connect(&socket).is_err());
        node.start();
        assert_eq!(final_state(&node, id), "succeeded", "{}", node.read(&format!("jobs/{id}/status")));
        assert_eq!(node.value(&format!("jobs/{id}/result"), "attempt").as_deref(), Some("1"));
        assert_eq!(job_stdout(&node, id), "begun\n");
    }
    delete_jobs_and_assert_clean(&node);
}
