//! The service in a container's VM: its status, its volumes and secrets, and changes of its image.

use super::spec::Mount;
use super::{VmTransition, check_unprotected, previous_image};
use crate::backup::RESTORED_CONTAINER;
use crate::job::spec::JobSecret;
use crate::operation::Work;
use crate::support::message::{ERROR_BYTES_MAX, truncate_message};
use crate::transaction::Transaction;
use crate::volume::named::attach::attach;
use crate::{ActualState, Boot, ContainerInfo, EventKind, HealthCheck, NamedVolume, Power, State, Vm, VmDraft, VmSpec};
use blixard_text::Refusal;
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::sync::Arc;

/// The first image of a VM whose disk has come whole from a backup. No image can have this name.
pub(super) const NO_FIRST_IMAGE: &str = "(backup)";

/// How far the entry point has got in the current boot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServiceStatus {
    /// The guest is getting its settings, its image and its volumes.
    Preparing,
    Running {
        /// It has outlasted its first moments.
        is_steady: bool,
        /// The image's `VOLUME`s that have files and no mount. None if the guest or the image is too old to tell.
        with_data: Option<Vec<String>>,
    },
    /// The guest powers off next.
    Failed(Arc<str>),
    /// The entry point starts when a share with `--keep` has returned to this directory of the guest.
    AwaitingShare(Arc<str>),
}

impl Vm {
    /// The name of the image that its disk was made from.
    pub fn first_image(&self) -> &str {
        self.boot.first_image.as_deref().unwrap_or(&self.spec.image)
    }
}

impl Power {
    /// True from the agent's first answer until the entry point starts.
    pub fn is_preparing_service(&self) -> bool {
        self.is_preparing_root() || self.awaited_share().is_some()
    }

    /// True while the guest gets its image and its volumes, which commands and shares must wait for.
    pub fn is_preparing_root(&self) -> bool {
        self.run.guest_ready && self.run.service.as_deref() == Some(&ServiceStatus::Preparing)
    }

    /// The directory of the share that the entry point waits for.
    pub fn awaited_share(&self) -> Option<&str> {
        match self.run.service.as_deref() {
            Some(ServiceStatus::AwaitingShare(path)) if self.run.guest_ready => Some(path),
            _ => None,
        }
    }

    /// Like the report `GuestReady`, for a guest that waits for its settings next.
    pub(super) fn container_booted(&mut self) -> VmTransition {
        if self.run.started.is_none() || self.run.guest_ready {
            return VmTransition::Unchanged;
        }
        self.run.guest_ready = true;
        self.run.resumed = None;
        self.run.service = Some(Arc::new(ServiceStatus::Preparing));
        // The reason for a restart stays until the service is steady.
        if self.retries.failures == 0 {
            self.error = None;
        }
        VmTransition::Changed(EventKind::GuestReady { generation: self.generation })
    }
}

impl VmDraft {
    /// Makes the next start of a stopped VM run this image, which has been checked.
    pub(crate) fn switch_image(&mut self, state: &State, image: &str) {
        if self.spec.image != image {
            previous_image::record_before_change(self, state);
            self.boot.first_image = Some(self.first_image().into());
            image.clone_into(&mut Arc::make_mut(&mut self.spec).image);
        }
    }

    pub(super) fn service_reported(&mut self, status: &ServiceStatus) -> VmTransition {
        let status = match status {
            ServiceStatus::Failed(reason) => ServiceStatus::Failed(truncate_message(reason, ERROR_BYTES_MAX)),
            ServiceStatus::AwaitingShare(path) => ServiceStatus::AwaitingShare(truncate_message(path, ERROR_BYTES_MAX)),
            other => other.clone(),
        };
        if !self.power.run.guest_ready || self.power.run.service.as_deref() == Some(&status) {
            return VmTransition::Unchanged;
        }
        if let ServiceStatus::Running { with_data, .. } = &status {
            let mounted = self.effective_spec().service.mounts.iter().map(|mount| mount.path.clone()).collect();
            let boot = self.boot.last_boot_mut();
            boot.mounted = mounted;
            boot.with_data.clone_from(with_data);
        }
        let was_restarting = service_state(self) == Some("restarting");
        self.power.run.service = Some(Arc::new(status));
        let state = service_state(self).unwrap_or_default();
        if was_restarting && state == "running" && self.power.actual == ActualState::Running {
            self.power.error = None;
        }
        VmTransition::Changed(EventKind::Service(state.into()))
    }
}

