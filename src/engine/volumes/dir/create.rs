//! Creating and growing a volume.

use super::chain::{Backing, Chain, flush};
use super::files::{Files, virtual_bytes};
use super::owner::set_owner;
use crate::directory::{read_small, sync};
use crate::{Companion, Result, VolumeError};
use blixard_engine_host::command::{PROGRAM_TIMEOUT, run};
use blixard_engine_host::files::remove_if_exists;
use blixard_engine_host::sandbox::Sandbox;
use blixard_engine_state::SnapshotId;
use serde_json::json;
use std::path::{Path, PathBuf};

/// How much a resize may add to a file: twice the largest L1 table that QEMU allows.
const RESIZE_METADATA_BYTES_MAX: u64 = 64 << 20;

pub(super) async fn from_image(files: &Files, bytes: u64) -> Result<()> {
    if files.run(|files| Ok(files.active().try_exists()?)).await? {
        return Ok(());
    }
    empty_layer(files, files.active(), bytes, files.image().map(|(_, backing)| backing)).await
}

pub(super) async fn copy_image(files: &Files) -> Result<()> {
    Chain::of_image(&files.volume, files.image())?.convert(&files.partial()).await?;
    publish(files, files.active()).await
}

pub(super) async fn from_snapshot(files: &Files, source: Files, id: SnapshotId) -> Result<()> {
    for (companion, extension) in Companion::IN_SNAPSHOTS.into_iter().filter(|_| files.volume.named.is_none()) {
        let saved = source.run(move |source| read_small(&source.saved(id, extension))).await?;
        files.volume.set_companion(companion, saved).await?;
    }
    copy_snapshot(files, &source, id).await?;
    publish(files, files.active()).await
}

/// Copies a snapshot to the partial file. That is an overlay if the source is one, and the new volume has its image.
pub(super) async fn copy_snapshot(files: &Files, source: &Files, id: SnapshotId) -> Result<()> {
    let chain = source.run(move |source| source.chain(Some(id))).await?;
    match chain.image.as_ref().and(files.image()) {
        Some(_) => chain.write_difference(chain.layers.len(), 0, &files.partial()).await,
        None => chain.convert(&files.partial()).await,
    }
}

/// Creates a layer atomically.
pub(super) async fn empty_layer(files: &Files, path: PathBuf, bytes: u64, backing: Option<Backing>) -> Result<()> {
    files.run(|files| Ok(remove_if_exists(&files.partial())?)).await?;
    let partial = files.partial();
    let bytes = bytes.to_string();
    let mut arguments = vec!["create", "-q", "-f", "qcow2"];
    if let Some(Backing { name, format }) = &backing {
        // With -u qemu-img does not open the backing file.
        arguments.extend(["-u", "-b", name, "-F", format]);
    }
    arguments.extend([utf8(&partial)?, &bytes]);
    run("qemu-img", &arguments).await?;
    publish(files, path).await
}

/// Gives the partial file its name. That is durable, because the log will record that the volume exists.
pub(super) async fn publish(files: &Files, path: PathBuf) -> Result<()> {
    flush(files.partial()).await?;
    let rename = move |files: &Files| {
        set_owner(&files.partial(), files.volume.owner)?;
        files.rename(&files.partial(), &path)?;
        files.directory.parent().map_or(Ok(()), sync)
    };
    files.run(rename).await
}

/// Grows a volume that is smaller than `bytes`. The file is untrusted: no file that it names is opened, and root does
/// not parse it.
pub(super) async fn grow(files: &Files, bytes: u64) -> Result<()> {
    if files.run(|files| virtual_bytes(&files.active())).await? >= bytes {
        return Ok(());
    }
    let path = files.active();
    let owner = files.volume.owner;
    let file = json!({"driver": "file", "filename": if owner.is_some() { "/output" } else { utf8(&path)? }});
    let disk = format!("json:{}", json!({"driver": "qcow2", "file": file, "backing": null}));
    let arguments = ["resize", "-q", &disk, &bytes.to_string()];
    if owner.is_none() {
        return Ok(run("qemu-img", &arguments).await.map(drop)?);
    }
    let length = files.run(|files| Ok(files.active().metadata()?.len())).await?;
    let output = Some((&*path, length + RESIZE_METADATA_BYTES_MAX));
    let sandbox = Sandbox { run_as: owner, inputs: &[], output, timeout: PROGRAM_TIMEOUT };
    Ok(sandbox.run("qemu-img", &arguments).await.map(drop)?)
}

fn utf8(path: &Path) -> Result<&str> {
    path.to_str().ok_or_else(|| VolumeError::invalid(format!("{path:?} is not UTF-8")))
}
