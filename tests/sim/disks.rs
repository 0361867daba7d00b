//! Ground truth for VM disks on all hosts. Each disk records its last write, so that a VM starting from stale data is
//! detected.

use crate::operator::id_of;
use crate::world::World;
use async_trait::async_trait;
use blixard::engine::agent::OpenRemoteDisk;
use blixard::engine::host::disks::DiskChunks;
use blixard::engine::host::{Disks, HostError};
use blixard::engine::hypervisor::LaunchSpec;
use blixard::engine::state::{Vm, VmId};
use blixard::text::{Code, Refusal};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use std::collections::BTreeMap;
use std::fmt;
use std::io::Read;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// The name of the directory that all hosts share.
pub const SHARED_DIR: &str = "shared";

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

/// One copy of a VM's disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct DiskKey {
    pub storage: Storage,
    pub vm: u64,
}

impl DiskKey {
    /// The path is `DATA/vms/ID/FILE` or `SHARED/vms/ID-CREATED/FILE`.
    pub fn at(host: usize, path: &Path) -> DiskKey {
        let name = |depth| path.iter().nth_back(depth).and_then(|name| name.to_str()).unwrap_or_default();
        let storage = if name(3) == SHARED_DIR { Storage::Shared } else { Storage::Host(host) };
        DiskKey { storage, vm: name(1).split('-').next().and_then(|id| id.parse().ok()).unwrap_or_default() }
    }

    /// The copy that is authoritative according to the log.
    pub fn of(vm: &Vm) -> Option<DiskKey> {
        let storage = if vm.volume.shared_storage.is_some() {
            Storage::Shared
        } else {
            Storage::Host(vm.disk_node()?.0 as usize - 1)
        };
        Some(DiskKey { storage, vm: vm.id.0 })
    }
}

/// The disks of all hosts.
#[derive(Default)]
pub struct DiskModel {
    /// The serial number of the last write to each copy, or 0 if none. Every start of a VM counts as a write.
    last_write: BTreeMap<DiskKey, u64>,
    /// The same for the authoritative disk, by VM and `DiskId::since`.
    newest: BTreeMap<(u64, u64), u64>,
    writes: u64,
    /// The number of disks copied to another host.
    pub moved: u64,
}

impl DiskModel {
    pub fn keys(&self) -> impl Iterator<Item = DiskKey> {
        self.last_write.keys().copied()
    }

    pub fn read(&self, key: DiskKey) -> Option<u64> {
        self.last_write.get(&key).copied()
    }

    /// Records a write by a running guest, and returns its serial number.
    pub fn write(&mut self, key: DiskKey) -> u64 {
        self.writes += 1;
        let previous = self.last_write.insert(key, self.writes);
        if let Some(newest) = self.newest.values_mut().find(|newest| Some(**newest) == previous) {
            *newest = self.writes;
        }
        self.writes
    }

    /// Stores the contents that a migration has sent. They are lost if the file does not exist.
    pub fn mirror(&mut self, key: DiskKey, contents: u64) {
        self.last_write.entry(key).and_modify(|last| *last = contents);
    }

    /// Whether the authoritative copy has the VM's last write.
    pub fn is_current(&self, vm: &Vm) -> bool {
        let newest = self.newest.get(&(vm.id.0, vm.volume.id.since));
        DiskKey::of(vm).zip(newest).is_none_or(|(key, newest)| self.read(key) == Some(*newest))
    }

    /// Records that a VM process starts and writes to its disk.
    pub fn record_start(&mut self, world: &World, host: usize, machine: &LaunchSpec) {
        let Some(path) = &machine.disk else { return };
        self.writes += 1;
        let found = self.last_write.insert(DiskKey::at(host, path), self.writes);
        let reference = world.reference();
        let Some(vm) = reference.state.vms.get(VmId(machine.vm)) else { return };
        if vm.disk_node() != Some(id_of(host)) {
            // The start has been superseded, so it writes to a disk that is no longer authoritative.
            return;
        }
        let newest = self.newest.insert((machine.vm, vm.volume.id.since), self.writes);
        if vm.generation == machine.generation && newest.is_some() && newest != found {
            drop(reference);
            let (vm, node) = (machine.vm, host + 1);
            world.violation(format!(
                "vm {vm} starts on node {node} with disk contents {found:?}, but last wrote {newest:?}"
            ));
        }
    }
}

/// The disks of one host.
pub struct HostDisks {
    pub world: Arc<World>,
    pub host: usize,
}

#[async_trait]
impl Disks for HostDisks {
    async fn create(&self, path: &Path, _bytes: u64, _owner: Option<(u32, u32)>) -> Result<(), HostError> {
        self.world.disks().last_write.entry(DiskKey::at(self.host, path)).or_default();
        Ok(())
    }

    async fn receive(&self, path: &Path, chunks: DiskChunks, _owner: Option<(u32, u32)>) -> Result<bool, HostError> {
        let chunks: Vec<Bytes> = chunks.try_collect().await?;
        let Some(number) = chunks.first().and_then(|chunk| chunk.as_ref().try_into().ok()) else { return Ok(false) };
        let mut disks = self.world.disks();
        disks.last_write.insert(DiskKey::at(self.host, path), u64::from_le_bytes(number));
        disks.moved += 1;
        Ok(true)
    }

    fn open(&self, _path: &Path) -> Result<Option<Box<dyn Read + Send>>, HostError> {
        Ok(None)
    }

    fn exists(&self, path: &Path) -> Result<bool, HostError> {
        Ok(self.world.disks().last_write.contains_key(&DiskKey::at(self.host, path)))
    }

    async fn remove(&self, path: &Path) -> Result<(), HostError> {
        self.world.disks().last_write.remove(&DiskKey::at(self.host, path));
        Ok(())
    }
}

/// Fetches disks from other hosts, with delays and occasional failures.
pub fn disk_fetcher(world: &Arc<World>) -> OpenRemoteDisk {
    let world = world.clone();
    Arc::new(move |node, vm| {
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
            if world.vms().running().iter().any(|(at, of, _)| (*at, *of) == (host, vm.0)) {
                let wanted = world.reference().state.vms.get(vm).and_then(|vm| vm.operations.disk_move());
                if wanted.is_some_and(|disk| disk.from == node) {
                    world.violation(format!("the disk of vm {vm} is copied from node {node} while it runs there"));
                }
                // The requester has not yet seen that the move was rolled back. Return a value that no VM has written,
                // so that starting from it is a violation.
                return Ok(Some(Bytes::copy_from_slice(&u64::MAX.to_le_bytes())));
            }
            let contents = world.disks().read(DiskKey { storage: Storage::Host(host), vm: vm.0 });
            Ok(contents.map(|number| Bytes::copy_from_slice(&number.to_le_bytes())))
        };
        stream::once(read).filter_map(|read| std::future::ready(read.transpose())).boxed()
    })
}
