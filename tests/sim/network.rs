//! Simulated network. Each direction between two nodes can be cut, lose messages or delay them.

use crate::random::Random;
use std::collections::BTreeSet;

#[derive(Debug, Default)]
pub struct Network {
    /// Cut links, as (from, to).
    cut: BTreeSet<(usize, usize)>,
    /// Nodes that can neither send nor receive.
    isolated: BTreeSet<usize>,
    /// A node that gets responses but no requests, as behind a firewall.
    pub firewalled: Option<usize>,
    /// Message loss, in percent.
    pub loss_percent: u64,
    pub delay_max_ms: u64,
}

impl Network {
    pub fn is_open(&self, from: usize, to: usize) -> bool {
        let isolated = self.isolated.contains(&from) || self.isolated.contains(&to);
        from == to || !(isolated || self.cut.contains(&(from, to)))
    }

    /// Whether both directions are open, as a connection requires.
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

    /// Clears all faults, except that isolated nodes stay isolated.
    pub fn heal(&mut self) {
        *self = Network { delay_max_ms: 8, isolated: std::mem::take(&mut self.isolated), ..Network::default() };
    }

    pub fn isolate(&mut self, node: usize) {
        self.isolated.insert(node);
    }

    pub fn reconnect(&mut self, node: usize) {
        self.isolated.remove(&node);
    }

    /// The delay of one message in milliseconds, or `None` if it is lost.
    pub fn transmit(&self, from: usize, to: usize, random: &mut Random) -> Option<u64> {
        let lost = !self.is_open(from, to) || (from != to && random.percent(self.loss_percent));
        let delay = if from == to { 0 } else { random.below(self.delay_max_ms + 1) };
        (!lost).then_some(delay)
    }
}
