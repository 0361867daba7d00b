//! The daemon's side of a process job: the attempt handle, its output, and clean-up after it.

pub(super) mod attempt;
pub(crate) mod leftover;
pub(crate) mod output;
