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
