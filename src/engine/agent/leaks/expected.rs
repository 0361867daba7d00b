//! Derives from the replicated state which resources must or may exist on a node. Pure.

use super::compare::{Expected, Kind, Owner};
use crate::network;
use crate::volumes::{ceph, shared_name};
use blixard_engine_adapters::SIMULATED;
use blixard_engine_host::net::{Names, card_id, inventory, vm_of_card};
use blixard_engine_hypervisor::qemu::CONTROL_SOCKETS;
use blixard_engine_state::storage::{is_ceph, name_of};
use blixard_engine_state::{ActualState, Contents, DiskKey, JobId, JobState, NodeId, State, StorageMove, Vm, VmId};
use blixard_engine_volumes::NAMED_DIR;
use blixard_engine_volumes::dir::layer_name;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The blob stores of images and of job input, relative to the data directory.
pub(super) const IMAGE_BLOBS: &str = "blobs";
pub(super) const INPUT_BLOBS: &str = "inputs/blobs";
/// Stands for the shared directory in a name.
pub(super) const SHARED: &str = "shared";

/// The properties of a host that decide which resources its VMs have.
#[derive(Debug)]
pub(super) struct HostProfile {
    /// False if VMs are simulated, and so have no disks and sockets.
    pub(super) has_qemu: bool,
    /// None if guests have no taps.
    pub(super) names: Option<Names>,
    /// The parent of the VMs' cgroups, relative to a hierarchy's root. None if guests have no cgroups.
    pub(super) cgroup_base: Option<String>,
    /// The creation markers of disks. The state does not record whether a failed start got that far.
    pub(super) markers: BTreeSet<String>,
}

/// Stands for the processes of a pool's dnsmasq.
pub(super) fn dnsmasq_name(names: &Names, pool: u64) -> String {
    format!("dnsmasq/{}", names.bridge(pool))
}

pub(super) fn of_node(state: &Arc<State>, node: NodeId, host: &HostProfile) -> Expected {
    let mut expected = Expected::default();
    for vm in state.vms.iter() {
        add_vm(&mut expected, state, vm, node, host);
    }
    expected.vms_without_disk.extend(state.vms.with_missing_volume().map(|vm| vm.id.0));
    if let Some(names) = &host.names {
        add_network(&mut expected, state, node, names);
    }
    add_volumes(&mut expected, state, node, host);
    add_jobs(&mut expected, state, node);
    add_images(&mut expected, state, node);
    add_inputs(&mut expected, state, node);
    expected
}

fn is_running(vm: &Vm) -> bool {
    matches!(vm.power.actual(), ActualState::Running | ActualState::Paused)
}

fn describe(vm: &Vm) -> String {
    let actual = if is_running(vm) { ActualState::Running } else { vm.power.actual() };
    format!("vm {} is {actual} (generation {})", vm.id, vm.power.generation())
}

fn add_vm(expected: &mut Expected, state: &State, vm: &Vm, node: NodeId, host: &HostProfile) {
    let (id, is_here) = (vm.id.0, vm.power.is_on(node));
    let (mut disk_dir, mut marker) = (format!("vms/{id}"), format!("disks/{id}"));
    let moving = vm.operations.storage_move().filter(|disk| disk.volume.is_none());
    if allow_shared(
        expected,
        vm.volume.shared_storage(),
        moving,
        &ceph::namespace_of(DiskKey::Root(vm.id), vm.created.0),
    ) {
        let name = shared_name(state, &vm.identity().to_string());
        (disk_dir, marker) = (format!("{SHARED}/vms/{name}"), format!("{SHARED}/disks/{name}"));
        expected.allow_owner(&[Kind::Disk], Owner::SharedDisk(id, vm.created.0));
    }
    if vm.operations.migration().is_some_and(|migration| migration.target == node) {
        let kinds = [Kind::Process, Kind::Tap, Kind::Cgroup, Kind::Disk, Kind::Socket, Kind::Directory];
        expected.allow_owner(&kinds, Owner::Vm(id));
    }
    // While the state does not know where a disk is, every node keeps its copy.
    let is_sought = *vm.volume.contents() != Contents::Blank;
    if is_here
        || vm.operations.recovery_target_of(None) == Some(node)
        || (vm.has_local_disk() && vm.disk_node().map_or(is_sought, |holder| holder == node))
    {
        // Run directories are kept for their console logs, and the socket files in them stay too.
        expected.allow_owner(&[Kind::Disk, Kind::Socket, Kind::Directory], Owner::Vm(id));
    }
    if !is_here {
        return;
    }
    let reason = describe(vm);
    if matches!(vm.power.actual(), ActualState::Starting | ActualState::Stopping | ActualState::Deleting) {
        expected.allow_owner(&[Kind::Process, Kind::Tap, Kind::Cgroup], Owner::Vm(id));
    } else if host.has_qemu
        && !vm.volume.is_on_ceph()
        && moving.is_none()
        && has_disk(vm, host.markers.contains(&marker))
    {
        for snapshot in vm.disk().layers.into_iter().map(Some).chain([None]) {
            expected.require(Kind::Disk, format!("{disk_dir}/{}", layer_name(snapshot)), &reason);
        }
    }
    if is_running(vm) {
        let run_dir = format!("vms/{id}/{}", vm.power.generation());
        for socket in CONTROL_SOCKETS.iter().filter(|_| host.has_qemu) {
            expected.require(Kind::Socket, format!("{run_dir}/{socket}"), &reason);
        }
        if let Some(base) = &host.cgroup_base {
            expected.require(Kind::Cgroup, format!("{base}/{id}"), &reason);
        }
        expected.require(Kind::Process, run_dir, &reason);
    }
    expected.describe_vm(id, reason);
}

