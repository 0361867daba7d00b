//! `blixard top` on a node that loses its quorum.

use super::lab::{Lab, cluster};
use crate::node::top::Terminal;

#[test]
fn the_loss_and_return_of_the_quorum_are_shown() {
    let lab = Lab::new(3);
    let nodes = cluster(&lab, 3);
    let top = Terminal::with_top(&format!("BLIXARD=unix!{}/sock", nodes[0].data().display()));
    top.keys(&["2"]);
    top.expect("1 of 3");
    lab.partition(&[0]);
    top.expect("NO QUORUM");
    lab.heal();
    top.expect("● quorum");
}
