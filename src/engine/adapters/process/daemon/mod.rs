//! The daemon's side of a process job: the attempt handle, its output, and clean-up after it.

pub(super) mod attempt;
pub(super) mod leftover;
pub(super) mod output;
