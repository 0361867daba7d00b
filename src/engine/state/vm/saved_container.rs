//! What a backup records of a container's last boot, and how a restore makes an ordinary VM of that.
//!
//! A restored disk has its image on it. The VM names that version like any other, so if the cluster lacks it, the
//! restore adds it as an absent image. The guest is always told which version to run, so the status cannot be wrong.

use super::boot::{NO_SHA256, check_boot};
use super::create::{ImageNeed, admit_vm};
use super::last_boot::{BootedImage, LastBoot};
use super::service::NO_FIRST_IMAGE;
use crate::backup::RESTORED_CONTAINER;
use crate::operation::SavedVm;
use crate::transaction::Transaction;
use crate::{AbsentImage, Boot, ContainerInfo, Image, Snapshot, State, Vm, VmDraft, VmSpec};
use blixard_text::{Refusal, name};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// About twice what the conversion of an image and the limits of a spec allow.
const RECORD_BYTES_MAX: usize = 48 << 10;

/// Its JSON is part of the format of backups.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedContainer {
    /// The image that last ran, without the suffix of a replaced version.
    pub image: String,
    pub sha256: String,
    /// The hash of the image in the disk's first partition. Older backups may lack this and the following fields.
    #[serde(default)]
    pub first_sha256: Option<String>,
    #[serde(default)]
    pub info: Option<Arc<ContainerInfo>>,
    /// The directories that had a volume.
    #[serde(default)]
    pub mounted: Option<Vec<String>>,
    /// The image's `VOLUME`s that had files and no mount.
    #[serde(default)]
    pub with_data: Option<Vec<String>>,
}

impl SavedContainer {
    /// None if it is not known which image has written the snapshot's data.
    pub fn of(state: &State, vm: &Vm, snapshot: &Snapshot) -> Option<SavedContainer> {
        let boot = snapshot.last_boot.as_ref()?;
        let booted = snapshot.booted_image().filter(|image| image.name != RESTORED_CONTAINER)?;
        let image = state.images.named(&booted.name).filter(|image| image.sha256 == booted.sha256);
        let has_places = !boot.mounted.is_empty() || boot.with_data.is_some();
        Some(SavedContainer {
            image: image.and_then(|image| image.replaced_by.clone()).unwrap_or_else(|| booted.name.clone()),
            sha256: booted.sha256.clone(),
            first_sha256: vm.boot.first_system().map(str::to_owned),
            info: image.and_then(|image| image.container.as_deref()).map(without_dir),
            mounted: has_places.then(|| boot.mounted.clone()),
            with_data: boot.with_data.clone(),
        })
    }

    pub(crate) fn check(&self) -> Result<(), Refusal> {
        name::check(&self.image)?;
        let is_hash = |text: &str| text.len() == NO_SHA256.len() && text.bytes().all(is_lowercase_hex);
        if !is_hash(&self.sha256) || !self.first_sha256.as_deref().is_none_or(is_hash) {
            return Err(Refusal::invalid("invalid container=: a hash has 64 hexadecimal digits"));
        }
        if serde_json::to_vec(self).unwrap_or_default().len() > RECORD_BYTES_MAX {
            return Err(Refusal::invalid(format!("invalid container=: it exceeds {RECORD_BYTES_MAX} bytes")));
        }
        // These appear in status lines and messages.
        let mut words = Vec::from_iter(self.with_data.iter().flatten());
        if let Some(info) = &self.info {
            words.extend(info.ports.iter().chain(&info.volumes).chain([&info.digest]));
        }
        if words.iter().any(|word| word.contains(char::is_control)) {
            return Err(Refusal::invalid("invalid container=: a path, port or digest has a control character"));
        }
        Ok(())
    }
}

fn is_lowercase_hex(digit: u8) -> bool {
    matches!(digit, b'0'..=b'9' | b'a'..=b'f')
}

impl Boot {
    /// The hash of the image in the first partition of its disk.
    pub fn first_system(&self) -> Option<&str> {
        self.restored_system.as_deref().or(self.image.as_ref().map(|image| image.sha256.as_str()))
    }
}

/// Like [`admit_vm`], for a new VM that gets the saved disk.
pub(crate) fn admit_restored(
    tx: &mut Transaction<'_>,
    saved: &SavedVm,
    container: &SavedContainer,
    mut spec: VmSpec,
    owner: &str,
) -> Result<VmDraft, Refusal> {
    if saved.switches_image {
        tx.check_image_ready(&spec.image)?;
        if !tx.state.images.is_container(&spec.image) {
            return Err(Refusal::invalid(format!(
                "invalid image={}: the backup is of a container, so it can change only to a container image",
                spec.image
            )));
        }
    }
    let version = saved_version(tx, container, owner)?;
    if !saved.switches_image {
        spec.image.clone_from(&version);
    }
    let mut vm = admit_vm(tx, saved.name.as_deref(), &spec, owner, ImageNeed::Name)?;
    vm.boot.first_image = Some(NO_FIRST_IMAGE.into());
    vm.boot.restored_system = Some(container.first_sha256.as_deref().unwrap_or(NO_SHA256).into());
    record_last_boot(&mut vm, tx.state, saved, container, version);
    Ok(vm)
}

