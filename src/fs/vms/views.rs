//! Builds the views of a VM.

use super::{devices, exposure, recovery};
use crate::core::table::RequestContext;
use crate::core::views::{build, keyword, non_empty, owned, strings};
use blixard_api::view;
use blixard_engine_state::operation::{disk_job_text, update};
use blixard_engine_state::vm::file_systems::FileSystem;
use blixard_engine_state::vm::version;
use blixard_engine_state::vm::{generation_id, kept_awake_by, next_start_with_secrets, service_state};
use blixard_engine_state::{Guest, HealthCheck, NodeId, Snapshot, State, Subject, Vm, VmSpec, storage};
use blixard_risks::{Object, warning_line};
use blixard_text::time::rfc3339;
use std::borrow::Cow;

/// The VM as `vms/json` has it.
pub(super) fn whole(state: &State, vm: &Vm, sees_commands: bool) -> view::Vm {
    let mut view = without_details(state, vm);
    view.spec = visible_spec(vm, sees_commands).to_json().into();
    view.machine = vm.power.is_active().then(|| machine(vm.effective_spec()));
    view.identity = Some(vm.identity().to_string());
    view.instance_id = vm.boot.image().is_some().then(|| vm.instance_id(state));
    view.generation_id = generation_id(vm, state);
    if vm.spec.is_windows() && vm.spec.uuid.is_none() {
        view.uuid = Some(vm.uuid(state));
    }
    view.next_image_sha256 = owned(system_sha256(state, vm, &vm.spec));
    view.snapshots = vm.volume.snapshots().iter().map(snapshot).collect();
    view
}

/// Why a container's entry point has not started, and how to go on.
fn awaited_share(vm: &Vm) -> Option<String> {
    // The guest has chosen the path, and the user may paste it into a shell.
    let path = vm.power.awaited_share()?;
    let is_plain = path.chars().all(|letter| letter.is_alphanumeric() || "/._-".contains(letter));
    let operand = if is_plain { path } else { "DIRECTORY" };
    Some(format!(
        "its service waits for 'blixard share --keep' to mount {}; if that command no longer runs, start it again, or \
         give the share up with 'blixard vm forget-share {} {operand}'",
        blixard_text::one_line(path),
        vm.label()
    ))
}

/// Leaves out the fields that are slow to build and that `status` does not show.
pub(super) fn without_details(state: &State, vm: &Vm) -> view::Vm {
    let mut view = build!(view::Vm {
        id: vm.id.0,
        name: owned(vm.name.as_deref()),
        state: vm.power.state_name().as_str().into(),
        desired: keyword(vm.power.desired()),
        uncommitted: vm.is_uncommitted(),
        node: node_name(state, vm.power.node()),
        node_lost: state.is_on_lost_node(vm),
        why: owned(vm.power.placement_reason()),
        pid: vm.power.run().pid,
        ip: vm.ip,
        mac: vm.mac().to_string(),
        url: state.url(vm),
        falling_asleep: vm.is_falling_asleep(),
        waking: vm.power.is_waking(),
        started: vm.power.run().started.map(|at| rfc3339(at.millis())),
        guest_ready: vm.power.run().has_any_agent(),
        guest_agent: vm.power.run().has_qemu_ga.then(|| "qemu-ga".to_owned()),
        guest_addresses: vm.power.run().guest_addresses.to_vec(),
        container: vm.boot.is_container(),
        service: service_state(vm).map(Into::into),
        awaited_shares: vm.shares.awaited().to_vec(),
        file_systems: vm.power.file_systems().iter().map(file_system).collect(),
        health: vm.health().map(keyword),
        cloud_init: vm.power.cloud_init_shown().map(|report| keyword(report.status)),
        parent: owned(state.families.parent(Guest::Vm(vm.id))),
        children: strings(state.families.children(Guest::Vm(vm.id))),
        generation: vm.power.generation(),
        version: vm.version,
        image_sha256: owned(image_sha256(state, vm)),
        newer_image: state.images.newer_than(&vm.spec.image).map(|image| image.name.clone()),
        previous_image: owned(vm.boot.previous_image(&vm.spec)),
        first_image: owned(vm.boot.base_image()),
        machine_type: vm.power.run().hardware.as_ref().map(|hardware| hardware.machine_type.clone()),
        cpu_model: owned(cpu_model(vm)),
        next_start: next_start_with_secrets(vm, state),
        disk_missing: vm.volume.is_lost(),
        storage: vm.volume.is_shared().then(|| "shared".to_owned()),
        storage_name: vm
            .spec
            .disk_bytes
            .map(|_| storage::name_of(vm.volume.shared_storage().map(AsRef::as_ref)).to_owned()),
        last_backup: vm.recovery.is_in_plan().then(|| vm.recovery.last_backup_ms().map_or("never".to_owned(), rfc3339)),
        backup_error: owned(vm.recovery.backup_error()),
        next_snapshot: next_snapshot(state, vm),
        expires: vm.expires_at_ms.map(rfc3339),
        saved_memory: vm.power.resume().map(|resume| resume.memory.bytes()),
        owner: vm.owner.to_string(),
        set: owned(state.set_of(&Subject::Vm(vm.id))),
        ssh_keys: vm.boot.ssh_key_changes().map(|changes| changes.status()),
        created: rfc3339(vm.created.millis()),
        changed: rfc3339(vm.changed.millis()),
        failures: vm.power.retries().failures,
        retry: vm.power.retries().due_ms.map(rfc3339),
        error: awaited_share(vm).or_else(|| owned(vm.power.error())),
    });
    add_operations(&mut view, state, vm);
    devices::add_to_view(&mut view, state, vm);
    recovery::add_to_view(&mut view, state, vm);
    view
}

