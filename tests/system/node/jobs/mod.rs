//! End-to-end job tests: a real daemon and real processes, over FUSE and 9P.

mod crash_stress;
mod daemon_crash;
mod doc_examples;
mod guest;
mod host_paths;
mod large_input;
mod limits;
mod power_cut;
mod results;
mod sandbox;
mod secrets;
mod sent_files;

use super::fixture::Node;
use super::transcripts::run_transcript;
use crate::support::wait::{TEST_TIMEOUT, wait_for};
use rustix::process::{Pid, Signal, kill_process};
use std::io::{BufRead, BufReader, Read, Write};
use std::process::{Child, Command, Output, Stdio};

/// Reads a job's file to EOF, with a timeout.
fn read_bytes(node: &Node, path: &str) -> Vec<u8> {
    let (sender, receiver) = std::sync::mpsc::channel();
    let at = node.mount().join(path);
    std::thread::spawn(move || sender.send(std::fs::read(at)));
    match receiver.recv_timeout(TEST_TIMEOUT) {
        Ok(read) => read.unwrap_or_else(|error| panic!("{path}: {error}")),
        Err(_) => panic!("no EOF on {path}; {}", node.read("jobs/list")),
    }
}

fn read_text(node: &Node, path: &str) -> String {
    String::from_utf8_lossy(&read_bytes(node, path)).into_owned()
}

/// Creates a job and returns its id.
fn new_job(node: &Node, line: &str) -> u64 {
    let mut file = std::fs::File::options().read(true).write(true).open(node.mount().join("jobs/new")).unwrap();
    file.write_all(format!("{line}\n").as_bytes()).unwrap_or_else(|e| panic!("{line}: {e}: {}", node.read("err")));
    let mut response = String::new();
    file.read_to_string(&mut response).unwrap();
    response.trim().parse().unwrap_or_else(|_| panic!("new returned {response:?}"))
}

/// Waits for a job and returns its final state.
fn final_state(node: &Node, id: u64) -> String {
    read_text(node, &format!("jobs/{id}/wait")).trim().to_owned()
}

fn job_stdout(node: &Node, id: u64) -> String {
    read_text(node, &format!("jobs/{id}/out"))
}

/// Deletes all jobs, then asserts that no process, cgroup, directory or allocation remains.
fn delete_jobs_and_assert_clean(node: &Node) {
    let ids: Vec<u64> =
        node.read("jobs/list").lines().skip(1).map(|l| parse_number(l.split_whitespace().next().unwrap())).collect();
    for id in ids {
        if !node.mount().join(format!("jobs/{id}")).exists() {
            // An array element that was deleted with its array.
            continue;
        }
        let _ = node.write(&format!("jobs/{id}/ctl"), "cancel\n");
        final_state(node, id);
        std::fs::remove_dir(node.mount().join(format!("jobs/{id}"))).unwrap();
    }
    assert_no_job_resources(node);
}

fn parse_number(text: &str) -> u64 {
    text.parse().unwrap_or_else(|_| panic!("{text:?} is not a number"))
}

/// Asserts that no host resource or allocation of any job remains.
fn assert_no_job_resources(node: &Node) {
    let paths = || std::fs::read_dir(node.data().join("jobs")).unwrap().flatten().map(|entry| entry.path());
    // A template belongs to the node, which keeps it for later jobs.
    let dirs = || Vec::from_iter(paths().filter(|dir| !dir.join("template").exists()));
    wait_for(format!("the removal of {:?}", dirs()), || dirs().is_empty());
    wait_for("all job processes to exit", || node.job_processes().is_empty());
    let objects = || node.host_objects();
    wait_for(format!("the removal of {:?}", objects()), || objects().is_empty());
    let mounts = std::fs::read_to_string("/proc/mounts").unwrap();
    assert!(!mounts.contains(node.data().to_str().unwrap()), "{mounts}");
    let name = node.read("nodes/list").lines().nth(1).unwrap().split_whitespace().next().unwrap().to_owned();
    let json: serde_json::Value = serde_json::from_str(&node.read(&format!("nodes/{name}/json"))).unwrap();
    assert_eq!((json["memory_promised"].as_u64(), json["vcpus_promised"].as_u64()), (Some(0), Some(0)), "{json}");
    wait_for("all job tasks to finish", || {
        node.value(&format!("nodes/{name}/status"), "jobs-here").as_deref() == Some("0")
    });
}

