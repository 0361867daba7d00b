//! Notices when another program changes its nftables rules, which include those of iptables-nft.

use crate::net::firewall::{NFNLGRP_NFTABLES, table_of};
use crate::net::names::DEVICE_PREFIX;
use crate::net::netlink::{Message, Subscription};
use rustix::net::netlink::NETFILTER;
use std::time::Duration;
use tokio::time::timeout;

/// NFT_MSG_DELRULE. The later types are about sets and other objects, which the checks do not read.
const LAST_RULE_MESSAGE: u16 = 8;
/// The low byte of a message's type; the high one is the subsystem.
const MESSAGE_TYPE_MASK: u16 = 0xff;
/// A firewall loads its rules in several steps, and drops everything in between.
const QUIET_TIME: Duration = Duration::from_secs(1);
/// Some programs change their rules all the time.
const SETTLING_TIME_MAX: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub struct RuleWatch(Option<Subscription>);

impl RuleWatch {
    /// On a kernel without nftables, it never reports a change.
    pub fn open() -> RuleWatch {
        RuleWatch(Subscription::open(Some(NETFILTER), &[NFNLGRP_NFTABLES]).ok())
    }

    /// Resolves at the next change. Cancel safe.
    pub async fn changed(&self) {
        let Some(changes) = &self.0 else { return std::future::pending().await };
        while !self.take_changes() {
            changes.readable().await;
        }
    }

    /// Waits until the changes have ended.
    pub async fn settle(&self) {
        let quiet = async { while timeout(QUIET_TIME, self.changed()).await.is_ok() {} };
        let _still_changing = timeout(SETTLING_TIME_MAX, quiet).await;
    }

    /// Whether anything has changed since the last call.
    pub fn take_changes(&self) -> bool {
        let Some(changes) = &self.0 else { return false };
        let mut has_changed = false;
        let is_complete = changes.drain(|message: Message<'_>| {
            let is_own = table_of(&message).is_some_and(|name| name.starts_with(DEVICE_PREFIX.as_bytes()));
            has_changed |= !is_own && message.kind & MESSAGE_TYPE_MASK <= LAST_RULE_MESSAGE;
        });
        has_changed || !is_complete
    }
}
