//! A volume's directory, `vms/NAME` in the data directory or on shared storage. With any driver it holds the label and
//! the companion files. A driver's own files there start with `disk.` or `layer-`.

use crate::error::off_thread;
use crate::{LABEL_FILE, Label, Labelled, Result, SharedStorage, VolumeError};
use blixard_engine_host::files::{ignore_missing, remove_if_exists};
use blixard_engine_hypervisor::qemu::disk_links::LINKS_DIR;
use blixard_engine_state::{DiskImage, VmId};
use blixard_util::{atomic_file, disk_reserve};
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The largest companion file. OVMF's variable store has 528 KiB.
pub(crate) const COMPANION_BYTES_MAX: u64 = 4 << 20;

// The prefixes of the files that hold nothing that a guest has written.
/// A file that is being created.
pub(crate) const PARTIAL: &str = "disk.partial";
/// The new active layer of a revert, until it is complete.
pub(crate) const REVERTED: &str = "disk.reverted";
pub(crate) const UPLOAD: &str = "disk.upload";
/// The result of preparing a change.
pub(crate) const PREPARED: &str = "disk.prepared-";
/// A reader's file.
pub(crate) const SCRATCH: &str = "disk.export-";

/// A small file that belongs with a volume, and moves with it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Companion {
    /// The versioned machine type of the VM's first start.
    MachineType,
    UefiVars,
}

impl Companion {
    /// In the order of a transfer.
    pub(crate) const ALL: [Companion; 2] = [Companion::MachineType, Companion::UefiVars];

    fn name(self) -> &'static str {
        match self {
            Companion::MachineType => "machine-type",
            Companion::UefiVars => "efivars.fd",
        }
    }
}

/// Locates a volume, which may not exist.
#[derive(Debug, Clone)]
pub struct VolumeRef {
    pub vm: VmId,
    pub data_dir: PathBuf,
    /// The storage of a shared volume, and its name there.
    pub shared: Option<(Arc<SharedStorage>, String)>,
    /// The uid and gid of the VM's process.
    pub owner: Option<(u32, u32)>,
    /// The VM's disk image or ISO, and its path on this node.
    pub image: Option<(Arc<DiskImage>, PathBuf)>,
    /// One per VM. File I/O outlives a dropped call, and the next call must wait for it.
    pub io_lock: Arc<tokio::sync::Mutex<()>>,
}

impl VolumeRef {
    pub fn directory(&self) -> PathBuf {
        self.shared.as_ref().map_or_else(|| self.vm_dir(), |(storage, name)| storage.root().join("vms").join(name))
    }

    /// The file that records that the volume was created. It is kept apart, because the directory may vanish.
    pub fn marker(&self) -> PathBuf {
        match &self.shared {
            Some((storage, name)) => markers_dir(storage.root()).join(name),
            None => markers_dir(&self.data_dir).join(self.vm.to_string()),
        }
    }

    pub fn companion_path(&self, companion: Companion) -> PathBuf {
        self.directory().join(companion.name())
    }

    /// Fails if it is on shared storage that is not available. Call this before any other access.
    pub async fn reach(&self) -> Result<()> {
        let Some((storage, _)) = &self.shared else { return Ok(()) };
        let paths = [storage.root().join("vms"), self.directory(), self.directory().join(LINKS_DIR)];
        // Opening a directory makes an NFS client notice the names that other nodes have changed in it.
        let refresh = |path: &PathBuf| ignore_missing(fs::read_dir(path).map(drop));
        storage.access(move |_| paths.iter().try_for_each(refresh)).await
    }

    /// The label, and whether the marker exists.
    pub async fn marks(&self) -> Result<(Labelled, bool)> {
        self.io(|volume| {
            let label = Labelled::parse(&read_small(&volume.directory().join(LABEL_FILE))?);
            Ok((label, volume.marker().try_exists()?))
        })
        .await
    }

    /// True if its directory [holds data](holds_data), of any driver.
    pub async fn has_files(&self) -> Result<bool> {
        self.io(|volume| Ok(holds_data(&volume.directory())?)).await
    }

    pub async fn set_label(&self, label: Label) -> Result<()> {
        self.io(move |volume| {
            volume.create_directory()?;
            Ok(atomic_file::replace(&volume.directory().join(LABEL_FILE), 0o644, label.to_string().as_bytes())?)
        })
        .await
    }

    pub async fn mark_created(&self) -> Result<()> {
        self.io(|volume| {
            let marker = volume.marker();
            marker.parent().map_or(Ok(()), fs::create_dir_all)?;
            Ok(disk_reserve::write(marker, "")?)
        })
        .await
    }

    /// Empty if it does not exist.
    pub async fn companion(&self, companion: Companion) -> Result<Vec<u8>> {
        self.io(move |volume| read_small(&volume.companion_path(companion))).await
    }

    /// Empty contents remove it.
    pub async fn set_companion(&self, companion: Companion, contents: Vec<u8>) -> Result<()> {
        self.io(move |volume| {
            volume.create_directory()?;
            write_small(&volume.companion_path(companion), &contents)
        })
        .await
    }

    /// At startup: removes the files of the previous run's readers.
    pub async fn remove_scratch_files(&self) -> Result<()> {
        self.io(|volume| remove_matching(&volume.vm_dir(), |name| name.starts_with(SCRATCH))).await
    }