fn add_operations(view: &mut view::Vm, state: &State, vm: &Vm) {
    let operations = &vm.operations;
    view.operations = operations.iter().filter_map(|operation| Some(operation.id?.0)).collect();
    view.moving_to = node_name(state, operations.reserved());
    view.disk_from = node_name(state, operations.disk_move().map(|disk| disk.from));
    view.disk_trouble = owned(operations.disk_copy_error());
    view.disk_job = disk_job_text(vm);
    view.disk_job_error = owned(operations.last_outcomes().disk_job_error.as_deref());
    view.migration_error = owned(operations.last_outcomes().migration_error.as_deref());
    view.update = owned(operations.update().map(update::Update::describe_phase));
    view.update_error = operations.last_outcomes().update_failure.as_ref().map(|failure| failure.reason.to_string());
    view.update_fallback = update::fallback(vm, state.rules()).map(|snapshot| snapshot.name.to_string());
    if let Some(way_back) = version::way_back(vm) {
        view.rollback_to = (!way_back.is_taken).then(|| way_back.snapshot.name.to_string());
        for (other, snapshot) in update::predecessors::taken_with(state, vm, way_back.snapshot.id) {
            view.update_snapshots.push(format!("{}/{}", other.label(), snapshot.name));
        }
        for (other, snapshot) in update::predecessors::taken_before_failures(state, vm) {
            let path = format!("{}/{}", other.label(), snapshot.name);
            view.update_first_snapshots.extend((!view.update_snapshots.contains(&path)).then_some(path));
        }
    }
    if let Some(write) = operations.disk_write() {
        view.disk_write = Some(keyword(write.status));
        view.disk_write_error = non_empty(&write.error);
    }
    if let Some(migration) = operations.migration() {
        let progress = migration.progress;
        view.migration = Some(keyword(progress.phase));
        view.migration_to = node_name(state, Some(migration.target));
        view.migration_sent = Some(progress.sent_bytes);
        view.migration_remaining = Some(progress.remaining_bytes);
        view.migration_throttle = Some(progress.throttle_percent.into()).filter(|percent| *percent > 0);
    }
}

/// The last entry that changed the VM, its risks, or the kept volumes that its status names.
pub(super) fn changed_seq(state: &State, vm: &Vm) -> u64 {
    let seq = blixard_risks::changed_seq(state, vm);
    if vm.recovery.record().is_none() && state.kept_volumes(vm).next().is_none() {
        return seq;
    }
    seq.max(state.directory(blixard_engine_state::ObjectKind::Volume).objects.seq)
}

