//! A volume's directory, `vms/NAME` or `volumes/NAME` in the data directory or on shared storage. It holds the
//! label and the companion files; a volume in Ceph has those in its [`Namespace`] instead.
//! A driver's own files there start with `disk.` or `layer-`.

use crate::ceph::{CREATED, Namespace, UEFI_VARS};
use crate::error::off_thread;
use crate::{LABEL_FILE, Label, Labelled, Result, SharedStorage, VolumeError};
use blixard_engine_host::files::{ignore_missing, remove_if_exists};
use blixard_engine_hypervisor::qemu::disk_links::LINKS_DIR;
use blixard_engine_state::{DiskImage, DiskKey, VmId, VolumeId};
use blixard_util::{atomic_file, disk_reserve};
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The parent of the directories of named volumes.
pub const NAMED_DIR: &str = "volumes";
/// The sticky bit marks a directory that must stay closed to other users.
const RESTRICTED_MODE: u32 = 0o1710;
/// The label in a directory that was set aside.
const FORMER_LABEL_FILE: &str = "disk.of.former";
const SETTLE_READS_MAX: usize = 100;
/// The prefix of the TPM state of a migration's target.
const INCOMING_TPM: &str = "tpm.incoming-";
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
    Tpm,
    /// The log's records of a named volume's layers, as JSON. Each node writes its own.
    Layers,
}

impl Companion {
    pub const ALL: [Companion; 4] = [Companion::MachineType, Companion::UefiVars, Companion::Tpm, Companion::Layers];
    /// Those that a guest changes, each with the extension of its copy in a snapshot.
    pub(crate) const IN_SNAPSHOTS: [(Companion, &str); 2] = [(Companion::UefiVars, "efivars"), (Companion::Tpm, "tpm")];

    fn name(self) -> &'static str {
        match self {
            Companion::MachineType => "machine-type",
            Companion::UefiVars => "efivars.fd",
            Companion::Tpm => "tpm.state",
            Companion::Layers => "layers.json",
        }
    }
}

/// The kind of storage that a volume is on.
#[derive(Debug, Clone)]
pub enum Place {
    /// The node's data directory.
    Local,
    /// The shared directory, and the volume's name there.
    Shared(Arc<SharedStorage>, String),
    Ceph(Namespace),
}

/// Locates a volume, which may not exist.
#[derive(Debug, Clone)]
pub struct VolumeRef {
    /// 0 for a named volume that is detached.
    pub vm: VmId,
    /// The id and the directory name of a named volume; None for a VM's first disk.
    pub named: Option<(VolumeId, String)>,
    pub data_dir: PathBuf,
    pub place: Place,
    /// The uid and gid of the VM's process.
    pub owner: Option<(u32, u32)>,
    /// The VM's disk image or ISO, and its path on this node.
    pub image: Option<(Arc<DiskImage>, PathBuf)>,
    /// One per volume. File I/O outlives a dropped call, and the next call must wait for it.
    pub io_lock: Arc<tokio::sync::Mutex<()>>,
}

impl VolumeRef {
    /// True if other nodes can reach it too.
    pub fn is_shared(&self) -> bool {
        !matches!(self.place, Place::Local)
    }

    pub fn is_in_shared_directory(&self) -> bool {
        matches!(self.place, Place::Shared(..))
    }

    /// None outside Ceph.
    pub fn namespace(&self) -> Option<&Namespace> {
        if let Place::Ceph(namespace) = &self.place { Some(namespace) } else { None }
    }

    pub fn key(&self) -> DiskKey {
        DiskKey::of(self.vm, self.named.as_ref().map(|(id, _)| *id))
    }

    /// Where it is, for a message.
    pub fn location(&self) -> String {
        self.namespace().map_or_else(|| self.directory().display().to_string(), Namespace::to_string)
    }

    pub fn directory(&self) -> PathBuf {
        let (root, name) = self.root_and_name();
        root.join(if self.named.is_some() { NAMED_DIR } else { "vms" }).join(name)
    }

    fn root_and_name(&self) -> (&Path, String) {
        match (&self.place, &self.named) {
            (Place::Shared(storage, name), _) => (storage.root(), name.clone()),
            (_, Some((_, name))) => (&self.data_dir, name.clone()),
            (_, None) => (&self.data_dir, self.vm.to_string()),
        }
    }

    /// The file that records that a first disk was created. It is kept apart, because the directory may vanish.
    pub fn marker(&self) -> PathBuf {
        let (root, name) = self.root_and_name();
        markers_dir(root).join(name)
    }

    pub fn companion_path(&self, companion: Companion) -> PathBuf {
        self.directory().join(companion.name())
    }

