//! The namespace of one volume or disk image, with its records and its key.

use super::pool::{Pool, TIMEOUT};
use crate::error::{Result, VolumeError};
use blixard_engine_hypervisor::{CephKey, RbdImage};
use blixard_engine_state::VmId;
use std::fmt;
use std::sync::Arc;

pub const DISK: &str = "disk";
pub const UEFI_VARS: &str = "efivars";
/// The record that the disk was created.
pub(crate) const CREATED: &str = "created";
/// The record of the Ceph user that may open it.
const USER: &str = "user";
const RECORD_BYTES_MAX: usize = 4 << 20;

#[derive(Debug, Clone)]
pub struct Namespace {
    pub(crate) pool: Arc<Pool>,
    pub(crate) name: String,
}

/// As `rbd` takes it.
impl fmt::Display for Namespace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.pool.spec.pool, self.name)
    }
}

impl Namespace {
    pub fn new(pool: &Arc<Pool>, name: &str) -> Namespace {
        Namespace { pool: pool.clone(), name: format!("{name}{}", pool.suffix) }
    }

    pub(crate) async fn create(&self) -> Result<()> {
        match self.pool.run(&["rbd", "namespace", "create", &self.to_string()]).await {
            Err(error) if !error.to_string().contains("File exists") => Err(error),
            _ => Ok(()),
        }
    }

    pub(crate) async fn image_names(&self) -> Result<Vec<String>> {
        Ok(self.pool.json(&["rbd", "ls", &self.to_string()]).await?.unwrap_or_default())
    }

    /// Removes its user and its records, and itself unless an image is left.
    pub(crate) async fn remove(&self) -> Result<()> {
        self.revoke().await?;
        self.pool.try_run(&self.pool.rados(&["rm", &self.name])).await?;
        if self.image_names().await?.is_empty() {
            self.pool.try_run(&["rbd", "namespace", "remove", &self.to_string()]).await?;
        }
        Ok(())
    }

    /// Empty if it does not exist.
    pub(crate) async fn record(&self, key: &str) -> Result<Vec<u8>> {
        let frame = match self.pool.try_run(&self.pool.rados(&["getomapval", &self.name, key, "/dev/stdout"])).await {
            // rados has no error message for a missing key.
            Err(VolumeError::Sandbox(_)) if self.keys().await?.iter().all(|known| known != key) => None,
            read => read?,
        };
        Ok(frame.map_or(Ok(Vec::new()), |frame| zstd::bulk::decompress(&frame, RECORD_BYTES_MAX))?)
    }

    /// An empty value removes it. Values are compressed, because UEFI variables are large and mostly blank.
    pub(crate) async fn set_record(&self, key: &str, value: &[u8]) -> Result<()> {
        if value.is_empty() {
            return self.pool.try_run(&self.pool.rados(&["rmomapkey", &self.name, key])).await.map(drop);
        }
        let frame = zstd::bulk::compress(value, zstd::DEFAULT_COMPRESSION_LEVEL)?;
        let written = self.pool.run_within(TIMEOUT, &self.pool.rados(&["setomapval", &self.name, key]), &frame).await?;
        written.map(drop).ok_or_else(|| self.pool.unavailable("its pool is gone"))
    }

    pub(crate) async fn mark(&self, key: &str) -> Result<()> {
        self.set_record(key, b"yes").await
    }

    pub(super) async fn keys(&self) -> Result<Vec<String>> {
        let output = self.pool.try_run(&self.pool.rados(&["listomapkeys", &self.name])).await?.unwrap_or_default();
        Ok(String::from_utf8_lossy(&output).lines().map(str::to_owned).collect())
    }

    pub(crate) async fn remove_records(&self, prefix: &str) -> Result<()> {
        for key in self.keys().await? {
            if key.starts_with(prefix) {
                self.set_record(&key, &[]).await?;
            }
        }
        Ok(())
    }

    /// The disk with a key for this VM, which opens only this namespace and, read-only, `base`. It cannot blocklist.
    pub(crate) async fn grant(&self, vm: VmId, base: Option<Namespace>) -> Result<RbdImage> {
        let pool = &self.pool.spec.pool;
        let user = format!("blixard-{vm}-{}", self.name);
        let former = self.record(USER).await?;
        if former != user.as_bytes() {
            self.remove_user(&former).await?;
            self.set_record(USER, user.as_bytes()).await?;
        }
        let mut rights = format!("profile rbd pool={pool} namespace={}", self.name);
        rights.extend(base.map(|base| format!(", profile rbd-read-only pool={pool} namespace={}", base.name)));
        let key = self
            .pool
            .run(&["ceph", "auth", "get-or-create-key", &format!("client.{user}"), "mon", "allow r", "osd", &rights])
            .await?;
        let key = String::from_utf8_lossy(&key).trim().to_owned();
        self.pool.check_issued_key(&user, &key).await?;
        Ok(RbdImage {
            monitors: self.pool.monitors(),
            pool: pool.clone(),
            namespace: self.name.clone(),
            image: DISK.to_owned(),
            user,
            key: Some(CephKey(key)),
        })
    }

    /// Deletes the key that was granted last.
    pub async fn revoke(&self) -> Result<()> {
        self.remove_user(&self.record(USER).await?).await
    }

    async fn remove_user(&self, user: &[u8]) -> Result<()> {
        if !user.is_empty() {
            self.pool.try_run(&["ceph", "auth", "rm", &format!("client.{}", String::from_utf8_lossy(user))]).await?;
        }
        Ok(())
    }
}
