//! Verifies stored images. A file is hashed once in the life of the process, and again whenever it has changed.

use super::checksum::hash_file;
use blixard_engine::storage::blobs;
use blixard_engine::{Engine, report};
use blixard_engine_state::vm::wanted_images;
use blixard_engine_state::{Command, NodeId, Vm};
use blixard_text::Refusal;
use blixard_util::blocking;
use parking_lot::Mutex;
use sha2::Sha256;
use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Beyond this many files, all results are forgotten.
const FILES_MAX: usize = 4_096;

/// The image store's hash cache. The agent creates it, because it starts VMs before the store is open.
pub struct ImageVerifier {
    engine: Engine,
    data_dir: PathBuf,
    /// Each file has its own lock, so that VMs that start together share one pass over it.
    verdicts: Mutex<BTreeMap<String, Arc<Mutex<Option<Verdict>>>>>,
}

#[derive(Clone, Copy)]
struct Verdict {
    /// The inode number and the ctime.
    version: (u64, i64, i64),
    is_damaged: bool,
}

impl ImageVerifier {
    pub fn new(engine: &Engine, data_dir: &Path) -> ImageVerifier {
        ImageVerifier { engine: engine.clone(), data_dir: data_dir.to_owned(), verdicts: Mutex::default() }
    }

    /// Like [`ImageVerifier::verify`], for all imported images of a VM that this node has.
    pub async fn verify_all(&self, vm: &Vm, node: NodeId) -> Result<bool, Refusal> {
        let mut are_intact = true;
        for name in wanted_images(vm) {
            let disk = self
                .engine
                .state()
                .images
                .named(name)
                .filter(|image| image.nodes.contains(&node))
                .and_then(|image| image.disk.clone());
            if let Some(disk) = disk {
                are_intact &= self.verify(name, &disk.sha256).await?;
            }
        }
        Ok(are_intact)
    }

    /// Returns false after reporting this node's copy as damaged, which makes the store fetch another.
    pub async fn verify(&self, name: &str, sha256: &str) -> Result<bool, Refusal> {
        if !self.is_damaged(sha256).await {
            return Ok(true);
        }
        blixard_util::error!(image = name, "this node's copy of the image is damaged");
        let lost =
            Command::ImageCopy { name: name.to_owned(), sha256: sha256.to_owned(), present: false, damaged: true };
        report(&self.engine, &[lost]).await.map(|()| false)
    }

    pub fn path(&self, sha256: &str) -> PathBuf {
        blobs::path(&self.data_dir, sha256)
    }

    /// Whether a blob's hash differs from its name. False if it cannot be read, which its reader reports.
    pub(super) async fn is_damaged(&self, sha256: &str) -> bool {
        let blob = self.path(sha256);
        let slot = {
            let mut verdicts = self.verdicts.lock();
            if verdicts.len() > FILES_MAX {
                verdicts.clear();
            }
            verdicts.entry(sha256.to_owned()).or_default().clone()
        };
        matches!(blocking::run(move || check(&blob, &slot)).await, Ok(Ok(true)))
    }
}

fn check(blob: &Path, slot: &Mutex<Option<Verdict>>) -> io::Result<bool> {
    let metadata = blob.metadata()?;
    let version = (metadata.ino(), metadata.ctime(), metadata.ctime_nsec());
    let mut verdict = slot.lock();
    if let Some(known) = verdict.filter(|known| known.version == version) {
        return Ok(known.is_damaged);
    }
    let is_damaged = !blob.ends_with(hash_file::<Sha256>(blob)?);
    *verdict = Some(Verdict { version, is_damaged });
    Ok(is_damaged)
}