/// Adds the messages that only the VM's own files have.
pub(super) fn add_messages(view: &mut view::Vm, request: &RequestContext<'_>, vm: &Vm) {
    view.warning = warning_line(request.state, Object::Vm(vm));
    view.kept_volumes = recovery::kept_volumes(request.state, vm);
    view.recovery_kept = recovery::last_kept_volumes(request.state, vm);
    exposure::add_to_view(view, request, vm);
    // It may name the guest's peers.
    view.kept_awake_by = owned(kept_awake_by(vm).filter(|_| request.reader().sees_data_in(vm)));
    if request.reader().sees_data_in(vm) {
        view.unmounted_data = strings(vm.boot.unmounted_data());
    }
    // They may quote the user data.
    if let Some(report) = vm.power.cloud_init_shown()
        && request.reader().sees_data_in(vm)
    {
        view.cloud_init_errors = non_empty(&report.errors);
        view.cloud_init_warnings = non_empty(&report.warnings);
    }
}

pub(super) fn row(state: &State, vm: &Vm) -> view::VmRow {
    build!(view::VmRow {
        id: vm.id.0,
        name: owned(vm.name.as_deref()),
        state: vm.power.state_name().as_str().into(),
        node: node_name(state, vm.power.node()),
        ip: vm.ip,
        created: rfc3339(vm.created.millis()),
        health: vm.health().map(keyword),
        owner: vm.owner.to_string(),
        tags: vm.spec.tags.to_vec(),
        users: vm.spec.users.to_vec(),
        service: service_state(vm).map(Into::into),
        node_lost: state.is_on_lost_node(vm),
        image: vm.effective_spec().image.to_string(),
    })
}

pub(super) fn snapshot(snapshot: &Snapshot) -> view::Snapshot {
    build!(view::Snapshot {
        name: snapshot.name.to_string(),
        note: snapshot.note.as_deref().map(str::to_owned),
        state: keyword(snapshot.phase),
        created: rfc3339(snapshot.created.millis()),
        origin: keyword(snapshot.origin),
        frozen: snapshot.was_frozen,
        disk: snapshot.disk_bytes,
        stored: snapshot.stored_bytes,
        id: snapshot.id.0,
        image: snapshot.image().map(str::to_owned),
        memory: snapshot.memory.as_ref().map(|memory| memory.bytes()),
    })
}

fn file_system(one: &FileSystem) -> view::FileSystem {
    build!(view::FileSystem {
        path: one.path.to_string(),
        percent: one.percent(),
        size: one.size_bytes,
        used: one.used_bytes,
    })
}

fn machine(spec: &VmSpec) -> view::Machine {
    build!(view::Machine {
        image: spec.image.clone(),
        cpus: spec.cpus,
        memory: spec.memory_bytes,
        ha: spec.ha.to_string(),
    })
}

/// The spec as a reader sees it. `env=`, `file=` and the commands of checks are for those who may enter the guest.
pub(super) fn visible_spec(vm: &Vm, sees_commands: bool) -> Cow<'_, VmSpec> {
    let mut spec = Cow::Borrowed(&*vm.spec);
    if sees_commands {
        return spec;
    }
    if spec.checks.iter().any(|check| matches!(check, HealthCheck::Exec { .. })) {
        spec.to_mut().checks = vm.spec.checks.iter().map(HealthCheck::redacted).collect();
    }
    if !spec.service.env.is_empty() {
        spec.to_mut().service.env.clear();
    }
    if !spec.service.files.is_empty() {
        spec.to_mut().service.files.clear();
    }
    spec
}

/// That of the image that `set image=` has chosen in this spec.
fn system_sha256<'a>(state: &'a State, vm: &Vm, spec: &VmSpec) -> Option<&'a str> {
    Some(&state.images.named(vm.boot.system_image(spec)?)?.sha256)
}

fn image_sha256<'a>(state: &'a State, vm: &'a Vm) -> Option<&'a str> {
    system_sha256(state, vm, vm.effective_spec()).or(Some(&vm.boot.image()?.sha256))
}

/// The model that the guest has, or else the one that is set for its next start.
fn cpu_model(vm: &Vm) -> Option<&str> {
    let running = vm.power.run().hardware.as_ref().filter(|_| vm.power.is_active());
    running.map(|hardware| hardware.cpu_model.as_str()).or(vm.effective_spec().cpu_model.as_deref())
}

fn next_snapshot(state: &State, vm: &Vm) -> Option<String> {
    let wall = state.clocks.wall();
    Some(rfc3339(wall.wall_ms(vm.next_snapshot_ms(wall)?)))
}

fn node_name(state: &State, node: Option<NodeId>) -> Option<String> {
    Some(state.nodes.get(node?)?.name.clone())
}
