//! VMs that boot from a disk image: the image that they are pinned to, and the attributes that depend on it.

use super::device::BootOrder;
use super::service::check_container_attributes;
use super::spec::UNIT_BYTES;
use super::ssh_keys::SshKeyChanges;
use super::{LastBoot, VmTransition};
use crate::operation::update;
use crate::{CONTAINER_KERNEL, DiskFormat, DiskImage, EventKind, Firmware, Images, State, Vm, VmDraft, VmSpec};
use blixard_text::{Message, Refusal, message, size};
use std::sync::Arc;

/// The size of the empty disk of a VM that boots from an ISO and has no `disk=`: enough to install a server.
const ISO_DISK_BYTES: u64 = 10 << 30;
/// The room for the changes of a container without `disk=`.
const CONTAINER_FREE_BYTES: u64 = 4 << 30;
/// The least memory for UEFI. With too little, OVMF stops before it prints anything.
const UEFI_MEMORY_BYTES_MIN: u64 = 128 << 20;
/// No file has this hash.
pub(super) const NO_SHA256: &str = "0000000000000000000000000000000000000000000000000000000000000000";

/// The disk image that a new VM boots from, if it is one, and the spec with the defaults of that image.
pub(super) fn resolve_boot(images: &Images, spec: &VmSpec) -> Result<(VmSpec, Option<DiskImage>), Refusal> {
    let stand_in = spec.is_ejected().then(ejected_iso);
    let Some(image) = images.disk_image(&spec.image).or(stand_in.as_ref()) else { return Ok((spec.clone(), None)) };
    resolve_with(images, spec, image)
}

/// Like [`resolve_boot`], for a container whose disk comes whole from a backup and is built on no image.
pub(super) fn resolve_restored_boot(images: &Images, spec: &VmSpec) -> Result<(VmSpec, Option<DiskImage>), Refusal> {
    let sha256 = NO_SHA256.to_owned();
    resolve_with(
        images,
        spec,
        &DiskImage { sha256, format: DiskFormat::Oci, firmware: Firmware::Bios, virtual_bytes: 0 },
    )
}

fn resolve_with(images: &Images, spec: &VmSpec, image: &DiskImage) -> Result<(VmSpec, Option<DiskImage>), Refusal> {
    let default_bytes = match image.format {
        DiskFormat::Iso => ISO_DISK_BYTES,
        DiskFormat::Oci => smallest_disk(image).saturating_add(CONTAINER_FREE_BYTES),
        DiskFormat::Qcow2 | DiskFormat::Raw => smallest_disk(image),
    };
    images.check_container_kernel(&spec.image)?;
    let firmware = if spec.has_secure_boot() || spec.is_windows() { Firmware::Uefi } else { image.firmware };
    let spec = VmSpec {
        disk_bytes: spec.disk_bytes.or(Some(default_bytes)),
        firmware: spec.firmware.or((image.format != DiskFormat::Oci).then_some(firmware)),
        ..spec.clone()
    };
    Ok((spec, Some(image.clone())))
}

/// Stands for an ISO that has been deleted.
fn ejected_iso() -> DiskImage {
    DiskImage { format: DiskFormat::Iso, firmware: Firmware::Bios, sha256: String::new(), virtual_bytes: 0 }
}