    /// Runs file I/O off the runtime's threads, after any earlier I/O on this volume. The methods below block.
    pub(crate) async fn io<T: Send + 'static>(
        &self,
        work: impl FnOnce(&VolumeRef) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let turn = self.io_lock.clone().lock_owned().await;
        let volume = self.clone();
        off_thread(move || {
            let _turn = turn;
            work(&volume)
        })
        .await
    }

    /// The VM's directory on this node.
    pub(crate) fn vm_dir(&self) -> PathBuf {
        self.data_dir.join("vms").join(self.vm.to_string())
    }

    pub(crate) fn create_directory(&self) -> Result<()> {
        let directory = self.directory();
        if self.shared.is_some() {
            create_searchable(&directory.join(LINKS_DIR))?;
            directory.parent().map_or(Ok(()), create_searchable)?;
        }
        Ok(create_searchable(&directory)?)
    }

    /// Moves the data and the companions to a new directory. It gets no label, so that an operator can give it to any
    /// VM.
    pub(crate) fn move_files_aside(&self) -> Result<()> {
        let directory = self.directory();
        remove_if_exists(&self.marker())?;
        if holds_data(&directory)? {
            let aside = unused_aside_path(&directory)?;
            disk_reserve::retry(0, || fs::create_dir(&aside))?;
            for name in names_in(&directory)?.iter().filter(|name| is_data(name) || is_companion(name)) {
                fs::rename(directory.join(name), aside.join(name))?;
            }
            sync(&aside)?;
            sync(&directory)?;
            blixard_util::warn!(vm = %self.vm, aside = %aside.display(), "moved a disk aside that is not the vm's own");
        }
        Ok(remove_if_exists(&directory.join(LABEL_FILE))?)
    }

    /// The label goes last: without it, the rest could not be deleted after a crash.
    pub(crate) fn delete_files(&self) -> Result<()> {
        let directory = self.directory();
        remove_matching(&directory, |name| is_data(name) || is_temporary(name) || is_companion(name))?;
        remove_if_exists(&self.marker())?;
        match self.shared {
            Some(_) => Ok(ignore_missing(fs::remove_dir_all(directory))?),
            None => Ok(remove_if_exists(&directory.join(LABEL_FILE))?),
        }
    }
}

/// The directory of creation markers, in a data directory or a shared one.
pub fn markers_dir(root: &Path) -> PathBuf {
    root.join("disks")
}

/// The VM's uid can traverse the directory to reach its disk, but cannot list it.
pub fn create_searchable(directory: &Path) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    fs::set_permissions(directory, PermissionsExt::from_mode(0o711))
}

/// True if a volume's directory has files that may hold a guest's data. It blocks.
pub fn holds_data(directory: &Path) -> io::Result<bool> {
    Ok(names_in(directory)?.iter().any(|name| is_data(name)))
}

/// Moves a VM's whole directory aside, without its label. It blocks.
pub fn set_directory_aside(directory: &Path) -> io::Result<()> {
    let aside = unused_aside_path(directory)?;
    fs::rename(directory, &aside)?;
    remove_if_exists(&aside.join(LABEL_FILE))
}

/// The first unused name of the form `NAME.removed-N`.
fn unused_aside_path(directory: &Path) -> io::Result<PathBuf> {
    let mut asides = (1..=u64::MAX).map(|index| directory.with_added_extension(format!("removed-{index}")));
    asides.find(|aside| !aside.exists()).ok_or_else(|| io::ErrorKind::AlreadyExists.into())
}

pub(crate) fn is_temporary(name: &str) -> bool {
    [PARTIAL, REVERTED, UPLOAD, PREPARED].iter().any(|prefix| name.starts_with(prefix))
}

fn is_data(name: &str) -> bool {
    let is_other = is_temporary(name) || name.starts_with(SCRATCH) || name.starts_with(LABEL_FILE);
    name.starts_with("layer-") || name.starts_with("disk.") && !is_other
}

fn is_companion(name: &str) -> bool {
    Companion::ALL.iter().any(|companion| companion.name() == name)
}

/// The names in a directory, which may not exist.
pub(crate) fn names_in(directory: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    let listed = fs::read_dir(directory).and_then(|mut entries| {
        entries.try_for_each(|entry| entry.map(|entry| names.extend(entry.file_name().into_string())))
    });
    ignore_missing(listed).map(|()| names)
}

pub(crate) fn remove_matching(directory: &Path, matches: impl Fn(&str) -> bool) -> Result<()> {
    let names = names_in(directory)?;
    Ok(names.iter().filter(|name| matches(name)).try_for_each(|name| remove_if_exists(&directory.join(name)))?)
}

/// Flushes a file or a directory to stable storage.
pub(crate) fn sync(path: &Path) -> Result<()> {
    Ok(File::open(path)?.sync_all()?)
}

/// Empty if the file does not exist.
pub(crate) fn read_small(path: &Path) -> Result<Vec<u8>> {
    let mut contents = Vec::new();
    let read = File::open(path).and_then(|file| file.take(COMPANION_BYTES_MAX + 1).read_to_end(&mut contents));
    ignore_missing(read.map(drop))
        .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))?;
    if contents.len() as u64 > COMPANION_BYTES_MAX {
        return Err(VolumeError::invalid(format!("{} is too large", path.display())));
    }
    Ok(contents)
}

/// Empty contents remove the file.
pub(crate) fn write_small(path: &Path, contents: &[u8]) -> Result<()> {
    Ok(if contents.is_empty() { remove_if_exists(path) } else { atomic_file::replace(path, 0o600, contents) }?)
}
