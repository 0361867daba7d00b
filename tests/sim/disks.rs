//! Ground truth for VM disks on all hosts. Each disk records its last write, so that a VM starting from stale data is
//! detected.

use crate::operator::id_of;
use crate::world::World;
use blixard::engine::agent::OpenRemoteDisk;
use blixard::engine::hypervisor::{LaunchSpec, ROOT_DISK};
use blixard::engine::state::{Disk, DiskKey, SnapshotId, VmId, VolumeId};
use blixard::engine::volumes::MemoryDriver;
use blixard::engine::volumes::memory::{MemoryStorage, MemoryVolume};
use blixard::text::{Code, Refusal};
use bytes::Bytes;
use futures::{StreamExt, stream};
use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// The name of the directory that all hosts share.
pub const SHARED_DIR: &str = "shared";
/// The block that holds the serial number of the last write.
const SERIAL_BLOCK: u64 = 0;
/// Each write also changes one of this many other blocks, so that the layers of a disk differ.
const DATA_BLOCKS: u64 = 16;
/// How long each step of a disk job takes.
const STEP_DELAY: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Storage {
    Host(usize),
    Shared,
}

impl fmt::Display for Storage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Storage::Host(host) => write!(f, "node {}", host + 1),
            Storage::Shared => f.write_str("the shared storage"),
        }
    }
}

/// One copy of a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct DiskCopy {
    pub storage: Storage,
    pub disk: DiskKey,
}

impl DiskCopy {
    /// The path is `DATA/vms/ID/FILE` or `SHARED/vms/ID-CREATED/FILE`, with `volumes` for a named volume.
    pub fn at(host: usize, path: &Path) -> DiskCopy {
        let name = |depth| path.iter().nth_back(depth).and_then(|name| name.to_str()).unwrap_or_default();
        let storage = if name(3) == SHARED_DIR { Storage::Shared } else { Storage::Host(host) };
        let id = name(1).split('-').next().and_then(|id| id.parse().ok()).unwrap_or_default();
        let disk = if name(2) == "volumes" { DiskKey::Named(VolumeId(id)) } else { DiskKey::Root(VmId(id)) };
        DiskCopy { storage, disk }
    }

    /// The copy that is authoritative according to the log.
    pub fn of(disk: &Disk) -> Option<DiskCopy> {
        let storage = if disk.storage.is_some() { Storage::Shared } else { Storage::Host(disk.node?.0 as usize - 1) };
        Some(DiskCopy { storage, disk: disk.key })
    }
}

/// The disks of all hosts.
#[derive(Default)]
pub struct DiskModel {
    storages: BTreeMap<Storage, MemoryStorage>,
    /// The serial number of the last write to the authoritative disk, by key and `DiskId::since`. Every start of a VM
    /// counts as a write.
    newest: BTreeMap<(DiskKey, u64), u64>,
    pub writes: u64,
    /// The blocks of a disk after each write.
    blocks: BTreeMap<u64, BTreeMap<u64, u64>>,
    /// The storage that has no space left, and until when.
    full: Option<(Storage, u64)>,
    /// The last such time.
    was_full_until_ms: u64,
    /// The number of disks copied to another host.
    pub moved: u64,
}

impl DiskModel {
    pub fn storage(&mut self, storage: Storage) -> MemoryStorage {
        self.storages.entry(storage).or_default().clone()
    }

    pub fn driver(&mut self, host: usize) -> MemoryDriver {
        let local = self.storage(Storage::Host(host));
        MemoryDriver::Resident { local, shared: self.storage(Storage::Shared), delay: STEP_DELAY }
    }

    pub fn keys(&self) -> impl Iterator<Item = DiskCopy> {
        let storages = self.storages.iter();
        storages.flat_map(|(&storage, held)| held.disks().into_iter().map(move |disk| DiskCopy { storage, disk }))
    }