fn run_job_transcript(shell: &str) {
    let node = Node::qemu();
    run_transcript(&node, shell, "jobs/everyday.sh");
    delete_jobs_and_assert_clean(&node);
}

#[test]
fn job_transcript_passes_in_bash() {
    run_job_transcript("bash");
}

#[test]
fn job_transcript_passes_in_dash() {
    run_job_transcript("dash");
}

#[test]
fn job_transcript_passes_in_zsh() {
    run_job_transcript("zsh");
}

#[test]
fn job_transcript_passes_over_9p() {
    let node = Node::qemu();
    run_transcript(&node, "bash", "jobs/commands.sh");
    delete_jobs_and_assert_clean(&node);
}

#[test]
fn sweeps_and_retries_work() {
    let node = Node::qemu();
    run_transcript(&node, "bash", "jobs/sweep.sh");
    delete_jobs_and_assert_clean(&node);
}

/// Spawns the CLI with piped standard streams.
fn spawn_cli(node: &Node, arguments: &[&str]) -> Child {
    Command::new(env!("CARGO_BIN_EXE_blixard"))
        .args(arguments)
        .env("BLIXARD", node.dial())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap()
}

fn lossy_text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn next_line(output: &mut impl BufRead) -> String {
    let mut line = String::new();
    output.read_line(&mut line).unwrap();
    line
}

#[test]
fn ctrl_c_cancels_a_followed_job_and_shows_its_final_output() {
    let node = Node::qemu();
    let command = "trap 'echo bye; exit 7' TERM; echo on; while :; do sleep 0.1; done";
    let mut child = spawn_cli(&node, &["run", command, "--follow"]);
    let mut transcript = BufReader::new(child.stdout.take().unwrap());
    assert_eq!(next_line(&mut transcript), "on\n");
    kill_process(Pid::from_child(&child), Signal::INT).unwrap();
    assert_eq!(next_line(&mut transcript), "bye\n");
    assert_eq!(child.wait().unwrap().code(), Some(130));
    assert_eq!(final_state(&node, 1), "cancelled");
    assert_eq!(node.value("jobs/1/result", "exit").as_deref(), Some("ended"));
    delete_jobs_and_assert_clean(&node);
}

#[test]
fn terminating_the_cli_cancels_the_job_it_follows_or_feeds() {
    let node = Node::qemu();
    let mut fed = spawn_cli(&node, &["run", "cat; echo that was all", "-i"]);
    // Take stdin so that it stays open: `wait` would close it.
    let mut input = fed.stdin.take().unwrap();
    input.write_all(b"the first half\n").unwrap();
    assert_eq!(next_line(&mut BufReader::new(fed.stdout.take().unwrap())), "1\n");
    kill_process(Pid::from_child(&fed), Signal::TERM).unwrap();
    assert_eq!(
        (fed.wait().unwrap().code(), &*final_state(&node, 1)),
        (Some(130), "cancelled"),
        "partial input must not count as complete"
    );
    drop(input);
    let piped = node.shell("sh", "blixard run 'while :; do echo on; sleep 0.1; done' -f | head -n 1");
    assert_eq!((&*lossy_text(&piped.stdout), &*final_state(&node, 2)), ("on\n", "cancelled"));
    let several = node.shell("sh", "id=$(blixard run 'sleep 60'); blixard cancel 99 $id");
    assert!(several.status.code() == Some(1) && lossy_text(&several.stderr).contains("job 99 was not found"));
    assert_eq!(final_state(&node, 3), "cancelled");
    let unquoted = node.shell("sh", "blixard run echo hello");
    assert!(lossy_text(&unquoted.stderr).contains("blixard run 'echo hello'"), "{}", lossy_text(&unquoted.stderr));
    delete_jobs_and_assert_clean(&node);
}

#[test]
fn interactive_input_is_streamed_line_by_line() {
    let node = Node::qemu();
    let mut child = spawn_cli(&node, &["run", "while read -r line; do echo \"got $line\"; done; exit 3", "-i", "-f"]);
    let mut stdin = child.stdin.take().unwrap();
    let mut transcript = BufReader::new(child.stdout.take().unwrap());
    for n in 0..5 {
        writeln!(stdin, "line {n}").unwrap();
        assert_eq!(next_line(&mut transcript), format!("got line {n}\n"));
    }
    drop(stdin);
    assert_eq!(next_line(&mut transcript), "");
    assert_eq!(child.wait().unwrap().code(), Some(3));
    delete_jobs_and_assert_clean(&node);
}

