//! The volumes that this node can reach. A [`VolumeDriver`] stores them; this module decides from the log which copy
//! is a [`Disk`]'s own, and when one may be created, read or deleted.

mod activate;
pub(crate) mod ceph;
mod change;
mod dispose;
mod fate;
pub(crate) mod launch;
pub(crate) mod layer_reader;
mod loss;
pub(crate) mod named;
mod ownership;
pub(crate) mod pool_monitor;
mod read;
pub(crate) mod search;

pub(crate) use change::interruptible;
pub(crate) use fate::{Fate, Occasion};
pub(crate) use ownership::{Holding, LocalCopy};

use crate::AgentOptions;
use crate::lease::renew::LeaseHolder;
use crate::vm::resources::{Leftovers, Resource};
use blixard_engine::storage::blobs;
use blixard_engine::{Engine, report};
use blixard_engine_host::HostParts;
use blixard_engine_hypervisor::ROOT_DISK;
use blixard_engine_services::images::ImageVerifier;
use blixard_engine_state::{
    Command, Disk, DiskKey, NamedVolume, NodeId, SnapshotId, State, Vm, VmId, VmReport, VolumeId, VolumeReport,
};
use blixard_engine_volumes::ceph::Namespace;
use blixard_engine_volumes::{
    Label, Labelled, Layout, Locks, Place, RbdDriver, Result, SharedStorage, VolumeDriver, VolumeError, VolumeRef, dir,
};
use blixard_text::Refusal;
use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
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
    dump_slots: Arc<Semaphore>,
    io_locks: Locks<DiskKey, Mutex<()>>,
    /// Gives a volume to one writer at a time. The log alone does not: a task cleans up after its last report.
    writer_locks: Locks<DiskKey, Mutex<()>>,
    /// Counts the merges that have begun. Readers of snapshots hold it.
    merge_counts: Locks<VmId, RwLock<u64>>,
    pub(crate) fork_locks: Locks<(VmId, SnapshotId), Mutex<()>>,
    /// The steps that hold up a guest share it, so that a shutdown can wait for them.
    short_steps: RwLock<()>,
}

/// The name of a disk on shared storage, which other clusters may use too. A restore keeps all parts of the name.
pub(crate) fn shared_name(state: &State, identity: &str) -> String {
    format!("{identity}-{}", state.cluster().unwrap_or_default())
}

