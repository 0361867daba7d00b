//! The line of a VM.

use super::files::extract_uploads;
use super::line::{Commands, Line, unexpected};
use crate::core::table::RequestContext;
use crate::vms;
use blixard_engine_state::backup::{RESTORED_CONTAINER, RESTORED_DISK};
use blixard_engine_state::vm::spec::GuestFile;
use blixard_engine_state::{
    AccessTarget, Command, Conditions, Declaration, Permission, SpecChanges, State, Vm, VmId, VmSpec, VmVerb, storage,
};
use blixard_fs_tree::OpenMode;
use blixard_text::attrs::quote;
use blixard_text::{Attr, Refusal};

pub(super) fn print(state: &State, id: u64) -> Option<String> {
    let vm = state.vms.get(VmId(id))?;
    let mut spec = VmSpec::clone(&vm.spec);
    // Without it, a new VM would get the latest.
    spec.hardware.get_or_insert(0);
    spec.volumes = state.volumes.attached_to(vm).map(|volume| volume.name.to_string()).collect();
    for mount in &mut spec.service.mounts {
        // For a new VM, the serial would name another volume, or none.
        if let Some(volume) = state.volume_of_mount(vm, mount).filter(|volume| !vm.devices.has_serial(&volume.name)) {
            mount.volume = volume.name.to_string();
        }
    }
    for file in &mut spec.service.files {
        *file = state.uploads.inlined(file);
    }
    let mut line = format!("{spec} owner={}", quote(&vm.owner));
    for plug in vm.devices.plugs() {
        let volume = plug.volume().and_then(|id| state.volumes.get(id));
        if let Some(volume) = volume.filter(|volume| *volume.name != *plug.name()) {
            line +=
                &format!(" # to keep its serial, use the verb: attach volume={} serial={}", volume.name, plug.name());
        }
    }
    Some(line)
}

pub(super) fn commands(request: &RequestContext<'_>, line: &Line) -> Result<Commands, Refusal> {
    let old = request.state.vms.named(&line.name);
    let mut attrs = line.without("owner");
    // The defaults of other attributes depend on the image, so this comes first.
    let comments = Vec::from_iter(old.and_then(|old| keep_image(request.state, old, &line.name, &mut attrs)));
    let uploads = extract_uploads(&request.state.uploads, current_files(request, &line.name), &mut attrs)?;
    let new = vms::attrs::new(request, &attrs, OpenMode::default())?;
    let new = vms::publish::checked(request, new)?;
    let Command::VmNew { mut spec, .. } = new else { return unexpected(&new) };
    let mut commands = Commands { uploads, claims: claims(&spec), comments, ..Commands::default() };
    if let Some(old) = old {
        let mounts = spec.service.mounts.iter();
        commands.warnings = mounts.filter_map(|mount| request.state.ambiguous_mount(old, mount)).collect();
        use_serials(request.state, old, &mut spec);
        commands.warnings.extend(keep_copies_of_volumes(request.state, old, &line.name, &mut spec));
        keep_equivalents(request.state, old, &mut spec);
        commands.is_unchanged = request.state.is_as_declared(&request.caller.user, old, &spec, line.value("owner"));
        commands.releases = releases(old, Some(&spec));
    }
    let owner = line.value("owner").map(str::to_owned);
    commands.first = vec![Command::Declare(Declaration::Vm { name: line.name.clone(), owner, spec: spec.into() })];
    Ok(commands)
}

/// Puts the VM's own version of the image in place of the line's. The line has not changed, so the VM must not switch
/// at its next start. Returns a comment for the report.
fn keep_image(state: &State, vm: &Vm, name: &str, attrs: &mut [Attr]) -> Option<String> {
    let given = attrs.iter_mut().find(|attr| attr.key == "image")?.value.as_mut()?;
    let own = vm.spec.image.as_str();
    let has_stand_in = has_stand_in_image(vm) && *given != own;
    if !has_stand_in && !state.images.is_replaced_version(own, given.as_str()) {
        return None;
    }
    let given = std::mem::replace(given, own.to_owned());
    let comment = match (has_stand_in, vm.boot.is_container()) {
        (true, true) => format!("keeps the image of its backup; 'blixard set {name} image={given}' switches it"),
        (true, false) => "keeps the disk of its backup, whichever image= it has".to_owned(),
        (false, _) if state.images.newer_than(own).is_none() => return None,
        (false, true) => format!("keeps image={own}; '{given}' is newer, and 'blixard update {name}' takes it"),
        (false, false) => format!("keeps image={own}; '{given}' is newer, but only a new VM can take it"),
    };
    Some(format!("vm {name} {comment}"))
}

/// True for a restored VM of which nothing records the image that it was saved with.
pub(super) fn has_stand_in_image(vm: &Vm) -> bool {
    [RESTORED_CONTAINER, RESTORED_DISK].contains(&vm.spec.image.as_str())
}

/// Those of another user's VM are left out, so that no outcome depends on a guess of their contents.
fn current_files<'a>(request: &RequestContext<'a>, name: &str) -> &'a [GuestFile] {
    let state = request.state;
    match state.vms.named(name) {
        Some(vm) if state.may(&request.caller.user, AccessTarget::Vm(vm.id), Permission::Control) => {
            &vm.spec.service.files
        }
        _ => &[],
    }
}