#[test]
fn follow_exits_with_the_job_despite_unread_input() {
    let node = Node::qemu();
    let mut open = spawn_cli(&node, &["run", "echo hi; exit 3", "-i", "-f"]);
    let stdin = open.stdin.take().unwrap();
    let mut transcript = String::new();
    open.stdout.take().unwrap().read_to_string(&mut transcript).unwrap();
    assert_eq!((&*transcript, open.wait().unwrap().code()), ("hi\n", Some(3)), "stdin was neither written nor closed");
    drop(stdin);
    let head = node.shell("sh", "seq 1 1000 | blixard run 'head -n 1' -i -f");
    assert_eq!((String::from_utf8_lossy(&head.stdout), head.status.code()), ("1\n".into(), Some(0)));
    delete_jobs_and_assert_clean(&node);
}

#[test]
fn partial_input_resumes_by_idempotency_key() {
    let mut node = Node::qemu();
    for _ in 0..2 {
        let complete = node.shell("sh", "seq 3 | blixard run 'wc -l' -i -f id=whole");
        assert_eq!((&*lossy_text(&complete.stdout), complete.status.code()), ("3\n", Some(0)));
    }
    // The job has dropped its input by now.
    let changed = node.shell("sh", "seq 4 | blixard run 'wc -l' -i -f id=whole");
    assert_eq!((&*lossy_text(&changed.stdout), changed.status.code()), ("", Some(125)));
    // With a name for its input, the command does not wait for the end of it.
    let mut cut = spawn_cli(&node, &["run", "wc -l", "-i", "id=cut", "input-id=1"]);
    let mut input = cut.stdin.take().unwrap();
    input.write_all(b"1\n").unwrap();
    let status = node.mount().join("jobs/2/status");
    let has_partial_input =
        || std::fs::read_to_string(&status).is_ok_and(|status| status.contains("\ninput 2 so far\n"));
    wait_for("the partial input", has_partial_input);
    // A daemon crash does not close the job's input.
    node.kill();
    drop(input);
    cut.wait().unwrap();
    node.start();
    let other = node.shell("sh", "seq 2 4 | blixard run 'wc -l' -i -f id=cut input-id=1");
    assert!(other.status.code() == Some(125) && lossy_text(&other.stderr).contains("job 2 already received different"));
    let complete = node.shell("sh", "seq 3 | blixard run 'wc -l' -i -f id=cut input-id=1");
    assert_eq!((&*lossy_text(&complete.stdout), complete.status.code()), ("3\n", Some(0)));
    delete_jobs_and_assert_clean(&node);
}

#[test]
fn cli_exits_on_sigterm_while_its_stdout_is_blocked() {
    let node = Node::qemu();
    let mut child = spawn_cli(&node, &["run", "yes", "-f"]);
    let mut transcript = BufReader::new(child.stdout.take().unwrap());
    assert_eq!(next_line(&mut transcript), "y\n");
    // By then the client has more output than the pipe holds.
    wait_for("enough output", || node.shell("sh", "blixard logs 1").stdout.len() > 1 << 20);
    kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
    assert_eq!((child.wait().unwrap().code(), &*final_state(&node, 1)), (Some(130), "cancelled"));
    delete_jobs_and_assert_clean(&node);
}

