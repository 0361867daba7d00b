//! A VM's directory, `DATA/vms/ID`, and the directory of its disk, which is the same one or is on shared storage.

use super::resources::Resource;
use crate::{AgentShared, disk_markers_dir};
use blixard_engine_host::files::ignore_missing;
use blixard_engine_hypervisor::qemu::disk_links::{self, LINKS_DIR};
use blixard_engine_state::{State, Vm, VmId};
use blixard_text::Refusal;
use blixard_util::blocking;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// Creates the VM's directory if needed, and returns its path.
pub(super) async fn claim_vm_dir(shared: &AgentShared, vm: u64) -> io::Result<PathBuf> {
    let of_vm = shared.records.vm_dir(vm);
    // The directory may be a leftover from when the VM last left this node.
    shared.leftovers.claim(&Resource::Directory(of_vm.clone())).await;
    create_searchable(&of_vm)?;
    Ok(of_vm)
}

/// The VM's uid can traverse the directory to reach its disk, but cannot list it.
fn create_searchable(dir: &Path) -> io::Result<()> {
    std::fs::create_dir_all(dir)?;
    std::fs::set_permissions(dir, PermissionsExt::from_mode(0o711))
}

/// The first unused name of the form `NUMBER.removed-N` next to a VM's directory.
pub(super) fn unused_aside_path(dir: &Path) -> io::Result<PathBuf> {
    let mut asides = (1..=u64::MAX).map(|index| dir.with_extension(format!("removed-{index}")));
    asides.find(|aside| !aside.exists()).ok_or_else(|| io::ErrorKind::AlreadyExists.into())
}

/// The name of a VM's directory on shared storage. Other clusters use the same numbers, and so does one that was
/// restored from an older backup. A restore keeps all parts of the name.
pub(crate) fn shared_name(state: &State, vm: &Vm) -> String {
    format!("{}-{}-{}", vm.id, vm.created.0, state.cluster().unwrap_or_default())
}

/// The directory with a VM's disk, its layers, its UEFI variables and its machine type.
#[derive(Debug)]
pub(crate) struct DiskDir {
    vm: VmId,
    pub(super) path: PathBuf,
    /// The file that records that the disk was created. It is kept apart from the disk, whose directory may vanish.
    pub(super) marker: PathBuf,
    pub(super) is_shared: bool,
}

impl DiskDir {
    /// The VM's own directory on this node.
    pub(super) fn local(shared: &AgentShared, vm: VmId) -> DiskDir {
        let marker = disk_markers_dir(&shared.options.data_dir).join(vm.to_string());
        DiskDir { vm, path: shared.records.vm_dir(vm.0), marker, is_shared: false }
    }

    /// Derives the paths without I/O. Use [`DiskDir::open`] before touching the files.
    pub(super) fn locate(shared: &AgentShared, vm: &Vm) -> Result<DiskDir, String> {
        let Some(id) = &vm.volume.shared_storage else { return Ok(DiskDir::local(shared, vm.id)) };
        let storage = shared.shared_storage.as_ref().filter(|storage| storage.id() == *id).ok_or_else(|| {
            format!("its disk is on the shared storage {id}, which this node lacks: check [storage] shared")
        })?;
        let (root, name) = (storage.root(), shared_name(&shared.engine.state(), vm));
        let (path, marker) = (root.join("vms").join(&name), disk_markers_dir(root).join(name));
        Ok(DiskDir { vm: vm.id, path, marker, is_shared: true })
    }

    /// Fails if the disk is on shared storage that is not available. The directory may not exist yet.
    pub(super) async fn open(shared: &AgentShared, vm: &Vm) -> Result<DiskDir, String> {
        let dir = DiskDir::locate(shared, vm)?;
        if let Some(storage) = shared.shared_storage.as_ref().filter(|_| dir.is_shared) {
            let paths = [storage.root().join("vms"), dir.path.clone(), dir.path.join(LINKS_DIR)];
            // Opening a directory makes an NFS client notice the names that other nodes have changed in it.
            let refresh = |path: &PathBuf| ignore_missing(std::fs::read_dir(path).map(drop));
            storage.access(move |_| paths.iter().try_for_each(refresh)).await?;
        }
        Ok(dir)
    }

    /// Only the VM's node may change a shared disk, or rely on its layers staying unchanged.
    pub(super) fn check_assigned(&self, shared: &AgentShared) -> Result<(), String> {
        let is_here = || shared.engine.state().vms.get(self.vm).is_some_and(|vm| vm.node == Some(shared.options.node));
        if !self.is_shared || is_here() { Ok(()) } else { Err(format!("vm {} has moved to another node", self.vm)) }
    }

    /// Like [`DiskDir::check_assigned`], after this node has caught up with the log.
    pub(super) async fn confirm_assigned(&self, shared: &AgentShared) -> Result<(), Refusal> {
        if self.is_shared {
            shared.engine.sync().await?;
        }
        self.check_assigned(shared).map_err(|reason| Refusal::again(format!("interrupted: {reason}; try again")))
    }

    /// Creates the directory if needed.
    pub(super) async fn create(&self, shared: &AgentShared) -> io::Result<()> {
        if !self.is_shared {
            return claim_vm_dir(shared, self.vm.0).await.map(drop);
        }
        let links = self.path.join(LINKS_DIR);
        [&*links, &self.path].into_iter().chain(self.path.parent()).try_for_each(create_searchable)
    }

    pub(super) fn mark_created(&self) -> io::Result<()> {
        self.marker.parent().map_or(Ok(()), std::fs::create_dir_all).and_then(|()| std::fs::write(&self.marker, ""))
    }

    /// Frees the space of a shared disk's deleted layers.
    pub(super) async fn remove_unused_links(&self) {
        let path = self.path.clone();
        if self.is_shared
            && let Ok(Err(error)) = blocking::run(move || disk_links::remove_unused(&path)).await
        {
            blixard_util::warn!(vm = %self.vm, %error, "cannot remove the links to deleted disk layers");
        }
    }
}
