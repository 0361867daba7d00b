//! The type of a row in the table of losses.

use crate::warning::Warning;
use crate::write::Write;

/// It runs for every command, so it first tests whether the command is its own.
type Find = fn(&Write<'_>) -> Vec<Warning>;

pub struct Loss {
    pub name: &'static str,
    /// Which write has it, for the reference.
    pub summary: &'static str,
    /// A person is asked before such a write.
    pub asks: bool,
    pub(crate) find: Find,
}

/// For a write that destroys or exposes something, or causes an outage.
pub(super) const fn loss(name: &'static str, find: Find, summary: &'static str) -> Loss {
    Loss { name, summary, asks: true, find }
}

/// For a write that does less than its user may expect, or something else. It is enough to say so afterwards.
pub(super) const fn notice(name: &'static str, find: Find, summary: &'static str) -> Loss {
    Loss { name, summary, asks: false, find }
}
