//! Loads the node's nftables tables with `nft`, and notices when another program changes them.

use super::names::Names;
use super::netlink::{Message, NFGENMSG_BYTES, Subscription, attribute};
use crate::HostError;
use crate::command::run;
use crate::files::is_out_of_descriptors;
use rustix::net::netlink::NETFILTER;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// The last script given to `nft`, in the data directory. While it exists, the tables may exist.
const SCRIPT: &str = "ruleset.nft";
/// The multicast group of ruleset changes (linux/netfilter/nfnetlink.h).
pub(super) const NFNLGRP_NFTABLES: u32 = 7;
/// The attribute with the table's name, in notifications about any kind of object.
const NFTA_TABLE: u16 = 1;

/// Why the tables were not loaded.
#[derive(Debug, thiserror::Error)]
pub(super) enum FirewallError {
    /// This host has no usable nftables.
    #[error("NAT, anti-spoofing, isolation, allow= and published ports are not available: {0}")]
    Unavailable(HostError),
    /// nftables works, but loading failed.
    #[error("cannot load the firewall rules: {0}")]
    Failed(HostError),
}

/// The tables of one node.
#[derive(Debug)]
pub(super) struct Firewall {
    table: String,
    port_filter_table: String,
    script: PathBuf,
    /// The rules in the kernel, if they are known.
    loaded: Option<String>,
    changes: Option<Subscription>,
}

impl Firewall {
    pub(super) fn new(names: &Names, data_dir: &Path) -> Firewall {
        Firewall {
            table: names.table(),
            port_filter_table: names.port_filter_table(),
            script: data_dir.join(SCRIPT),
            loaded: None,
            changes: None,
        }
    }

    /// Replaces the tables in one transaction, which keeps tracked connections. An empty ruleset removes them.
    pub(super) async fn load(&mut self, ruleset: &str) -> Result<(), FirewallError> {
        self.check_changes();
        if self.loaded.as_deref() == Some(ruleset) {
            return Ok(());
        }
        self.loaded = None;
        // A node that never needed rules does not run nft at all.
        if !ruleset.is_empty() || self.script.exists() {
            match self.replace(ruleset).await {
                Err(FirewallError::Unavailable(_)) if ruleset.is_empty() => {}
                replaced => replaced?,
            }
        }
        if ruleset.is_empty() {
            self.forget();
        }
        // The notifications about this transaction are queued by now. A second sender is another program.
        let (senders, _) = self.drain();
        self.loaded = (senders.len() <= 1).then(|| ruleset.to_owned());
        Ok(())
    }

    /// Resolves when another program has changed the tables.
    pub(super) async fn tampered(&mut self) {
        loop {
            let Some(changes) = &self.changes else { return std::future::pending().await };
            if self.loaded.is_none() {
                return;
            }
            changes.readable().await;
            self.check_changes();
        }
    }

    async fn replace(&mut self, ruleset: &str) -> Result<(), FirewallError> {
        let Err(error) = self.run_script(ruleset).await else { return Ok(()) };
        self.changes = None;
        match super::probe::nftables(&self.table).await {
            Ok(()) => Err(FirewallError::Failed(error)),
            // The probe could not run either, which says nothing about nftables.
            Err(_) if is_out_of_descriptors() => Err(FirewallError::Failed(error)),
            Err(cause) => Err(FirewallError::Unavailable(cause.into())),
        }
    }

    async fn run_script(&mut self, ruleset: &str) -> Result<(), HostError> {
        if self.changes.is_none() {
            let changes = Subscription::open(Some(NETFILTER), &[NFNLGRP_NFTABLES]);
            self.changes = Some(changes.map_err(|error| HostError::io("cannot watch the ruleset", error))?);
        }
        // Adding a table first makes its deletion succeed whether or not it exists.
        let reset = |verb: &str, family: &str, table: &str| {
            format!("add table {family} {table}\n{verb} table {family} {table}\n")
        };
        // Flushing removes the rules of the port filter, and keeps the UDP flows in its sets.
        let has_filter = ruleset.contains(&format!("table bridge {} ", self.port_filter_table));
        let script = [
            ["inet", "bridge", "ip", "ip6"].map(|family| reset("delete", family, &self.table)).concat(),
            reset(if has_filter { "flush" } else { "delete" }, "bridge", &self.port_filter_table),
            ruleset.to_owned(),
        ]
        .concat();
        // A repair must work on a full disk too.
        if std::fs::read_to_string(&self.script).ok().as_ref() != Some(&script) {
            blixard_util::disk_reserve::write(&self.script, script)
                .map_err(|error| HostError::io(self.script.display(), error))?;
        }
        run("nft", &["--file", &self.script.to_string_lossy()]).await.map(drop)
    }

    fn forget(&mut self) {
        self.changes = None;
        // If the file stays, the next start only deletes the tables once more.
        let _ = std::fs::remove_file(&self.script);
    }

    fn check_changes(&mut self) {
        let (senders, complete) = self.drain();
        if (!senders.is_empty() || !complete) && self.loaded.take().is_some() {
            blixard_util::warn!(table = self.table, "another program changed the firewall rules; restoring them");
        }
    }

    /// The senders of the queued changes to the tables, and whether no notification was lost.
    fn drain(&self) -> (BTreeSet<u32>, bool) {
        let mut senders = BTreeSet::new();
        let visit = |message: Message<'_>| {
            let name = table_of(&message);
            if [&self.table, &self.port_filter_table].iter().any(|own| name == Some(own.as_bytes())) {
                senders.insert(message.sender);
            }
        };
        let complete = self.changes.as_ref().is_none_or(|changes| changes.drain(visit));
        (senders, complete)
    }
}

/// The name of the table that a notification is about.
pub(super) fn table_of<'m>(message: &Message<'m>) -> Option<&'m [u8]> {
    attribute(message.payload.get(NFGENMSG_BYTES..)?, NFTA_TABLE)?.strip_suffix(b"\0")
}
