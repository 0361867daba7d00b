//! One import on this node: claim it, receive the source, verify it, unpack it, store it and report the outcome.

use super::checksum::Checksum;
use super::error::{invalid, storage_error};
use super::source::{Chunk, Source};
use super::store::{ImageStore, ImportId, ImportProgress};
use super::upload::UploadInput;
use super::{catalogue, download, registry, snapshot, unpack};
use crate::secrets::open_setting;
use blixard_engine::report;
use blixard_engine::storage::blobs::{BlobPin, StagedBlob};
use blixard_engine_state::image::{IMAGE_BYTES_MAX, ImageSource, ImportReport, ImportRequest, ImportStatus};
use blixard_engine_state::{Command, DiskImage};
use blixard_engine_volumes::dir::format;
use blixard_text::{Refusal, duration, size};
use blixard_util::blocking;
use futures::future::OptionFuture;
use futures::stream::TryStreamExt;
use std::fs::File;
use std::path::Path;
use std::time::Duration;

/// An upload fails if no data arrives for this long. A download has a shorter timeout of its own.
const IDLE_TIMEOUT_MS: u64 = 10 * 60 * 1_000;
const IDLE_TIMEOUT: Duration = Duration::from_millis(IDLE_TIMEOUT_MS);

struct Importer<'s> {
    store: &'s ImageStore,
    id: ImportId,
    name: String,
    request: ImportRequest,
}

/// Runs an import until the state has its outcome.
pub(super) async fn run(store: &ImageStore, id: ImportId) {
    let Some((importer, status)) = Importer::of(store, id) else { return };
    // A snapshot is still there after a restart, so its import starts over.
    if status == ImportStatus::Running && !matches!(importer.request.source, ImageSource::Snapshot { .. }) {
        return importer.fail(&Refusal::again("the node restarted during the import; import it again")).await;
    }
    let _slot = store.import_slots.acquire().await;
    if !importer.report(ImportReport::Started).await {
        return;
    }
    // The source stays open until a failure is recorded, so that the writer's next write gets the reason.
    let mut source = match importer.open().await {
        Ok(Some(source)) => source,
        Ok(None) => {
            importer.report(ImportReport::Unchanged).await;
            return;
        }
        Err(refusal) => return importer.fail(&refusal).await,
    };
    match importer.import(&mut source).await {
        Ok((ready, _pin)) => drop(importer.report(ready).await),
        Err(refusal) => importer.fail(&refusal).await,
    }
}

/// Fails an upload whose `data` is not opened in time.
pub(super) async fn expire_upload(store: &ImageStore, id: ImportId) {
    tokio::time::sleep(IDLE_TIMEOUT).await;
    if let Some((importer, ImportStatus::Pending)) = Importer::of(store, id) {
        importer.fail(&idle()).await;
    }
}

fn idle() -> Refusal {
    Refusal::again(format!("no data arrived for {}", duration::print(IDLE_TIMEOUT_MS)))
}