    /// Fails if it is on shared storage that is not available. Call this before any other access.
    pub async fn reach(&self) -> Result<()> {
        let storage = match &self.place {
            Place::Local => return Ok(()),
            Place::Shared(storage, _) => storage,
            Place::Ceph(namespace) => return namespace.pool.check_usable(),
        };
        let paths = [self.directory().with_file_name(""), self.directory(), self.directory().join(LINKS_DIR)];
        // Opening a directory makes an NFS client notice the names that other nodes have changed in it.
        let refresh = |path: &PathBuf| ignore_missing(fs::read_dir(path).map(drop));
        storage.access(move |_| paths.iter().try_for_each(refresh)).await
    }

    /// The label, and whether the marker exists.
    pub async fn marks(&self) -> Result<(Labelled, bool)> {
        if let Some(namespace) = self.namespace() {
            let (label, marker) = tokio::try_join!(namespace.record(LABEL_FILE), namespace.record(CREATED))?;
            return Ok((Labelled::parse(&label), !marker.is_empty()));
        }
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
        if let Some(namespace) = self.namespace() {
            return namespace.set_record(LABEL_FILE, label.to_string().as_bytes()).await;
        }
        self.io(move |volume| {
            volume.create_directory()?;
            Ok(atomic_file::replace(&volume.directory().join(LABEL_FILE), 0o644, label.to_string().as_bytes())?)
        })
        .await
    }

    pub async fn mark_created(&self) -> Result<()> {
        if self.named.is_some() {
            // The log has always recorded their creation.
            return Ok(());
        }
        if let Some(namespace) = self.namespace() {
            return namespace.mark(CREATED).await;
        }
        self.io(|volume| {
            let marker = volume.marker();
            marker.parent().map_or(Ok(()), fs::create_dir_all)?;
            Ok(disk_reserve::write(marker, "")?)
        })
        .await
    }

    /// Empty if it does not exist.
    pub async fn companion(&self, companion: Companion) -> Result<Vec<u8>> {
        match self.namespace() {
            Some(namespace) if companion == Companion::UefiVars => namespace.image(UEFI_VARS).read_small().await,
            Some(namespace) => namespace.record(companion.name()).await,
            None => self.io(move |volume| read_settled(&volume.companion_path(companion))).await,
        }
    }

    /// Empty contents remove it.
    pub async fn set_companion(&self, companion: Companion, contents: Vec<u8>) -> Result<()> {
        match self.namespace() {
            Some(namespace) if companion == Companion::UefiVars => {
                namespace.image(UEFI_VARS).write_small(&contents).await
            }
            Some(namespace) => namespace.set_record(companion.name(), &contents).await,
            None => {
                self.io(move |volume| {
                    volume.create_directory()?;
                    write_small(&volume.companion_path(companion), &contents)
                })
                .await
            }
        }
    }

    /// Where the target of this migration keeps the TPM's state. On shared storage, the source maps the usual file.
    pub fn incoming_tpm(&self, migration: u64) -> PathBuf {
        self.directory().join(format!("{INCOMING_TPM}{migration}"))
    }

    /// Gives that file the usual name once the log has confirmed the migration, and removes those of earlier ones.
    pub async fn confirm_tpm(&self, migration: u64) -> Result<()> {
        let is_earlier = move |name: &str| {
            name.strip_prefix(INCOMING_TPM).and_then(|id| id.parse().ok()).is_some_and(|id: u64| id < migration)
        };
        self.io(move |volume| {
            let incoming = volume.incoming_tpm(migration);
            if incoming.try_exists()? {
                fs::rename(incoming, volume.companion_path(Companion::Tpm))?;
                sync(&volume.directory())?;
            }
            remove_matching(&volume.directory(), is_earlier)
        })
        .await
    }

