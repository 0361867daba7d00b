//! The volumes that this node can reach. A [`VolumeDriver`] stores them; this module decides from the log which copy
//! is a VM's own, and when one may be created, read or deleted.

mod activate;
pub(crate) mod ceph;
mod dispose;
pub(crate) mod named;
mod ownership;
pub(crate) mod pool_monitor;
mod read;
pub(crate) mod search;

pub(crate) use activate::start_error;
pub(crate) use ownership::{Holding, LocalCopy};

use crate::AgentOptions;
use crate::images::ImageVerifier;
use crate::lease::renew::LeaseHolder;
use crate::report::report;
use crate::vm::resources::{Leftovers, Resource};
use blixard_engine::Engine;
use blixard_engine::local::vm_disks::DiskKey;
use blixard_engine::storage::blobs;
use blixard_engine_host::HostParts;
use blixard_engine_state::{Command, NodeId, SnapshotId, SnapshotPhase, State, Vm, VmId, VmReport};
use blixard_engine_volumes::ceph::Namespace;
use blixard_engine_volumes::{
    Label, Labelled, Layout, Locks, RbdDriver, Result, SharedStorage, VolumeDriver, VolumeError, VolumeRef, dir,
};
use blixard_text::Refusal;
use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::{Mutex, OwnedMutexGuard, RwLock, Semaphore};

pub(crate) struct Volumes {
    pub(crate) engine: Engine,
    pub(crate) node: NodeId,
    /// The driver for everything outside Ceph.
    file_driver: Arc<dyn VolumeDriver>,
    pub(crate) pools: ceph::Pools,
    pub(crate) shared_storage: Option<Arc<SharedStorage>>,
    pub(crate) images: Arc<ImageVerifier>,
    data_dir: PathBuf,
    host: HostParts,
    leftovers: Arc<Leftovers>,
    lease: Arc<LeaseHolder>,
    reader_slots: Arc<Semaphore>,
    io_locks: Locks<DiskKey, Mutex<()>>,
    /// Gives a volume to one writer at a time. The log alone does not: a task cleans up after its last report.
    writer_locks: Locks<DiskKey, Mutex<()>>,
    /// Counts the merges that have begun. Readers of snapshots hold it.
    merge_counts: Locks<VmId, RwLock<u64>>,
    pub(crate) fork_locks: Locks<(VmId, SnapshotId), Mutex<()>>,
}

/// The name of a VM's volume on shared storage. Other clusters use the same numbers, and so does one that was restored
/// from an older backup. A restore keeps all parts of the name.
pub(crate) fn shared_name(state: &State, vm: &Vm) -> String {
    format!("{}-{}", vm.identity(), state.cluster().unwrap_or_default())
}

pub(crate) fn ready_snapshots(vm: &Vm) -> impl Iterator<Item = SnapshotId> {
    vm.volume.snapshots.iter().filter(|snapshot| snapshot.phase == SnapshotPhase::Ready).map(|snapshot| snapshot.id)
}

pub(crate) fn damaged_snapshots(vm: &Vm) -> Vec<SnapshotId> {
    let snapshots = vm.volume.snapshots.iter();
    snapshots.filter(|one| one.phase == SnapshotPhase::Damaged || one.was_damaged).map(|one| one.id).collect()
}

impl Volumes {
    /// Fails if the shared directory is not usable, and the cluster knows no shared storage yet.
    pub(crate) async fn open(
        engine: &Engine,
        options: &AgentOptions,
        host: &HostParts,
        leftovers: Arc<Leftovers>,
        lease: Arc<LeaseHolder>,
    ) -> io::Result<Volumes> {
        let shared_storage = match &options.shared_dir {
            Some(dir) => Some(Arc::new(SharedStorage::open(dir, &engine.state(), options.node).await?)),
            None => None,
        };
        Ok(Volumes {
            engine: engine.clone(),
            node: options.node,
            file_driver: options.volume_driver.clone(),
            pools: ceph::Pools::new(options, &host.processes.boot_id().map_err(io::Error::other)?),
            shared_storage,
            images: Arc::new(ImageVerifier::new(engine, &options.data_dir)),
            data_dir: options.data_dir.clone(),
            host: host.clone(),
            leftovers,
            lease,
            reader_slots: Arc::new(Semaphore::new(read::READERS_MAX)),
            io_locks: Locks::default(),
            writer_locks: Locks::default(),
            merge_counts: Locks::default(),
            fork_locks: Locks::default(),
        })
    }

