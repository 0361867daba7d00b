//! Small building blocks that know nothing of VMs, jobs or the tree.

pub mod added;
pub mod atomic_file;
pub(crate) mod backoff;
pub(crate) mod blocking;
pub(crate) mod chunk_stream;
pub mod clock;
pub(crate) mod disk_reserve;
pub(crate) mod failpoint;
pub(crate) mod mountinfo;
pub mod mutants;
pub(crate) mod no_size_hints;
pub mod signals;
#[cfg(test)]
#[path = "../../tests/support/skip.rs"]
pub(crate) mod skip;
pub mod supervisor;
pub mod task;
pub mod token;
