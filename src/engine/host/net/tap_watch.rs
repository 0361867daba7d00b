//! Notices the deletion of this node's taps, through rtnetlink's notifications.

use super::links;
use super::names::Names;
use super::netlink::{Message, Subscription, attribute};
use crate::HostError;

// From linux/rtnetlink.h and linux/if_link.h.
const RTNLGRP_LINK: u32 = 1;
const RTM_DELLINK: u16 = 17;
const IFLA_IFNAME: u16 = 3;
/// The size of `struct ifinfomsg`, which precedes the attributes.
const IFINFO_BYTES: usize = 16;

/// A subscription to the deletions of one node's taps.
#[derive(Debug)]
pub struct TapWatch {
    names: Names,
    changes: Subscription,
}

impl TapWatch {
    pub fn open(names: &Names) -> Result<TapWatch, HostError> {
        let changes = Subscription::open(None, &[RTNLGRP_LINK]);
        let changes = changes.map_err(|error| HostError::io("cannot watch the network interfaces", error))?;
        Ok(TapWatch { names: names.clone(), changes })
    }

    /// Waits for changes to links. Returns the VMs whose taps were deleted, or None if notifications were lost.
    pub async fn deleted(&self) -> Option<Vec<u64>> {
        Some(self.deleted_links().await?.iter().filter_map(|name| self.names.vm_of_tap(name)).collect())
    }

    /// The same for links of any kind, by name.
    pub(super) async fn deleted_links(&self) -> Option<Vec<String>> {
        self.changes.readable().await;
        let mut links = Vec::new();
        let complete = self.changes.drain(|message| links.extend(deleted_link(&message).map(str::to_owned)));
        complete.then_some(links)
    }
}

fn deleted_link<'a>(message: &Message<'a>) -> Option<&'a str> {
    let attributes = message.payload.get(IFINFO_BYTES..).filter(|_| message.kind == RTM_DELLINK)?;
    std::str::from_utf8(attribute(attributes, IFLA_IFNAME)?.strip_suffix(b"\0")?).ok()
}

/// Whether the host has an interface of this name. Does not block.
pub fn link_exists(name: &str) -> Result<bool, HostError> {
    Ok(links::index_of(name)?.is_some())
}