/// Allows a disk's namespaces in Ceph. Returns true if it may be in the shared directory.
fn allow_shared(
    expected: &mut Expected,
    storage: Option<&Arc<str>>,
    moving: Option<&StorageMove>,
    namespace: &str,
) -> bool {
    let ids = moving.map_or([storage.map(AsRef::as_ref); 2], |disk| [disk.from.as_deref(), disk.to.as_deref()]);
    for id in ids.into_iter().filter(|id| is_ceph(*id)) {
        expected.allow(Kind::Disk, format!("storage/{}/{namespace}", name_of(id)));
    }
    ids.into_iter().any(|id| id.is_some() && !is_ceph(id))
}

/// Must the disk of this VM, which is on this node and not in transition, exist?
fn has_disk(vm: &Vm, has_marker: bool) -> bool {
    let was_created = match vm.volume.contents() {
        Contents::Present => true,
        Contents::Unconfirmed => has_marker,
        Contents::Blank | Contents::Missing(_) => false,
    };
    let is_at_rest = vm.operations.disk_move().is_none() && !vm.operations.is_disk_being_written();
    vm.effective_spec().disk_bytes.is_some() && is_at_rest && (is_running(vm) || was_created)
}

fn add_volumes(expected: &mut Expected, state: &State, node: NodeId, host: &HostProfile) {
    for volume in state.volumes.iter() {
        if let Some(former) = volume.former_disk().filter(|_| volume.node == Some(node)) {
            let owner = match former.key() {
                DiskKey::Root(vm) => Owner::Vm(vm.0),
                DiskKey::Named(id) => Owner::Volume(id.0, former.disk(node).created),
            };
            expected.allow_owner(&[Kind::Disk, Kind::Socket, Kind::Directory], owner);
        }
        let moving = volume.vm.and_then(|vm| state.vms.get(vm)?.operations.storage_move());
        if allow_shared(
            expected,
            volume.shared_storage.as_ref(),
            moving,
            &ceph::namespace_of(DiskKey::Named(volume.id), volume.created.0),
        ) || volume.node.is_none()
            || volume.disk(state).expected_on.contains(&node)
        {
            expected.allow_owner(&[Kind::Disk], Owner::Volume(volume.id.0, volume.created.0));
        }
        let directory = match volume.directory_name() {
            _ if !host.has_qemu || !volume.is_ready_on(node) || volume.work.is_some() => continue,
            _ if is_ceph(volume.shared_storage.as_deref()) => continue,
            name if volume.is_local() => format!("{NAMED_DIR}/{name}"),
            name => format!("{SHARED}/{NAMED_DIR}/{}", shared_name(state, &name)),
        };
        for layer in volume.disk(state).layers.into_iter().map(Some).chain([None]) {
            expected.require(
                Kind::Disk,
                format!("{directory}/{}", layer_name(layer)),
                &format!("volume '{}' is ready", volume.name),
            );
        }
    }
}