/// An existing VM has got the saved disk.
pub(crate) fn disk_restored(tx: &mut Transaction<'_>, vm: &mut Vm, saved: &SavedVm) -> Result<(), Refusal> {
    let Some(container) = saved.container.as_deref().filter(|_| vm.boot.is_container()) else {
        vm.boot.outdate_last_boot(tx.rules());
        return Ok(());
    };
    let first_image = vm.first_image().to_owned();
    let has_run_only_first_image = vm.boot.restored_system.is_none()
        && vm.boot.first_system() == Some(container.sha256.as_str())
        && container.first_sha256.as_ref() == Some(&container.sha256);
    if has_run_only_first_image {
        record_last_boot(vm, tx.state, saved, container, first_image);
        return Ok(());
    }
    let version = saved_version(tx, container, &vm.owner)?;
    // The VM keeps an image that a user has chosen, provided that its guest can get that.
    let is_chosen = vm.boot.system_image(&vm.spec).is_some();
    if !is_chosen || tx.state.images.check_ready(&vm.spec.image).is_err() {
        Arc::make_mut(&mut vm.spec).image.clone_from(&version);
    }
    vm.boot.first_image = Some(first_image.into());
    vm.boot.restored_system = Some(container.first_sha256.as_deref().unwrap_or(NO_SHA256).into());
    record_last_boot(vm, tx.state, saved, container, version);
    Ok(())
}

/// The VM has given up its disk. The next one is built on the image in its spec.
pub(super) fn disk_given_up(tx: &Transaction<'_>, vm: &mut Vm) -> Result<(), Refusal> {
    if vm.boot.restored_system.is_none() {
        return Ok(());
    }
    tx.check_image_ready(&vm.spec.image)?;
    let image = tx.state.images.disk_image(&vm.spec.image);
    check_boot(tx.state, &vm.spec, image)?;
    vm.boot.image = image.cloned().map(Arc::new);
    vm.boot.first_image = None;
    vm.boot.restored_system = None;
    vm.boot.last_boot = None;
    Ok(())
}

/// The name of the saved version of the image. It is added as an absent image if the cluster lacks it.
fn saved_version(tx: &mut Transaction<'_>, saved: &SavedContainer, owner: &str) -> Result<String, Refusal> {
    if let Some(image) = tx.state.images.iter().find(|image| is_saved_version(tx, image, saved, owner)) {
        return Ok(image.name.clone());
    }
    let absent = AbsentImage {
        of: &saved.image,
        sha256: &saved.sha256,
        info: saved.info.clone(),
        owner,
        follows_updates: tx.check_may_boot(&saved.image).is_ok(),
    };
    tx.state.images.add_absent(tx.cx, absent)
}

fn is_saved_version(tx: &Transaction<'_>, image: &Image, saved: &SavedContainer, owner: &str) -> bool {
    if image.sha256 != saved.sha256 {
        return false;
    }
    let is_replaced = image.replaced_by.as_ref() == Some(&saved.image)
        || image.name == name::of_replaced_image(&saved.image, &saved.sha256);
    if image.is_absent() {
        // Another user's backup could give it any health check, which would then run in this VM.
        return is_replaced && image.import.as_ref().is_some_and(|import| import.owner == owner);
    }
    // A VM on a failed image would keep any other version from being imported under that name.
    let is_current = image.name == saved.image && image.failure().is_none();
    (is_current || is_replaced) && image.is_container() && tx.check_may_boot(&image.name).is_ok()
}

fn record_last_boot(vm: &mut Vm, state: &State, saved: &SavedVm, container: &SavedContainer, version: String) {
    let mounted = container.mounted.clone().unwrap_or_else(|| mounts_with_saved_volumes(&vm.spec, saved));
    let image = BootedImage { name: version, sha256: container.sha256.clone() };
    vm.boot.last_boot = Some(Arc::new(LastBoot::restored(image, mounted, container.with_data.clone())));
    vm.boot.assume_last_image_was_good(state);
}

fn mounts_with_saved_volumes(spec: &VmSpec, saved: &SavedVm) -> Vec<String> {
    let mut paths = Vec::new();
    for mount in &spec.service.mounts {
        if saved.volumes.iter().any(|volume| volume.serial == mount.volume) {
            paths.push(mount.path.clone());
        }
    }
    paths
}

/// Only jobs need it, and a cluster with older rules could not restore a backup that has it.
fn without_dir(info: &ContainerInfo) -> Arc<ContainerInfo> {
    Arc::new(ContainerInfo { dir: String::new(), ..info.clone() })
}
