//! The imported images of this node: their blobs, and the uploads and imports in progress.

use super::upload::{self, Upload, UploadInput};
use super::verify::ImageVerifier;
use crate::secrets::KeyStore;
use blixard_engine::Engine;
use blixard_engine::local::vm_disks::VmDisks;
use blixard_engine::storage::blobs::Blobs;
use blixard_engine_state::image::{ImageSource, ImportStatus};
use blixard_engine_state::{Image, ImageId, NodeId};
use blixard_text::Refusal;
use blixard_util::blocking;
use bytes::Bytes;
use futures::stream::BoxStream;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::{Notify, Semaphore};

/// Imports that a node runs at once. Each may hold a few MiB of buffers and a sandboxed program. Others wait.
const IMPORTS_MAX: usize = 8;
/// Copies that a node fetches at once.
const FETCHES_MAX: usize = 4;

/// Reads a file of another node's tree from an offset to its end.
pub type PeerReader = Arc<dyn Fn(NodeId, String, u64) -> BoxStream<'static, Result<Bytes, Refusal>> + Send + Sync>;

/// How much of an import's source has arrived.
#[derive(Debug, Clone, Copy, Default)]
pub struct ImportProgress {
    pub received_bytes: u64,
    /// The size of the source, if it is known.
    pub total_bytes: Option<u64>,
}

/// One import of an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ImportId {
    pub(super) image: ImageId,
    pub(super) attempt: u64,
}

impl ImportId {
    /// The import of an image that is pending or running.
    pub(super) fn active(image: &Image) -> Option<ImportId> {
        let import = image.import.as_ref().filter(|import| import.is_active())?;
        Some(ImportId { image: image.id, attempt: import.attempt })
    }
}

/// What an [`ImageStore`] needs from the rest of the node.
pub struct ImageStoreOptions {
    pub node: NodeId,
    /// The user and group under which untrusted files are processed.
    pub sandbox_ids: Option<(u32, u32)>,
    pub read_peer: PeerReader,
    /// Without it, a registry gets no credentials.
    pub keys: Option<Arc<KeyStore>>,
    pub disks: Arc<dyn VmDisks>,
    pub verifier: Arc<ImageVerifier>,
}

/// The imported images of this node.
pub struct ImageStore {
    pub(super) engine: Engine,
    pub(super) node: NodeId,
    pub(super) blobs: Blobs,
    pub(super) vms_dir: PathBuf,
    pub(super) known_indexes: super::known_indexes::KnownIndexes,
    pub(super) sandbox_ids: Option<(u32, u32)>,
    pub(super) read_peer: PeerReader,
    pub(super) keys: Option<Arc<KeyStore>>,
    pub(super) disks: Arc<dyn VmDisks>,
    pub(super) verifier: Arc<ImageVerifier>,
    pub(super) import_slots: Semaphore,
    pub(super) fetch_slots: Semaphore,
    pub(super) wake: Notify,
    uploads: Mutex<BTreeMap<ImportId, UploadInput>>,
    progress: Mutex<BTreeMap<ImportId, ImportProgress>>,
}

impl ImageStore {
    /// Opens the blob store of the data directory.
    ///
    /// # Errors
    /// The blob store cannot be opened.
    pub fn open(engine: Engine, data_dir: &Path, options: ImageStoreOptions) -> io::Result<ImageStore> {
        let ImageStoreOptions { node, sandbox_ids, read_peer, keys, disks, verifier } = options;
        Ok(ImageStore {
            engine,
            node,
            keys,
            blobs: Blobs::open(data_dir)?,
            vms_dir: data_dir.join("vms"),
            known_indexes: super::known_indexes::KnownIndexes::new(data_dir),
            sandbox_ids,
            read_peer,
            disks,
            verifier,
            import_slots: Semaphore::new(IMPORTS_MAX),
            fetch_slots: Semaphore::new(FETCHES_MAX),
            wake: Notify::new(),
            uploads: Mutex::default(),
            progress: Mutex::default(),
        })
    }

    /// Starts the upload of an image.
    ///
    /// # Errors
    /// EBUSY: the image does not wait for one.
    pub fn start_upload(&self, image: &Image) -> Result<Upload, Refusal> {
        let name = &image.name;
        let busy = |reason: &str| Refusal::busy(format!("image '{name}' is busy: {reason}"));
        let (Some(id), Some(import)) = (ImportId::active(image), &image.import) else {
            return Err(busy(match image.failure() {
                Some(_) => "its import has failed; write its name to images/new to try again",
                None => "it is ready and cannot be changed; import the file under another name",
            }));
        };
        let mut uploads = self.uploads();
        let is_pending = import.status == ImportStatus::Pending && import.request.source == ImageSource::Upload;
        if !is_pending || uploads.contains_key(&id) {
            return Err(busy("another import is writing it"));
        }
        let (upload, input) = upload::channel();
        uploads.insert(id, input);
        self.wake.notify_one();
        Ok(upload)
    }

    /// Makes the upload of an image at least this long.
    pub fn truncate_upload(&self, image: ImageId, bytes: u64) {
        for (_, input) in self.uploads().iter().filter(|(id, _)| id.image == image) {
            input.extend_to(bytes);
        }
    }

    /// The progress of an import that runs on this node.
    pub fn progress(&self, image: &Image) -> Option<ImportProgress> {
        self.all_progress().get(&ImportId::active(image)?).copied()
    }

    /// Reads part of this node's copy of an image.
    ///
    /// # Errors
    /// EIO: the file cannot be read.
    pub async fn read(&self, sha256: &str, offset: u64, count: usize) -> Result<Bytes, Refusal> {
        let path = self.blobs.path(sha256);
        let read = blocking::run(move || {
            let mut bytes = vec![0; count];
            let count = File::open(path)?.read_at(&mut bytes, offset)?;
            bytes.truncate(count);
            io::Result::Ok(Bytes::from(bytes))
        });
        read.await.map_err(Refusal::fault)?.map_err(|error| Refusal::fault(format!("cannot read the image: {error}")))
    }

    pub(super) fn uploads(&self) -> MutexGuard<'_, BTreeMap<ImportId, UploadInput>> {
        self.uploads.lock()
    }

    pub(super) fn all_progress(&self) -> MutexGuard<'_, BTreeMap<ImportId, ImportProgress>> {
        self.progress.lock()
    }
}