    /// The serial number of the last write to a copy, or 0 if there was none.
    pub fn read(&self, key: DiskCopy) -> Option<u64> {
        self.read_at(key, None)
    }

    /// None if it does not exist, or if any block differs from what that write had left.
    pub fn read_at(&self, key: DiskCopy, at: Option<SnapshotId>) -> Option<u64> {
        let blocks = self.storages.get(&key.storage)?.get(key.disk)?.view(at).ok()?;
        let serial = blocks.get(&SERIAL_BLOCK).copied().unwrap_or_default();
        self.blocks.get(&serial).map_or(blocks.is_empty(), |written| *written == blocks).then_some(serial)
    }

    /// Returns the previous contents. The new ones are lost if the copy does not exist.
    fn replace(&mut self, key: DiskCopy, serial: u64) -> Option<u64> {
        let previous = self.read(key);
        let before = previous.and_then(|previous| self.blocks.get(&previous)).cloned().unwrap_or_default();
        let storage = self.storage(key.storage);
        let after = self.blocks.entry(serial).or_insert_with(|| {
            before.clone().into_iter().chain([(SERIAL_BLOCK, serial), (1 + serial % DATA_BLOCKS, serial)]).collect()
        });
        // A simulated guest cannot pause, so only the agents meet a full storage.
        storage.set_capacity(None);
        for block in (0..=DATA_BLOCKS).filter(|block| before.get(block) != after.get(block)) {
            let _absent = storage.write(key.disk, block, after.get(&block).copied().unwrap_or_default());
        }
        storage.set_capacity(self.full.filter(|(full, _)| *full == key.storage).map(|_| 0));
        previous
    }

    /// Leaves no space on one storage until this time.
    pub fn fill(&mut self, storage: Storage, until_ms: u64) {
        self.free_space(u64::MAX);
        self.storage(storage).set_capacity(Some(0));
        self.full = Some((storage, until_ms));
        self.was_full_until_ms = until_ms.max(self.was_full_until_ms);
    }

    pub fn was_full_since(&self, since_ms: u64) -> bool {
        self.was_full_until_ms >= since_ms
    }

    pub fn free_space(&mut self, now_ms: u64) {
        if let Some((storage, _)) = self.full.take_if(|(_, until_ms)| *until_ms <= now_ms) {
            self.storage(storage).set_capacity(None);
        }
    }

    pub fn newest(&self, disk: &Disk) -> Option<u64> {
        self.newest.get(&(disk.key, disk.id.since)).copied()
    }

    /// Records that the VM's disk must now be as it was after this write.
    pub fn expect(&mut self, disk: &Disk, serial: u64) {
        self.newest.insert((disk.key, disk.id.since), serial);
    }

    /// Records that another disk has taken this one's place.
    pub fn forget(&mut self, disk: &Disk) {
        self.newest.remove(&(disk.key, disk.id.since));
    }

    /// A disk as it was after this write, in the form that the driver takes as an upload.
    pub fn image_after(&self, serial: u64) -> Vec<u8> {
        let mut volume = MemoryVolume::default();
        for (block, value) in self.blocks.get(&serial).into_iter().flatten() {
            volume.write(*block, *value);
        }
        volume.encode()
    }

    /// Records that a change has left the disk with its old or its new contents.
    pub fn accept(&mut self, disk: &Disk) {
        if let Some(serial) = DiskCopy::of(disk).and_then(|copy| self.read(copy)) {
            self.expect(disk, serial);
        }
    }

    /// Records a write by a running guest, and returns its serial number.
    pub fn write(&mut self, key: DiskCopy) -> u64 {
        self.writes += 1;
        let previous = self.replace(key, self.writes);
        let mut of_disk = self.newest.range_mut((key.disk, 0)..=(key.disk, u64::MAX));
        if let Some((_, newest)) = of_disk.find(|(_, newest)| Some(**newest) == previous) {
            *newest = self.writes;
        }
        self.writes
    }