impl Boot {
    /// The image under its disk, if `image=` has changed. None too if a restore has brought a disk without one.
    pub fn base_image(&self) -> Option<&str> {
        self.first_image.as_deref().filter(|name| ![NO_FIRST_IMAGE, RESTORED_CONTAINER].contains(name))
    }

    /// The image that the guest must switch to with this spec, unless it has. None if it runs what its disk has.
    pub fn system_image<'s>(&self, spec: &'s VmSpec) -> Option<&'s str> {
        (self.first_image.is_some() && spec.image != RESTORED_CONTAINER).then_some(&spec.image)
    }
}

/// `preparing`, `starting`, `running`, `failed` or `restarting`. None if the VM is off, or is no container's.
pub fn service_state(vm: &Vm) -> Option<&'static str> {
    if !vm.boot.is_container() || !vm.power.is_active() && vm.power.retries.due_ms.is_none() {
        return None;
    }
    match vm.power.run.service.as_deref().filter(|_| vm.power.run.guest_ready) {
        Some(ServiceStatus::Running { is_steady: true, .. }) => Some("running"),
        // It was started under older rules.
        None if vm.power.run.guest_ready => Some("running"),
        _ if vm.power.retries.failures > 0 => Some("restarting"),
        Some(ServiceStatus::Running { .. }) => Some("starting"),
        Some(ServiceStatus::Failed(_)) => Some("failed"),
        Some(ServiceStatus::Preparing | ServiceStatus::AwaitingShare(_)) | None => Some("preparing"),
    }
}

/// Those that it was started with. One that has been removed or replaced is gone at once.
pub fn usable_secrets(vm: &Vm) -> Vec<JobSecret> {
    let started = &vm.effective_spec().service.secrets;
    let mut secrets = vm.spec.service.secrets.to_vec();
    secrets.retain(|secret| started.iter().any(|started| started.variable == secret.variable));
    secrets
}

/// True if the guest of an older `tiny` would ignore some of its settings.
pub fn needs_supervisor(vm: &Vm) -> bool {
    let service = &vm.effective_spec().service;
    vm.boot.first_image.is_some()
        || service.container_attribute().is_some()
        || !service.env.is_empty()
        || !service.secrets.is_empty()
}

/// A `VOLUME` whose data is, or may be, on the first disk.
fn unmounted_data(vm: &Vm, state: &State, next_image: &str) -> Option<String> {
    if vm.power.node.is_none() && vm.power.generation == 0 {
        // It has no disk yet.
        return None;
    }
    let places = vm.boot.last_boot.clone().unwrap_or_default();
    if let Some(dirs) = &places.with_data {
        return dirs.first().cloned();
    }
    let mut mounted = places.mounted.clone();
    // An older release has restored it, with the volumes of its mounts.
    if vm.boot.last_boot.is_none() && vm.volume.is_self_contained && state.rules().trusts_mounts_of_restored_vms() {
        let attached = vm.spec.service.mounts.iter().filter(|mount| vm.devices.has_serial(&mount.volume));
        mounted.extend(attached.map(|mount| mount.path.clone()));
    }
    // The next image is usually another version of the same service.
    let image = state.container_info(&vm.effective_spec().image).or(state.container_info(next_image))?;
    image.volumes.iter().find(|dir| !mounted.iter().any(|path| Path::new(dir).starts_with(path))).cloned()
}

impl State {
    /// None if it is not known what the image's VMs run.
    pub fn container_info(&self, image: &str) -> Option<&ContainerInfo> {
        self.images.named(image).filter(|_| image != RESTORED_CONTAINER)?.container.as_deref()
    }

    /// A warning if the mount's name is the serial of one volume, and the name of another. A copy has such mounts.
    pub fn ambiguous_mount(&self, vm: &Vm, mount: &Mount) -> Option<String> {
        let used = self.volume_of_mount(vm, mount)?;
        let named = self.volumes.named(&mount.volume).filter(|named| named.id != used.id && named.owner == vm.owner)?;
        Some(format!(
            "mount={mount} of {} uses volume '{}', which has that serial, and not volume '{}'",
            vm.label(),
            used.name,
            named.name
        ))
    }

    pub fn volume_of_mount(&self, vm: &Vm, mount: &Mount) -> Option<&NamedVolume> {
        self.volumes
            .get(vm.devices.plugs.iter().filter(|plug| plug.name() == mount.volume).find_map(|plug| plug.volume())?)
    }

