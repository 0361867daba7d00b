//! Finds the snapshot, backup or volume that a request names, if the user may read it.

use super::backups::{self, Choice};
use super::supply::Supplies;
use crate::core::handles::OpenContext;
use blixard_api::dump::{Disk, Layout, SUPPLIED_PREFIX, VOLUME_PREFIX, Version};
use blixard_engine_state::{AccessTarget, NamedVolume, Permission, Snapshot, SnapshotPhase, State, Vm, VmId};
use blixard_text::attrs::shown;
use blixard_text::{Message, Refusal, message};

/// The one entry that `snapshots=` has for a detached volume.
const CURRENT: &str = "current";

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Found {
    /// For messages, such as `web/monday`.
    pub(super) name: String,
    pub(super) origin: Origin,
    pub(super) layout: Layout,
}

/// Equal origins have equal data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Origin {
    /// A `chunks` file, its snapshot's id or its volume's last change, and for each disk the volume to select.
    Chunks {
        path: String,
        id: u64,
        volumes: Vec<Option<String>>,
    },
    Backup {
        plan: String,
        name: String,
    },
    Supplied {
        key: String,
    },
}

/// After the forms that users write, a slash and an id or a plan make the name exact.
pub(super) async fn find(open: &OpenContext, text: &str) -> Result<Found, Refusal> {
    if let Some(key) = text.strip_prefix(SUPPLIED_PREFIX) {
        let layout = open.server.extension::<Supplies>()?.find(&open.caller.user, key)?.layout;
        return Ok(Found { name: text.to_owned(), origin: Origin::Supplied { key: key.to_owned() }, layout });
    }
    let (first, rest) = split(text);
    if first.contains('@') {
        let Choice { backup, plan, .. } = backups::choose(open, first, rest).await?;
        let origin = Origin::Backup { plan, name: backup.name.clone() };
        return Ok(Found { name: backup.name, origin, layout: backup.layout });
    }
    let state = open.server.state();
    let user = &open.caller.user;
    if let Some(name) = first.strip_prefix(VOLUME_PREFIX) {
        let volume = readable_volume(&state, user, name)?;
        volume.check_detached().and(volume.check_idle())?;
        if rest.is_some_and(|exact| exact != volume.changed_seq.to_string()) {
            return Err(Refusal::stale(format!("volume '{name}' has changed since it was listed")));
        }
        let path = format!("volumes/{name}/chunks");
        let origin = Origin::Chunks { path, id: volume.changed_seq, volumes: vec![None] };
        let layout = Layout { disks: vec![Disk::default()], ..Layout::default() };
        return Ok(Found { name: first.to_owned(), origin, layout });
    }
    let vm = readable_vm(&state, user, first)?;
    let Some((name, id)) = rest.map(split) else {
        return Err(Refusal::invalid(format!(
            "invalid version '{first}': give {first}/SNAPSHOT or {first}@latest; for its files of now, take a snapshot"
        )));
    };
    let snapshot = vm.ready_snapshot(name)?;
    if id.is_some_and(|id| id != snapshot.id.to_string()) {
        return Err(Refusal::stale(format!("snapshot '{name}' has been replaced since it was listed")));
    }
    Ok(of_snapshot(&state, vm, snapshot))
}

fn split(text: &str) -> (&str, Option<&str>) {
    text.split_once('/').map_or((text, None), |(first, rest)| (first, Some(rest)))
}

pub(super) fn vm_named<'s>(state: &'s State, name: &str) -> Result<&'s Vm, Refusal> {
    let Some(vm) = name.parse().map_or_else(|_| state.vms.named(name), |id| state.vms.get(VmId(id))) else {
        let list = Message::read("vms/list");
        return Err(Refusal::not_found(message!(format!("vm '{}' was not found: see ", shown(name)), list)));
    };
    Ok(vm)
}

fn readable_vm<'s>(state: &'s State, user: &str, name: &str) -> Result<&'s Vm, Refusal> {
    let vm = vm_named(state, name)?;
    if !state.may(user, AccessTarget::Vm(vm.id), Permission::Control) {
        return Err(Refusal::denied(format!(
            "no permission to read the disks of vm {name}: it belongs to '{}'",
            vm.owner
        )));
    }
    Ok(vm)
}

