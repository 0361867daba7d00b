//! The work that the log gives to a named volume itself. A VM's actor includes its volumes in its starts, snapshots and
//! migrations. The log keeps the two apart, and a volume's lock covers their cleanups.

mod former;
pub(crate) mod reconciler;
pub(crate) mod work;

use super::{Volumes, shared_name};
use blixard_engine_state::{DiskKey, VolumeId};
use blixard_engine_volumes::{NAMED_DIR, Result, names_in};
use blixard_util::blocking;
use std::io;

/// A volume's id and its time of creation.
pub(super) fn parse_directory_name(name: &str) -> Option<(VolumeId, u64)> {
    let (id, created) = name.split_once('-')?;
    Some((VolumeId(id.parse().ok()?), created.parse().ok()?))
}

/// At startup: the volumes that have files here or on the shared storage.
async fn stored(volumes: &Volumes) -> Result<Vec<(VolumeId, u64)>> {
    volumes.local(DiskKey::Named(VolumeId(0)), 0).remove_scratch_files().await?;
    let local = volumes.data_dir.join(NAMED_DIR);
    let mut names = blocking::run(move || names_in(&local)).await.map_err(io::Error::other)??;
    if let Some(storage) = &volumes.shared_storage {
        let suffix = shared_name(&volumes.engine.state(), "");
        // Another node or the next start removes what this misses.
        let shared = storage.access(|root| names_in(&root.join(NAMED_DIR))).await.unwrap_or_default();
        names.extend(shared.iter().filter_map(|name| name.strip_suffix(&suffix)).map(str::to_owned));
    }
    Ok(names.iter().filter_map(|name| parse_directory_name(name)).collect())
}
