//! Jobs in a cluster: created, run and read on different nodes, and their fate when a node dies or is drained.

use super::lab::{Lab, NAMES, Node, cluster_with_config};
use crate::support::leftovers::{job_cgroups, job_processes};
use crate::support::wait::wait_for;
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process};
use std::io::{BufRead, BufReader, Read, Write};
use std::path::PathBuf;
use std::process::Stdio;

/// A short lease, so that a dead node is declared lost quickly.
const SHORT_LEASE: &str = "[lease]\nlength = \"6s\"\ndrift = \"20%\"\ngrace = \"1s\"\n";

/// Kills remaining job processes when the test ends. Create it before the nodes, so that it is dropped after them: they
/// could restart the jobs.
pub struct JobCleanup(Vec<PathBuf>);

impl JobCleanup {
    pub fn new(lab: &Lab) -> JobCleanup {
        JobCleanup(NAMES[..3].iter().map(|name| lab.dir().join(name).join("data")).collect())
    }
}

impl Drop for JobCleanup {
    fn drop(&mut self) {
        for data in &self.0 {
            for pid in job_processes(data) {
                let pid = i32::try_from(pid).ok().and_then(Pid::from_raw).unwrap();
                let _ = kill_process(pid, Signal::KILL);
            }
            wait_for("the job processes to exit", || job_processes(data).is_empty());
            job_cgroups(data).iter().for_each(|group| drop(std::fs::remove_dir(group)));
        }
    }
}

pub fn final_state(node: &Node, id: &str) -> String {
    node.read("sync");
    node.read(&format!("jobs/{id}/wait")).trim().to_owned()
}

/// Creates a job through `creator` and waits until its first line can be read through `reader`.
pub fn start_job(creator: &Node, reader: &Node, line: &str, first: &str) -> String {
    let id = creator.new_object("jobs/new", line).unwrap();
    reader.read("sync");
    let mut stdout = BufReader::new(std::fs::File::open(reader.path(&format!("jobs/{id}/out"))).unwrap());
    let mut output = String::new();
    stdout.read_line(&mut output).unwrap();
    assert_eq!(output, format!("{first}\n"));
    id
}

fn node_of(node: &Node, id: &str) -> Option<String> {
    node.value(&format!("jobs/{id}/status"), "node")
}

fn is_errno(error: &std::io::Error, errno: Errno) -> bool {
    error.raw_os_error() == Some(errno.raw_os_error())
}

#[test]
fn job_is_created_run_and_read_on_three_different_nodes() {
    let lab = Lab::new(3);
    let _cleanup = JobCleanup::new(&lab);
    let mut nodes = cluster_with_config(SHORT_LEASE, "qemu", &lab, 3);
    let [alpha, beta, gamma] = &nodes[..] else { panic!() };
    let script = "while read -r line; do echo \"got $line\"; done; echo end >&2; exit 5";
    let id = alpha.new_object("jobs/new", &format!("cmd='{script}' in=open node=beta")).unwrap();
    gamma.read("sync");
    let mut out = BufReader::new(std::fs::File::open(gamma.path(&format!("jobs/{id}/out"))).unwrap());
    let mut input = std::fs::File::options().write(true).open(alpha.path(&format!("jobs/{id}/in"))).unwrap();
    for n in 0..3 {
        input.write_all(format!("{n}\n").as_bytes()).unwrap();
        let mut line = String::new();
        out.read_line(&mut line).unwrap();
        assert_eq!(line, format!("got {n}\n"), "output streams while the job runs");
    }
    assert_eq!(node_of(gamma, &id).as_deref(), Some("beta"));
    gamma.write(&format!("jobs/{id}/ctl"), "go\n").unwrap();
    for node in [alpha, beta, gamma] {
        assert_eq!(final_state(node, &id), "failed");
        assert_eq!(node.read(&format!("jobs/{id}/out")), "got 0\ngot 1\ngot 2\n");
        assert_eq!(node.read(&format!("jobs/{id}/err")), "end\n");
        assert_eq!(std::fs::metadata(node.path(&format!("jobs/{id}/out"))).unwrap().len(), 18);
        assert_eq!(node.value(&format!("jobs/{id}/result"), "exit").as_deref(), Some("code 5"));
        assert_eq!(node.blixard(&["logs", &id]), "got 0\ngot 1\ngot 2\n");
    }
    // An array's input, output and files pass between nodes too.
    let array = alpha.new_object("jobs/new", "cmd='tee copy; echo $BLIXARD_INDEX' count=2 in=open node=beta").unwrap();
    alpha.write(&format!("jobs/{array}/in"), "shared ").unwrap();
    gamma.read("sync");
    assert_eq!(gamma.read(&format!("jobs/{array}/out")), "shared 0\nshared 1\n");
    let mut files = tar::Archive::new(std::fs::File::open(gamma.path(&format!("jobs/{array}/get"))).unwrap());
    let names: Vec<_> = files.entries().unwrap().map(|entry| entry.unwrap().path().unwrap().into_owned()).collect();
    assert_eq!(names, ["0", "0/copy", "1", "1/copy"].map(PathBuf::from));
    drop(files);
    // Cancel through another node.
    let id = start_job(gamma, alpha, "cmd='echo on; sleep 1000' node=beta in=none", "on");
    alpha.blixard(&["cancel", &id]);
    assert_eq!(final_state(gamma, &id), "cancelled");
    wait_for("the job processes to exit", || job_processes(beta.data()).is_empty());
    // Output is stored only on the job's node.
    nodes[1].kill();
    let [alpha, _, gamma] = &nodes[..] else { panic!() };
    for node in [alpha, gamma] {
        let error = std::fs::read(node.path(&format!("jobs/{id}/out"))).unwrap_err();
        assert!(is_errno(&error, Errno::HOSTDOWN), "{error}");
        // An archiver would read only a made-up size, if the node returned before its read.
        let mut python = std::process::Command::new("python3");
        python.args(["-c", "import os, sys; os.stat(sys.argv[1])"]).arg(node.path(&format!("jobs/{id}/out")));
        let stderr = String::from_utf8(python.output().unwrap().stderr).unwrap();
        assert!(stderr.contains("Host is down"), "{stderr}");
        assert_eq!(
            node.value(&format!("jobs/{id}/result"), "exit").as_deref(),
            Some("ended"),
            "the result is replicated"
        );
    }
    nodes[1].start(&[]);
    nodes[0].read("sync");
    assert_eq!(nodes[0].read(&format!("jobs/{id}/out")), "on\n");
}

