//! Removing a snapshot: its layer and the one above it become one file, by copying the smaller into the larger.
//!
//! | Direction | Steps | Meanwhile the snapshot |
//! |---|---|---|
//! | down | mark the lower layer as damaged, copy the upper one into it, rename it over the upper one | is wrong |
//! | up | copy what shows through the upper layer into it, delete the lower one | is right |
//!
//! At every moment the chain reads as before from the upper layer on. Either way the result has the upper layer's
//! name, so no other header changes. A merge frees more space than it takes, and so may use the reserve.

use super::chain::{Backing, Chain, flush};
use super::files::{Files, is_same_file, layer_name};
use super::owner::is_fork_layer;
use super::qcow2;
use super::space::{check_space, stored_bytes};
use crate::directory::names_in;
use crate::{LiveDisk, Progress, Result, VolumeError};
use blixard_engine_host::files::remove_if_exists;
use blixard_engine_hypervisor::{LayerMerge, MergeDirection, is_disk_locked};
use blixard_engine_state::SnapshotId;
use blixard_text::Refusal;
use blixard_util::failpoint;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

#[derive(Clone)]
struct Merge {
    chain: Chain,
    /// The position of the lower layer.
    index: usize,
    lower: PathBuf,
    upper: PathBuf,
    direction: MergeDirection,
    /// The files have become one. A running QEMU may not know that yet.
    is_joined: bool,
}

/// Records the decision to merge down, which must hold until the removal ends. Older releases always merged up.
fn downward_mark(files: &Files, id: SnapshotId) -> PathBuf {
    files.prepared("merge-down", id.0)
}

impl Merge {
    fn find(files: &Files, id: SnapshotId) -> Result<Merge> {
        let ids = files.ids()?;
        Ok(Merge {
            chain: files.chain(None)?,
            index: ids.partition_point(|other| *other < id),
            lower: files.layer(id),
            upper: files.directory.join(layer_name(ids.iter().copied().find(|other| *other > id))),
            direction: if downward_mark(files, id).try_exists()? { MergeDirection::Down } else { MergeDirection::Up },
            is_joined: !ids.contains(&id),
        })
    }

    /// A merge may be running in QEMU, so an error here is no failure of the removal.
    async fn resume(files: &Files, id: SnapshotId) -> Result<Merge> {
        files.run(move |files| Merge::find(files, id)).await.map_err(VolumeError::unfinished)
    }

    /// False if an upward merge has already changed the upper layer's header.
    fn is_linked(&self) -> bool {
        qcow2::backing_name(&self.upper) == Some(Backing::layer(&self.lower).name)
    }

    fn for_hypervisor(&self) -> LayerMerge {
        let backing = match self.direction {
            MergeDirection::Down => Some(Backing::layer(&self.upper)),
            MergeDirection::Up => self.chain.backing(self.index),
        };
        LayerMerge {
            index: self.index,
            frozen_layers: self.chain.layers.len() - usize::from(!self.is_joined),
            direction: self.direction,
            backing_name: backing.map(|backing| backing.name),
        }
    }

    /// Drops the file that has been copied.
    async fn join(self, files: &Files) -> Result<()> {
        if self.is_joined {
            return files.run(Files::sync).await.map_err(VolumeError::unfinished);
        }
        failpoint::reach(&files.volume.data_dir, "merge-copied").await;
        let is_down = self.direction == MergeDirection::Down;
        flush(if is_down { &self.lower } else { &self.upper }.clone()).await.map_err(VolumeError::unfinished)?;
        let join = move |files: &Files| match is_down {
            true => files.rename(&self.lower, &self.upper),
            false => Ok(remove_if_exists(&self.lower)?),
        };
        files.run(join).await.map_err(VolumeError::unfinished)?;
        failpoint::reach(&files.volume.data_dir, "merge-joined").await;
        Ok(())
    }
}

