//! The text files of a VM: `status`, `spec`, `why`, `json` and its row in `list`.

use super::{devices, migration, recovery, views};
use crate::core::json;
use crate::core::listing::{Element, Listing, ListingFormat};
use crate::core::table::RequestContext;
use crate::core::views::{cell, word_list};
use blixard_api::view;
use blixard_engine_state::vm::spec::Mount;
use blixard_engine_state::vm::{HEALTH_RESTARTS_MAX, is_left_unhealthy, needs_health_restart};
use blixard_engine_state::{Snapshot, State, Vm, VmId};
use blixard_fs_tree::gone;
use blixard_text::attrs::quote;
use blixard_text::{Refusal, comma_list, duration, kv::KeyValues, size};

/// The VM that the request refers to.
pub(crate) fn vm<'a>(request: &'a RequestContext<'_>) -> Result<&'a Vm, Refusal> {
    request.state.vms.get(VmId(request.object)).map(AsRef::as_ref).ok_or_else(gone)
}

/// The VM and the snapshot that a request for a file in `snapshots/NAME` refers to.
pub(super) fn snapshot<'a>(request: &'a RequestContext<'_>) -> Result<(&'a Vm, &'a Snapshot), Refusal> {
    let vm = vm(request)?;
    Ok((vm, numbered_snapshot(vm.volume.snapshots(), request.member).ok_or_else(gone)?))
}

pub(super) fn numbered_snapshot(snapshots: &[Snapshot], number: u64) -> Option<&Snapshot> {
    snapshots.iter().find(|snapshot| u64::from(snapshot.number) == number)
}

/// The VM's mounts, each with the name of its volume. The spec has the serial, which differs in a copy of a VM.
fn mounts_by_volume_name(state: &State, vm: &Vm) -> Vec<Mount> {
    let mut mounts = vm.effective_spec().service.mounts.clone();
    for mount in &mut mounts {
        let mut plugs = vm.devices.plugs().iter().filter(|plug| plug.name() == mount.volume);
        if let Some(volume) = plugs.find_map(|plug| state.volumes.get(plug.volume()?)) {
            mount.volume = volume.name.to_string();
        }
    }
    mounts
}

/// What `on-unhealthy=restart` is doing about an unhealthy VM.
pub(super) fn health_action(vm: &Vm) -> Option<String> {
    if is_left_unhealthy(vm) {
        return Some(format!("left alone after {HEALTH_RESTARTS_MAX} restarts in a row; repair it, or restart it"));
    }
    needs_health_restart(vm).then(|| "restart pending".to_owned())
}

pub(crate) fn status(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let vm = vm(request)?;
    let mut view = views::without_details(request.state, vm);
    views::add_messages(&mut view, request, vm);
    let text = activity_lines(&view, vm);
    let text = add_attribute_lines(text, &view, request.state, vm)
        .line("created", view.created)
        .line("changed", view.changed)
        .optional_line("failures", (view.failures > 0).then_some(view.failures))
        .optional_line("retry", view.retry)
        .optional_line("warning", view.warning)
        .optional_line("error", view.error);
    Ok(text.print())
}

