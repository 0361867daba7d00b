//! The kernel images of this host.
//!
//! `kernel` scans the images directory, `watch` reports changes to it, and `registration` keeps the log in line with
//! it. `tiny` gives the image of that name this node's guest agent. Imported disk images are in
//! [`blixard_engine_services::images`].

mod kernel;
mod registration;
mod tiny;
mod watch;

pub(super) use kernel::{ContainerNeeds, KernelImages};
pub(super) use registration::{Registration, scan_images};
