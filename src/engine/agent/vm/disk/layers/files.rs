//! The names of a disk's files, and the atomic steps that change them.
//!
//! | File | Contents |
//! |---|---|
//! | `disk.qcow2` | the active layer |
//! | `layer-ID.qcow2`, `layer-ID.efivars` | the frozen layer and the UEFI variables of a snapshot |
//! | `disk.after-ID` | the next active layer, while a snapshot is being taken. The guest may already write to it |

use crate::vm::disk::DISK;
use blixard_engine_host::disks::Backing;
use blixard_engine_host::disks::chain::Chain;
use blixard_engine_host::disks::qcow2::{self, Header};
use blixard_engine_host::files::ignore_missing;
use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

const LAYER_PREFIX: &str = "layer-";
const SUCCESSOR_PREFIX: &str = "disk.after-";

/// The files of the disk in a VM's directory. Snapshots are identified by their number.
#[derive(Debug, Clone)]
pub(crate) struct LayerFiles {
    pub(super) directory: PathBuf,
}

impl LayerFiles {
    pub(crate) fn in_directory(directory: PathBuf) -> LayerFiles {
        LayerFiles { directory }
    }

    pub(crate) fn active(&self) -> PathBuf {
        self.directory.join(DISK)
    }

    pub(crate) fn layer(&self, id: u64) -> PathBuf {
        self.directory.join(layer_name(id))
    }

    /// The snapshot's copy of the UEFI variables. It exists only if the VM had any.
    pub(crate) fn uefi_vars(&self, id: u64) -> PathBuf {
        self.layer(id).with_extension("efivars")
    }

    pub(super) fn successor(&self, id: u64) -> PathBuf {
        self.directory.join(format!("{SUCCESSOR_PREFIX}{id}"))
    }

    /// The snapshots that have a layer, oldest first.
    pub(crate) fn ids(&self) -> io::Result<Vec<u64>> {
        self.numbered(LAYER_PREFIX, ".qcow2")
    }

    /// The frozen layers, oldest first.
    pub(crate) fn frozen(&self) -> io::Result<Vec<PathBuf>> {
        Ok(self.ids()?.into_iter().map(|id| self.layer(id)).collect())
    }

    /// The number of layers up to and including this snapshot's.
    pub(super) fn depth(&self, id: u64) -> io::Result<usize> {
        self.ids()?.iter().position(|known| *known == id).map(|index| index + 1).ok_or_else(|| self.missing(id))
    }

    /// The file that rests on the image, if there is an image.
    pub(crate) fn bottom(&self) -> io::Result<PathBuf> {
        Ok(self.frozen()?.into_iter().next().unwrap_or_else(|| self.active()))
    }

    /// How the header of a new active layer names the newest frozen layer.
    pub(crate) fn newest(&self) -> io::Result<Option<Backing>> {
        Ok(self.ids()?.last().map(|id| layer_backing(*id)))
    }

    /// The file name of the image that the disk needs, according to its headers.
    pub(crate) fn image_name(&self) -> Option<String> {
        Some(qcow2::backing_name(&self.bottom().ok()?)?.rsplit('/').next()?.to_owned())
    }

    /// Fails if one of these layers is missing, or one that a header names.
    pub(crate) fn require(&self, required: impl Iterator<Item = u64>) -> io::Result<()> {
        let (ids, mut files) = (self.ids()?, self.frozen()?);
        files.push(self.active());
        let named = files.iter().filter_map(|file| number(&qcow2::backing_name(file)?, LAYER_PREFIX, ".qcow2"));
        required.chain(named).find(|id| !ids.contains(id)).map_or(Ok(()), |id| Err(self.missing(id)))
    }

    /// The chain up to a snapshot, or all of it. A disk that was written back does not use the image.
    pub(super) fn chain(
        &self,
        image: Option<(PathBuf, Backing)>,
        upto: Option<u64>,
        owner: Option<(u32, u32)>,
    ) -> io::Result<Chain> {
        let mut layers = self.frozen()?;
        match upto {
            Some(id) => layers.truncate(self.depth(id)?),
            None => layers.push(self.active()),
        }
        let is_overlay = Header::read(&self.bottom()?)?.is_some_and(|header| header.has_backing_file);
        Ok(Chain { image: image.filter(|_| is_overlay), layers, owner })
    }

    /// Freezes the active layer under the snapshot's name, and makes its successor the active layer.
    ///
    /// Call this once QEMU has switched to the successor. With no QEMU it is always right: the successor is either
    /// empty or holds the guest's latest writes.
    pub(crate) fn promote_successor(&self) -> io::Result<()> {
        for id in self.numbered(SUCCESSOR_PREFIX, "")? {
            // A link, so that the active layer never lacks a name.
            if !self.layer(id).try_exists()? {
                std::fs::hard_link(self.active(), self.layer(id))?;
            }
            self.sync()?;
            std::fs::rename(self.successor(id), self.active())?;
            self.sync()?;
        }
        Ok(())
    }

    /// Every file that belongs to a snapshot, or to one that is being taken.
    pub(crate) fn snapshot_files(&self) -> io::Result<Vec<String>> {
        let mut names = names_in(&self.directory)?;
        names.retain(|name| name.starts_with(LAYER_PREFIX) || name.starts_with(SUCCESSOR_PREFIX));
        Ok(names)
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        File::open(&self.directory)?.sync_all()
    }

    fn missing(&self, id: u64) -> io::Error {
        let message = format!("the snapshot layer {} is missing: restore that file", self.layer(id).display());
        io::Error::new(io::ErrorKind::NotFound, message)
    }

    fn numbered(&self, prefix: &str, suffix: &str) -> io::Result<Vec<u64>> {
        let mut ids: Vec<u64> =
            names_in(&self.directory)?.iter().filter_map(|name| number(name, prefix, suffix)).collect();
        ids.sort_unstable();
        Ok(ids)
    }
}

/// The file names of the images under the disks in the subdirectories of `vms`, which may not exist.
pub(crate) fn bases(vms: &Path) -> io::Result<BTreeSet<String>> {
    let names = names_in(vms)?.into_iter();
    Ok(names.filter_map(|name| LayerFiles::in_directory(vms.join(name)).image_name()).collect())
}

/// Is this the file name of a frozen layer?
pub(crate) fn is_layer(name: &str) -> bool {
    number(name, LAYER_PREFIX, ".qcow2").is_some()
}

pub(crate) fn layer_name(id: u64) -> String {
    format!("{LAYER_PREFIX}{id}.qcow2")
}

pub(super) fn layer_backing(id: u64) -> Backing {
    Backing { name: layer_name(id), format: "qcow2".to_owned() }
}

fn number(name: &str, prefix: &str, suffix: &str) -> Option<u64> {
    name.strip_prefix(prefix)?.strip_suffix(suffix)?.parse().ok()
}

fn names_in(directory: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    let listed = std::fs::read_dir(directory).and_then(|mut entries| {
        entries.try_for_each(|entry| entry.map(|entry| names.extend(entry.file_name().into_string())))
    });
    ignore_missing(listed).map(|()| names)
}
