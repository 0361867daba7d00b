//! The last boot of a container's service: its image, its settings, its secrets and the places of its data.
//!
//! The spec says how the next boot should be. This record describes the disk and the memory as they are, so it passes
//! to a snapshot, and from there to a revert or a copy.

use super::boot::check_boot;
use super::service::usable_secrets;
use super::spec::{BootSettings, PassedChecks};
use super::{ServiceStatus, VmTransition};
use crate::job::spec::JobSecret;
use crate::rules::Rules;
use crate::support::message::truncate_message;
use crate::transaction::Transaction;
use crate::{Boot, DiskJob, Snapshot, SnapshotId, State, Vm, VmDraft, VmReport, VmSpec};
use blixard_text::Refusal;
use blixard_util::added;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

/// The limits of a report of unmounted data, which comes from the guest.
pub const UNMOUNTED_DIRS_MAX: usize = 8;
const UNMOUNTED_PATH_BYTES_MAX: usize = 256;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "DataPlaces")]
pub struct LastBoot {
    /// The directories that had a volume.
    pub(super) mounted: Vec<String>,
    /// As in [`ServiceStatus::Running`].
    pub(super) with_data: Option<Vec<String>>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub(super) image: Option<BootedImage>,
    /// By the secret's name.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    secret_versions: BTreeMap<String, u64>,
    /// The disk has since been replaced with one that came without such a record.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    is_outdated: bool,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub(super) settings: Option<Arc<BootSettings>>,
    /// Set once this image has run well on this data: the checks that it passed, if it had any.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub(super) passed_checks: Option<PassedChecks>,
    /// The data has come from this snapshot, together with its image and its settings.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub(super) returned_to: Option<SnapshotId>,
    /// As in [`VmReport::UnmountedData`].
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    unmounted: Vec<Arc<str>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct BootedImage {
    pub(super) name: String,
    /// The name can pass to another image.
    pub(super) sha256: String,
}

impl LastBoot {
    /// The record of a disk from a backup. It counts as outdated, because `mounted` may be a guess.
    pub(super) fn restored(image: BootedImage, mounted: Vec<String>, with_data: Option<Vec<String>>) -> LastBoot {
        LastBoot { mounted, with_data, image: Some(image), is_outdated: true, ..LastBoot::default() }
    }

    pub(super) fn image(&self) -> Option<&str> {
        Some(&self.image.as_ref()?.name)
    }

    /// The report may be from an earlier boot, before a directory got its volume.
    pub(super) fn unmounted_data(&self) -> Vec<&str> {
        let is_on_volume = |dir: &str| self.mounted.iter().any(|path| Path::new(dir).starts_with(path));
        self.unmounted.iter().map(|dir| &**dir).filter(|dir| !is_on_volume(dir)).collect()
    }

    pub(super) fn rename_image(&mut self, old: &str, new: &str) {
        if let Some(image) = self.image.as_mut().filter(|image| image.name == old) {
            new.clone_into(&mut image.name);
        }
    }
}

impl Vm {
    /// The secrets whose earlier values the service still has.
    pub(super) fn rotated_secrets(&self, state: &State) -> Vec<&JobSecret> {
        let has_values = self.power.run.guest_ready || self.power.has_suspended_memory();
        let Some(boot) = self.boot.last_boot.as_ref().filter(|_| has_values) else { return Vec::new() };
        let is_rotated = |used: &&JobSecret| {
            // With hosts, the gateway puts the current value into each request.
            let secret = state.secrets.named(&used.name).filter(|secret| secret.hosts.is_empty());
            secret.zip(boot.secret_versions.get(&used.name)).is_some_and(|(secret, given)| secret.version != *given)
        };
        self.spec.service.secrets.iter().filter(is_rotated).collect()
    }