fn readable_volume<'s>(state: &'s State, user: &str, name: &str) -> Result<&'s NamedVolume, Refusal> {
    let Some(volume) = state.volumes.named(name) else {
        let list = Message::read("volumes/list");
        return Err(Refusal::not_found(message!(format!("volume '{}' was not found: see ", shown(name)), list)));
    };
    if !state.may(user, AccessTarget::Volume(volume.id), Permission::Control) {
        return Err(Refusal::denied(format!(
            "no permission to read volume '{name}': it belongs to '{}'",
            volume.owner
        )));
    }
    Ok(volume)
}

fn of_snapshot(state: &State, vm: &Vm, snapshot: &Snapshot) -> Found {
    let mounts = vm.spec.service.mounts.iter().map(|mount| (mount.volume.clone(), mount.path.clone()));
    let mut layout = Layout { disks: vec![Disk::default()], mounts: mounts.collect(), absent: Vec::new() };
    let mut volumes = vec![None];
    for (volume, layer) in state.volumes.in_snapshot(vm, snapshot.id) {
        if let Some(problem) = volume.problem() {
            layout.absent.push((layer.serial.to_string(), problem));
        } else if volume.is_local() && volume.node != vm.disk_node() {
            let problem = format!("volume '{}' has moved to another node than the VM's disk", volume.name);
            layout.absent.push((layer.serial.to_string(), problem));
        } else {
            layout.disks.push(Disk { serial: Some(layer.serial.to_string()), bytes: 0 });
            volumes.push(Some(volume.name.to_string()));
        }
    }
    let path = format!("vms/{}/snapshots/{}/chunks", vm.id, snapshot.name);
    let origin = Origin::Chunks { path, id: snapshot.id.0, volumes };
    Found { name: format!("{}/{}", vm.label(), snapshot.name), origin, layout }
}

/// The name by which later requests get the same data, or fail.
pub(super) async fn resolve(open: &OpenContext, text: &str) -> Result<Version, Refusal> {
    let (first, rest) = split(text);
    if first.contains('@') {
        let Choice { backup, plan, warnings } = backups::choose(open, first, rest).await?;
        let time = backup.name.rsplit('@').next().unwrap_or_default();
        let version = format!("{}/{plan}", backup.name);
        return Ok(Version { name: time.to_owned(), version, created_ms: backup.created_ms, warnings });
    }
    let Origin::Chunks { id, .. } = find(open, text).await?.origin else {
        return Err(Refusal::invalid("invalid version: a supplied one has only one name"));
    };
    let own = snapshots(open, first)?.into_iter().find(|version| version.version.ends_with(&format!("/{id}")));
    // The snapshot of a running backup is in no list.
    Ok(own.unwrap_or(Version { name: text.to_owned(), version: text.to_owned(), created_ms: 0, warnings: Vec::new() }))
}

/// Oldest first.
pub(super) fn snapshots(open: &OpenContext, subject: &str) -> Result<Vec<Version>, Refusal> {
    let state = open.server.state();
    if let Some(name) = subject.strip_prefix(VOLUME_PREFIX) {
        let volume = readable_volume(&state, &open.caller.user, name)?;
        let version = format!("{subject}/{}", volume.changed_seq);
        let current =
            Version { name: CURRENT.to_owned(), version, created_ms: volume.changed.millis(), warnings: Vec::new() };
        return Ok(Vec::from_iter(volume.check_detached().is_ok().then_some(current)));
    }
    let vm = readable_vm(&state, &open.caller.user, subject)?;
    let mut versions = Vec::new();
    for snapshot in vm.volume.snapshots() {
        if snapshot.phase == SnapshotPhase::Ready && !snapshot.is_temporary {
            let version = format!("{}/{}/{}", vm.id, snapshot.name, snapshot.id);
            versions.push(Version {
                name: snapshot.name.to_string(),
                version,
                created_ms: snapshot.created.millis(),
                warnings: Vec::new(),
            });
        }
    }
    Ok(versions)
}
