//! `blixard snapshot`, and `rmdir` of a snapshot in the mounted tree, with simulated VMs.

use super::fixture::simulated;
use super::launch::{fails, succeeds};

#[test]
fn snapshots_are_created_listed_reverted_to_and_removed() {
    let node = simulated();
    succeeds(&node, "blixard launch tiny web memory=64M disk=16M");
    assert_eq!(succeeds(&node, "blixard snapshot create web base; blixard snapshot create 1"), "base\nsnap-2\n");
    let listed = || succeeds(&node, "blixard snapshot list web | awk 'NR > 1 { print $1, $2 }'");
    assert_eq!(listed(), "base ready\nsnap-2 ready\n");
    assert!(fails(&node, "blixard snapshot create web base").contains("already exists"));
    assert!(fails(&node, "blixard snapshot revert web absent").contains("snapshot 'absent' was not found"));

    succeeds(&node, "blixard snapshot revert web base");
    assert_eq!(["state", "generation"].map(|key| node.value("vms/web/status", key).unwrap()), ["running", "2"]);
    succeeds(&node, "blixard snapshot rm web base; blixard kill web");
    assert_eq!(succeeds(&node, "ls vms/web/snapshots"), "list\nsnap-2\n");
    assert_eq!(succeeds(&node, "rmdir vms/web/snapshots/snap-2; cat vms/web/wait"), "stopped\n");
    assert_eq!(listed(), "");
}