#[test]
fn follow_sees_all_output_across_a_daemon_restart() {
    let lab = Lab::new(3);
    let _cleanup = JobCleanup::new(&lab);
    let mut nodes = cluster_with_config("", "qemu", &lab, 3);
    let socket = |index: usize| format!("unix!{}/sock", nodes[index].data().display());
    let spawn = |at: &str, arguments: &[&str]| {
        let mut child = nodes[0].command(arguments).env("BLIXARD", at).stdout(Stdio::piped()).spawn().unwrap();
        let (mut stdout, mut output) = (BufReader::new(child.stdout.take().unwrap()), String::new());
        stdout.read_line(&mut output).unwrap();
        (child, stdout, output)
    };
    nodes[1].blixard(&["run", "true"]);
    let (beta, both) = (socket(1), format!("{},{}", socket(1), socket(2)));
    let run = spawn(&both, &["run", "echo before; cat", "in=open", "node=beta", "--follow"]);
    nodes[0].read("sync");
    // The job's node restarts. Clients move to another node, stay on one, or wait for the only one that they know.
    let clients = [
        (run, "before\nafter\n"),
        (spawn(&socket(0), &["logs", "-f", "2"]), "before\nafter\n"),
        (spawn(&beta, &["logs", "-f", "2"]), "before\nafter\n"),
        (spawn(&both, &["wait", "1", "2"]), "1 succeeded\n2 succeeded\n"),
    ];
    nodes[1].kill();
    nodes[1].start(&[]);
    nodes[0].write("jobs/2/in", "after\n").unwrap();
    for ((mut child, mut stdout, mut output), expected) in clients {
        stdout.read_to_string(&mut output).unwrap();
        assert_eq!((&*output, child.wait().unwrap().code()), (expected, Some(0)));
    }
}

