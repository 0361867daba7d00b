//! Losses: what one write takes away, or leaves undone.

mod cluster;
mod copies;
mod hooks;
mod images;
mod jobs;
mod nodes;
mod plans;
mod reverts;
mod row;
mod spec_files;
mod stored;
mod table;
mod unmounted_data;
mod updates;
mod users;
mod vm_access;
mod vm_settings;
mod vm_verbs;
mod volumes;

pub use row::Loss;
pub use table::LOSSES;
