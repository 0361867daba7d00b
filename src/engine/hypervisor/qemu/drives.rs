//! QEMU's block devices: the writable disk with its backing chain, CD-ROMs, the cloud-init seed and UEFI flash.
//!
//! Every node names its driver, and every qcow2 node names its backing node or `null`. QEMU therefore never probes a
//! format and never opens a file that an image header names.

use super::firmware::OVMF_CODE;
use crate::{Boot, BootImage, ImageFormat, LaunchSpec};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};

/// Descriptors of the read-only files that QEMU inherits. Its user may be unable to reach them by path.
pub(super) const KERNEL_FD: u32 = 3;
pub(super) const INITRD_FD: u32 = 4;
/// A VM has either a kernel or a boot image.
const IMAGE_FD: u32 = KERNEL_FD;
const CDROM_FD: u32 = 6;
/// A seed comes only with a boot image.
const SEED_FD: u32 = INITRD_FD;

/// The node name of the writable disk at launch. The names of all of its layers start with it.
pub(super) const DISK_NODE: &str = "disk";

/// A layer's file is its node name with this suffix: a link in the run directory.
pub(super) const LINK_SUFFIX: &str = ".qcow2";

/// A QEMU option and its value.
type Argument = (&'static str, String);

/// The files that QEMU inherits, with their descriptors.
pub(super) fn inherited_files(spec: &LaunchSpec) -> Vec<(u32, &Path)> {
    let boot = match &spec.boot {
        Boot::Kernel(boot) => [(KERNEL_FD, Some(&boot.kernel)), (INITRD_FD, Some(&boot.initrd))],
        Boot::Firmware { firmware } => {
            [(IMAGE_FD, firmware.image.as_ref().map(|image| &image.path)), (SEED_FD, spec.seed.as_ref())]
        }
    };
    let files = boot.into_iter().chain([(CDROM_FD, spec.cdrom.as_ref())]);
    files.filter_map(|(fd, path)| Some((fd, path?.as_path()))).collect()
}

/// The `-machine` properties that the drives need.
pub(super) fn machine_properties(spec: &LaunchSpec) -> String {
    let sata = if cdrom_fds(spec).is_empty() { "off" } else { "on" };
    let flash = if uefi_vars(spec).is_some() { ",pflash0=uefi-code,pflash1=uefi-vars" } else { "" };
    format!("sata={sata}{flash}")
}

/// The root disk of a disk image, or the data disk of a kernel image.
pub(super) fn disk(spec: &LaunchSpec) -> Vec<Argument> {
    if spec.disk.is_none() {
        return Vec::new();
    }
    let backing = match boot_image(spec).map(|image| image.format) {
        Some(ImageFormat::Qcow2) => {
            json!({"driver": "qcow2", "read-only": true, "file": inherited(IMAGE_FD), "backing": null})
        }
        Some(ImageFormat::Raw) => json!({"driver": "raw", "read-only": true, "file": inherited(IMAGE_FD)}),
        Some(ImageFormat::Iso) | None => Value::Null,
    };
    let mut arguments = if backing.is_null() { Vec::new() } else { vec![add_fd(IMAGE_FD)] };
    let node = disk_nodes(spec).iter().fold(backing, |below, (name, _)| layer_node(name, name != DISK_NODE, below));
    let boot_order = if spec.boot.firmware().is_some() { ",bootindex=1" } else { "" };
    // The guest sees I/O errors. By default QEMU would pause it when the host's file system is full.
    let device = format!("virtio-blk-pci,drive={DISK_NODE},werror=report,rerror=report{boot_order}");
    arguments.extend([("-blockdev", node.to_string()), ("-device", device)]);
    arguments
}

/// The node name and the file of each layer of the writable disk at launch, oldest first.
pub(super) fn disk_nodes(spec: &LaunchSpec) -> Vec<(String, &Path)> {
    let frozen = spec.layers.iter().enumerate().map(|(index, layer)| (format!("{DISK_NODE}-layer{index}"), &**layer));
    frozen.chain(spec.disk.as_deref().map(|active| (DISK_NODE.to_owned(), active))).collect()
}

/// A layer of the writable disk.
pub(super) fn layer_node(name: &str, is_frozen: bool, backing: Value) -> Value {
    let file = json!({"driver": "file", "discard": "unmap", "filename": format!("{name}{LINK_SUFFIX}")});
    json!({
        "driver": "qcow2", "node-name": name, "discard": "unmap", "read-only": is_frozen,
        "file": file, "backing": backing,
    })
}

/// The CD-ROMs. They boot after the disk, so an installer runs only until it has made the disk bootable.
pub(super) fn cdroms(spec: &LaunchSpec) -> Vec<Argument> {
    let drive = |(port, fd): (usize, u32)| {
        let name = format!("cdrom{port}");
        let device = format!("ide-cd,drive={name},bus=ide.{port},bootindex={}", port + 2);
        [add_fd(fd), read_only_raw(&name, fd), ("-device", device)]
    };
    cdrom_fds(spec).into_iter().enumerate().flat_map(drive).collect()
}

/// The cloud-init seed.
pub(super) fn seed(spec: &LaunchSpec) -> Vec<Argument> {
    if spec.seed.is_none() || spec.boot.firmware().is_none() {
        return Vec::new();
    }
    vec![add_fd(SEED_FD), read_only_raw("seed", SEED_FD), ("-device", "virtio-blk-pci,drive=seed".to_owned())]
}

/// The UEFI firmware and its variable store.
pub(super) fn flash(spec: &LaunchSpec) -> Vec<Argument> {
    let Some(vars) = uefi_vars(spec) else { return Vec::new() };
    let code = json!({"driver": "file", "node-name": "uefi-code", "read-only": true, "filename": OVMF_CODE});
    let vars = json!({"driver": "file", "node-name": "uefi-vars", "filename": from_run_dir(vars, &spec.run_dir)});
    vec![("-blockdev", code.to_string()), ("-blockdev", vars.to_string())]
}

fn boot_image(spec: &LaunchSpec) -> Option<&BootImage> {
    spec.boot.firmware()?.image.as_ref()
}

fn uefi_vars(spec: &LaunchSpec) -> Option<&PathBuf> {
    spec.boot.firmware()?.uefi_vars.as_ref()
}

fn cdrom_fds(spec: &LaunchSpec) -> Vec<u32> {
    let image = boot_image(spec).filter(|image| image.format == ImageFormat::Iso).map(|_| IMAGE_FD);
    image.into_iter().chain(spec.cdrom.as_ref().map(|_| CDROM_FD)).collect()
}

fn add_fd(fd: u32) -> Argument {
    ("-add-fd", format!("fd={fd},set={fd}"))
}

fn inherited(fd: u32) -> Value {
    json!({"driver": "file", "read-only": true, "filename": format!("/dev/fdset/{fd}")})
}

fn read_only_raw(name: &str, fd: u32) -> Argument {
    ("-blockdev", json!({"driver": "raw", "node-name": name, "read-only": true, "file": inherited(fd)}).to_string())
}

/// A VM's writable files are beside its run directories. A path through `..` needs no rights on the directories above.
pub(super) fn from_run_dir(file: &Path, run_dir: &Path) -> String {
    let beside = run_dir.parent().and_then(|vm_dir| file.strip_prefix(vm_dir).ok());
    beside.map_or_else(|| file.to_owned(), |file| Path::new("..").join(file)).display().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::FirmwareBoot;

    fn machine(format: Option<ImageFormat>) -> LaunchSpec {
        let image = format.map(|format| BootImage { path: "/d/blobs/0a".into(), format });
        LaunchSpec {
            boot: Boot::Firmware { firmware: FirmwareBoot { image, uefi_vars: None } },
            disk: Some("/d/vms/7/disk.qcow2".into()),
            run_dir: "/d/vms/7/1".into(),
            ..LaunchSpec::default()
        }
    }

    fn disk_node(spec: &LaunchSpec) -> Value {
        let (_, node) = disk(spec).into_iter().find(|(option, _)| *option == "-blockdev").unwrap();
        serde_json::from_str(&node).unwrap()
    }

    #[test]
    fn every_backing_chain_has_an_explicit_end() {
        let overlay = disk_node(&machine(Some(ImageFormat::Qcow2)));
        assert_eq!(overlay["file"]["filename"], "disk.qcow2");
        assert_eq!(overlay.pointer("/backing/backing"), Some(&Value::Null));
        assert_eq!(disk_node(&machine(Some(ImageFormat::Raw)))["backing"]["driver"], "raw");
        let kernel = LaunchSpec { boot: Boot::default(), ..machine(None) };
        for self_contained in [machine(None), machine(Some(ImageFormat::Iso)), kernel] {
            assert_eq!(disk_node(&self_contained).get("backing"), Some(&Value::Null));
        }
    }

    #[test]
    fn the_disk_boots_before_the_image_iso_and_the_cdrom() {
        let spec = LaunchSpec { cdrom: Some("/d/blobs/0b".into()), ..machine(Some(ImageFormat::Iso)) };
        let devices = disk(&spec).into_iter().chain(cdroms(&spec)).filter(|(option, _)| *option == "-device");
        let order: Vec<String> = devices.map(|(_, device)| device.rsplit(',').next().unwrap().to_owned()).collect();
        assert_eq!(order, ["bootindex=1", "bootindex=2", "bootindex=3"]);
        let files = [(IMAGE_FD, Path::new("/d/blobs/0a")), (CDROM_FD, Path::new("/d/blobs/0b"))];
        assert_eq!(inherited_files(&spec), files);
    }
}
