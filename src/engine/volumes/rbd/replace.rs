//! Replaces a volume with an upload, and sets a volume aside.

use super::{ASIDE, PREPARED, create, namespace};
use crate::ceph::{CREATED, DISK, PARTIAL, UEFI_VARS};
use crate::{Companion, LABEL_FILE, Result, UploadParts, VolumeRef, dir};
use blixard_engine_state::OperationId;

fn name(prefix: &str, id: Option<OperationId>) -> String {
    format!("{prefix}upload-{}", id.map_or(0, |id| id.0))
}

pub(super) async fn receive(
    volume: &VolumeRef,
    id: Option<OperationId>,
    bytes: u64,
    data: UploadParts<'_>,
) -> Result<()> {
    let mut reader = dir::read_upload(volume, bytes, data).await?;
    let partial = namespace(volume)?.partial().await?;
    create::import(&partial, &mut reader).await?;
    partial.rename(&name(PARTIAL, id)).await
}

/// Returns whether the upload has become the volume, now or earlier.
pub(super) async fn install(volume: &VolumeRef, id: Option<OperationId>, keeps_old: bool) -> Result<bool> {
    let namespace = namespace(volume)?;
    let upload = namespace.image(&name(PARTIAL, id));
    if upload.info().await?.is_none() {
        return Ok(!namespace.record(&name(PREPARED, id)).await?.is_empty());
    }
    // The data may be that of a new owner.
    namespace.revoke().await?;
    namespace.mark(&name(PREPARED, id)).await?;
    // Two renames are not atomic. If the second never comes, the old disk must not look like a temporary one.
    let old = if keeps_old { set_aside(volume).await.map(|()| None)? } else { rename_aside(volume, DISK).await? };
    upload.rename(DISK).await?;
    if let Some(old) = old {
        namespace.image(&old).rename(&format!("{PARTIAL}{old}")).await?;
    }
    Ok(true)
}

pub(super) async fn set_aside(volume: &VolumeRef) -> Result<()> {
    let namespace = namespace(volume)?;
    namespace.set_record(CREATED, &[]).await?;
    if let Some(aside) = rename_aside(volume, DISK).await? {
        blixard_util::warn!(%namespace, aside, "set a disk aside that is not the vm's own");
        rename_aside(volume, UEFI_VARS).await?;
        volume.set_companion(Companion::MachineType, Vec::new()).await?;
    }
    namespace.set_record(LABEL_FILE, &[]).await
}

/// Returns the new name, if the image exists.
async fn rename_aside(volume: &VolumeRef, image: &str) -> Result<Option<String>> {
    let namespace = namespace(volume)?;
    let names = namespace.image_names().await?;
    let unused = (1..=names.len()).map(|number| format!("{ASIDE}{number}-{image}")).find(|name| !names.contains(name));
    let Some(aside) = unused.filter(|_| names.iter().any(|name| name == image)) else { return Ok(None) };
    namespace.image(image).evict_clients().await?;
    namespace.image(image).rename(&aside).await.map(|()| Some(aside))
}