/// Chooses the direction and checks the space. It blocks.
pub(super) fn prepare(files: &Files, id: SnapshotId, may_damage: bool) -> Result<()> {
    let merge = Merge::find(files, id)?;
    if merge.is_joined || !merge.is_linked() {
        return Ok(());
    }
    let name = Some(Backing::layer(&merge.lower).name);
    if merge.chain.layers.iter().any(|layer| *layer != merge.upper && qcow2::backing_name(layer) == name) {
        return Err(
            Refusal::busy("the disk is busy: the next snapshot is partly removed; remove that one first").into()
        );
    }
    let lower_bytes = stored_bytes(&merge.lower);
    let upper_bytes = stored_bytes(&merge.upper);
    let is_cheaper = upper_bytes <= lower_bytes || !is_private(files, &merge.upper)?;
    if may_damage && is_cheaper && is_private(files, &merge.lower)? && !merge.upper.is_symlink() {
        check_space(&merge.lower, upper_bytes, 0)?;
        return files.mark(&downward_mark(files, id));
    }
    check_space(&merge.upper, lower_bytes, 0)
}

/// False if the file has a name outside this volume, as after `cp -al`. QEMU's links are in subdirectories.
fn is_private(files: &Files, layer: &Path) -> Result<bool> {
    let entries = |directory: PathBuf| names_in(&directory).into_iter().flatten().map(move |name| directory.join(name));
    let links = entries(files.directory.clone()).flat_map(entries).filter(|link| is_same_file(link, layer));
    let metadata = layer.symlink_metadata()?;
    Ok(metadata.is_file() && !is_fork_layer(&metadata) && metadata.nlink() <= 1 + links.count() as u64)
}

pub(super) async fn apply(files: &Files, id: SnapshotId, live: Option<LiveDisk<'_>>) -> Result<Progress> {
    let merge = Merge::resume(files, id).await?;
    let upper = merge.upper.clone();
    if merge.direction == MergeDirection::Down && !merge.is_joined {
        files.run(move |files| files.mark(&files.damage_mark(id))).await.map_err(VolumeError::unfinished)?;
    }
    match live {
        None if merge.is_joined => {}
        None => return Ok(Progress::Copying),
        Some(live) => {
            let layers = merge.for_hypervisor();
            let guard = live.block()?.guard_merge(live.device, &layers, &upper);
            let _guard = guard.await.map_err(VolumeError::unfinished)?;
            match live.block()?.advance_merge(live.device, &layers).await {
                Ok(true) => merge.join(files).await?,
                Ok(false) => return Ok(Progress::Copying),
                Err(error) if merge.is_joined => return Err(VolumeError::unfinished(error)),
                Err(error) => return Err(error.into()),
            }
            live.block()?.end_merge(live.device, &layers).await.map_err(VolumeError::unfinished)?;
        }
    }
    let clean_up = move |files: &Files| {
        // The mark must outlast the layer's name.
        files.sync()?;
        files.remove_saved(id)?;
        remove_if_exists(&files.damage_mark(id))?;
        remove_if_exists(&downward_mark(files, id))?;
        files.remove_unused_links()?;
        Ok(Progress::done(stored_bytes(&upper)))
    };
    files.run(clean_up).await.map_err(VolumeError::unfinished)
}

pub(super) async fn copy(files: &Files, id: SnapshotId, live: Option<LiveDisk<'_>>) -> Result<()> {
    if let Some(live) = live {
        return live.block()?.await_merge(live.device).await.map_err(VolumeError::unfinished);
    }
    let merge = Merge::resume(files, id).await?;
    let copied = match merge.direction {
        _ if merge.is_joined => Ok(()),
        MergeDirection::Down => merge.chain.merge_down(merge.index, &merge.lower, &merge.upper).await,
        MergeDirection::Up => merge.chain.merge_up(merge.index, &merge.upper).await,
    };
    // A process that was just killed, or one on a lost node, holds its locks for a while.
    copied.map_err(|error| if is_disk_locked(&error) { VolumeError::unfinished(error) } else { error })?;
    merge.join(files).await
}
