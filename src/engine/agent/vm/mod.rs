//! The VMs of this host: a reconciler that runs one actor per VM, and the steps that actors take.

pub(super) mod actor;
mod boot;
mod decide;
mod devices;
mod directory;
mod guest_clock;
pub(super) mod guest_sampler;
pub(super) mod hardware;
mod hot_plug;
pub(super) mod migration;
pub(super) mod reconciler;
pub(super) mod resources;
pub(super) mod resume;
pub(super) mod seed;
pub(crate) mod service;
pub(super) mod start;
mod start_error;
pub(crate) mod storage_move;
pub(super) mod teardown;