    /// At startup: removes the files of the previous run's readers.
    pub async fn remove_scratch_files(&self) -> Result<()> {
        self.io(|volume| remove_matching(&volume.scratch_dir(), |name| name.starts_with(SCRATCH))).await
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

    /// A directory on this node for a reader's files.
    pub(crate) fn scratch_dir(&self) -> PathBuf {
        self.data_dir.join(if self.named.is_some() { NAMED_DIR.to_owned() } else { format!("vms/{}", self.vm) })
    }

    pub(crate) fn create_directory(&self) -> Result<()> {
        let directory = self.directory();
        if self.is_in_shared_directory() {
            create_searchable(&directory.join(LINKS_DIR))?;
        }
        if self.is_in_shared_directory() || self.named.is_some() {
            directory.parent().map_or(Ok(()), create_searchable)?;
        }
        Ok(create_searchable(&directory)?)
    }

    /// Lets only the VM's own process traverse the directory.
    pub(crate) fn restrict_directory(&self) -> Result<()> {
        std::os::unix::fs::chown(self.directory(), None, self.owner.map(|(_, gid)| gid))?;
        let mode = if self.owner.is_some() { RESTRICTED_MODE } else { RESTRICTED_MODE & !0o010 };
        Ok(fs::set_permissions(self.directory(), PermissionsExt::from_mode(mode))?)
    }

    /// Moves the data and the companions to a new directory. It gets no label, so that an operator can give it to any
    /// VM.
    pub(crate) fn move_files_aside(&self) -> Result<()> {
        let directory = self.directory();
        self.remove_marker()?;
        if holds_data(&directory)? {
            let aside = unused_aside_path(&directory)?;
            disk_reserve::retry(0, || fs::DirBuilder::new().mode(0o700).create(&aside))?;
            for name in names_in(&directory)?.iter().filter(|name| is_data(name) || is_companion(name)) {
                fs::rename(directory.join(name), aside.join(name))?;
            }
            sync(&aside)?;
            sync(&directory)?;
            blixard_util::warn!(vm = %self.vm, aside = %aside.display(), "moved a disk aside that is not the vm's own");
        }
        Ok(remove_if_exists(&directory.join(LABEL_FILE))?)
    }

    fn remove_marker(&self) -> io::Result<()> {
        if self.named.is_some() { Ok(()) } else { remove_if_exists(&self.marker()) }
    }

    /// The label goes last: without it, the rest could not be deleted after a crash.
    pub(crate) fn delete_files(&self) -> Result<()> {
        let directory = self.directory();
        remove_matching(&directory, |name| is_data(name) || is_temporary(name) || is_companion(name))?;
        self.remove_marker()?;
        match self.is_in_shared_directory() || self.named.is_some() {
            true => Ok(ignore_missing(fs::remove_dir_all(directory))?),
            false => Ok(remove_if_exists(&directory.join(LABEL_FILE))?),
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
    if is_restricted(directory)? {
        return Ok(());
    }
    fs::set_permissions(directory, PermissionsExt::from_mode(0o711))
}

pub(crate) fn is_restricted(directory: &Path) -> io::Result<bool> {
    Ok(directory.metadata()?.permissions().mode() & 0o7777 | 0o010 == RESTRICTED_MODE)
}

/// True if a volume's directory has files that may hold a guest's data. It blocks.
pub fn holds_data(directory: &Path) -> io::Result<bool> {
    Ok(names_in(directory)?.iter().any(|name| is_data(name)))
}

/// Moves a VM's whole directory aside. Its label gets another name, so that an operator can give the disk to any VM.
/// It blocks.
pub fn set_directory_aside(directory: &Path) -> io::Result<()> {
    let aside = unused_aside_path(directory)?;
    fs::rename(directory, &aside)?;
    ignore_missing(fs::rename(aside.join(LABEL_FILE), aside.join(FORMER_LABEL_FILE)))
}

/// Undoes [`set_directory_aside`] for the newest copy of the VM that was created at this time, if there is one and its
/// place is free. It blocks.
pub fn take_directory_back(directory: &Path, vm_created: u64) -> Result<()> {
    if !names_in(directory)?.is_empty() {
        return Ok(());
    }
    let parent = directory.parent().unwrap_or(directory);
    let mut copies = Vec::new();
    for aside in names_in(parent)?.into_iter().map(|name| parent.join(name)) {
        if aside.with_extension("") == directory
            && let Labelled::As(label) = Labelled::parse(&read_small(&aside.join(FORMER_LABEL_FILE))?)
            && label.vm_created == vm_created
        {
            copies.push((label, aside));
        }
    }
    let Some((label, aside)) = copies.into_iter().max_by_key(|(label, _)| label.disk) else { return Ok(()) };
    atomic_file::replace(&aside.join(LABEL_FILE), 0o644, label.to_string().as_bytes())?;
    fs::rename(&aside, directory)?;
    sync(parent)?;
    blixard_util::info!(aside = %aside.display(), "took back a disk that was set aside");
    Ok(remove_if_exists(&directory.join(FORMER_LABEL_FILE))?)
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
pub fn names_in(directory: &Path) -> io::Result<Vec<String>> {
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

/// Like [`read_small`], for a file that a running VM rewrites in place now and then.
pub(crate) fn read_settled(path: &Path) -> Result<Vec<u8>> {
    let mut contents = read_small(path)?;
    for _ in 0..SETTLE_READS_MAX {
        if std::mem::replace(&mut contents, read_small(path)?) == contents {
            break;
        }
    }
    Ok(contents)
}

/// Empty contents remove the file.
pub(crate) fn write_small(path: &Path, contents: &[u8]) -> Result<()> {
    Ok(if contents.is_empty() { remove_if_exists(path) } else { atomic_file::replace(path, 0o600, contents) }?)
}