fn add_network(expected: &mut Expected, state: &Arc<State>, node: NodeId, names: &Names) {
    let mut topology = network::topology(node, state.clone());
    topology.pools.keys().for_each(|pool| expected.allow_owner(&[Kind::Bridge], Owner::Pool(*pool)));
    topology.tunnelled_pools().for_each(|(pool, _)| expected.allow(Kind::Vxlan, names.tunnel(pool)));
    // The node's status has a warning for one that is missing.
    topology.served_pools().for_each(|(pool, _)| expected.allow(Kind::Process, dnsmasq_name(names, pool)));
    for entry in inventory::possible_entries(names, &topology) {
        expected.allow(Kind::Nftables, entry.name);
    }
    let running = |id: u64| state.vms.get(VmId(vm_of_card(id))).filter(|vm| is_running(vm)).map(|vm| describe(vm));
    for vm in state.vms.on_node(node) {
        for card in vm
            .devices
            .plugs()
            .iter()
            .filter(|plug| plug.pending_change().is_some())
            .map(|plug| card_id(vm.id.0, plug.slot))
        {
            topology.guests.remove(&card);
            expected.allow(Kind::Tap, names.tap(card));
        }
    }
    // The tap of an incoming VM may not exist yet.
    topology.guests.retain(|id, _| !topology.incoming.contains(&vm_of_card(*id)) && running(*id).is_some());
    topology.overlay.endpoints.retain(|_, vms| vms.keys().any(|id| running(*id).is_some()));
    let shared_reason = "running VMs need it";
    for (pool, _) in topology.tunnelled_pools() {
        expected.require(Kind::Bridge, names.bridge(pool), shared_reason);
        expected.require(Kind::Vxlan, names.tunnel(pool), shared_reason);
    }
    for (id, guest) in &topology.guests {
        expected.require(Kind::Tap, names.tap(*id), &running(*id).unwrap_or_default());
        if topology.pools.get(&guest.pool).is_none_or(|pool| !pool.is_on_host_bridge) {
            expected.require(Kind::Bridge, names.bridge(guest.pool), shared_reason);
        }
    }
    for entry in inventory::necessary_entries(names, &topology) {
        let reason = entry.vm.and_then(running);
        expected.require(Kind::Nftables, entry.name, reason.as_deref().unwrap_or(shared_reason));
    }
}

/// A job's processes are never required: it counts as running until its files are saved, long after they have exited.
fn add_jobs(expected: &mut Expected, state: &State, node: NodeId) {
    for job in state.jobs.iter().filter(|job| job.node == Some(node)) {
        let kinds: &[Kind] =
            if job.is_active() { &[Kind::Process, Kind::Cgroup, Kind::Directory] } else { &[Kind::Directory] };
        expected.allow_owner(kinds, Owner::Attempt(job.id.0, job.attempt));
        let adapter = job.adapter.as_deref().filter(|adapter| !adapter.is_empty() && *adapter != SIMULATED);
        if let Some(adapter) = adapter.filter(|_| job.state == JobState::Running) {
            let name = format!("jobs/{}-{}-{adapter}", job.id, job.attempt);
            expected.require(Kind::Directory, name, &format!("job {} is running", job.id));
        }
    }
    for (id, job) in state.jobs.evicted_after(JobId(0)).filter(|(_, job)| job.node == Some(node)) {
        expected.allow_owner(&[Kind::Directory], Owner::Attempt(id.0, job.attempt));
    }
    // Any node may have the output of an earlier attempt. The stub of an evicted job does not say which.
    let evicted = state.jobs.evicted_after(JobId(0)).map(|(_, job)| job.summary());
    for job in state.jobs.iter().map(|job| job.summary()).chain(evicted) {
        for attempt in job.earlier_attempts() {
            expected.allow_owner(&[Kind::Directory], Owner::Attempt(job.id.0, attempt));
        }
    }
}

fn add_images(expected: &mut Expected, state: &State, node: NodeId) {
    for image in state.images.iter() {
        // An import stores its blob before the state learns the hash.
        if image.import.as_ref().is_some_and(|import| import.is_active() && import.node == node) {
            expected.allow_owner(&[Kind::Blob], Owner::Image);
        }
        let Some(disk) = &image.disk else { continue };
        let name = format!("{IMAGE_BLOBS}/{}", disk.sha256);
        if image.nodes.contains(&node) {
            expected.require(Kind::Blob, name, &format!("this node has a copy of image '{}'", image.name));
        } else {
            expected.allow(Kind::Blob, name);
        }
        expected.allow(Kind::Blob, format!("{IMAGE_BLOBS}/partial/{}", disk.sha256));
    }
}

fn add_inputs(expected: &mut Expected, state: &State, node: NodeId) {
    for hash in state.jobs.input_hashes() {
        expected.allow(Kind::Blob, format!("{INPUT_BLOBS}/{hash}"));
    }
    for (job, stored) in state.jobs.stored_inputs() {
        let reason = format!("this node has a copy of the input of job {job}");
        for held in stored.parts().filter(|held| held.nodes.contains(&node)) {
            expected.require(Kind::Blob, format!("{INPUT_BLOBS}/{}", held.part.sha256), &reason);
        }
    }
}