    pub(crate) fn driver(&self, volume: &VolumeRef) -> &dyn VolumeDriver {
        if volume.ceph.is_some() { &RbdDriver } else { &*self.file_driver }
    }

    pub(crate) fn vm(&self, id: VmId) -> Result<Arc<Vm>> {
        Ok(self.engine.state().vms.get(id).cloned().ok_or_else(|| Refusal::not_found("the VM was not found"))?)
    }

    pub(crate) async fn report(&self, vm: &Vm, what: VmReport) -> Result<()> {
        Ok(report(&self.engine, &[Command::VmReport { vm: vm.id, generation: vm.generation, report: what }]).await?)
    }

    pub(crate) async fn lock(&self, vm: VmId) -> OwnedMutexGuard<()> {
        self.writer_locks.of(DiskKey::Root(vm)).lock_owned().await
    }

    /// The place in the data directory for this VM number.
    fn local(&self, vm: VmId) -> VolumeRef {
        let owner = self.host.guest_ids(vm.0);
        VolumeRef {
            vm,
            data_dir: self.data_dir.clone(),
            shared: None,
            ceph: None,
            named: None,
            owner,
            image: None,
            io_lock: self.io_locks.of(DiskKey::Root(vm)),
        }
    }

    /// Does no I/O. Use [`Volumes::reach`] before touching the volume.
    pub(crate) fn locate(&self, vm: &Vm) -> Result<VolumeRef> {
        self.locate_on(vm, vm.volume.shared_storage.as_ref())
    }

    pub(crate) fn locate_on(&self, vm: &Vm, storage: Option<&Arc<str>>) -> Result<VolumeRef> {
        let mut volume = self.local(vm.id);
        volume.image = vm.boot.as_ref().map(|image| (image.clone(), blobs::path(&self.data_dir, &image.sha256)));
        self.on_storage(volume, storage, shared_name(&self.engine.state(), vm), &ceph::namespace_of_vm(vm))
    }

    /// Turns a local place into the one with this name in the shared directory, or this namespace in Ceph.
    fn on_storage(&self, local: VolumeRef, id: Option<&Arc<str>>, name: String, namespace: &str) -> Result<VolumeRef> {
        let Some(id) = id else { return Ok(local) };
        let state = self.engine.state();
        if let Some(storage) = state.storages.with_id(id) {
            return Ok(VolumeRef { ceph: Some(Namespace::new(&self.pools.open(&state, storage), namespace)), ..local });
        }
        let storage = self.shared_storage.clone().filter(|storage| storage.id() == *id);
        Ok(VolumeRef { shared: Some((storage.ok_or_else(|| VolumeError::NoStorage(id.to_string()))?, name)), ..local })
    }

    /// Fails if the volume is on shared storage that is not available.
    pub(crate) async fn reach(&self, vm: &Vm) -> Result<VolumeRef> {
        let volume = self.locate(vm)?;
        volume.reach().await?;
        // The directory may be a leftover from when the VM last left this node.
        self.leftovers.claim(&Resource::Directory(volume.directory())).await;
        Ok(volume)
    }

    /// A VM and the place of its volume, for a user's request.
    pub(crate) async fn for_request(&self, id: VmId) -> Result<(Arc<Vm>, VolumeRef)> {
        // The node that forwarded the request may be ahead of this one.
        if !self.vm(id).is_ok_and(|vm| vm.disk_node() == Some(self.node)) {
            self.engine.sync().await?;
        }
        let volume = self.reach(&*self.vm(id)?).await?;
        self.confirm_assigned(&volume).await?;
        Ok((self.vm(id)?, volume))
    }