    /// The image that it gets when its revert has succeeded.
    pub(super) fn image_after_revert(&self) -> Option<&str> {
        let DiskJob::Revert(id) = self.operations.disk_jobs().last()? else { return None };
        self.volume.snapshot(id).filter(|snapshot| snapshot.reverts_image)?.image()
    }
}

impl Boot {
    pub(super) fn last_boot_mut(&mut self) -> &mut LastBoot {
        Arc::make_mut(self.last_boot.get_or_insert_default())
    }

    /// The image that has last run on its data.
    pub fn last_image(&self) -> Option<&str> {
        self.last_boot.as_ref()?.image()
    }

    pub(crate) fn outdate_last_boot(&mut self, rules: Rules) {
        if let Some(boot) = self.last_boot.as_mut().filter(|_| rules.records_last_boot()).map(Arc::make_mut) {
            boot.image = None;
            boot.is_outdated = true;
            (boot.settings, boot.passed_checks, boot.returned_to) = (None, None, None);
        }
    }

    /// The directories with files that its service has written outside volumes, and that another image would lack.
    pub fn unmounted_data(&self) -> Vec<&str> {
        self.last_boot.as_deref().map(LastBoot::unmounted_data).unwrap_or_default()
    }

    /// The directories that are known to have had a volume when its present disk last booted.
    pub fn last_mounted(&self) -> &[String] {
        self.last_boot.as_ref().filter(|boot| !boot.is_outdated).map_or(&[], |boot| &boot.mounted)
    }
}

impl VmDraft {
    /// Called before the report takes effect.
    pub(super) fn record_boot(&mut self, state: &State, report: &VmReport) {
        if !self.boot.is_container() || !state.rules().records_last_boot() {
            return;
        }
        match report {
            // The guest asks for its secrets next. One that resumes has them in its memory.
            VmReport::GuestReady if !self.power.run.guest_ready && self.power.run.resumed.is_none() => {
                record_secrets(self, state)
            }
            VmReport::Service(ServiceStatus::Preparing) => record_secrets(self, state),
            VmReport::Service(ServiceStatus::Running { .. }) => {
                let image = current_image(self, state);
                if state.rules().records_versions() {
                    self.record_version(image.as_ref());
                }
                self.boot.last_boot_mut().image = image;
                self.boot.last_boot_mut().is_outdated = false;
            }
            _ => {}
        }
    }

    /// A restart with other settings leaves `passed_checks`: the data is still that of an image that has worked, and
    /// an update must keep it even if it comes before the next check.
    fn record_version(&mut self, image: Option<&BootedImage>) {
        let settings = BootSettings::of(self.effective_spec());
        let boot = self.boot.last_boot_mut();
        if boot.image.as_ref() != image {
            boot.unmounted.clear();
            boot.passed_checks = None;
        }
        if boot.settings.as_deref() != Some(&settings) {
            boot.settings = Some(settings.into());
        }
    }

    pub(super) fn unmounted_data_reported(&mut self, dirs: &[String]) -> VmTransition {
        let dirs = dirs.iter().take(UNMOUNTED_DIRS_MAX);
        let dirs = Vec::from_iter(dirs.map(|dir| truncate_message(dir, UNMOUNTED_PATH_BYTES_MAX)));
        if self.boot.last_boot.as_ref().is_none_or(|boot| boot.unmounted == dirs) {
            return VmTransition::Unchanged;
        }
        self.boot.last_boot_mut().unmounted = dirs;
        VmTransition::Observed
    }

    /// Gives a snapshot that does not know its image the one that the VM would start with, so that a revert has one.
    pub(crate) fn record_image_in_snapshot(&mut self, state: &State, id: SnapshotId) {
        let image = current_image(self, state);
        if let Some(snapshot) = self.volume.snapshot_mut(id).filter(|snapshot| snapshot.image().is_none()) {
            Arc::make_mut(snapshot.last_boot.get_or_insert_default()).image = image;
        }
    }

    /// Takes back a change of its image that has not run yet.
    pub(crate) fn return_to_booted_image(&mut self, state: &State) {
        if let Some(image) = self.boot.last_image().and_then(|name| state.images.named(name)) {
            self.switch_image(state, &image.name);
        }
    }