/// Checks the attributes of a spec that depend on its images. `boot` is the disk image that the VM is pinned to.
pub(super) fn check_boot(state: &State, spec: &VmSpec, boot: Option<&DiskImage>) -> Result<(), Refusal> {
    let images = &state.images;
    if let Some(cdrom) = &spec.cdrom
        && images.disk_image(cdrom).is_none_or(|image| image.format != DiskFormat::Iso)
    {
        return Err(Refusal::invalid(message!(
            "invalid cdrom={cdrom}: it is not an imported ISO; see ",
            Message::read("images/list")
        )));
    }
    let name = &spec.image;
    check_container_attributes(state, spec, boot.is_some_and(|image| image.format == DiskFormat::Oci))?;
    if boot.is_none_or(|image| image.format == DiskFormat::Oci) {
        let kind = if boot.is_some() { "container" } else { "kernel" };
        let has_default_order =
            spec.boot_order == Some(BootOrder::DiskFirst) && state.rules().ignores_written_out_defaults();
        let attributes = [
            ("os", spec.is_windows()),
            ("firmware", spec.firmware.is_some()),
            ("ssh-key", !spec.ssh_keys.is_empty()),
            ("tpm", spec.has_tpm()),
            ("secure-boot", spec.has_secure_boot()),
            ("ejected", spec.is_ejected()),
            ("boot-order", spec.boot_order.is_some() && !has_default_order),
            ("disk-bus", boot.is_some() && spec.disk_bus == Some(super::device::DiskBus::Sata)),
        ];
        if let Some((key, _)) = attributes.iter().find(|(_, is_given)| *is_given) {
            return Err(Refusal::invalid(format!(
                "invalid {key}=: it needs a disk image, and '{name}' is a {kind} image; leave it out"
            )));
        }
    }
    let Some(image) = boot else { return Ok(()) };
    if spec.has_secure_boot() && spec.firmware != Some(Firmware::Uefi) {
        return Err(Refusal::invalid("invalid secure-boot=yes: it needs firmware=uefi"));
    }
    if spec.is_ejected() && image.format != DiskFormat::Iso {
        return Err(Refusal::invalid(format!("invalid ejected=yes: the image '{name}' is not an ISO")));
    }
    if spec.firmware == Some(Firmware::Uefi) && spec.memory_bytes < UEFI_MEMORY_BYTES_MIN {
        let (given, minimum) = (size::print(spec.memory_bytes), size::print(UEFI_MEMORY_BYTES_MIN));
        return Err(Refusal::invalid(format!("invalid memory={given}: firmware=uefi needs at least {minimum}")));
    }
    match spec.disk_bytes.filter(|bytes| image.format != DiskFormat::Iso && *bytes < smallest_disk(image)) {
        Some(bytes) => Err(Refusal::invalid(format!(
            "invalid disk={}: the image '{name}' needs at least {}",
            size::print(bytes),
            size::print(smallest_disk(image))
        ))),
        None => Ok(()),
    }
}

/// Refuses `set image=` to or from a disk image: the root disk is an overlay of the image that it was made from.
pub(super) fn check_image_change(images: &Images, vm: &Vm, image: &str) -> Result<(), Refusal> {
    if vm.boot.image.is_none() && images.disk_image(image).is_none() {
        return Ok(());
    }
    Err(Refusal::invalid(format!(
        "invalid image={image}: a disk image is chosen when a VM is created and cannot change; create a new VM"
    )))
}

/// The part of a VM that says what its guest boots from, and how it is provisioned.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Boot {
    /// The disk image that it boots from, pinned when it was created. None for a kernel image.
    pub(crate) image: Option<Arc<DiskImage>>,
    /// The name of that image, once `set image=` has given a container's VM another. A VM that a restore has created
    /// has a text that is no image's name.
    pub(crate) first_image: Option<Arc<str>>,
    /// The hash of the image in the first partition of a container's disk, if a restore has brought another than
    /// `image`. It comes from the backup, so only the guest may use it.
    pub(crate) restored_system: Option<Arc<str>>,
    /// The last two images with which a container's service has run well, the newest first.
    pub(crate) good_images: Vec<String>,
    /// None until a container's entry point has run.
    pub(crate) last_boot: Option<Arc<LastBoot>>,
    /// Its cloud-init user data. It may hold secrets: only the `userdata` file shows it.
    pub(crate) userdata: Option<Arc<str>>,
    /// None if it comes from the VM's number; see [`Vm::instance_id()`].
    pub(crate) instance_id: Option<Arc<str>>,
    /// Its default UUID comes from its identity. That of an older VM comes from its number alone.
    pub(crate) has_unique_uuid: bool,
    pub(crate) ssh_key_changes: Option<Arc<SshKeyChanges>>,
}

