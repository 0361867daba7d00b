//! Writes the contents of a backup to the files of a VM.

use super::manifest::{Disk, Manifest, SavedVolume, Volume};
use super::qcow2::Layout;
use super::store::Store;
use super::{note, read};
use blixard_client::{Cluster, view};
use blixard_command::failure::{Failure, at};
use blixard_ninep::client::ClientFile;
use blixard_ninep::linux::open;
use blixard_text::one_line;

/// A write that fits in one message between nodes. Only `disk` splits larger ones.
const FORWARDED_WRITE_BYTES: usize = 64 << 10;

pub(super) async fn write_userdata(
    client: &Cluster,
    store: &Store,
    manifest: &Manifest,
    id: &str,
) -> Result<(), Failure> {
    if let Some(userdata) = &manifest.userdata {
        let (path, text) = (format!("vms/{id}/userdata"), store.chunk(userdata)?);
        // The release that stored it may have checked less.
        Upload::open(client, &path).await?.send(&blixard_userdata::verbatim(&text)).await?;
        // The close cannot report an error. A read waits for its commit.
        if read(client, &path).await?.is_empty() {
            return Err(Failure::Vm("the user data was not saved; see 'blixard cat err'".to_owned()));
        }
    }
    Ok(())
}

/// Writes the first disk and the firmware state.
pub(super) async fn write_disk(client: &Cluster, store: &Store, manifest: &Manifest, id: &str) -> Result<(), Failure> {
    let Some(disk) = &manifest.disk else { return Ok(()) };
    send_disk(Upload::open(client, &format!("vms/{id}/disk")).await?, store, disk).await?;
    // Another node may have the disk, and this one must have seen the write begin.
    read(client, "sync").await?;
    client.settle(&format!("vms/{id}")).await?;
    let status = client.vm(id).view().await?;
    if status.disk_write != Some(view::DiskWrite::Done) {
        let error = status.disk_write_error.unwrap_or_default();
        return Err(Failure::Vm(format!("the disk was not written: {}", one_line(&error))));
    }
    for (file, chunk) in [("efivars", &manifest.efivars), ("tpm", &manifest.tpm)] {
        let Some(chunk) = chunk else { continue };
        let mut upload = Upload::open(client, &format!("vms/{id}/{file}")).await?;
        for part in store.chunk(chunk)?.chunks(FORWARDED_WRITE_BYTES) {
            upload.send(part).await?;
        }
    }
    Ok(())
}

/// Writes each saved volume to the target with its serial. The end of the operation checks the outcomes.
pub(super) async fn write_volumes(
    client: &Cluster,
    store: &Store,
    manifest: &Manifest,
    targets: &[SavedVolume],
) -> Result<(), Failure> {
    for Volume { settings: SavedVolume { name, serial, .. }, disk, .. } in &manifest.volumes {
        let Some(target) = targets.iter().find(|target| target.serial == *serial) else {
            note(format!("volume '{name}' is not missing from the VM, so it is restored only with --replace"));
            continue;
        };
        if target.name != *name {
            note(format!("volume '{name}' is restored as '{}'", target.name));
        }
        write_volume(client, store, disk, &target.name).await?;
    }
    Ok(())
}

pub(super) async fn write_volume(client: &Cluster, store: &Store, disk: &Disk, name: &str) -> Result<(), Failure> {
    let directory = format!("volumes/{name}");
    // This write may be the remedy for an earlier one, whose failure `wait` reports.
    let _has_ended_somehow = client.settle(&directory).await;
    send_disk(Upload::open(client, &format!("{directory}/data")).await?, store, disk).await?;
    read(client, "sync").await?;
    client.settle(&directory).await?;
    Ok(())
}

/// Sends the disk as a qcow2 file and closes the upload. The node refuses a file that ends early.
async fn send_disk(mut upload: Upload, store: &Store, disk: &Disk) -> Result<(), Failure> {
    let layout = Layout::of(store, disk)?;
    for part in layout.metadata() {
        upload.send(&part).await?;
    }
    for (segment, index) in &disk.indexes {
        let index = store.index(*segment, index)?;
        upload.send(&layout.l2_table(*segment, index.keys().copied())).await?;
        for (offset, id) in &index {
            store.progress.copied(*offset, disk.bytes);
            upload.send(&store.disk_chunk(id)?).await?;
        }
    }
    store.progress.copied(disk.bytes, disk.bytes);
    Ok(())
}

/// A file of the tree that is written in order. Dropping it closes the file.
pub(super) struct Upload {
    file: ClientFile,
    path: String,
    offset: u64,
}

impl Upload {
    pub(super) async fn open(client: &Cluster, path: &str) -> Result<Upload, Failure> {
        let file = client.ninep().open(path, open::WRITE_ONLY).await.map_err(at(path))?;
        Ok(Upload { file, path: path.to_owned(), offset: 0 })
    }

    pub(super) async fn send(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        for part in bytes.chunks(self.file.write_max()) {
            self.file.write(self.offset, part).await.map_err(at(&self.path))?;
            self.offset += part.len() as u64;
        }
        Ok(())
    }
}