    /// The disks have been reverted. Until now, the snapshot's image must not have opened the newer data.
    pub(crate) fn revert_last_boot(&mut self, id: SnapshotId, rules: Rules) {
        let vm: &mut Vm = self;
        let Some(snapshot) = vm.volume.snapshot(id).filter(|snapshot| snapshot.last_boot.is_some()) else {
            return vm.boot.outdate_last_boot(rules);
        };
        vm.boot.last_boot.clone_from(&snapshot.last_boot);
        let Some(image) = snapshot.image().filter(|_| snapshot.reverts_image) else { return };
        for spec in vm.power.run.started_spec.iter_mut().chain([&mut vm.spec]) {
            image.clone_into(&mut Arc::make_mut(spec).image);
        }
        let settings = snapshot.last_boot.as_ref().and_then(|boot| boot.settings.as_deref());
        let has_its_settings =
            snapshot.reverts_settings || settings.is_none_or(|own| *own == BootSettings::of(&vm.spec));
        if rules.records_versions() && has_its_settings {
            vm.boot.last_boot_mut().returned_to = Some(id);
        }
    }
}

fn record_secrets(vm: &mut VmDraft, state: &State) {
    let secrets = usable_secrets(vm).into_iter().filter_map(|used| state.secrets.named(&used.name));
    vm.boot.last_boot_mut().secret_versions = secrets.map(|secret| (secret.name.clone(), secret.version)).collect();
}

fn current_image(vm: &Vm, state: &State) -> Option<BootedImage> {
    let image = state.images.named(&vm.effective_spec().image)?;
    Some(BootedImage { name: image.name.clone(), sha256: image.sha256.clone() })
}

pub(crate) fn last_boot_for_snapshot(vm: &Vm, state: &State) -> Option<Arc<LastBoot>> {
    if !vm.boot.is_container() || !state.rules().records_last_boot() {
        return None;
    }
    let mut boot = vm.boot.last_boot.clone().unwrap_or_default();
    // The image of a stopped VM may have been set since its last boot.
    let is_image_certain = vm.boot.first_image.is_none() || vm.is_ready();
    if boot.image.is_none() && is_image_certain {
        Arc::make_mut(&mut boot).image = current_image(vm, state);
    }
    Some(boot)
}

/// Its spec after `revert with-image=yes`, and the source of a clone's.
pub(crate) fn spec_with_image_of(vm: &Vm, tx: &Transaction<'_>, snapshot: &Snapshot) -> Result<VmSpec, Refusal> {
    let Some(BootedImage { name, sha256 }) = snapshot.booted_image() else {
        if vm.boot.image.is_some() && vm.boot.first_image.is_none() {
            // It has never had another image.
            return Ok(VmSpec::clone(&vm.spec));
        }
        return Err(Refusal::invalid(format!(
            "invalid with-image=yes: snapshot '{}' has no record of its image; set image=, and leave this out",
            snapshot.name
        )));
    };
    if tx.state.images.named(name).is_none_or(|image| image.sha256 != *sha256) {
        return Err(Refusal::not_found(format!(
            "the image '{name}' that snapshot '{}' was taken with was not found; import it again, or set image= \
             and leave out with-image=",
            snapshot.name
        )));
    }
    let spec = VmSpec { image: name.clone(), ..VmSpec::clone(&vm.spec) };
    check_boot(tx.state, &spec, vm.boot.image.as_deref())?;
    tx.check_spec_rights(Some(&vm.spec), &spec)?;
    Ok(spec)
}

impl Snapshot {
    /// The container image that had last run on its data. None for other VMs, and under older rules.
    pub fn image(&self) -> Option<&str> {
        self.last_boot.as_ref()?.image()
    }

    pub(super) fn booted_image(&self) -> Option<&BootedImage> {
        self.last_boot.as_ref()?.image.as_ref()
    }
}