/// The lines about what the VM is doing.
fn activity_lines(view: &view::Vm, vm: &Vm) -> KeyValues {
    let guest = if view.guest_ready { "ready" } else { "silent" };
    let file_systems = Vec::from_iter(view.file_systems.iter().map(|one| format!("{}={}%", one.path, one.percent)));
    let text = KeyValues::new()
        .line("id", view.id)
        .optional_line("name", view.name.as_ref())
        .line("state", &view.state)
        .line("desired", &view.desired)
        .optional_line("uncommitted", view.uncommitted.then_some("yes"))
        .optional_line("node", view.node.as_ref())
        .optional_line("node-lost", view.node_lost.then_some("yes"))
        .optional_line("moving-to", view.moving_to.as_ref());
    let text = recovery::add_status_lines(text, view);
    migration::add_status_lines(text, view)
        .optional_line("disk-from", view.disk_from.as_ref())
        .optional_line("disk-trouble", view.disk_trouble.as_ref())
        .optional_line("disk-write", view.disk_write.as_ref())
        .optional_line("disk-write-error", view.disk_write_error.as_ref())
        .optional_line("disk-job", view.disk_job.as_ref())
        .optional_line("disk-job-error", view.disk_job_error.as_ref())
        .optional_line("disk-missing", view.disk_missing.then_some("yes"))
        .optional_line("update", view.update.as_ref())
        .optional_line("update-error", view.update_error.as_ref())
        .optional_line("update-fallback", view.update_fallback.as_ref())
        .optional_line("update-snapshots", comma_list::print_any(&view.update_snapshots))
        .optional_line("update-first-snapshots", comma_list::print_any(&view.update_first_snapshots))
        .optional_line("rollback-to", view.rollback_to.as_ref())
        .optional_line("operations", word_list(&view.operations))
        .optional_line("why", view.why.as_ref())
        .optional_line("pid", view.pid)
        .optional_line("ip", view.ip)
        .line("mac", &view.mac)
        .optional_line("started", view.started.as_ref())
        .optional_line("guest", vm.power.is_active().then_some(guest))
        .optional_line("guest-agent", view.guest_agent.as_ref())
        .optional_line("guest-addresses", word_list(&view.guest_addresses))
        .optional_line("service", view.service.as_ref())
        .optional_line("file-systems", word_list(&file_systems))
        .optional_line("awaited-shares", comma_list::print_any(&view.awaited_shares))
        .optional_line("unmounted-data", comma_list::print_any(&view.unmounted_data))
        .optional_line("health", view.health.as_ref())
        .optional_line("health-action", health_action(vm))
        .optional_line("cloud-init", view.cloud_init.as_ref())
        .optional_line("cloud-init-errors", view.cloud_init_errors.as_ref())
        .optional_line("cloud-init-warnings", view.cloud_init_warnings.as_ref())
        .optional_line("tree", vm.spec.tree)
        .optional_line("parent", view.parent.as_ref())
        .optional_line("children", word_list(&view.children))
        .line("generation", view.generation)
        .line("version", view.version)
}

/// Unlike `spec` in the view, these lines have the attributes that a running VM was started with.
fn add_attribute_lines(text: KeyValues, view: &view::Vm, state: &State, vm: &Vm) -> KeyValues {
    let current = vm.effective_spec();
    let file_paths = Vec::from_iter(current.service.files.iter().map(|file| &file.place.path));
    let text = text
        .line("image", &current.image)
        .optional_line("image-sha256", view.image_sha256.as_ref())
        .optional_line("newer-image", view.newer_image.as_ref())
        .optional_line("previous-image", view.previous_image.as_ref())
        .optional_line("first-image", view.first_image.as_ref())
        .optional_line("mounts", word_list(&mounts_by_volume_name(state, vm)))
        .optional_line("files", word_list(&file_paths))
        .optional_line("after", comma_list::print_any(&vm.spec.service.after))
        .optional_line("os", current.os)
        .optional_line("uuid", current.uuid.as_deref())
        .optional_line("firmware", current.firmware)
        .optional_line("cdrom", current.cdrom.as_deref())
        .line("hardware", current.hardware.unwrap_or_default())
        .optional_line("machine-type", view.machine_type.as_ref())
        .optional_line("cpu-model", view.cpu_model.as_ref())
        .line("cpus", current.cpus)
        .line("memory", size::print(current.memory_bytes))
        .optional_line("next-start", view.next_start.as_ref())
        .optional_line("disk", current.disk_bytes.map(size::print))
        .optional_line("storage", view.storage.as_ref())
        .optional_line("storage-name", view.storage_name.as_ref())
        .optional_line("last-backup", view.last_backup.as_ref())
        .optional_line("backup-error", view.backup_error.as_ref())
        .optional_line("recovery-point", view.recovery_point.as_ref())
        .optional_line("would-lose", view.would_lose.as_ref())
        .optional_line("unsaved-disks", word_list(&view.unsaved_disks))
        .optional_line("snapshots", Some(vm.volume.snapshots().len()).filter(|count| *count > 0))
        .optional_line("next-snapshot", view.next_snapshot.as_ref())
        .line("pool", vm.spec.pool())
        .optional_line("publish", word_list(&vm.spec.publish))
        .optional_line("allow", word_list(&vm.spec.allow))
        .optional_line("egress", word_list(&vm.spec.egress))
        .optional_line("url", view.url.as_ref())
        .optional_line("public", vm.spec.serving.is_public().then_some("yes"))
        .optional_line("cors", word_list(&vm.spec.serving.cors))
        .optional_line("idle", vm.spec.serving.sleeps_after_ms().map(duration::print))
        .optional_line("kept-awake-by", view.kept_awake_by.as_ref());
    devices::add_status_lines(text, view, current)
        .line("restart", vm.spec.restart)
        .line("grace", duration::print(vm.spec.grace_ms))
        .line("ha", current.ha)
        .optional_line("max-loss", vm.spec.max_loss_ms.map(duration::print))
        .optional_line("restore-after", vm.spec.max_loss_ms.map(|_| duration::print(vm.spec.restore_wait_ms())))
        .optional_line("protect", vm.spec.is_protected().then_some("yes"))
        .optional_line("expires", view.expires.as_ref())
        .optional_line("expire-volumes", vm.spec.expires_volumes().then_some("yes"))
        .optional_line("saved-memory", view.saved_memory.map(size::print))
        .line("owner", &view.owner)
        .optional_line("users", comma_list::print_any(&vm.spec.users))
        .optional_line("tags", comma_list::print_any(&vm.spec.tags))
        .optional_line("note", vm.spec.note.as_deref())
        .optional_line("set", view.set.as_ref())
        .optional_line("ssh-keys", view.ssh_keys.as_ref())
}

