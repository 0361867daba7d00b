//! One RBD image.

use super::namespace::Namespace;
use super::pool::{BRIEF_SECONDS, Pool, TIMEOUT, copy_timeout, parse};
use crate::error::{Result, VolumeError};
use blixard_engine_state::{FoundSnapshot, SnapshotId};
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fmt::Display;
use std::process::Stdio;
use tokio::io::AsyncWriteExt;

/// The size of one object, and so the most that is written atomically.
const SMALL_BYTES_MAX: u64 = 4 << 20;
/// Starts the name of an image that holds nothing of value.
pub(crate) const PARTIAL: &str = "partial-";

pub(crate) struct Image<'a> {
    namespace: &'a Namespace,
    pool: &'a Pool,
    name: String,
    /// As `rbd` takes it.
    pub(crate) path: String,
}

#[derive(Deserialize)]
pub(crate) struct Info {
    pub(crate) size: u64,
    pub(crate) snapshot_count: u64,
    pub(crate) parent: Option<Parent>,
}

#[derive(Deserialize)]
pub(crate) struct Parent {
    pub(crate) pool_namespace: String,
}

/// A process that has an image open, or holds its lock.
#[derive(Deserialize)]
pub(super) struct Client {
    pub(super) address: String,
    id: Option<String>,
    pub(super) locker: Option<String>,
}

impl Namespace {
    pub(crate) fn image(&self, name: &str) -> Image<'_> {
        Image { namespace: self, pool: &self.pool, name: name.to_owned(), path: format!("{self}/{name}") }
    }

    /// The free name under which this node builds an image.
    pub(crate) async fn partial(&self) -> Result<Image<'_>> {
        self.create().await?;
        let partial = self.image(&format!("{PARTIAL}{}", self.pool.host));
        partial.remove().await.map(|()| partial)
    }
}