    /// Writes to a copy that is no longer its disk's, and returns the serial number.
    pub fn write_unrecorded(&mut self, key: DiskCopy) -> u64 {
        self.writes += 1;
        self.replace(key, self.writes);
        self.writes
    }

    /// Stores the contents that a migration has sent.
    pub fn mirror(&mut self, key: DiskCopy, contents: u64) {
        // A volume that no guest has written yet has no blocks.
        if contents != 0 {
            self.replace(key, contents);
        }
    }

    /// Whether the authoritative copy has the VM's last write.
    pub fn is_current(&self, disk: &Disk) -> bool {
        DiskCopy::of(disk).zip(self.newest(disk)).is_none_or(|(key, newest)| self.read(key) == Some(newest))
    }

    /// Records that a VM process starts and writes to its disk.
    pub fn record_start(&mut self, world: &World, host: usize, machine: &LaunchSpec) {
        let Some(disk) = machine.devices.disk(ROOT_DISK) else { return };
        self.writes += 1;
        let found = self.replace(DiskCopy::at(host, &disk.active), self.writes);
        let reference = world.reference();
        let Some(vm) = reference.state.vms.get(VmId(machine.vm)) else { return };
        if vm.disk_node() != Some(id_of(host)) {
            // The start has been superseded, so it writes to a disk that is no longer authoritative.
            return;
        }
        let newest = self.newest.insert((DiskKey::Root(vm.id), vm.volume.id().since), self.writes);
        if vm.power.generation() == machine.generation && newest.is_some() && newest != found {
            drop(reference);
            let (vm, node) = (machine.vm, host + 1);
            world.violation(format!(
                "vm {vm} starts on node {node} with disk contents {found:?}, but last wrote {newest:?}"
            ));
        }
    }
}

/// Fetches disks from other hosts, with delays and occasional failures.
pub fn disk_fetcher(world: &Arc<World>) -> OpenRemoteDisk {
    let world = world.clone();
    Arc::new(move |node, disk| {
        let world = world.clone();
        let read = async move {
            let (slow_ms, fails) = {
                let mut random = world.random();
                (random.below(3_000), random.percent(20))
            };
            tokio::time::sleep(Duration::from_millis(slow_ms)).await;
            let host = node.0 as usize - 1;
            let is_up = world.reference().state.nodes.get(node).is_some_and(|node| node.is_live());
            if fails || !is_up {
                return Err(Refusal::new(Code::HostDown, format!("node {node} can't be asked")));
            }
            let mut volume = world.disks().storage(Storage::Host(host)).get(disk);
            if world.vms().is_open(DiskCopy { storage: Storage::Host(host), disk }) {
                let state = world.reference().state.clone();
                let source = match disk {
                    DiskKey::Root(vm) => state.vms.get(vm).and_then(|vm| Some(vm.operations.disk_move()?.from)),
                    DiskKey::Named(id) => state.volumes.get(id).and_then(|volume| volume.target().and(volume.node)),
                };
                if source == Some(node) {
                    world.violation(format!("{disk:?} is copied from node {node} while a guest has it there"));
                }
                // The requester has not yet seen that the move was rolled back. Return a value that no VM has written,
                // so that starting from it is a violation.
                volume.get_or_insert_default().write(SERIAL_BLOCK, u64::MAX);
            }
            world.disks().moved += u64::from(volume.is_some());
            let has_image = match disk {
                DiskKey::Root(vm) => world.reference().state.vms.get(vm).is_some_and(|vm| vm.boot.image().is_some()),
                DiskKey::Named(_) => false,
            };
            // A container's disk follows the lengths of its two companion files, which are empty here.
            let companions = if has_image { vec![0; 2 * size_of::<u32>()] } else { Vec::new() };
            Ok(volume.map(|volume| Bytes::from([companions, volume.encode()].concat())))
        };
        stream::once(read).filter_map(|read| std::future::ready(read.transpose())).boxed()
    })
}
