//! Atomic replacement of a volume with an uploaded qcow2 file.
//!
//! The upload file exists before the log admits the write, and until it has become the volume or the failure has been
//! reported. Once it is complete and checked, it has a second, prepared name. The files thus show the outcome after a
//! crash, also to another node.

use super::chain::Chain;
use super::export::serve;
use super::files::{Files, is_same_file};
use super::format::qcow2_check;
use super::owner::create_private;
use super::qcow2::{Header, check_upload_header};
use super::space::write_sparse;
use crate::directory::{UPLOAD, names_in, remove_matching, sync};
use crate::error::off_thread;
use crate::nbd::{Extents, NbdReader};
use crate::scratch::ScratchFile;
use crate::{Place, Progress, Result, UploadParts, VolumeError, VolumeRef};
use blixard_engine_host::files::remove_if_exists;
use blixard_engine_host::upload::{UploadPart, Verdict};
use blixard_engine_state::OperationId;
use blixard_text::{Code, Refusal, size};
use bytes::Bytes;
use futures::{StreamExt, stream};
use std::fs::{self, File};
use std::path::{Path, PathBuf};

/// On shared storage each node has its own file, because a node may not know that the VM has left it.
fn upload_path(files: &Files) -> PathBuf {
    match &files.volume.place {
        Place::Shared(storage, _) => files.directory.join(format!("{UPLOAD}-{}", storage.node())),
        Place::Local | Place::Ceph(_) => files.directory.join(UPLOAD),
    }
}

fn checked_path(files: &Files, id: Option<OperationId>) -> PathBuf {
    files.prepared("write", id.map_or(0, |id| id.0))
}

/// It blocks.
pub(super) fn prepare(files: &Files) -> Result<()> {
    files.volume.create_directory()?;
    create_private(&upload_path(files), files.volume.owner)?;
    files.sync()?;
    files.directory.parent().map_or(Ok(()), sync)
}

pub(super) async fn receive(
    files: &Files,
    id: Option<OperationId>,
    disk_bytes: u64,
    data: UploadParts<'_>,
) -> Result<()> {
    let file = files.run(|files| Ok(File::options().write(true).open(upload_path(files))?)).await?;
    fill_and_check(file, upload_path(files), disk_bytes, data).await?;
    files
        .run(move |files| {
            fs::hard_link(upload_path(files), checked_path(files, id))?;
            files.sync()
        })
        .await
}

/// Receives an upload for another driver. qcow2 cannot be read as a stream, so it passes through a local file.
pub(crate) async fn read_upload(volume: &VolumeRef, disk_bytes: u64, data: UploadParts<'_>) -> Result<NbdReader> {
    let scratch = ScratchFile::new(volume).await?;
    let path = scratch.path().to_owned();
    let file = volume.io(move |volume| create_private(&path, volume.owner)).await?;
    fill_and_check(file, scratch.path().to_owned(), disk_bytes, data).await?;
    let chain = Chain { image: None, layers: vec![scratch.path().to_owned()], disk_bytes, volume: volume.clone() };
    serve(&chain, Extents::Data).await
}

async fn fill_and_check(file: File, path: PathBuf, disk_bytes: u64, data: UploadParts<'_>) -> Result<()> {
    // qcow2 metadata takes up to 1/32 of the data, with the smallest clusters.
    let bytes_max = disk_bytes + disk_bytes / 32 + (16 << 20);
    let mut received_bytes = 0;
    let chunks = data.flat_map(|part| match part {
        Ok(UploadPart::Data(chunk)) => {
            received_bytes += chunk.len() as u64;
            let chunk = if received_bytes <= bytes_max { Ok(chunk) } else { Err(too_long(disk_bytes)) };
            stream::iter([chunk]).boxed()
        }
        Ok(UploadPart::Check(verdict)) => {
            // The writer asks for a chunk while it writes the last one. After an empty one, all data is in the file.
            let answer = answer(verdict, path.clone(), received_bytes, disk_bytes);
            stream::iter([Ok(Bytes::new())]).chain(stream::once(answer)).boxed()
        }
        Err(error) => stream::iter([Err(error)]).boxed(),
    });
    write_sparse(file, chunks.boxed()).await?;
    off_thread(move || check(&path, disk_bytes)).await
}

fn too_long(disk_bytes: u64) -> VolumeError {
    Refusal::new(Code::TooLong, format!("the file is too long for a disk of {}", size::print(disk_bytes))).into()
}

/// Checks the data so far. Returns an empty chunk, so that the upload goes on.
async fn answer(verdict: Verdict, path: PathBuf, received_bytes: u64, disk_bytes: u64) -> Result<Bytes> {
    let checked = off_thread(move || {
        // Zeros at the end have not extended the file.
        File::options().write(true).open(&path)?.set_len(received_bytes)?;
        check(&path, disk_bytes)
    });
    let _unheard = match checked.await {
        Ok(()) => verdict.send(Ok(())),
        Err(VolumeError::Refused(refusal)) => verdict.send(Err(refusal)),
        Err(error) => return Err(error),
    };
    Ok(Bytes::new())
}

/// It blocks.
fn check(path: &Path, disk_bytes: u64) -> Result<()> {
    check_upload_header(Header::read(path)?, disk_bytes)?;
    qcow2_check::check(&File::open(path)?).map_err(|problem| Refusal::invalid(format!("invalid disk: {problem}")))?;
    Ok(())
}

/// It blocks.
pub(super) fn apply(files: &Files, id: Option<OperationId>, keeps_old: bool) -> Result<Progress> {
    match install(files, id, keeps_old).map_err(VolumeError::unfinished)? {
        true => Ok(Progress::done(0)),
        false => Err(VolumeError::upload_interrupted()),
    }
}

/// Returns whether the upload has become the volume, now or earlier.
fn install(files: &Files, id: Option<OperationId>, keeps_old: bool) -> Result<bool> {
    // A write that began under older rules gets its id with the upgrade.
    let unnumbered = checked_path(files, None);
    let checked = if unnumbered.try_exists()? { unnumbered } else { checked_path(files, id) };
    let is_installed = |name: &String| is_same_file(&files.directory.join(name), &files.active());
    if !checked.try_exists()? {
        let has_no_other = names_in(&files.directory)?.iter().filter(|name| name.starts_with(UPLOAD)).all(is_installed);
        return Ok(has_no_other && files.active().try_exists()?);
    }
    if keeps_old && !is_same_file(&checked, &files.active()) {
        files.set_aside()?;
    }
    files.install(&checked, &files.active())?;
    remove_matching(&files.directory, |name| name.starts_with(UPLOAD))?;
    remove_if_exists(&checked)?;
    Ok(true)
}
