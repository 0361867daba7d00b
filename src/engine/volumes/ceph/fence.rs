//! Fencing: no earlier process can write a volume once its successor has started.
//!
//! RBD's lock does not give that. A frozen QEMU that has not written yet holds no lock, soon leaves the list of
//! watchers, and takes the lock when it is thawed. So each process is recorded while its guest is still paused:
//!
//! | The node that starts a guest | The node that takes over |
//! |---|---|
//! | records the volume's clients | lists the records |
//! | checks in the log that the VM is its own | checks in the log that the VM is its own |
//! | lets the guest run | blocklists those clients |
//!
//! If the first check passes, the record precedes the takeover. If the second passes, the list has no successor in it.

use super::image::Client;
use super::namespace::{DISK, Namespace, UEFI_VARS};
use super::pool::{BLOCKLIST_SECONDS, BRIEF_SECONDS};
use crate::error::Result;

/// A record's key is `writer HOST ADDRESS`.
const WRITER: &str = "writer ";

/// The processes that may still write a volume.
pub struct Writers {
    recorded: Vec<(String, String)>,
    of_disk: Vec<Client>,
    of_vars: Vec<Client>,
}

impl Namespace {
    async fn recorded_writers(&self) -> Result<Vec<(String, String)>> {
        let parse = |key: &String| {
            key.strip_prefix(WRITER)?.split_once(' ').map(|(host, address)| (host.to_owned(), address.to_owned()))
        };
        Ok(self.keys().await?.iter().filter_map(parse).collect())
    }

    /// Call this once a process on this node has opened the image, and before it can write.
    pub async fn record_writers(&self, image: &str) -> Result<()> {
        let image = self.image(image);
        let (recorded, watchers) = tokio::try_join!(self.recorded_writers(), image.watchers())?;
        let mut watchers = watchers.unwrap_or_default();
        // The source of a migration has its own record.
        watchers.retain(|watcher| {
            !recorded.iter().any(|(host, address)| *host != self.pool.host && *address == watcher.address)
        });
        if watchers.is_empty() {
            return Err(self.pool.unavailable("Ceph does not list the new process as a client"));
        }
        for watcher in watchers {
            self.mark(&format!("{WRITER}{} {}", self.pool.host, watcher.address)).await?;
        }
        Ok(())
    }

    /// Call this once no process on this node has the volume open. It spares them an entry in the blocklist.
    pub async fn forget_own_writers(&self) -> Result<()> {
        self.remove_records(&format!("{WRITER}{} ", self.pool.host)).await
    }

    pub async fn writers(&self) -> Result<Writers> {
        let [disk, vars] = [DISK, UEFI_VARS].map(|name| self.image(name));
        let (recorded, of_disk, of_vars) = tokio::try_join!(self.recorded_writers(), disk.clients(), vars.clients())?;
        Ok(Writers { recorded, of_disk, of_vars })
    }

    /// No process on this node may have the volume open.
    pub async fn fence(&self, Writers { recorded, of_disk, of_vars }: Writers) -> Result<()> {
        let (own, foreign): (Vec<_>, Vec<_>) = recorded.iter().partition(|(host, _)| *host == self.pool.host);
        let mut entries = Vec::from_iter(foreign.iter().map(|(_, address)| (address.as_str(), BLOCKLIST_SECONDS)));
        for client @ Client { address, .. } in of_disk.iter().chain(&of_vars) {
            let is_in = |records: &[&(String, String)]| records.iter().any(|(_, recorded)| recorded == address);
            // Any other client only reads, as for a backup.
            if is_in(&own) && !is_in(&foreign) {
                entries.push((address, BRIEF_SECONDS));
            } else if client.locker.is_some() {
                entries.push((address, BLOCKLIST_SECONDS));
            }
        }
        self.pool.blocklist(entries).await?;
        self.image(DISK).break_locks(&of_disk).await?;
        self.image(UEFI_VARS).break_locks(&of_vars).await?;
        for (host, address) in &recorded {
            self.set_record(&format!("{WRITER}{host} {address}"), &[]).await?;
        }
        Ok(())
    }
}
