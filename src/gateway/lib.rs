//! The gateway (`blixard gateway`): an unprivileged child of the daemon that parses what guests and visitors send.
//!
//! It has no key of the cluster and no access to the data directory. Over their [`link`], the daemon hands it sockets
//! and rules, and answers the few questions of the [`protocol`]. Its connections outlast the daemon: see [`process`].

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod egress;
pub mod fair_share;
pub mod ingress;
pub mod link;
pub mod process;
pub mod protocol;
mod proxy;
mod socket;
mod uplink;
