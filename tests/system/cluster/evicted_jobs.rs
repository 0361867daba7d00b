//! Real jobs that have been evicted to the history database, seen from a member and from a worker.

use super::jobs::{JobCleanup, final_state};
use super::lab::{Lab, Node, cluster_with_config};
use crate::support::wait::wait_for;
use rustix::io::Errno;

const FILES: [&str; 8] = ["status", "spec", "json", "result", "wait", "why", "out", "err"];

/// Each file's size and contents, and what the command line shows.
fn observe(node: &Node, ids: &[String]) -> Vec<(u64, String)> {
    node.read("sync");
    let paths = ids.iter().flat_map(|id| FILES.map(|file| format!("jobs/{id}/{file}")));
    let files = paths.chain(["jobs/list".to_owned()]);
    let files = files.map(|path| (std::fs::metadata(node.path(&path)).unwrap().len(), node.read(&path)));
    files.chain([(0, node.blixard(&["jobs", "--json"]))]).collect()
}

fn attempt_dirs(node: &Node) -> usize {
    std::fs::read_dir(node.data().join("jobs")).unwrap().filter(|entry| entry.as_ref().unwrap().path().is_dir()).count()
}

#[test]
fn evicted_jobs_keep_their_files_across_restarts_until_deleted() {
    let lab = Lab::new(2);
    let _cleanup = JobCleanup::new(&lab);
    let mut member = cluster_with_config("", "qemu", &lab, 1).remove(0);
    let mut worker = Node::new(&lab, 1);
    worker.hypervisor = "qemu";
    worker.join_as(&member, "worker");
    let script = "echo attempt $BLIXARD_ATTEMPT; echo oops >&2; test $BLIXARD_ATTEMPT = 2";
    // `secret=` is a field that only the named encoding can store.
    member.new_object("secrets/new", "name=key").unwrap();
    member.write("secrets/key/value", "x").unwrap();
    wait_for("the secret", || worker.value("secrets/key/status", "state").is_some_and(|state| state == "ready"));
    let attributes = format!("cmd='{script}' in=none secret=KEY:key");
    let create = |node| worker.new_object("jobs/new", &format!("{attributes} node={node}")).unwrap();
    let ids = ["alpha", "beta"].map(create);
    ids.iter().for_each(|id| assert_eq!(final_state(&member, id), "failed"));
    let before = observe(&member, &ids);
    member.write("ctl", "set resident-jobs=0\n").unwrap();

    worker.read("sync");
    member.kill();
    let error = std::fs::read(worker.path(&format!("jobs/{}/status", ids[1]))).unwrap_err();
    assert_eq!(error.raw_os_error(), Some(Errno::AGAIN.raw_os_error()), "{error}");
    assert_eq!(worker.read(&format!("jobs/{}/out", ids[1])), "attempt 1\n");
    worker.kill();
    member.start(&[]);
    worker.start(&[]);
    let over_9p = worker.blixard(&["ls", "-l", &format!("jobs/{}/status", ids[0])]);
    assert!(over_9p.contains(&format!(" {} ", before[0].0)), "{over_9p}");
    for node in [&member, &worker] {
        assert_eq!(observe(node, &ids), before);
        assert_eq!(node.read("nodes/alpha/leaks") + &node.read("nodes/beta/leaks"), "");
    }

    for (node, id) in [&worker, &member].into_iter().zip(&ids) {
        node.write(&format!("jobs/{id}/ctl"), "retry\n").unwrap();
        assert_eq!(final_state(node, id), "succeeded");
        assert_eq!(node.blixard(&["logs", id]), "attempt 2\n");
    }
    member.write("ctl", "set resident-jobs=0\n").unwrap();
    assert_eq!((attempt_dirs(&member), attempt_dirs(&worker)), (2, 2));
    for id in &ids {
        assert_eq!(worker.read(&format!("jobs/{id}/attempts/1/out")), "attempt 1\n");
    }
    ids.iter().for_each(|id| std::fs::remove_dir(worker.path(&format!("jobs/{id}"))).unwrap());
    wait_for("the output to be removed", || attempt_dirs(&member) + attempt_dirs(&worker) == 0);
}