impl Vm {
    /// The names of the images that it needs to start.
    pub fn images(&self) -> impl Iterator<Item = &str> {
        // Ceph has its own copy of the image under a disk.
        let is_in_pool = self.volume.is_on_ceph() && self.volume.contents == crate::Contents::Present;
        let is_needed =
            self.boot.image.is_none() || !self.volume.is_self_contained && !is_in_pool && !self.spec.is_ejected();
        let image = is_needed.then_some(self.first_image());
        image.into_iter().chain(self.spec.cdrom.as_deref()).chain(self.boot.is_container().then_some(CONTAINER_KERNEL))
    }

    /// The size to grow the root disk to, if `disk=` was raised while the VM runs. A data disk grows at the next start.
    pub fn disk_to_grow(&self) -> Option<u64> {
        self.spec.disk_bytes.filter(|bytes| self.boot.has_firmware() && self.effective_spec().disk_bytes < Some(*bytes))
    }

    /// True if its spec names the image, or it runs with it.
    pub fn uses_image(&self, name: &str) -> bool {
        [&self.spec.image, self.first_image()].contains(&name) && !self.spec.is_ejected()
            || self.boot.system_image(self.effective_spec()) == Some(name)
            || self.image_after_revert() == Some(name)
            || update::needs_image(self, name)
            || self.resuming_spec().is_some_and(|spec| spec.image == name)
            || wanted_images(self).any(|image| image == name)
    }
}

impl Boot {
    pub fn image(&self) -> Option<&Arc<DiskImage>> {
        self.image.as_ref()
    }

    pub fn first_image(&self) -> Option<&str> {
        self.first_image.as_deref()
    }

    pub fn userdata(&self) -> Option<&Arc<str>> {
        self.userdata.as_ref()
    }

    pub fn ssh_key_changes(&self) -> Option<&SshKeyChanges> {
        self.ssh_key_changes.as_deref()
    }

    pub fn is_container(&self) -> bool {
        self.image.as_ref().is_some_and(|image| image.format == DiskFormat::Oci)
    }

    /// True if firmware boots it, and it gets a cloud-init seed.
    pub fn has_firmware(&self) -> bool {
        self.image.is_some() && !self.is_container()
    }

    pub(super) fn has_iso_image(&self) -> bool {
        self.image.as_ref().is_some_and(|image| image.format == DiskFormat::Iso)
    }

    /// The name of its image, if this spec of it has that in a CD-ROM drive.
    pub(super) fn own_iso<'s>(&self, spec: &'s VmSpec) -> Option<&'s str> {
        (self.has_iso_image() && !spec.is_ejected()).then_some(&spec.image)
    }
}

impl VmDraft {
    /// Its node has grown the root disk of the running VM.
    pub(super) fn disk_grown(&mut self, bytes: u64) -> VmTransition {
        if self.disk_to_grow().is_none_or(|wanted| bytes > wanted) || self.effective_spec().disk_bytes >= Some(bytes) {
            return VmTransition::Unchanged;
        }
        self.power.run.started_spec =
            Some(Arc::new(VmSpec { disk_bytes: Some(bytes), ..self.effective_spec().clone() }));
        VmTransition::Changed(EventKind::DiskGrown)
    }
}

/// The names of the images that it needs, and of the ISOs that it is given if a node has them.
pub fn wanted_images(vm: &Vm) -> impl Iterator<Item = &str> {
    let iso = vm.boot.own_iso(vm.effective_spec());
    let cdroms = iso.into_iter().chain(vm.effective_spec().cdrom.as_deref());
    vm.images().chain(cdroms.filter(|name| !needs_image(vm, name)))
}

pub fn needs_image(vm: &Vm, name: &str) -> bool {
    vm.images().any(|image| image == name)
}

fn smallest_disk(image: &DiskImage) -> u64 {
    image.virtual_bytes.max(1).div_ceil(UNIT_BYTES).saturating_mul(UNIT_BYTES)
}