    /// The `VOLUME`s of the spec's image that have no mount.
    pub fn unmounted_volumes(&self, spec: &VmSpec) -> Vec<String> {
        let volumes = self.container_info(&spec.image).into_iter().flat_map(|info| &info.volumes);
        volumes.filter(|dir| !spec.service.has_mount_for(dir)).cloned().collect()
    }
}

/// Checks the attributes that need a container image.
pub(super) fn check_container_attributes(state: &State, spec: &VmSpec, is_container: bool) -> Result<(), Refusal> {
    let image = &spec.image;
    if let Some(name) = spec.service.container_attribute().filter(|_| !is_container) {
        return Err(Refusal::invalid(format!(
            "invalid {name}=: it needs a container image, and '{image}' is none; leave it out"
        )));
    }
    if spec.service.has_files() && !is_container {
        return Err(Refusal::invalid(format!(
            "invalid secret=: a path needs a container image, and '{image}' is none; use VARIABLE:NAME:file"
        )));
    }
    let has_check = state.container_info(&spec.image).is_some_and(|info| !info.health_check.is_empty());
    // An older backup does not describe its image, and its restore must not fail for that.
    let is_undescribed = image == RESTORED_CONTAINER
        || state.images.named(image).is_some_and(|image| image.is_absent() && image.container.is_none());
    if spec.checks.contains(&HealthCheck::Image) && !has_check && !is_undescribed {
        return Err(Refusal::invalid(format!(
            "invalid check=image: '{image}' has no HEALTHCHECK, or an older release imported it; use check=exec:COMMAND"
        )));
    }
    Ok(())
}

/// Only the owner of a secret can give it to a VM, and only to their own.
pub(crate) fn check_secrets(
    tx: &Transaction<'_>,
    owner: &str,
    old: Option<&VmSpec>,
    new: &VmSpec,
) -> Result<(), Refusal> {
    for secret in &new.service.secrets {
        if old.is_none_or(|old| !old.service.secrets.contains(secret)) {
            tx.state.secret_for(&tx.account(), &secret.name)?;
            tx.state.secret_for(owner, &secret.name)?;
        }
    }
    Ok(())
}

/// The spec of a clone or a restored VM, without the secrets that [`check_secrets`] would refuse.
pub(crate) fn with_permitted_secrets(tx: &Transaction<'_>, owner: &str, mut spec: VmSpec) -> VmSpec {
    if !spec.service.secrets.is_empty() {
        spec.service.secrets.retain(|secret| owner == tx.user() && tx.state.secret_for(owner, &secret.name).is_ok());
    }
    spec
}

/// Attaches the volumes of `mount=` that the VM lacks.
pub(super) fn attach_mounts(tx: &mut Transaction<'_>, vm: &mut VmDraft) -> Result<(), Refusal> {
    for mount in &vm.spec.clone().service.mounts {
        if vm.devices.has_serial(&mount.volume) {
            continue;
        }
        let volume = tx.state.volumes.existing_named(&mount.volume)?;
        if let Some(plug) = vm.devices.plug_of(volume.id) {
            let (serial, path) = (plug.name(), &mount.path);
            return Err(Refusal::invalid(format!(
                "invalid mount={mount}: the VM knows that volume by the serial '{serial}'; use mount={serial}:{path}"
            )));
        }
        attach(tx, vm, &mount.volume, None)?;
        vm.check_fits_memory(tx.rules())?;
    }
    Ok(())
}

/// `set image=` for the VM of a container image.
pub(super) fn change_image(state: &State, vm: &mut VmDraft, image: &str, force: bool) -> Result<(), Refusal> {
    if !state.images.is_container(image) {
        return Err(Refusal::invalid(format!(
            "invalid image={image}: the VM of a container image can change only to another one; create a new VM"
        )));
    }
    // A restore names the image that the saved VM had, and taking back a pending change loses nothing.
    let is_restored = vm.operations.iter().any(|one| matches!(&one.work, Work::Restore(restore) if restore.is_new));
    if !is_restored && vm.effective_spec().image != image {
        check_unprotected(vm)?;
        if let Some(dir) = unmounted_data(vm, state, image).filter(|_| !force) {
            return Err(Refusal::busy(format!(
                "{} is busy: its data in {dir} would stay behind; first move it to a volume with 'blixard keep {}' \
                 or mount+=VOLUME:{dir}, or use 'set image={image} force=yes'",
                vm.display_name(),
                vm.label()
            )));
        }
    }
    previous_image::record_before_change(vm, state);
    vm.boot.first_image = Some(vm.first_image().into());
    Ok(())
}