impl Importer<'_> {
    fn of(store: &ImageStore, id: ImportId) -> Option<(Importer<'_>, ImportStatus)> {
        let state = store.engine.state();
        let image = state.images.get(id.image).filter(|image| ImportId::active(image) == Some(id))?;
        let import = image.import.clone()?;
        Some((Importer { store, id, name: image.name.clone(), request: import.request }, import.status))
    }

    /// False if the import was deleted, replaced or claimed by another node.
    async fn report(&self, outcome: ImportReport) -> bool {
        let command = Command::ImageReport { name: self.name.clone(), attempt: self.id.attempt, report: outcome };
        let reported = report(&self.store.engine, &[command]).await;
        reported
            .inspect_err(|refusal| blixard_util::info!(image = self.name, %refusal, "the import was cancelled"))
            .is_ok()
    }

    async fn fail(&self, refusal: &Refusal) {
        blixard_util::info!(image = self.name, %refusal, "the import failed");
        if let Some(upload) = self.store.uploads().get(&self.id) {
            upload.fail(refusal);
        }
        self.report(ImportReport::Failed { reason: refusal.message.clone() }).await;
    }

    /// None if the registry has the version that the updated image has already.
    async fn open(&self) -> Result<Option<Source>, Refusal> {
        let source = match &self.request.source {
            ImageSource::Upload => {
                let chunks = self.store.uploads().get_mut(&self.id).and_then(UploadInput::take);
                let chunks = chunks.ok_or_else(|| Refusal::again("the upload was interrupted"))?;
                Source { chunks, total_bytes: None, checksum: None }
            }
            ImageSource::Snapshot { vm, name } => snapshot::open(self.store, *vm, name).await?,
            ImageSource::Url { url } if self.request.source.is_registry() => {
                let secret = self.store.keys.as_ref().zip(self.request.secret.as_ref());
                let credentials = OptionFuture::from(secret.map(|(keys, name)| open_setting(keys, name))).await;
                let current = self.current_digest();
                return registry::open(url, credentials.transpose()?, current, &self.store.known_indexes).await;
            }
            ImageSource::Url { url } => download::open(url).await?,
            ImageSource::Catalogue { entry, mirror } => {
                catalogue::open(&self.store.engine.state(), entry, mirror.as_deref()).await?
            }
        };
        Ok(Some(source))
    }

    /// The digest of the manifest of the image that is being updated.
    fn current_digest(&self) -> Option<String> {
        let state = self.store.engine.state();
        let target = self.request.updates.as_ref()?;
        Some(state.container_info(target)?.digest.to_string())
    }

    async fn import(&self, source: &mut Source) -> Result<(ImportReport, BlobPin), Refusal> {
        let received = self.receive(source).await?;
        self.verify(&received)?;
        if let Some(checksum) = &source.checksum {
            checksum.verify(&received, "the checksum file").await?;
        }
        if let Some(sha512) = &self.request.sha512 {
            Checksum::Sha512(sha512.clone()).verify(&received, "sha512=").await?;
        }
        let earlier = self.store.engine.state().images.get(self.id.image).and_then(|image| image.disk.clone());
        let unpack::Unpacked { blob, format, virtual_bytes, container } =
            unpack::unpack(self.store, received, self.request.member.as_deref(), earlier.as_ref()).await?;
        let disk = DiskImage { sha256: blob.sha256.clone(), format, virtual_bytes, firmware: self.request.firmware };
        let ready = ImportReport::Ready { disk, size_bytes: blob.size_bytes, container };
        Ok((ready, self.store.blobs.commit(blob).await.map_err(storage_error)?))
    }

    async fn receive(&self, source: &mut Source) -> Result<StagedBlob, Refusal> {
        let mut writer = self.store.blobs.writer().map_err(storage_error)?;
        let total_bytes = self.request.size_bytes.or(source.total_bytes);
        loop {
            let received_bytes = writer.size_bytes();
            self.store.all_progress().insert(self.id, ImportProgress { received_bytes, total_bytes });
            let next = tokio::time::timeout(IDLE_TIMEOUT, source.chunks.try_next()).await.map_err(|_| idle())??;
            let Some(chunk) = next else { return writer.finish().map_err(storage_error) };
            if let Some(verdict) = chunk.verdict {
                let _unheard = verdict.send(self.check_so_far(writer.path(), received_bytes.max(chunk.offset)).await);
                continue;
            }
            self.check_position(&chunk, received_bytes)?;
            writer = writer.extend_to(chunk.offset).await.map_err(storage_error)?;
            writer = writer.append(chunk.data).await.map_err(storage_error)?;
        }
    }

    /// The checks that are quick enough for the close of `data`. The import repeats them.
    async fn check_so_far(&self, path: &Path, bytes: u64) -> Result<(), Refusal> {
        if let Some(size) = self.request.size_bytes.filter(|size| bytes < *size) {
            return Err(invalid(format!("it is truncated: {bytes} of {size} bytes arrived")));
        }
        let path = path.to_owned();
        let inspected = blocking::run(move || {
            // A hole at the end has not extended the file.
            File::options().write(true).open(&path).and_then(|file| file.set_len(bytes)).map_err(storage_error)?;
            format::inspect(&path).map(drop).map_err(invalid)
        });
        inspected.await.map_err(Refusal::fault)?
    }

    fn check_position(&self, chunk: &Chunk, received_bytes: u64) -> Result<(), Refusal> {
        if chunk.offset < received_bytes && !chunk.data.is_empty() {
            return Err(Refusal::invalid("invalid write: an image must be written in order, from start to end"));
        }
        let end = chunk.offset.saturating_add(chunk.data.len() as u64);
        match self.request.size_bytes {
            Some(bytes) if end > bytes => Err(Refusal::invalid(format!("invalid image: it exceeds size={bytes}"))),
            _ if end > IMAGE_BYTES_MAX => Err(Refusal::invalid(format!(
                "invalid image: it exceeds the limit of {}",
                size::print(IMAGE_BYTES_MAX)
            ))),
            // The log checks the final size. This stops a file that is too large before it fills the disk.
            _ => self.store.engine.state().check_image_size(&self.name, end),
        }
    }

    /// Compares the source with the request as it is now: the size may have been set during the upload.
    fn verify(&self, received: &StagedBlob) -> Result<(), Refusal> {
        let current = Importer::of(self.store, self.id).map(|(importer, _)| importer.request);
        let request = current.as_ref().unwrap_or(&self.request);
        let StagedBlob { size_bytes: bytes, sha256: hash, .. } = received;
        let fault = match (request.size_bytes, &request.sha256) {
            _ if request.size_follows => format!("the upload was cut off after {bytes} bytes, before its size was set"),
            (Some(size), _) if *bytes < size => format!("it is truncated: {bytes} of {size} bytes arrived"),
            (Some(size), _) if *bytes > size => format!("it exceeds size={size}"),
            (_, Some(sha256)) if hash != sha256 => format!("its sha256 is {hash}, but {sha256} was expected"),
            _ => return Ok(()),
        };
        Err(Refusal::invalid(format!("invalid image: {fault}")))
    }
}
