//! Misbehaving jobs, end to end: each ends in the right state, the daemon keeps working, and nothing is left behind.

use super::{delete_jobs_and_assert_clean, final_state, job_stdout, new_job, next_line, read_bytes, read_text};
use crate::node::fixture::Node;
use crate::support::wait::wait_for;
use std::io::BufReader;

/// Runs a job and asserts its final state. Returns its id and result.
fn run_job(node: &Node, line: &str, state: &str) -> (u64, String) {
    let id = new_job(node, &format!("{line} in=none"));
    assert_eq!(final_state(node, id), state, "{line}: {}", node.read(&format!("jobs/{id}/status")));
    (id, node.read(&format!("jobs/{id}/result")))
}

/// Asserts that the daemon runs another job and that none of its tasks was restarted.
fn assert_daemon_healthy(node: &Node) {
    let (id, _) = run_job(node, "cmd='echo next'", "succeeded");
    assert_eq!(job_stdout(node, id), "next\n");
    let name = node.read("nodes/list").lines().nth(1).unwrap().split_whitespace().next().unwrap().to_owned();
    let status = node.read(&format!("nodes/{name}/status"));
    let tasks: Vec<&str> = status.lines().filter(|line| line.starts_with("task ")).collect();
    assert!(
        !tasks.is_empty() && tasks.iter().all(|line| !line.contains("restarts=") || line.ends_with("restarts=0")),
        "{status}"
    );
    delete_jobs_and_assert_clean(node);
}

#[test]
fn fork_bomb_and_job_ignoring_sigterm_are_killed() {
    let node = Node::qemu();
    run_job(&node, "cmd='f() { f | f & }; f & exec sleep 1000' timeout=1s grace=0s", "timed-out");
    let command = "trap \"\" TERM; echo on; while :; do sleep 1; done";
    let id = new_job(&node, &format!("cmd='{command}' in=none grace=100ms"));
    let path = node.mount().join(format!("jobs/{id}/out"));
    assert_eq!(next_line(&mut BufReader::new(std::fs::File::open(path).unwrap())), "on\n");
    node.write(&format!("jobs/{id}/ctl"), "cancel\n").unwrap();
    assert_eq!(final_state(&node, id), "cancelled");
    // Background children die with the job.
    run_job(&node, "cmd='setsid sleep 1000 & (sleep 1000 &) ; echo off'", "succeeded");
    assert_daemon_healthy(&node);
}

#[test]
fn output_memory_and_disk_limits_apply() {
    let node = Node::qemu();
    // By the time of the marker, the job has written more than the limit and a pipe hold.
    let id = new_job(&node, "cmd='yes endless | head -c 1M; echo on >&2; exec yes' in=none output=64K grace=0s");
    node.wait_line(&format!("jobs/{id}/err"), "on");
    node.write(&format!("jobs/{id}/ctl"), "cancel\n").unwrap();
    assert_eq!(final_state(&node, id), "cancelled");
    let result = node.read(&format!("jobs/{id}/result"));
    let stdout = read_bytes(&node, &format!("jobs/{id}/out"));
    assert_eq!(&stdout[..65_536], &"endless\n".repeat(8_192).as_bytes()[..65_536]);
    assert!(stdout[65_536..].starts_with(b"\n# cut: ") && stdout.len() < 65_600, "{} bytes", stdout.len());
    assert!(!result.contains("\nout 65536\n"), "truncated bytes are counted: {result}");

    let (_, result) = run_job(&node, "cmd='exec tail /dev/zero' memory=16M disk=1M", "failed");
    assert!(result.contains("\nmemory-limit reached\n"), "{result}");
    assert!(result.contains("\nerror it was killed by signal 9: it exceeded the limit set by memory=\n"), "{result}");

    let (id, result) =
        run_job(&node, "cmd='head -c 100000000 /dev/zero > file; stat -c %s file; exit 28' disk=4M", "failed");
    assert!(read_text(&node, &format!("jobs/{id}/err")).contains("No space left on device"));
    assert_eq!((job_stdout(&node, id).as_str(), result.contains("\nexit code 28\n")), ("4198400\n", true), "{result}");
    assert_daemon_healthy(&node);
}

#[test]
fn host_files_and_network_are_unreachable() {
    let node = Node::qemu();
    let data = node.data();
    let script = format!("cat {0}/member.toml {0}/sock /etc/shadow; ls /root {0}; id -u; exit 1", data.display());
    let (id, _) = run_job(&node, &format!("cmd='{script}'"), "failed");
    let stderr = read_text(&node, &format!("jobs/{id}/err"));
    assert_eq!(stderr.matches("No such file or directory").count(), 5, "{stderr}");
    let uid = job_stdout(&node, id);
    assert!(uid.lines().count() == 1 && uid.trim().parse::<u64>().unwrap() > 65_535, "expected a per-job uid: {uid}");

    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let connect = format!(
        "cmd='perl -MIO::Socket -e ''print IO::Socket::INET->new(PeerAddr => \"127.0.0.1:{port}\") ? \"open\" : \
         \"$!\"'''"
    );
    let (id, _) = run_job(&node, &connect, "succeeded");
    assert_eq!(job_stdout(&node, id), "Connection refused", "the job has its own loopback");
    let (id, _) = run_job(&node, &format!("{connect} network=yes"), "succeeded");
    assert_eq!(job_stdout(&node, id), "open", "the job requested the network");
    assert_daemon_healthy(&node);
}

#[test]
fn stopped_node_keeps_results_but_leaves_no_cgroup() {
    let mut node = Node::qemu();
    let (id, _) = run_job(&node, "cmd='echo kept'", "succeeded");
    wait_for("the shim to exit", || node.job_processes().is_empty());
    node.stop();
    assert!(node.host_objects().is_empty(), "{:?}", node.host_objects());
    node.start();
    assert_eq!(job_stdout(&node, id), "kept\n");
    delete_jobs_and_assert_clean(&node);
}