pub(crate) fn state(request: &RequestContext<'_>) -> Result<String, Refusal> {
    Ok(format!("{}\n", vm(request)?.power.state_name()))
}

/// The `why` file, whose text can change with the nodes while the VM does not.
pub(crate) fn why(request: &RequestContext<'_>) -> Result<String, Refusal> {
    Ok(request.state.explain_vm(vm(request)?))
}

pub(crate) fn spec(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let vm = vm(request)?;
    Ok(format!("{}\n", views::visible_spec(vm, request.reader().sees_data_in(vm))))
}

pub(crate) fn files(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let mut text = String::new();
    for file in &vm(request)?.spec.service.files {
        text += &format!("file={}\n", quote(&request.state.uploads.inlined(file).to_string()));
    }
    Ok(text)
}

pub(crate) fn json(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let vm = vm(request)?;
    let mut view = views::whole(request.state, vm, request.reader().sees_data_in(vm));
    views::add_messages(&mut view, request, vm);
    Ok(json::print_presorted(&view))
}

/// All users share this text, so it omits the commands of the VMs' checks.
pub(crate) static ALL_JSON: Listing = Listing {
    count: |state| state.vms.iter().len(),
    format: ListingFormat::Json(|state, reader, after| {
        Box::new(
            state
                .vms
                .after(VmId(after))
                .filter(move |vm| reader.sees(state, vm.id))
                .map(move |vm| (vm.id.0, Element::new(reader, &views::whole(state, vm, false)))),
        )
    }),
};

pub(crate) static LIST: Listing = Listing {
    count: |state| state.vms.iter().len(),
    format: ListingFormat::Columns(
        &[
            "id",
            "name",
            "state",
            "node",
            "ip",
            "created",
            "health",
            "owner",
            "tags",
            "users",
            "service",
            "node-lost",
            "image",
            "publish",
        ],
        |state, reader, after| {
            Box::new(
                state
                    .vms
                    .after(VmId(after))
                    .filter(move |vm| reader.sees(state, vm.id))
                    .map(|vm| (vm.id.0, list_cells(state, vm))),
            )
        },
    ),
};

/// The VM's row in `list`, in the order of the columns of [`LIST`].
fn list_cells(state: &State, vm: &Vm) -> Vec<String> {
    let row = views::row(state, vm);
    vec![
        row.id.to_string(),
        row.name.unwrap_or_default(),
        row.state.as_str().to_owned(),
        row.node.unwrap_or_default(),
        cell(row.ip),
        row.created,
        cell(row.health),
        row.owner,
        row.tags.join(","),
        row.users.join(","),
        cell(row.service),
        cell(row.node_lost.then_some("yes")),
        row.image,
        Vec::from_iter(vm.spec.publish.iter().map(ToString::to_string)).join(","),
    ]
}