    /// Only the VM's node may change a shared volume, or rely on its layers staying unchanged.
    pub(crate) async fn confirm_assigned(&self, volume: &VolumeRef) -> Result<()> {
        if volume.is_shared() {
            self.engine.sync().await?;
        }
        self.check_assigned(volume)
    }

    fn check_assigned(&self, volume: &VolumeRef) -> Result<()> {
        let node = match &volume.named {
            _ if !volume.is_shared() => return Ok(()),
            Some((id, _)) => self.engine.state().volumes.existing(*id)?.node,
            None => self.vm(volume.vm)?.node,
        };
        if node == Some(self.node) {
            return Ok(());
        }
        Err(Refusal::again("interrupted: the disk has moved to another node; try again").into())
    }

    /// Runs work that changes a volume. If another node may take over, the work ends before this node's lease does.
    pub(crate) async fn as_writer<T>(&self, volume: &VolumeRef, work: impl Future<Output = Result<T>>) -> Result<T> {
        let confirmed = async {
            self.confirm_assigned(volume).await.map_err(VolumeError::unfinished)?;
            work.await
        };
        if !volume.is_shared() || self.engine.state().nodes.iter().len() == 1 {
            return confirmed.await;
        }
        let lost = || VolumeError::unfinished(Refusal::again("interrupted: this node could not renew its lease"));
        self.lease.while_held(confirmed).await.ok_or_else(lost)?
    }

    pub(crate) async fn inspect(&self, volume: &VolumeRef) -> Result<LocalCopy> {
        let (label, was_created) = volume.marks().await?;
        Ok(LocalCopy { label, was_created, data: self.driver(volume).inspect(volume).await? })
    }

    /// Checks that the volume is the VM's own and whole, and readies it for use. None if it was never created.
    pub(crate) async fn own(&self, vm: &Vm, volume: &VolumeRef) -> Result<Option<Layout>> {
        self.check_no_stray_process(vm.id)?;
        let copy = self.inspect(volume).await?;
        match copy.holding(vm, volume) {
            Holding::Own(layout) => self.adopt(vm, volume, &copy).await.map(|()| Some(layout)),
            Holding::NotCreated => Ok(None),
            Holding::Gone(reason) => Err(VolumeError::Missing(reason)),
            // Permission to read this VM's disk must not expose another VM's.
            Holding::Foreign(reason) => Err(VolumeError::Refused(Refusal::busy(format!(
                "vm {} is busy: {reason}; put the right disk there, or start the vm, which moves this one aside",
                vm.id
            )))),
        }
    }

    fn check_no_stray_process(&self, vm: VmId) -> Result<()> {
        if let Some(process) = self.leftovers.processes_of(vm.0).first() {
            let message = format!("the disk of vm {vm} is busy: {process} cannot be killed, and may write to it");
            return Err(Refusal::busy(message).into());
        }
        Ok(())
    }

    /// Like [`Volumes::own`], for a volume that must exist.
    pub(crate) async fn own_created(&self, vm: &Vm, volume: &VolumeRef) -> Result<Layout> {
        let layout = self.own(vm, volume).await?;
        layout.ok_or_else(|| VolumeError::Missing("its disk is created at the first start".to_owned()))
    }

    /// Takes over a copy that a search has found, or that an operator has put in place.
    async fn adopt(&self, vm: &Vm, volume: &VolumeRef, copy: &LocalCopy) -> Result<()> {
        if vm.disk_node() != Some(self.node) {
            return Ok(());
        }
        self.driver(volume).adopt(volume, ready_snapshots(vm).collect()).await?;
        // `vm` may be out of date, so a label never goes back here.
        let is_current = matches!(copy.label, Labelled::As(label) if label.disk >= vm.volume.id && !label.is_incoming);
        if is_current || volume.is_shared() { Ok(()) } else { volume.set_label(Label::of(vm)).await }
    }

    /// The blobs under the volumes on shared storage.
    pub(crate) async fn shared_bases(&self) -> Result<BTreeSet<String>> {
        let Some(storage) = &self.shared_storage else { return Ok(BTreeSet::new()) };
        storage.access(|root| dir::bases(&root.join("vms"))).await
    }
}
