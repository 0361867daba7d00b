//! The fixture `operations-23`: a node that was killed with a different operation in flight on each VM.

use super::node_from;
use crate::node::http::run;

#[test]
fn operations_in_flight_end_with_the_right_contents() {
    let mut node = node_from("operations-23", "2026-12-27T18:03:35Z");
    node.start();
    // The second MiB has ones in the snapshots named `old`, and has had twos since.
    for (vm, snapshots, pattern) in [
        ("taking", "old\nlater\n", 2),
        ("removing", "", 2),
        ("reverting", "old\n", 1),
        ("writing", "", 2),
        ("cloning", "", 1),
    ] {
        // The disk that was being written has not arrived.
        let waited = std::fs::read_to_string(node.mount().join(format!("vms/{vm}/wait"))).ok();
        assert_eq!(waited.as_deref(), (vm != "writing").then_some("stopped\n"));
        assert_eq!(node.value(&format!("vms/{vm}/status"), "disk-job-error"), None);
        assert_eq!(run(&node, "", &format!("awk 'NR > 1 {{ print $1 }}' vms/{vm}/snapshots/list")), snapshots);
        let check = format!("qemu-io -c 'read -q -P 1 0 1M' -c 'read -q -P {pattern} 1M 1M' ../disk && echo same");
        assert_eq!(run(&node, "", &format!("cat vms/{vm}/disk > ../disk && {check}")), "same\n", "{vm}");
    }
    assert_eq!(node.value("vms/writing/status", "disk-write").as_deref(), Some("failed"));
    node.stop();
}
