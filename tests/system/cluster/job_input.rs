//! Large job input in a cluster: it has a second copy, and any node can run the job or back it up.

use super::jobs::{JobCleanup, final_state};
use super::lab::{Lab, Node, cluster_with_hypervisor};
use crate::support::random::Random;
use crate::support::wait::wait_for;
use blixard::text::hex;
use sha2::{Digest, Sha256};

/// Three parts and a tail.
const INPUT_BYTES: usize = 3_500_000;

fn blob_count(node: &Node) -> usize {
    std::fs::read_dir(node.data().join("inputs/blobs")).unwrap().flatten().filter(|e| e.path().is_file()).count()
}

/// Creates a job with all its input through `node`. Returns its ID and the input.
fn submit(node: &Node, attributes: &str) -> (String, Vec<u8>) {
    let data = Random::seeded().exact_bytes(INPUT_BYTES);
    let id = node.new_object("jobs/new", &format!("cmd=sha256sum in=open {attributes}")).unwrap();
    std::fs::write(node.path(&format!("jobs/{id}/in")), &data).unwrap();
    node.write(&format!("jobs/{id}/ctl"), "go\n").unwrap();
    (id, data)
}

fn assert_job_read(node: &Node, id: &str, data: &[u8]) {
    assert_eq!(final_state(node, id), "succeeded", "{}", node.read(&format!("jobs/{id}/status")));
    assert_eq!(node.read(&format!("jobs/{id}/out")), format!("{}  -\n", hex(Sha256::digest(data))));
}

#[test]
fn acknowledged_input_survives_the_node_that_received_it() {
    let lab = Lab::new(2);
    let _cleanup = JobCleanup::new(&lab);
    let (mut alpha, mut beta) = (Node::new(&lab, 0), Node::new(&lab, 1));
    alpha.hypervisor = "qemu";
    alpha.bootstrap();
    beta.join_as(&alpha, "worker");
    alpha.write("nodes/alpha/ctl", "cordon\n").unwrap();
    let (id, data) = submit(&beta, "node=alpha");
    beta.kill();
    alpha.write("nodes/alpha/ctl", "undrain\n").unwrap();
    assert_job_read(&alpha, &id, &data);
    beta.start(&[]);
    wait_for("the removal of the blobs", || blob_count(&alpha) + blob_count(&beta) == 0);
}

#[test]
fn a_node_without_a_copy_reads_backs_up_and_runs_the_job_and_a_drain_hands_copies_over() {
    let lab = Lab::new(3);
    let _cleanup = JobCleanup::new(&lab);
    let nodes = cluster_with_hypervisor("qemu", &lab, 3);
    let [alpha, beta, gamma] = &nodes[..] else { panic!() };
    // A drained node gets neither jobs nor copies.
    alpha.write("nodes/gamma/ctl", "drain\n").unwrap();
    let (id, data) = submit(alpha, "node=gamma");
    assert_eq!([alpha, beta, gamma].map(blob_count), [3, 3, 0]);
    gamma.read("sync");
    assert!(std::fs::read(gamma.path(&format!("jobs/{id}/in"))).unwrap() == data);
    let backup = lab.dir().join("backup");
    std::fs::write(&backup, std::fs::read(gamma.path("backup")).unwrap()).unwrap();
    let checked = gamma.blixard(&["cluster", "restore", backup.to_str().unwrap(), "--check"]);
    assert!(checked.starts_with("a complete backup") && !checked.contains("warning"), "{checked}");
    alpha.write("nodes/gamma/ctl", "undrain\n").unwrap();
    assert_job_read(gamma, &id, &data);
    wait_for("the removal of the blobs", || nodes.iter().map(blob_count).sum::<usize>() == 0);

    alpha.write("nodes/gamma/ctl", "drain\n").unwrap();
    submit(alpha, "at=1d");
    alpha.write("nodes/gamma/ctl", "undrain\n").unwrap();
    alpha.write("nodes/alpha/ctl", "drain\n").unwrap();
    wait_for("the replacement of alpha's copies", || blob_count(gamma) == 3);
}