impl Image<'_> {
    pub(crate) fn at(&self, snapshot: impl Display) -> String {
        format!("{}@{snapshot}", self.path)
    }

    /// As QEMU's tools take it.
    pub(crate) fn url(&self, snapshot: Option<SnapshotId>) -> String {
        let spec = &self.pool.spec;
        let place =
            [("pool", &spec.pool), ("namespace", &self.namespace.name), ("image", &self.name), ("user", &spec.user)];
        let mut file = BTreeMap::from(place.map(|(key, value)| (key, value.clone())));
        file.extend(snapshot.map(|id| ("snapshot", id.to_string())).into_iter().chain([("driver", "rbd".to_owned())]));
        format!("json:{}", json!({"driver": "raw", "file": file}))
    }

    /// None if it does not exist.
    pub(crate) async fn info(&self) -> Result<Option<Info>> {
        self.pool.json(&["rbd", "info", &self.path]).await
    }

    pub(crate) async fn size(&self) -> Result<u64> {
        Ok(self.info().await?.ok_or_else(|| VolumeError::Missing(format!("its disk {} is gone", self.path)))?.size)
    }

    /// Oldest first, without those that an operator has taken.
    pub(crate) async fn snapshots(&self) -> Result<Vec<FoundSnapshot>> {
        #[derive(Deserialize)]
        struct Entry {
            name: String,
            size: u64,
        }
        let entries: Vec<Entry> = self.pool.json(&["rbd", "snap", "ls", &self.path]).await?.unwrap_or_default();
        let found = |entry: Entry| {
            Some(FoundSnapshot {
                id: SnapshotId(entry.name.parse().ok()?),
                disk_bytes: entry.size,
                stored_bytes: 0,
                is_damaged: false,
            })
        };
        let mut snapshots = Vec::from_iter(entries.into_iter().filter_map(found));
        snapshots.sort_by_key(|snapshot| snapshot.id);
        Ok(snapshots)
    }

    /// What was written between the previous snapshot and this one. It only informs quotas, so it is 0 after an error.
    pub(crate) async fn stored_bytes(&self, id: SnapshotId) -> u64 {
        let usage = self.pool.json::<Value>(&["rbd", "du", &self.at(id)]).await.ok().flatten();
        usage.and_then(|usage| usage.get("images")?.as_array()?.last()?.get("used_size")?.as_u64()).unwrap_or_default()
    }

    /// The offsets and lengths of the writes and discards between two snapshots.
    pub(crate) async fn changes(&self, base: SnapshotId, at: Option<SnapshotId>) -> Result<Vec<Extent>> {
        let command = [
            "rbd",
            "diff",
            "--format=json",
            "--from-snap",
            &base.to_string(),
            &at.map_or(self.path.clone(), |at| self.at(at)),
        ];
        parse(&self.pool.run_long(self.size().await?, &command).await?)
    }

    pub(crate) async fn create(&self, bytes: u64) -> Result<()> {
        self.pool.run(&["rbd", "create", &format!("--size={bytes}B"), &self.path]).await.map(drop)
    }

    pub(crate) async fn grow(&self, bytes: u64) -> Result<()> {
        if self.size().await? < bytes {
            self.pool.run(&["rbd", "resize", "--no-progress", &format!("--size={bytes}B"), &self.path]).await?;
        }
        Ok(())
    }

    /// Fails if the name is taken.
    pub(crate) async fn rename(&self, name: &str) -> Result<()> {
        self.pool.run(&["rbd", "rename", &self.path, &self.namespace.image(name).path]).await.map(drop)
    }

    /// Writes pieces of data at their offsets, in the format of `rbd export-diff`.
    pub(crate) async fn write(&self, mut pieces: BoxStream<'_, Result<(u64, Vec<u8>)>>) -> Result<()> {
        // rbd would split a write at each run of zeros.
        let sparse = if self.name.starts_with(PARTIAL) { "--sparse-size=4K" } else { "--sparse-size=4M" };
        let (mut process, _output) =
            self.pool.spawn(&["rbd", "import-diff", "--no-progress", sparse, "-", &self.path], Stdio::piped()).await?;
        let mut input = process.take_input()?;
        let mut sent = input.write_all(b"rbd diff v1\n").await;
        while sent.is_ok()
            && let Some((offset, data)) = pieces.try_next().await?
        {
            let record = [b"w", &offset.to_le_bytes()[..], &(data.len() as u64).to_le_bytes(), &data].concat();
            sent = self.pool.within(TIMEOUT, async { Ok(input.write_all(&record).await) }).await?;
        }
        let finish = async move {
            let sent = sent.and(input.write_all(b"e").await);
            drop(input);
            process.wait().await?;
            Ok(sent?)
        };
        self.pool.within(TIMEOUT, finish).await
    }

    /// Empty if it does not exist.
    pub(crate) async fn read_small(&self) -> Result<Vec<u8>> {
        match self.info().await? {
            None => Ok(Vec::new()),
            Some(info) if info.size > SMALL_BYTES_MAX => {
                Err(VolumeError::invalid(format!("{} is too large", self.path)))
            }
            Some(_) => self.pool.run(&["rbd", "export", "--no-progress", &self.path, "-"]).await,
        }
    }

    /// Replaces the contents of an image that no VM has open. Empty contents remove it.
    pub(crate) async fn write_small(&self, contents: &[u8]) -> Result<()> {
        if contents.is_empty() {
            return self.remove().await;
        }
        let data = stream::iter([Ok((0, contents.to_vec()))]).boxed();
        if self.info().await?.is_some_and(|info| info.size == contents.len() as u64) {
            self.evict_clients().await?;
            return self.write(data).await;
        }
        let partial = self.namespace.partial().await?;
        partial.create(contents.len() as u64).await?;
        partial.write(data).await?;
        self.remove().await?;
        partial.rename(&self.name).await
    }

    pub(crate) async fn remove(&self) -> Result<()> {
        let Some(info) = self.info().await? else {
            // An interrupted removal leaves an image that cannot be opened.
            return self.pool.try_run(&["rbd", "rm", "--no-progress", &self.path]).await.map(drop);
        };
        self.evict_clients().await?;
        if info.snapshot_count > 0 {
            self.pool.run_long(info.size, &["rbd", "snap", "purge", "--no-progress", &self.path]).await?;
        }
        self.pool.run_within(copy_timeout(info.size), &["rbd", "rm", "--no-progress", &self.path], &[]).await.map(drop)
    }

    /// A process that was killed keeps its lock, which makes the image read-only.
    pub(crate) async fn evict_clients(&self) -> Result<()> {
        let clients = self.clients().await?;
        self.pool.blocklist(Vec::from_iter(clients.iter().map(|client| (&*client.address, BRIEF_SECONDS)))).await?;
        self.break_locks(&clients).await
    }

    /// None if the image does not exist. A client that has been silent for 30 s is not listed.
    pub(super) async fn watchers(&self) -> Result<Option<Vec<Client>>> {
        #[derive(Deserialize)]
        struct Status {
            watchers: Vec<Client>,
        }
        Ok(self.pool.json::<Status>(&["rbd", "status", &self.path]).await?.map(|status| status.watchers))
    }

    pub(super) async fn clients(&self) -> Result<Vec<Client>> {
        let Some(mut clients) = self.watchers().await? else { return Ok(Vec::new()) };
        clients.extend(self.pool.json::<Vec<Client>>(&["rbd", "lock", "ls", &self.path]).await?.unwrap_or_default());
        Ok(clients)
    }

    /// The clients must be on the blocklist.
    pub(super) async fn break_locks(&self, clients: &[Client]) -> Result<()> {
        for client in clients {
            if let (Some(id), Some(locker)) = (&client.id, &client.locker) {
                self.pool
                    .try_run(&[
                        "rbd",
                        "lock",
                        "rm",
                        "--rbd-blocklist-on-break-lock=false",
                        "--",
                        &self.path,
                        id,
                        locker,
                    ])
                    .await?;
            }
        }
        Ok(())
    }
}

#[derive(Deserialize)]
pub(crate) struct Extent {
    pub(crate) offset: u64,
    pub(crate) length: u64,
}