/// The VM knows an attached volume by its serial, where an exported line has its name.
fn use_serials(state: &State, vm: &Vm, new: &mut VmSpec) {
    for mount in new.service.mounts.iter_mut().filter(|mount| !vm.devices.has_serial(&mount.volume)) {
        if let Some(plug) = state.volumes.named(&mount.volume).and_then(|volume| vm.devices.plug_of(volume.id)) {
            plug.name().clone_into(&mut mount.volume);
        }
    }
}

/// A restored or cloned volume has another name, but the serial of its original. So it stands for that in `volume=`.
/// Returns a warning for each, unless its mount has one.
fn keep_copies_of_volumes(state: &State, vm: &Vm, name: &str, new: &mut VmSpec) -> Vec<String> {
    let mut warnings = Vec::new();
    for copy in state.volumes.attached_to(vm) {
        let Some(serial) = vm.devices.plug_of(copy.id).map(|plug| plug.name()) else { continue };
        let has_original = state.volumes.attached_to(vm).any(|volume| *volume.name == *serial);
        if has_original || !new.volumes.iter().any(|volume| volume == serial) {
            continue;
        }
        new.volumes.retain(|volume| volume != serial);
        if new.service.mounts.iter().all(|mount| mount.volume != serial) {
            warnings
                .push(format!("volume={serial} of {name} stands for volume '{}', which has that serial", copy.name));
        }
    }
    warnings
}

/// Removes differences that mean nothing, but would be reported or ask for a restart.
fn keep_equivalents(state: &State, old: &Vm, new: &mut VmSpec) {
    keep_order(&old.spec.service.secrets, &mut new.service.secrets);
    keep_order(&old.spec.service.mounts, &mut new.service.mounts);
    if old
        .spec
        .cdrom
        .as_ref()
        .zip(new.cdrom.as_ref())
        .is_some_and(|(own, of)| state.images.is_replaced_version(own, of))
    {
        new.cdrom.clone_from(&old.spec.cdrom);
    }
    keep_order(&old.spec.service.files, &mut new.service.files);
    keep_order(&old.spec.checks, &mut new.checks);
    keep_order(&old.spec.hostdevs, &mut new.hostdevs);
    new.mac.take_if(|mac| *mac == old.mac());
    new.storage.take_if(|name| {
        !old.spec.is_diskless() && name == storage::name_of(old.volume.shared_storage().map(AsRef::as_ref))
    });
    new.volumes.retain(|name| !state.volumes.attached_to(old).any(|volume| *volume.name == **name));
}

fn keep_order<T: Clone + PartialEq>(old: &[T], new: &mut [T]) {
    if old.len() == new.len() && old.iter().all(|item| new.contains(item)) && new.iter().all(|item| old.contains(item))
    {
        new.clone_from_slice(old);
    }
}

fn claims(spec: &VmSpec) -> Vec<Command> {
    let addresses = spec.nics.iter().map(|nic| (nic.pool.as_str(), nic.ip)).chain([(spec.pool(), spec.ip)]);
    addresses
        .filter_map(|(pool, ip)| Some(Command::Declare(Declaration::Address { pool: pool.to_owned(), ip: ip? })))
        .collect()
}

/// Gives up the ports and addresses that the new spec lacks. It is None for a VM that will be deleted.
pub(super) fn releases(old: &Vm, new: Option<&VmSpec>) -> Vec<Command> {
    let set = |changes: SpecChanges| VmVerb::Set { name: None, changes };
    let mut verbs = Vec::new();
    let mut ports = old.spec.publish.clone();
    ports.retain(|port| new.is_some_and(|new| new.publish.contains(port)));
    if ports != old.spec.publish {
        verbs.push(set(SpecChanges { publish: Some(ports), ..SpecChanges::default() }));
    }
    let mut nics = old.spec.nics.clone();
    for (_, nic) in old.nics() {
        let wanted = new.and_then(|new| new.nics.iter().find(|other| other.name == nic.spec.name));
        if wanted.is_none_or(|wanted| wanted.ip.is_some_and(|ip| ip != nic.ip)) {
            nics.retain(|other| other.name != nic.spec.name);
        }
    }
    if nics != old.spec.nics && !old.power.is_active() {
        verbs.push(set(SpecChanges { nics: Some(nics), ..SpecChanges::default() }));
    }
    if new.is_none_or(|new| new.ip.is_some() && new.ip != old.ip) {
        verbs.push(VmVerb::Address { pool: None, ip: None });
    }
    if new.is_none_or(|new| new.mac.is_some()) {
        let [.., a, b, c] = old.id.0.to_be_bytes();
        let spare = format!("02:ff:ff:{a:02x}:{b:02x}:{c:02x}").parse().ok();
        verbs.push(set(SpecChanges { mac: spare, ..SpecChanges::default() }));
    }
    verbs.into_iter().map(|verb| Command::Vm { vm: old.id, verb, conditions: Conditions::default() }).collect()
}
