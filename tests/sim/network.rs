//! Who hears whom: each direction of each pair of nodes may be cut, lose, and delay.

use crate::random::Random;
use std::collections::BTreeSet;

/// See the module.
#[derive(Debug, Default)]
pub struct Network {
    /// Nothing passes from the first to the second.
    cut: BTreeSet<(usize, usize)>,
    /// Nothing passes from or to these.
    isolated: BTreeSet<usize>,
    /// So many of a hundred messages are lost.
    pub loss_percent: u64,
    /// The longest delay of a message, in milliseconds.
    pub delay_max_ms: u64,
}

impl Network {
    pub fn is_open(&self, from: usize, to: usize) -> bool {
        let isolated = self.isolated.contains(&from) || self.isolated.contains(&to);
        from == to || !(isolated || self.cut.contains(&(from, to)))
    }

    /// Connections need both directions.
    pub fn is_connected(&self, one: usize, other: usize) -> bool {
        self.is_open(one, other) && self.is_open(other, one)
    }

    pub fn cut(&mut self, from: usize, to: usize) {
        self.cut.insert((from, to));
    }

    pub fn cut_both(&mut self, one: usize, other: usize) {
        self.cut(one, other);
        self.cut(other, one);
    }

    /// All is well, but for those that are away.
    pub fn heal(&mut self) {
        *self = Network { delay_max_ms: 8, isolated: std::mem::take(&mut self.isolated), ..Network::default() };
    }

    pub fn isolate(&mut self, node: usize) {
        self.isolated.insert(node);
    }

    pub fn reconnect(&mut self, node: usize) {
        self.isolated.remove(&node);
    }

    /// When a message arrives, in milliseconds from now; None: it is lost.
    pub fn transmit(&self, from: usize, to: usize, random: &mut Random) -> Option<u64> {
        let lost = !self.is_open(from, to) || (from != to && random.percent(self.loss_percent));
        let delay = if from == to { 0 } else { random.below(self.delay_max_ms + 1) };
        (!lost).then_some(delay)
    }
}
