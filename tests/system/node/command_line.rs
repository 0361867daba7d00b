//! The command line's handling of input as people type it, against a simulated node.

use super::fixture::simulated;
use super::launch::{fails, succeeds};

#[test]
fn help_is_a_command() {
    let node = simulated();
    assert!(succeeds(&node, "blixard help").contains("Commands:"));
    assert!(succeeds(&node, "blixard help run").contains("--follow"));
    assert!(succeeds(&node, "blixard help ca revoke").contains("SERIAL"));
    assert!(fails(&node, "blixard help fly").contains("'fly'"));
}

#[test]
fn new_takes_a_kind_in_the_singular() {
    let node = simulated();
    assert_eq!(succeeds(&node, "blixard new vm image=tiny"), "1\n");
    assert_eq!(succeeds(&node, "blixard new job cmd=cat --wait"), "1\nsucceeded\n");
    succeeds(&node, "blixard new user name=ann role=viewer; test -d users/ann");
    succeeds(&node, "blixard new queue name=ci; test -d jobs/queues/ci");
}
