//! Jobs as their users meet them: a real daemon, real processes, over the mount and over 9P.

mod contained;
mod guest;
mod kills;
mod many;
mod shown;

use super::support::{Node, PATIENCE_S};
use super::transcripts::play;
use rustix::process::{Pid, Signal, kill_process};
use std::io::{BufRead, BufReader, Read, Write};
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

/// Waits until something is so that nothing tells of.
fn until(node: &Node, what: &str, mut so: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(PATIENCE_S);
    while !so() {
        assert!(Instant::now() < deadline, "{what} did not come about; trace:\n{}", node.trace_text());
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// What of a job's files can be read to its end within the patience of a test.
fn whole(node: &Node, path: &str) -> Vec<u8> {
    let (sender, receiver) = std::sync::mpsc::channel();
    let at = node.mount().join(path);
    std::thread::spawn(move || sender.send(std::fs::read(at)));
    match receiver.recv_timeout(Duration::from_secs(PATIENCE_S)) {
        Ok(read) => read.unwrap_or_else(|error| panic!("{path}: {error}; trace:\n{}", node.trace_text())),
        Err(_) => panic!("{path} does not end; {}\ntrace:\n{}", node.read("jobs/list"), node.trace_text()),
    }
}

fn text(node: &Node, path: &str) -> String {
    String::from_utf8_lossy(&whole(node, path)).into_owned()
}

/// Makes a job, and gives its number.
fn new_job(node: &Node, line: &str) -> u64 {
    let mut file = std::fs::File::options().read(true).write(true).open(node.mount().join("jobs/new")).unwrap();
    file.write_all(format!("{line}\n").as_bytes()).unwrap_or_else(|e| panic!("{line}: {e}: {}", node.read("err")));
    let mut answer = String::new();
    file.read_to_string(&mut answer).unwrap();
    answer.trim().parse().unwrap_or_else(|_| panic!("new answered {answer:?}"))
}

/// The state in which a job ends.
fn end_of(node: &Node, id: u64) -> String {
    text(node, &format!("jobs/{id}/wait")).trim().to_owned()
}

fn out(node: &Node, id: u64) -> String {
    text(node, &format!("jobs/{id}/out"))
}

/// Deletes each job; then nothing is left of any: no process, cgroup, folder, nor promise.
fn leaves_nothing(node: &Node) {
    let ids: Vec<u64> =
        node.read("jobs/list").lines().skip(1).map(|l| number(l.split_whitespace().next().unwrap())).collect();
    for id in ids {
        if !node.mount().join(format!("jobs/{id}")).exists() {
            // It was one of an array, and went with it.
            continue;
        }
        let _ = node.write(&format!("jobs/{id}/ctl"), "cancel\n");
        end_of(node, id);
        std::fs::remove_dir(node.mount().join(format!("jobs/{id}"))).unwrap();
    }
    nothing_is_left(node);
}

fn number(text: &str) -> u64 {
    text.parse().unwrap_or_else(|_| panic!("{text:?} is no number"))
}

/// What there is on the host, and what is promised, when there is no job any more.
fn nothing_is_left(node: &Node) {
    let folders =
        || std::fs::read_dir(node.data().join("jobs")).unwrap().flatten().map(|e| e.path()).collect::<Vec<_>>();
    until(node, &format!("that nothing of a job is left in {:?}", folders()), || folders().is_empty());
    until(node, "that no process of a job is left", || node.job_processes().is_empty());
    let objects = || node.host_objects();
    until(node, &format!("that nothing is left of {:?}", objects()), || objects().is_empty());
    let mounts = std::fs::read_to_string("/proc/mounts").unwrap();
    assert!(!mounts.contains(node.data().to_str().unwrap()), "{mounts}");
    let name = node.read("nodes/list").lines().nth(1).unwrap().split_whitespace().next().unwrap().to_owned();
    let json: serde_json::Value = serde_json::from_str(&node.read(&format!("nodes/{name}/json"))).unwrap();
    assert_eq!((json["memory_promised"].as_u64(), json["vcpus_promised"].as_u64()), (Some(0), Some(0)), "{json}");
    until(node, "that no task of a job is left", || {
        node.value(&format!("nodes/{name}/status"), "jobs-here").as_deref() == Some("0")
    });
}

fn everyday(shell: &str) {
    let node = Node::qemu();
    play(&node, shell, "jobs/everyday.sh");
    leaves_nothing(&node);
}

#[test]
fn a_day_in_bash() {
    everyday("bash");
}

#[test]
fn a_day_in_dash() {
    everyday("dash");
}

#[test]
fn a_day_in_zsh() {
    everyday("zsh");
}

#[test]
fn a_day_over_9p() {
    let node = Node::qemu();
    play(&node, "bash", "jobs/commands.sh");
    leaves_nothing(&node);
}

/// The command line, as somebody who looks on starts it.
fn follows(node: &Node, arguments: &[&str]) -> Child {
    Command::new(env!("CARGO_BIN_EXE_blixard"))
        .args(arguments)
        .env("BLIXARD", node.dial())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap()
}

fn text_of(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// The next line that it prints.
fn line_of(output: &mut impl BufRead) -> String {
    let mut line = String::new();
    output.read_line(&mut line).unwrap();
    line
}

#[test]
fn ctrl_c_cancels_what_is_followed_and_shows_its_last_words() {
    let node = Node::qemu();
    let command = "trap 'echo bye; exit 7' TERM; echo on; while :; do sleep 0.1; done";
    let mut child = follows(&node, &["run", command, "--follow"]);
    let mut said = BufReader::new(child.stdout.take().unwrap());
    assert_eq!(line_of(&mut said), "on\n");
    kill_process(Pid::from_child(&child), Signal::INT).unwrap();
    assert_eq!(line_of(&mut said), "bye\n");
    assert_eq!(child.wait().unwrap().code(), Some(130));
    assert_eq!(end_of(&node, 1), "cancelled");
    assert_eq!(node.value("jobs/1/result", "exit").as_deref(), Some("ended"));
    leaves_nothing(&node);
}

#[test]
fn whatever_ends_the_command_line_ends_what_it_follows_or_feeds() {
    let node = Node::qemu();
    let mut fed = follows(&node, &["run", "cat; echo that was all", "-i"]);
    // It stays open: to wait for a child closes its own.
    let mut input = fed.stdin.take().unwrap();
    input.write_all(b"the first half\n").unwrap();
    assert_eq!(line_of(&mut BufReader::new(fed.stdout.take().unwrap())), "1\n");
    kill_process(Pid::from_child(&fed), Signal::TERM).unwrap();
    assert_eq!((fed.wait().unwrap().code(), &*end_of(&node, 1)), (Some(130), "cancelled"), "half is not all");
    drop(input);
    let piped = node.shell("sh", "blixard run 'while :; do echo on; sleep 0.1; done' -f | head -n 1");
    assert_eq!((&*text_of(&piped.stdout), &*end_of(&node, 2)), ("on\n", "cancelled"));
    let several = node.shell("sh", "id=$(blixard run 'sleep 60'); blixard cancel 99 $id");
    assert!(several.status.code() == Some(1) && text_of(&several.stderr).contains("jobs/99/ctl"));
    assert_eq!(end_of(&node, 3), "cancelled");
    let unquoted = node.shell("sh", "blixard run echo hello");
    assert!(text_of(&unquoted.stderr).contains("blixard run 'echo hello'"), "{}", text_of(&unquoted.stderr));
    leaves_nothing(&node);
}

#[test]
fn what_is_typed_comes_out_as_it_is_typed() {
    let node = Node::qemu();
    let mut child = follows(&node, &["run", "while read -r line; do echo \"got $line\"; done; exit 3", "-i", "-f"]);
    let mut typed = child.stdin.take().unwrap();
    let mut said = BufReader::new(child.stdout.take().unwrap());
    for n in 0..5 {
        writeln!(typed, "line {n}").unwrap();
        assert_eq!(line_of(&mut said), format!("got line {n}\n"));
    }
    drop(typed);
    assert_eq!(line_of(&mut said), "");
    assert_eq!(child.wait().unwrap().code(), Some(3));
    leaves_nothing(&node);
}

#[test]
fn who_follows_ends_as_the_job_does_whatever_there_is_still_to_read() {
    let node = Node::qemu();
    let mut open = follows(&node, &["run", "echo hi; exit 3", "-i", "-f"]);
    let typed = open.stdin.take().unwrap();
    let mut said = String::new();
    open.stdout.take().unwrap().read_to_string(&mut said).unwrap();
    assert_eq!((&*said, open.wait().unwrap().code()), ("hi\n", Some(3)), "nothing was typed, and nothing ended");
    drop(typed);
    let head = node.shell("sh", "seq 1 1000 | blixard run 'head -n 1' -i -f");
    assert_eq!((String::from_utf8_lossy(&head.stdout), head.status.code()), ("1\n".into(), Some(0)));
    leaves_nothing(&node);
}

#[test]
fn what_can_t_be_given_whole_is_not_taken_for_whole() {
    let node = Node::qemu();
    let much = node.shell("sh", "head -c 2M /dev/zero | blixard run 'wc -c' -i -f");
    let said = String::from_utf8_lossy(&much.stderr);
    assert!(said.contains("a job is given 1024 KiB to read at most"), "{said}");
    assert_eq!(much.status.code(), Some(125), "none of the codes of a job");
    assert_eq!(end_of(&node, 1), "cancelled");
    assert_eq!(out(&node, 1), "");
    leaves_nothing(&node);
}

#[test]
fn what_was_given_in_part_is_gone_on_with_by_its_key() {
    let mut node = Node::qemu();
    for _ in 0..2 {
        let whole = node.shell("sh", "seq 3 | blixard run 'wc -l' -i -f id=whole");
        assert_eq!((&*text_of(&whole.stdout), whole.status.code()), ("3\n", Some(0)));
    }
    let mut cut = follows(&node, &["run", "wc -l", "-i", "id=cut"]);
    let mut input = cut.stdin.take().unwrap();
    input.write_all(b"1\n").unwrap();
    let status = node.mount().join("jobs/2/status");
    let has_some = || std::fs::read_to_string(&status).is_ok_and(|status| status.contains("\ninput 2 so far\n"));
    until(&node, "what it was given", has_some);
    // Who goes down has ended nobody's input.
    node.kill();
    drop(input);
    cut.wait().unwrap();
    node.start();
    let other = node.shell("sh", "seq 2 4 | blixard run 'wc -l' -i -f id=cut");
    assert!(other.status.code() == Some(125) && text_of(&other.stderr).contains("job 2 was given something else"));
    let whole = node.shell("sh", "seq 3 | blixard run 'wc -l' -i -f id=cut");
    assert_eq!((&*text_of(&whole.stdout), whole.status.code()), ("3\n", Some(0)));
    leaves_nothing(&node);
}

#[test]
fn who_is_told_to_end_does_so_although_nobody_reads_what_it_prints() {
    let node = Node::qemu();
    let mut child = follows(&node, &["run", "yes", "-f"]);
    let mut said = BufReader::new(child.stdout.take().unwrap());
    assert_eq!(line_of(&mut said), "y\n");
    // By then it has more to say than the pipe takes.
    until(&node, "enough output", || node.shell("sh", "blixard logs 1").stdout.len() > 1 << 20);
    kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
    assert_eq!((child.wait().unwrap().code(), &*end_of(&node, 1)), (Some(130), "cancelled"));
    leaves_nothing(&node);
}

#[test]
fn a_folder_is_given_whole_or_not_at_all() {
    let node = Node::qemu();
    let said = |output: Output| format!("{}{}", text_of(&output.stdout), text_of(&output.stderr));
    let run = |command: &str, more: &str| {
        let line = format!("d=$(mktemp -d) && mkdir $d/a && echo of > $d/a/b && ln -s b $d/a/c && {more}");
        node.shell("sh", &format!("{line} blixard run '{command}' --files $d -f; code=$?; rm -r $d; exit $code"))
    };
    let same = run("cat a/b a/c; readlink a/c; cat; exit 3", "");
    assert_eq!((same.status.code(), &*text_of(&same.stdout)), (Some(3), "of\nof\nb\n"));
    let much = run("echo never", "head -c 2M /dev/zero > $d/large;");
    assert!(much.status.code() == Some(125) && said(much).contains("1024 KiB"));
    assert_eq!((end_of(&node, 2), out(&node, 2)), ("cancelled".to_owned(), String::new()));
    let none = node.shell("sh", "blixard run true --files /nowhere");
    assert!(none.status.code() == Some(1) && said(none).contains("No such file"));
    assert_eq!(new_job(&node, "cmd=true in=none"), 3, "there was no other job");
    assert_eq!(end_of(&node, 3), "succeeded");
    // Cut off between two files, where tar(1) sees no fault.
    let cut = new_job(&node, "cmd='echo never' in=files");
    let archive = node.shell("sh", "d=$(mktemp -d) && echo 1 > $d/a && tar -C $d -c a; rm -r $d").stdout;
    std::fs::write(node.mount().join(format!("jobs/{cut}/in")), &archive[..1_024]).unwrap();
    assert_eq!((end_of(&node, cut), out(&node, cut)), ("failed".to_owned(), String::new()));
    assert!(node.read(&format!("jobs/{cut}/result")).contains("no whole tar archive"));
    // What can't be kept is told.
    let pipe = new_job(&node, "cmd='mkfifo p'");
    assert_eq!(end_of(&node, pipe), "succeeded");
    let result = node.read(&format!("jobs/{pipe}/result"));
    assert!(result.contains("files-lost p: neither a file nor a folder nor a link\n"), "{result}");
    leaves_nothing(&node);
}

#[test]
fn everybody_sees_what_a_job_prints_while_it_does() {
    let node = Node::qemu();
    let id = new_job(&node, "cmd='while read -r line; do echo \"got $line\"; done' in=open");
    let open = || BufReader::new(std::fs::File::open(node.mount().join(format!("jobs/{id}/out"))).unwrap());
    let (mut one, mut other) = (open(), open());
    let mut logs = follows(&node, &["logs", "-f", &id.to_string()]);
    let mut third = BufReader::new(logs.stdout.take().unwrap());
    let mut input = std::fs::File::options().write(true).open(node.mount().join(format!("jobs/{id}/in"))).unwrap();
    for n in 0..3 {
        input.write_all(format!("{n}\n").as_bytes()).unwrap();
        let expected = format!("got {n}\n");
        assert_eq!([line_of(&mut one), line_of(&mut other), line_of(&mut third)], [&*expected, &*expected, &*expected]);
        let so_far: String = (0..=n).map(|n| format!("got {n}\n")).collect();
        let now = node.shell("sh", &format!("blixard logs {id}"));
        assert_eq!(String::from_utf8_lossy(&now.stdout), so_far, "who does not want to wait");
    }
    drop(input);
    assert_eq!(end_of(&node, id), "succeeded");
    assert_eq!([line_of(&mut one), line_of(&mut other), line_of(&mut third)], ["", "", ""]);
    assert!(logs.wait().unwrap().success());
    assert_eq!(out(&node, id), "got 0\ngot 1\ngot 2\n", "who comes later sees the same");
    leaves_nothing(&node);
}

#[test]
fn what_is_too_long_is_cut_and_says_so() {
    let node = Node::qemu();
    let id = new_job(&node, "cmd='head -c 5000 /dev/zero; echo end >&2' output=1K in=none");
    assert_eq!(end_of(&node, id), "succeeded");
    let printed = whole(&node, &format!("jobs/{id}/out"));
    assert_eq!(&printed[..1024], &[0; 1024]);
    assert_eq!(&printed[1024..], b"\n# cut: 3976 bytes more\n");
    assert_eq!(node.value(&format!("jobs/{id}/result"), "out").as_deref(), Some("5000"));
    leaves_nothing(&node);
}

#[test]
fn the_end_of_keep_takes_everything_with_it() {
    let node = Node::qemu();
    let mut events = BufReader::new(std::fs::File::open(node.mount().join("jobs/events")).unwrap());
    let ids: Vec<u64> = (0..3).map(|n| new_job(&node, &format!("cmd='echo {n}' keep=100ms in=none"))).collect();
    let mut gone = 0;
    while gone < ids.len() {
        let line = line_of(&mut events);
        assert!(!line.is_empty(), "the events ended");
        gone += usize::from(line.ends_with(" removed\n"));
    }
    assert_eq!(node.read("jobs/list").lines().count(), 1);
    nothing_is_left(&node);
}
