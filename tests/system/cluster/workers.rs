//! Workers: nodes outside Raft that run VMs, serve the tree, and switch to another member when theirs fails.

use super::lab::{Lab, NAMES, Node, await_convergence, await_voters, cluster};
use crate::support::failpoint::Failpoint;
use crate::support::wait::wait_for;
use rustix::io::Errno;
use rustix::process::Signal;
use std::time::Duration;

#[test]
fn a_forwarded_read_waits_for_a_lagging_node() {
    let lab = Lab::new(2);
    let member = cluster(&lab, 1).remove(0);
    let mut worker = Node::new(&lab, 1);
    worker.join_as(&member, "worker");
    member.new_object("vms/new", "name=first image=tiny node=beta").unwrap();
    wait_for("the worker to accept VMs", || member.write("vms/first/ctl", "start\n").is_ok());
    assert_eq!(member.settled_state("first").trim(), "running");

    let mut lag = Failpoint::set(worker.data(), "worker-feed");
    member.new_object("vms/new", "name=second image=tiny node=beta").unwrap();
    member.write("vms/second/ctl", "start\n").unwrap();
    wait_for("the worker's feed to stall", || lag.is_reached());
    std::thread::scope(|scope| {
        let read = scope.spawn(|| member.try_read("vms/second/log"));
        // Time for the request to reach the worker, which does not know the VM yet.
        std::thread::sleep(Duration::from_millis(300));
        drop(lag);
        assert_eq!(read.join().unwrap().err(), None);
    });
}

#[test]
fn worker_runs_vms_and_survives_the_member_it_follows() {
    let lab = Lab::new(4);
    let mut nodes = cluster(&lab, 3);
    let mut worker = Node::new(&lab, 3);
    worker.join_as(&nodes[0], "worker");
    nodes.push(worker);
    await_voters(&nodes, 3);
    let name = NAMES[3];
    nodes[1].read("sync");
    assert_eq!(nodes[1].value(&format!("nodes/{name}/status"), "role").unwrap(), "worker");
    assert_eq!(nodes[3].value(&format!("nodes/{name}/status"), "raft-role").unwrap(), "worker");
    assert!(!nodes[3].data().join("log").exists(), "a worker stores no log");
    for verb in ["promote\n", "demote\n"] {
        let error = nodes[0].write(&format!("nodes/{name}/ctl"), verb).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(Errno::BUSY.raw_os_error()));
    }

    // Start VMs on the worker, one through a member and one through the worker's own tree.
    let run = |nodes: &[Node], index: usize| {
        let id = nodes[index].new_object("vms/new", &format!("image=tiny node={name}")).unwrap();
        nodes[index].write(&format!("vms/{id}/ctl"), "start\n").unwrap();
        assert_eq!(nodes[index].read(&format!("vms/{id}/wait")), "running\n");
        id
    };
    let first = run(&nodes, 0);
    let second = run(&nodes, 3);
    await_convergence(&nodes);
    assert_eq!(nodes[3].value(&format!("vms/{first}/status"), "node").unwrap(), name);

    // A member runs the worker's queries, and its error messages arrive too.
    let mistake = nodes[3].command(&["sql", "select nme from jobs"]).output().unwrap();
    assert!(String::from_utf8_lossy(&mistake.stderr).contains("no such column: nme"), "{mistake:?}");
    let first_run = format!("select node from vm_runs where vm = {first}");

    // Kill and restart each member in turn. One of them feeds the worker.
    for index in 0..3 {
        nodes[index].kill();
        let third = run(&nodes, 3);
        nodes[3].write(&format!("vms/{third}/ctl"), "kill\n").unwrap();
        assert_eq!(nodes[3].read(&format!("vms/{third}/wait")), "stopped\n");
        assert_eq!(nodes[3].blixard(&["sql", &first_run]), format!("node\n{name}\n"));
        nodes[index].start(&[]);
        await_convergence(&nodes);
    }
    for id in [&first, &second] {
        assert_eq!(
            nodes[0].value(&format!("vms/{id}/status"), "generation").unwrap(),
            "1",
            "the vms were not restarted"
        );
    }

    // The worker restarts and catches up.
    nodes[3].kill();
    nodes[0].write(&format!("vms/{first}/ctl"), "kill\n").unwrap();
    nodes[3].start(&[]);
    assert_eq!(nodes[3].read(&format!("vms/{first}/wait")), "stopped\n");
    await_convergence(&nodes);

    // A partitioned worker serves reads and rejects writes.
    lab.partition(&[3]);
    wait_for("the worker to notice the lost quorum", || {
        nodes[3].value("status", "quorum").is_some_and(|quorum| quorum == "no")
    });
    assert!(nodes[3].value("status", "age").is_some(), "{}", nodes[3].read("status"));
    let error = nodes[3].new_object("vms/new", "image=tiny").unwrap_err();
    assert!([Errno::AGAIN, Errno::TIMEDOUT].map(|e| Some(e.raw_os_error())).contains(&error.raw_os_error()), "{error}");
    lab.heal();
    wait_for("the worker to recover", || nodes[3].value("status", "quorum").is_some_and(|quorum| quorum == "yes"));
    await_convergence(&nodes);
    nodes[0].write(&format!("vms/{second}/ctl"), "kill\n").unwrap();
    assert_eq!(nodes[0].read(&format!("vms/{second}/wait")), "stopped\n");
    nodes[0].write(&format!("nodes/{name}/ctl"), "leave\n").unwrap();
    let log_text = nodes[3].await_exit();
    assert!(log_text.contains("this node has been removed from the cluster"), "{log_text}");
    nodes.iter_mut().take(3).for_each(|node| node.signal(Signal::TERM));
    nodes.iter_mut().take(3).for_each(|node| drop(node.await_exit()));
}
