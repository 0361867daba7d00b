//! The state of `blixard top` and its transitions. Nothing here waits or performs I/O.

pub mod bindings;
pub mod cluster;
pub mod columns;
pub mod keys;
pub mod list;
pub mod printable;
pub mod row;
pub mod usage;
pub mod view;
