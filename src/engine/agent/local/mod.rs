//! The agent's implementations of the traits in [`blixard_engine::local`].

mod disks;
mod guest_access;
mod jobs;
mod node;
mod vms;