#[test]
fn input_directory_is_delivered_completely_or_not_at_all() {
    let node = Node::qemu();
    let transcript = |output: Output| format!("{}{}", lossy_text(&output.stdout), lossy_text(&output.stderr));
    let run = |command: &str, more: &str| {
        let line = format!("d=$(mktemp -d) && mkdir $d/a && echo of > $d/a/b && ln -s b $d/a/c && {more}");
        node.shell("sh", &format!("{line} blixard run '{command}' --files $d -f; code=$?; rm -r $d; exit $code"))
    };
    let same = run("cat a/b a/c; readlink a/c; cat; exit 3", "");
    assert_eq!((same.status.code(), &*lossy_text(&same.stdout)), (Some(3), "of\nof\nb\n"));
    assert_eq!(transcript(run("wc -c < large", "head -c 2M /dev/zero > $d/large;")), "2097152\n");
    let none = node.shell("sh", "blixard run true --files /nowhere");
    assert!(none.status.code() == Some(1) && transcript(none).contains("No such file"));
    assert_eq!(new_job(&node, "cmd=true in=none"), 3, "the failed command created no job");
    assert_eq!(final_state(&node, 3), "succeeded");
    // An archive truncated between two files, which tar(1) would accept.
    let cut = new_job(&node, "cmd='echo never' in=files");
    let archive = node.shell("sh", "d=$(mktemp -d) && echo 1 > $d/a && tar -C $d -c a; rm -r $d").stdout;
    std::fs::write(node.mount().join(format!("jobs/{cut}/in")), &archive[..1_024]).unwrap();
    assert_eq!((final_state(&node, cut), job_stdout(&node, cut)), ("failed".to_owned(), String::new()));
    assert!(node.read(&format!("jobs/{cut}/result")).contains("not a complete tar archive"));
    // A file that cannot be collected is reported.
    let pipe = new_job(&node, "cmd='mkfifo p'");
    assert_eq!(final_state(&node, pipe), "succeeded");
    let result = node.read(&format!("jobs/{pipe}/result"));
    assert!(result.contains("files-lost p: not a regular file, directory or link\n"), "{result}");
    delete_jobs_and_assert_clean(&node);
}

#[test]
fn all_readers_see_output_while_the_job_runs() {
    let node = Node::qemu();
    let id = new_job(&node, "cmd='while read -r line; do echo \"got $line\"; done' in=open");
    let open = || BufReader::new(std::fs::File::open(node.mount().join(format!("jobs/{id}/out"))).unwrap());
    let (mut one, mut other) = (open(), open());
    let mut logs = spawn_cli(&node, &["logs", "-f", &id.to_string()]);
    let mut third = BufReader::new(logs.stdout.take().unwrap());
    let mut input = std::fs::File::options().write(true).open(node.mount().join(format!("jobs/{id}/in"))).unwrap();
    for n in 0..3 {
        input.write_all(format!("{n}\n").as_bytes()).unwrap();
        let expected = format!("got {n}\n");
        assert_eq!(
            [next_line(&mut one), next_line(&mut other), next_line(&mut third)],
            [&*expected, &*expected, &*expected]
        );
        let so_far: String = (0..=n).map(|n| format!("got {n}\n")).collect();
        let now = node.shell("sh", &format!("blixard logs {id}"));
        assert_eq!(String::from_utf8_lossy(&now.stdout), so_far, "a reader that does not follow");
    }
    drop(input);
    assert_eq!(final_state(&node, id), "succeeded");
    assert_eq!([next_line(&mut one), next_line(&mut other), next_line(&mut third)], ["", "", ""]);
    assert!(logs.wait().unwrap().success());
    assert_eq!(job_stdout(&node, id), "got 0\ngot 1\ngot 2\n", "a later reader sees the same output");
    delete_jobs_and_assert_clean(&node);
}

#[test]
fn excess_output_is_truncated_with_a_marker() {
    let node = Node::qemu();
    let id = new_job(&node, "cmd='head -c 5000 /dev/zero; echo end >&2' output=1K in=none");
    assert_eq!(final_state(&node, id), "succeeded");
    let stdout = read_bytes(&node, &format!("jobs/{id}/out"));
    assert_eq!(&stdout[..1024], &[0; 1024]);
    assert_eq!(&stdout[1024..], b"\n# cut: 3976 bytes more\n");
    assert_eq!(node.value(&format!("jobs/{id}/result"), "out").as_deref(), Some("5000"));
    delete_jobs_and_assert_clean(&node);
}

#[test]
fn expired_job_is_removed_completely() {
    let node = Node::qemu();
    let mut events = BufReader::new(std::fs::File::open(node.mount().join("jobs/events")).unwrap());
    let ids: Vec<u64> = (0..3).map(|n| new_job(&node, &format!("cmd='echo {n}' keep=100ms in=none"))).collect();
    let mut gone = 0;
    while gone < ids.len() {
        let line = next_line(&mut events);
        assert!(!line.is_empty(), "the event stream ended");
        gone += usize::from(line.ends_with(" removed\n"));
    }
    assert_eq!(node.read("jobs/list").lines().count(), 1);
    assert_no_job_resources(&node);
}