#[test]
fn job_on_a_lost_node_is_retried_elsewhere_or_fails() {
    let lab = Lab::new(3);
    let _cleanup = JobCleanup::new(&lab);
    let mut nodes = cluster_with_config(SHORT_LEASE, "qemu", &lab, 3);
    // Cordon the others so that all jobs go to beta.
    [0, 2].iter().for_each(|index| nodes[0].write(&format!("nodes/{}/ctl", NAMES[*index]), "cordon\n").unwrap());
    let script = "echo \"try $BLIXARD_ATTEMPT\"; read -r word; echo \"$word\"";
    let create = |on_lost: &str| {
        start_job(&nodes[0], &nodes[2], &format!("cmd='{script}' in=open backoff=0s {on_lost}"), "try 1")
    };
    let (again, once) = (create("on-lost=retry"), create("on-lost=fail"));
    assert_eq!([&again, &once].map(|id| node_of(&nodes[2], id).unwrap()), ["beta", "beta"]);
    [0, 2].iter().for_each(|index| nodes[0].write(&format!("nodes/{}/ctl", NAMES[*index]), "undrain\n").unwrap());
    let old_pids = job_processes(nodes[1].data());
    assert!(!old_pids.is_empty());
    let mut reading = BufReader::new(std::fs::File::open(nodes[2].path(&format!("jobs/{once}/out"))).unwrap());
    let mut line = String::new();
    reading.read_line(&mut line).unwrap();
    nodes[1].kill();
    // A blocked reader gets an error.
    let error = reading.read_line(&mut line).unwrap_err();
    assert!(is_errno(&error, Errno::HOSTDOWN), "{error}");
    assert_eq!(final_state(&nodes[2], &once), "failed");
    let status = nodes[2].read(&format!("jobs/{once}/status"));
    assert!(status.contains("\nattempt 1\n") && status.contains("\nerror its node was lost"), "{status}");
    wait_for("the next attempt", || {
        let status = nodes[0].read(&format!("jobs/{again}/status"));
        status.contains("state running\n") && status.contains("\nattempt 2\n")
    });
    assert_ne!(node_of(&nodes[0], &again).unwrap(), "beta");
    // The new attempt reads its input from the start, like the first.
    nodes[0].write(&format!("jobs/{again}/in"), "word\n").unwrap();
    nodes[0].write(&format!("jobs/{again}/ctl"), "go\n").unwrap();
    assert_eq!(final_state(&nodes[2], &again), "succeeded");
    assert_eq!(nodes[2].read(&format!("jobs/{again}/out")), "try 2\nword\n");
    let status = nodes[2].read(&format!("jobs/{again}/status"));
    assert!(status.contains("\nattempt 2\n") && status.contains("\nlosses 1\n"), "{status}");
    // The lost attempts kept running while beta's daemon was down. They are killed when it returns, and do not affect
    // the results.
    let dir = nodes[1].data().join(format!("jobs/{again}-1-process"));
    assert!(dir.is_dir());
    nodes[1].start(&[]);
    wait_for("the lost attempts to be killed", || job_processes(nodes[1].data()).is_empty());
    wait_for("the removal of the attempt's directory", || !dir.exists());
    for node in &nodes {
        assert_eq!(node.read(&format!("jobs/{again}/attempts/1/out")), "try 1\n", "it is still on beta");
        assert_eq!(
            (final_state(node, &again), final_state(node, &once)),
            ("succeeded".to_owned(), "failed".to_owned())
        );
        assert_eq!(node.value(&format!("jobs/{once}/status"), "attempt").as_deref(), Some("1"));
    }
    nodes[0].write(&format!("jobs/{again}/ctl"), "delete\n").unwrap();
    wait_for("the removal of the saved output", || !nodes[1].data().join(format!("jobs/{again}-1-output")).exists());
}

#[test]
fn draining_node_finishes_its_jobs_and_gets_no_new_ones() {
    let lab = Lab::new(3);
    let _cleanup = JobCleanup::new(&lab);
    let nodes = cluster_with_config(SHORT_LEASE, "qemu", &lab, 3);
    let [alpha, beta, gamma] = &nodes[..] else { panic!() };
    let script = "cmd='echo on; read -r word; echo \"$word\"' in=open node=beta";
    let (id, other) = (start_job(alpha, gamma, script, "on"), start_job(gamma, alpha, script, "on"));
    alpha.write("nodes/beta/ctl", "drain\n").unwrap();
    let schedule = |node: &Node| node.value("nodes/beta/status", "schedule").unwrap();
    assert_eq!(schedule(alpha), "draining");
    // The node gets no new jobs, whether or not they can run elsewhere.
    let waiting = alpha.new_object("jobs/new", "cmd='echo at last' node=beta in=none").unwrap();
    let free = alpha.new_object("jobs/new", "cmd='echo elsewhere' in=none").unwrap();
    assert_eq!(final_state(gamma, &free), "succeeded");
    assert_ne!(node_of(gamma, &free).unwrap(), "beta");
    assert_eq!(alpha.read(&format!("jobs/{waiting}/state")), "ready\n");
    assert!(
        alpha.read(&format!("jobs/{waiting}/why")).contains("beta is draining"),
        "{}",
        alpha.read(&format!("jobs/{waiting}/why"))
    );
    for id in [&id, &other] {
        assert_eq!(schedule(alpha), "draining", "the drain waits for running jobs");
        alpha.write(&format!("jobs/{id}/in"), "word\n").unwrap();
        alpha.write(&format!("jobs/{id}/ctl"), "go\n").unwrap();
        assert_eq!(final_state(gamma, id), "succeeded");
        assert_eq!(gamma.read(&format!("jobs/{id}/out")), "on\nword\n");
    }
    wait_for("the drain", || schedule(gamma) == "drained");
    alpha.write("nodes/beta/ctl", "undrain\n").unwrap();
    assert_eq!(final_state(gamma, &waiting), "succeeded");
    assert_eq!(beta.read(&format!("jobs/{waiting}/out")), "at last\n");
}
