//! Ground truth for VM disks on all hosts. Each disk records its last writer, so that a VM starting from stale data is
//! detected.

use crate::operator::id_of;
use crate::world::World;
use async_trait::async_trait;
use blixard::engine::agent::OpenRemoteDisk;
use blixard::engine::host::disks::DiskChunks;
use blixard::engine::host::{Disks, HostError};
use blixard::engine::hypervisor::LaunchSpec;
use blixard::engine::state::VmId;
use blixard::text::{Code, Refusal};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use std::collections::BTreeMap;
use std::io::Read;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// The disks of all hosts.
#[derive(Default)]
pub struct DiskModel {
    /// By host and VM: the serial number of the last VM process that could write to the disk, or 0 if none.
    last_writer: BTreeMap<(usize, u64), u64>,
    /// The same for the authoritative disk, by VM and `DiskId::since`.
    newest: BTreeMap<(u64, u64), u64>,
    launches: u64,
    /// The number of disks copied to another host.
    pub moved: u64,
}

impl DiskModel {
    /// Records that a VM process starts and writes to its disk.
    fn record_start(&mut self, world: &World, host: usize, machine: &LaunchSpec) {
        if machine.disk.is_none() {
            return;
        }
        let found = self.last_writer.get(&(host, machine.vm)).copied();
        self.launches += 1;
        self.last_writer.insert((host, machine.vm), self.launches);
        let reference = world.reference();
        let Some(vm) = reference.state.vms.get(VmId(machine.vm)) else { return };
        if vm.disk_node() != Some(id_of(host)) {
            // The start has been superseded, so it writes to a disk that is no longer authoritative.
            return;
        }
        let newest = self.newest.insert((machine.vm, vm.disk.since), self.launches);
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

/// The VM id, which is the name of the disk's directory.
fn vm_of(path: &Path) -> u64 {
    path.parent().and_then(|dir| dir.file_name()?.to_str()?.parse().ok()).unwrap_or_default()
}

#[async_trait]
impl Disks for HostDisks {
    async fn create(&self, path: &Path, _bytes: u64, _owner: Option<(u32, u32)>) -> Result<(), HostError> {
        self.world.disks().last_writer.entry((self.host, vm_of(path))).or_default();
        Ok(())
    }

    async fn receive(&self, path: &Path, chunks: DiskChunks, _owner: Option<(u32, u32)>) -> Result<bool, HostError> {
        let chunks: Vec<Bytes> = chunks.try_collect().await?;
        let Some(number) = chunks.first().and_then(|chunk| chunk.as_ref().try_into().ok()) else { return Ok(false) };
        let mut disks = self.world.disks();
        disks.last_writer.insert((self.host, vm_of(path)), u64::from_le_bytes(number));
        disks.moved += 1;
        Ok(true)
    }

    fn open(&self, _path: &Path) -> Result<Option<Box<dyn Read + Send>>, HostError> {
        Ok(None)
    }

    fn exists(&self, path: &Path) -> Result<bool, HostError> {
        Ok(self.world.disks().last_writer.contains_key(&(self.host, vm_of(path))))
    }

    async fn remove(&self, path: &Path) -> Result<(), HostError> {
        self.world.disks().last_writer.remove(&(self.host, vm_of(path)));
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
                let wanted = world.reference().state.vms.get(vm).and_then(|vm| vm.disk_move);
                if wanted.is_some_and(|disk| disk.from == node) {
                    world.violation(format!("the disk of vm {vm} is copied from node {node} while it runs there"));
                }
                // The requester has not yet seen that the move was rolled back. Return a value that no VM has written,
                // so that starting from it is a violation.
                return Ok(Some(Bytes::copy_from_slice(&u64::MAX.to_le_bytes())));
            }
            Ok(world.disks().last_writer.get(&(host, vm.0)).map(|number| Bytes::copy_from_slice(&number.to_le_bytes())))
        };
        stream::once(read).filter_map(|read| std::future::ready(read.transpose())).boxed()
    })
}

impl World {
    /// Called just before a VM process starts on a host.
    pub fn record_vm_start(&self, host: usize, machine: &LaunchSpec) {
        self.disks().record_start(self, host, machine);
    }
}
