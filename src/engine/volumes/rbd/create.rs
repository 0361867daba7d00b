//! Creates volumes, and the one copy of a disk image that root disks are clones of.

use super::{namespace, snapshot};
use crate::ceph::{DISK, Image, Namespace, PARTIAL, UEFI_VARS};
use crate::{Origin, Result, SnapshotReader, VolumeRef, dir};
use blixard_engine_state::DiskFormat;
use futures::{StreamExt, stream};
use serde::de::IgnoredAny;

/// Starts the name of a disk image's namespace. Its hash follows.
pub const BASE_PREFIX: &str = "image-";
const BASE_SNAPSHOT: &str = "base";
/// The size of an RBD object.
const PIECE_BYTES: u64 = 4 << 20;

/// The namespace of the volume's image, unless that is an ISO.
pub(super) fn base(volume: &VolumeRef) -> Option<Namespace> {
    let (image, _) = volume.image.as_ref().filter(|(image, _)| image.format != DiskFormat::Iso)?;
    Some(Namespace::new(&volume.namespace()?.pool, &format!("{BASE_PREFIX}{}", image.sha256)))
}

pub(super) async fn run(volume: &VolumeRef, from: Origin<'_>) -> Result<()> {
    let own = namespace(volume)?;
    if own.image(DISK).info().await?.is_some() {
        return Ok(());
    }
    let partial = own.partial().await?;
    match (from, base(volume)) {
        (Origin::Image { bytes }, None) => partial.create(bytes).await?,
        (Origin::Image { bytes }, Some(base)) => {
            upload_base(volume).await?;
            own.pool.run(&["rbd", "clone", &base.image(DISK).at(BASE_SNAPSHOT), &partial.path]).await?;
            partial.grow(bytes).await?;
        }
        (Origin::ImageCopy, _) => import(&partial, &mut dir::read_image(volume).await?).await?,
        (Origin::Former(_), _) => return Err(crate::VolumeError::invalid("only a local volume can keep an old disk")),
        (Origin::Snapshot(source, id), base) => {
            let source = namespace(source)?;
            if volume.named.is_none() {
                own.image(UEFI_VARS).write_small(&source.record(&snapshot::saved_vars(id)).await?).await?;
            }
            let disk = source.image(DISK);
            let bytes = disk.size().await?;
            // A deep copy stays a clone of the image, but brings the snapshots along.
            let copy: &[&str] = if base.is_some() { &["rbd", "deep", "cp"] } else { &["rbd", "cp"] };
            own.pool.run_long(bytes, &[copy, &["--no-progress", &disk.at(id), &partial.path]].concat()).await?;
            own.pool.run_long(bytes, &["rbd", "snap", "purge", "--no-progress", &partial.path]).await?;
        }
    }
    partial.rename(DISK).await
}

/// Puts the volume's image into its pool, unless it is there. It does nothing for a volume that is not in Ceph.
pub(super) async fn upload_base(volume: &VolumeRef) -> Result<()> {
    let Some(base) = base(volume) else { return Ok(()) };
    let exists = || async { base.image(DISK).info().await.map(|info| info.is_some()) };
    if exists().await? {
        return Ok(());
    }
    let _turn = base.pool.limits.image_upload.lock().await;
    if exists().await? {
        return Ok(());
    }
    let partial = base.partial().await?;
    import(&partial, &mut dir::read_image(volume).await?).await?;
    base.pool.run(&["rbd", "snap", "create", "--no-progress", &partial.at(BASE_SNAPSHOT)]).await?;
    match partial.rename(DISK).await {
        // Another node was faster.
        Err(_) if exists().await? => partial.remove().await,
        renamed => renamed,
    }
}

/// Removes the copy of an image that the cluster has deleted, once it has no clones.
pub async fn remove_unused_base(base: &Namespace) -> Result<()> {
    let disk = base.image(DISK);
    match base.pool.json::<Vec<IgnoredAny>>(&["rbd", "children", "--all", &disk.path]).await? {
        Some(clones) if !clones.is_empty() => return Ok(()),
        // An interrupted removal must not pass for the image.
        Some(_) => disk.rename(&format!("{PARTIAL}deleted")).await?,
        None => {}
    }
    super::delete(base).await
}

/// Creates the image with the reader's contents. Zeros take no space.
pub(super) async fn import(image: &Image<'_>, reader: &mut dyn SnapshotReader) -> Result<()> {
    let bytes = reader.disk_bytes();
    image.create(bytes).await?;
    let pieces = stream::try_unfold((reader, 0), |(reader, next)| async move {
        for start in (next..bytes).step_by(PIECE_BYTES as usize) {
            let end = bytes.min(start + PIECE_BYTES);
            if !reader.extents(start..end).await?.is_empty() {
                let mut data = vec![0; (end - start) as usize];
                reader.read_at(start, &mut data).await?;
                return Ok(Some(((start, data), (reader, end))));
            }
        }
        Ok(None)
    });
    image.write(pieces.boxed()).await
}