/// The name of a disk in its VM's process.
pub(crate) fn device_name(key: DiskKey) -> String {
    match key {
        DiskKey::Root(_) => ROOT_DISK.to_owned(),
        DiskKey::Named(id) => format!("vol{id}"),
    }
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
            dump_slots: Arc::new(Semaphore::new(read::DUMP_READERS_MAX)),
            io_locks: Locks::default(),
            writer_locks: Locks::default(),
            merge_counts: Locks::default(),
            fork_locks: Locks::default(),
            short_steps: RwLock::default(),
        })
    }

    pub(crate) fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    pub(crate) fn driver(&self, volume: &VolumeRef) -> &dyn VolumeDriver {
        match volume.place {
            Place::Local | Place::Shared(..) => &*self.file_driver,
            Place::Ceph(_) => &RbdDriver,
        }
    }

    pub(crate) fn disk(&self, key: DiskKey) -> Result<Disk> {
        Ok(self
            .engine
            .state()
            .disk(key)
            .ok_or_else(|| Refusal::not_found("the disk was not found: it has been deleted"))?)
    }

    pub(crate) fn named(&self, id: VolumeId) -> Result<NamedVolume> {
        Ok(self.engine.state().volumes.existing(id)?)
    }

    pub(crate) fn vm(&self, id: VmId) -> Result<Arc<Vm>> {
        Ok(self.engine.state().vms.get(id).cloned().ok_or_else(|| Refusal::not_found("the VM was not found"))?)
    }

    pub(crate) async fn report(&self, vm: &Vm, what: VmReport) -> Result<()> {
        Ok(report(&self.engine, &[Command::VmReport { vm: vm.id, generation: vm.power.generation(), report: what }])
            .await?)
    }

    pub(crate) async fn report_volume(&self, volume: VolumeId, what: VolumeReport) -> Result<()> {
        Ok(report(&self.engine, &[Command::VolumeReport { volume, report: what }]).await?)
    }

    pub(crate) async fn lock(&self, key: DiskKey) -> OwnedMutexGuard<()> {
        self.writer_locks.of(key).lock_owned().await
    }

    /// A disk's place in the data directory. That of a first disk depends only on its VM's number.
    fn local(&self, key: DiskKey, created: u64) -> VolumeRef {
        let (vm, named) = match key {
            DiskKey::Root(vm) => (vm, None),
            DiskKey::Named(id) => (VmId(0), Some((id, key.identity(created)))),
        };
        VolumeRef {
            vm,
            named,
            data_dir: self.data_dir.clone(),
            place: Place::Local,
            owner: self.host.guest_ids(vm.0),
            image: None,
            io_lock: self.io_locks.of(key),
        }
    }

    /// Does no I/O. Use [`Volumes::reach`] before touching the volume.
    pub(crate) fn locate(&self, disk: &Disk) -> Result<VolumeRef> {
        self.locate_on(disk, disk.storage.as_ref())
    }

    pub(crate) fn locate_on(&self, disk: &Disk, storage: Option<&Arc<str>>) -> Result<VolumeRef> {
        let vm = disk.vm.unwrap_or(VmId(0));
        Ok(VolumeRef {
            vm,
            place: self.place_on(storage, disk.key, disk.created)?,
            owner: self.host.guest_ids(vm.0),
            image: disk.image.as_ref().map(|(_, image)| (image.clone(), blobs::path(&self.data_dir, &image.sha256))),
            ..self.local(disk.key, disk.created)
        })
    }

    fn place_on(&self, storage: Option<&Arc<str>>, key: DiskKey, created: u64) -> Result<Place> {
        let Some(id) = storage else { return Ok(Place::Local) };
        let state = self.engine.state();
        if let Some(storage) = state.storages.with_id(id) {
            return Ok(Place::Ceph(Namespace::new(
                &self.pools.open(&state, storage),
                &ceph::namespace_of(key, created),
            )));
        }
        match &self.shared_storage {
            Some(storage) if storage.id() == *id => {
                Ok(Place::Shared(storage.clone(), shared_name(&state, &key.identity(created))))
            }
            _ => Err(VolumeError::NoStorage(id.to_string())),
        }
    }

    /// Fails if the volume is on shared storage that is not available.
    pub(crate) async fn reach(&self, disk: &Disk) -> Result<VolumeRef> {
        let volume = self.locate(disk)?;
        volume.reach().await?;
        // The directory may be a leftover from when the VM last left this node.
        self.leftovers.claim(&Resource::Directory(volume.directory())).await;
        Ok(volume)
    }

    /// A disk and its place, for a user's request.
    pub(crate) async fn for_request(&self, key: DiskKey) -> Result<(Disk, VolumeRef)> {
        // The node that forwarded the request may be ahead of this one.
        if !self.disk(key).is_ok_and(|disk| disk.node == Some(self.node)) {
            self.engine.sync().await?;
        }
        let volume = self.reach(&self.disk(key)?).await?;
        self.confirm_assigned(&volume).await?;
        Ok((self.disk(key)?, volume))
    }

    /// Only the VM's node may change a shared volume, or rely on its layers staying unchanged.
    pub(crate) async fn confirm_assigned(&self, volume: &VolumeRef) -> Result<()> {
        if volume.is_shared() {
            self.engine.sync().await?;
        }
        self.check_assigned(volume)
    }

    fn check_assigned(&self, volume: &VolumeRef) -> Result<()> {
        if !volume.is_shared() || self.disk(volume.key())?.node == Some(self.node) {
            return Ok(());
        }
        Err(Refusal::again("interrupted: the disk has moved to another node; try again").into())
    }

    pub(crate) async fn inspect(&self, volume: &VolumeRef) -> Result<LocalCopy> {
        let (label, was_created) = volume.marks().await?;
        Ok(LocalCopy { label, was_created, data: self.driver(volume).inspect(volume).await? })
    }

    /// Checks that the volume is the disk's own and whole, and readies it for use. None if it was never created.
    pub(crate) async fn own(&self, disk: &Disk, volume: &VolumeRef) -> Result<Option<Layout>> {
        self.check_usable(disk)?;
        let copy = self.inspect(volume).await?;
        match copy.holding(disk, volume) {
            Holding::Own(layout) => {
                // A search may have found it, or an operator may have put it here.
                if disk.node == Some(self.node) {
                    self.driver(volume).adopt(volume, disk.layers.clone()).await?;
                    confirm_label(disk, volume, copy.label).await?;
                }
                Ok(Some(layout))
            }
            Holding::NotCreated => Ok(None),
            Holding::Gone(reason) => {
                // The storage may have been unmounted since it was checked.
                volume.reach().await?;
                Err(VolumeError::Missing(reason))
            }
            // Permission to read this disk must not expose another VM's.
            Holding::Foreign(reason) => Err(VolumeError::Refused(Refusal::busy(format!(
                "{} is busy: {reason}; put the right disk there, or start the vm, which moves this one aside",
                disk.name
            )))),
        }
    }

    fn check_usable(&self, disk: &Disk) -> Result<()> {
        // Unlike a first disk, a volume without contents does not get them at a start.
        if let DiskKey::Named(id) = disk.key {
            self.named(id)?.check_usable()?;
        }
        if disk.node.is_some_and(|node| node != self.node) {
            return Err(Refusal::again(format!("interrupted: {} is not on this node; try again", disk.name)).into());
        }
        if let Some(vm) = disk.vm
            && let Some(process) = self.leftovers.processes_of(vm.0).first()
        {
            let message = format!("{} is busy: {process} cannot be killed, and may write to it", disk.name);
            return Err(Refusal::busy(message).into());
        }
        Ok(())
    }

    /// Like [`Volumes::own`], for a volume that must exist.
    pub(crate) async fn own_created(&self, disk: &Disk) -> Result<(VolumeRef, Layout)> {
        let volume = self.reach(disk).await?;
        match self.own(disk, &volume).await? {
            Some(layout) => Ok((volume, layout)),
            None => Err(VolumeError::Missing("its disk is created at the first start".to_owned())),
        }
    }

    /// The blobs under the volumes on shared storage.
    pub(crate) async fn shared_bases(&self) -> Result<BTreeSet<String>> {
        let Some(storage) = &self.shared_storage else { return Ok(BTreeSet::new()) };
        storage.access(|root| dir::bases(&root.join("vms"))).await
    }
}

/// `disk` may be out of date, so a label never goes back here.
async fn confirm_label(disk: &Disk, volume: &VolumeRef, found: Labelled) -> Result<()> {
    let is_current = matches!(found, Labelled::As(label) if label.disk >= disk.id && !label.is_incoming);
    if is_current || volume.is_shared() { Ok(()) } else { volume.set_label(Label::of(disk)).await }
}
