//! Builds QEMU's command line, with a minimal set of devices and privileges.

use super::cpu::host_model;
use super::devices::{self, INITRD_FD, KERNEL_FD, flash, nic};
use super::template::MAIN_BLOCK;
use super::{Accelerator, JobVmSpec, files};
use crate::{Boot, LaunchSpec};
use blixard_engine_host::process::command_line::VM_NAME_PREFIX;
use blixard_guest::CHANNEL_NAME_PREFIX;

/// The monitor's listening socket, which QEMU inherits. The `devices` module defines the other descriptors.
const MONITOR_FD: u32 = 0;

/// The alias of the newest machine type. A VM is pinned to the versioned type behind it.
pub(super) const MACHINE_ALIAS: &str = "q35";

/// The limit on TCG's translation cache. The default of up to 1 GiB would not fit in the VM's cgroup.
pub const TCG_CACHE_MIB: u64 = 128;

/// The Hyper-V features that need nothing but KVM on the host, so that they do not limit migration (QEMU's
/// docs/system/i386/hyperv.rst). Running guests depend on them, so a change takes a new layout.
const HYPER_V: &str = "hv-relaxed=on,hv-vapic=on,hv-spinlocks=0x1fff,hv-time=on,hv-vpindex=on,hv-synic=on,hv-stimer=on";

/// The arguments after the program name. Files are given as descriptors or relative to the run directory, because the
/// process may lack access to the parent directories.
pub(super) fn arguments(spec: &LaunchSpec, accelerator: Accelerator, cpu: Option<&str>) -> Vec<String> {
    let mut args = ArgList(Vec::new());
    args.add("-name", format!("{VM_NAME_PREFIX}{}", escape(&spec.run_dir.display().to_string())));
    args.add("-uuid", spec.uuid.clone());
    let padding_bytes = spec.cpu.as_ref().map_or(0, |cpu| cpu.memory_padding_bytes);
    let bytes = spec.memory_bytes.saturating_add(padding_bytes);
    let is_enlightened = spec.is_windows && accelerator == Accelerator::Kvm;
    let enlightened = is_enlightened.then(|| format!("{},{HYPER_V}", cpu.unwrap_or(host_model(accelerator))));
    args.base(accelerator, bytes, spec.cpus, enlightened.as_deref().or(cpu));
    if spec.template.is_some() {
        let path = format!("/proc/self/fd/{}", devices::template_fd(spec));
        args.add("-object", format!("memory-backend-file,id={MAIN_BLOCK},size={bytes},share=off,mem-path={path}"));
        args.add("-machine", format!("memory-backend={MAIN_BLOCK}"));
    }
    if spec.is_incoming {
        args.flag("-S").add("-incoming", "defer");
    } else if spec.devices.uses_ceph() {
        args.flag("-S");
    }
    args.board(spec.machine_type.as_deref().unwrap_or(MACHINE_ALIAS), &devices::machine_properties(spec));
    if spec.is_windows {
        args.windows_clock(accelerator);
    }
    // QEMU stays alive after a power-off or panic, so that the daemon can query the reason later. A reset reboots.
    args.add("-action", "reboot=reset,shutdown=pause,panic=pause");
    args.boot(spec, accelerator);
    args.add("-chardev", format!("socket,id=monitor,fd={MONITOR_FD},server=on,wait=off"));
    args.add("-qmp", "chardev:monitor");
    args.add("-chardev", format!("pipe,id=console,path={}", files::CONSOLE));
    args.add("-serial", "chardev:console");
    args.extend(devices::arguments(spec, accelerator));
    args.0
}

/// A VM that only shows whether KVM works. Its monitor is on standard input.
pub(super) fn for_kvm_probe() -> Vec<String> {
    let mut args = ArgList(Vec::new());
    args.base(Accelerator::Kvm, 16 << 20, 1, None).board(MACHINE_ALIAS, "sata=off");
    args.flag("-S").add("-qmp", "stdio");
    args.0
}

/// A QEMU without a machine, which only answers queries on standard input.
pub(super) fn for_queries(accelerator: Accelerator) -> Vec<String> {
    let mut args = ArgList(Vec::new());
    args.flag("-nodefaults").flag("-no-user-config").add("-display", "none").add("-machine", "none");
    args.add("-accel", if accelerator == Accelerator::Kvm { "kvm" } else { "tcg,tb-size=1" }).add("-qmp", "stdio");
    args.0
}

/// The arguments of a single-job VM. Its files are in the job's sandbox.
pub(super) fn for_job(job: &JobVmSpec, accelerator: Accelerator) -> Vec<String> {
    let mut args = ArgList(Vec::new());
    args.base(accelerator, job.memory_bytes, job.cpus, None).board(MACHINE_ALIAS, "sata=off").flag("-no-reboot");
    args.add("-kernel", job.kernel).add("-initrd", job.initrd);
    // With `panic=-1`, a kernel panic stops the VM and so ends the job.
    let mut kernel_args = format!("console=ttyS0 {} panic=-1 blixard.job", tuned_cmdline(job.cmdline, accelerator));
    args.add("-chardev", "socket,id=channel,fd=0");
    args.add("-device", "virtio-serial-pci,max_ports=2");
    args.add("-device", format!("virtserialport,chardev=channel,name={CHANNEL_NAME_PREFIX}0"));
    args.add("-chardev", "file,id=console,path=/dev/fd/1").add("-serial", "chardev:console");
    if let Some(disk) = job.disk {
        args.add("-blockdev", format!("driver=file,node-name=disk,read-only=on,locking=off,filename={disk}"));
        args.add("-device", "virtio-blk-pci,drive=disk");
    }
    for (serial, socket) in job.nbd_disks {
        let source = match socket {
            Some(path) => {
                format!("driver=raw,file.driver=nbd,file.server.type=unix,file.server.path={path},snapshot=on")
            }
            None => "driver=null-co,size=1048576,read-zeroes=on".to_owned(),
        };
        args.add("-drive", format!("if=none,id={serial},{source},werror=report,rerror=report"));
        args.add("-device", format!("virtio-blk-pci,drive={serial},serial={serial}"));
    }
    if job.network {
        // User-mode networking with QEMU's default addresses.
        args.add("-netdev", "user,id=net").add("-device", "virtio-net-pci,netdev=net,romfile=");
        kernel_args.push_str(" blixard.ip=10.0.2.15/24 blixard.gw=10.0.2.2 blixard.dns=10.0.2.3");
    }
    args.add("-append", kernel_args);
    args.0
}

struct ArgList(Vec<String>);

impl ArgList {
    fn add(&mut self, option: &str, value: impl Into<String>) -> &mut ArgList {
        self.0.extend([option.to_owned(), value.into()]);
        self
    }

    fn extend(&mut self, arguments: Vec<(&str, String)>) -> &mut ArgList {
        arguments.into_iter().fold(self, |args, (option, value)| args.add(option, value))
    }

    /// The sandbox, CPUs and memory of every guest.
    fn base(&mut self, accelerator: Accelerator, memory_bytes: u64, cpus: u32, cpu: Option<&str>) -> &mut ArgList {
        self.flag("-nodefaults").flag("-no-user-config").add("-display", "none");
        self.add("-sandbox", "on,obsolete=deny,elevateprivileges=deny,spawn=deny,resourcecontrol=deny");
        let accel = match accelerator {
            Accelerator::Kvm => "kvm".to_owned(),
            Accelerator::Tcg => format!("tcg,thread=multi,tb-size={TCG_CACHE_MIB}"),
        };
        let model = cpu.unwrap_or(host_model(accelerator));
        let memory = match memory_bytes % (1 << 20) {
            0 => format!("{}M", memory_bytes >> 20),
            _ => format!("{}K", memory_bytes >> 10),
        };
        // Nested virtualisation would expose much more of the host's kernel to an untrusted guest.
        self.add("-accel", accel).add("-cpu", format!("{model},vmx=off,svm=off"));
        self.add("-m", memory).add("-smp", cpus.to_string())
    }

    /// With `graphics=off` SeaBIOS uses the serial port as its screen. Without `smm=off`, the GRUB of Debian 13's cloud
    /// image hangs in `terminal_output gfxterm serial` on a machine that has no VGA card.
    fn board(&mut self, machine_type: &str, properties: &str) -> &mut ArgList {
        self.add("-machine", format!("{},vmport=off,graphics=off,usb=off,smm=off,{properties}", escape(machine_type)))
    }

    /// Windows keeps local time in the RTC, and counts its ticks. It would prefer the HPET, which is slow in a VM.
    fn windows_clock(&mut self, accelerator: Accelerator) {
        self.add("-rtc", "base=localtime,driftfix=slew").add("-machine", "hpet=off");
        if accelerator == Accelerator::Kvm {
            self.add("-global", "kvm-pit.lost_tick_policy=discard");
        }
    }

    fn boot(&mut self, spec: &LaunchSpec, accelerator: Accelerator) -> &mut ArgList {
        match &spec.boot {
            Boot::Kernel(boot) => {
                self.add("-kernel", format!("/proc/self/fd/{KERNEL_FD}"));
                self.add("-initrd", format!("/proc/self/fd/{INITRD_FD}"));
                self.add("-append", kernel_arguments(spec, &boot.cmdline, accelerator))
            }
            Boot::Firmware { .. } => {
                // Without this hint cloud-init probes the metadata addresses of public clouds.
                // Without dsmode, bootcmd would run before the network is up. The seed cannot override this.
                self.add("-smbios", "type=1,serial=ds=nocloud;dsmode=net");
                self.add("-boot", "strict=on").extend(flash::arguments(spec))
            }
        }
    }

    fn flag(&mut self, option: &str) -> &mut ArgList {
        self.0.push(option.to_owned());
        self
    }
}

/// Escapes a QEMU option value by doubling its commas.
fn escape(value: &str) -> String {
    value.replace(',', ",,")
}

fn kernel_arguments(spec: &LaunchSpec, cmdline: &str, accelerator: Accelerator) -> String {
    let mut kernel_args = vec!["console=ttyS0".to_owned(), tuned_cmdline(cmdline, accelerator)];
    kernel_args.extend(spec.devices.nic().into_iter().flat_map(nic::kernel_arguments));
    kernel_args.join(" ")
}

/// The image's kernel arguments. Under TCG, adds presets that skip the kernel's timer calibration, which is slow and
/// inaccurate under emulation.
fn tuned_cmdline(cmdline: &str, accelerator: Accelerator) -> String {
    if accelerator == Accelerator::Kvm {
        return cmdline.to_owned();
    }
    let clock = steady_tsc_khz().map(|khz| format!(" tsc_early_khz={khz} lpj={} tsc=reliable", khz * 4));
    format!("{cmdline} no_timer_check{}", clock.unwrap_or_default())
}

/// The host's TSC frequency, which TCG passes through to the guest. /proc/cpuinfo shows it only if the host is itself a
/// VM with a constant clock. On bare metal it shows the core's current frequency, but KVM is used there anyway.
fn steady_tsc_khz() -> Option<u64> {
    let info = std::fs::read_to_string("/proc/cpuinfo").ok()?;
    let value = |key: &str| info.lines().find(|l| l.starts_with(key)).and_then(|l| l.split_once(": ")).map(|(_, v)| v);
    let flags = value("flags")?;
    if !["hypervisor", "constant_tsc"].iter().all(|f| flags.split(' ').any(|flag| flag == *f)) {
        return None;
    }
    // "2596.122": megahertz with three decimals.
    value("cpu MHz")?.replace('.', "").parse().ok().filter(|khz| (500_000..10_000_000).contains(khz))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Address, BlockSource, Device, DeviceKind, Devices, FirmwareBoot, FirstLayout, Nic, Qcow2Chain};

    fn visible_hardware(title: &str, spec: &LaunchSpec) -> String {
        let visible = ["-machine", "-cpu", "-smp", "-smbios", "-boot", "-serial", "-device", "-global", "-rtc"];
        let is_visible = |property: &&str| !["error=", "interval="].iter().any(|end| property.contains(end));
        let mut text = format!("# {title}\n");
        for pair in arguments(spec, Accelerator::Kvm, None).windows(2).filter(|pair| visible.contains(&&*pair[0])) {
            text += &format!("{} {}\n", pair[0], Vec::from_iter(pair[1].split(',').filter(is_visible)).join(","));
        }
        text
    }

    /// Running guests migrate into this hardware, and installed ones name their devices by it. Never change the file:
    /// a change that a guest can see takes a new layout number.
    #[test]
    fn layout_0_is_frozen() {
        let firmware = |vars: Option<&str>| Boot::Firmware {
            firmware: FirmwareBoot {
                uefi_vars: vars.map(|path| crate::VarStore::File(path.into())),
                ..FirmwareBoot::default()
            },
        };
        let cases = [
            ("kernel", Boot::default(), false, 0),
            ("kernel, disk, CD-ROM", Boot::default(), true, 1),
            ("BIOS", firmware(None), true, 0),
            ("UEFI, two CD-ROMs", firmware(Some("vars")), true, 2),
        ];
        let mut text = String::new();
        for (title, boot, has_disk, cdroms) in cases {
            let parts = FirstLayout {
                disk: has_disk.then(Qcow2Chain::default),
                nic: Some(Nic { mac: "MAC".into(), mtu: has_disk.then_some(1450), ..Nic::default() }),
                seed: boot.firmware().map(|_| "seed".into()),
                cdroms: vec!["iso".into(); cdroms],
            };
            let spec = LaunchSpec { boot, cpus: 1, devices: parts.into(), ..LaunchSpec::default() };
            text += &visible_hardware(title, &spec);
        }
        assert!(text == include_str!("devices/layout-0.txt"), "{text}");
    }

    #[test]
    fn layout_1_is_frozen() {
        let parts = FirstLayout {
            disk: Some(Qcow2Chain::default()),
            nic: Some(Nic { tap: Some("tap".into()), mac: "MAC".into(), queues: Some(2), ..Nic::default() }),
            seed: Some("seed".into()),
            cdroms: vec!["iso".into()],
        };
        let mut spec = LaunchSpec { cpus: 2, devices: Devices { layout: 1, ..parts.into() }, ..LaunchSpec::default() };
        spec.devices.list[3].address = Address::Scsi(0);
        let mut text = visible_hardware("every device", &spec);
        spec.devices.list.retain(|device| device.name == "net");
        spec.machine_type = Some("pc-q35-10.2".into());
        text += &visible_hardware("no disk, a newer machine", &spec);
        let source = BlockSource::Qcow2(Qcow2Chain::default());
        let added = [
            ("disk", Address::Sata(0), DeviceKind::Disk(source.clone())),
            ("vol1", Address::Bridge(1), DeviceKind::Volume { serial: "data".into(), source }),
            ("net2", Address::Bridge(2), DeviceKind::Nic(Nic { mac: "MAC".into(), is_e1000e: true, ..Nic::default() })),
            ("display", Address::Pci(9), DeviceKind::Display),
            ("tpm", Address::Board, DeviceKind::Tpm("tpm".into())),
        ];
        spec.devices.list = added.map(|(name, address, kind)| Device { name: name.into(), address, kind }).into();
        text += &visible_hardware("optional devices", &spec);
        assert!(text == include_str!("devices/layout-1.txt"), "{text}");
    }

    #[test]
    fn layout_2_is_frozen() {
        let drive =
            |port| Device { name: format!("cdrom{port}"), address: Address::Usb(port), kind: DeviceKind::Cdrom(None) };
        let mut spec = LaunchSpec { cpus: 1, ..LaunchSpec::default() };
        spec.devices.layout = 2;
        spec.devices.list = vec![drive(0), drive(1)];
        let text = visible_hardware("USB drives", &spec);
        assert!(text == include_str!("devices/layout-2.txt"), "{text}");
    }

    #[test]
    fn layout_3_is_frozen() {
        let mut spec =
            LaunchSpec { cpus: 1, generation_id: Some("GUID".into()), is_windows: true, ..Default::default() };
        spec.boot = Boot::Firmware { firmware: FirmwareBoot::default() };
        spec.devices.layout = 3;
        spec.has_qemu_ga_port = true;
        let text = visible_hardware("Windows", &spec);
        assert!(text == include_str!("devices/layout-3.txt"), "{text}");
        assert!(!arguments(&spec, Accelerator::Tcg, None).join(" ").contains("hv-"));
    }

    #[test]
    fn commas_in_paths_are_escaped() {
        let spec = LaunchSpec {
            vm: 1,
            generation: 1,
            uuid: "00000000-0000-0000-0000-000000000001".into(),
            cpus: 1,
            memory_bytes: 128 << 20,
            devices: FirstLayout {
                disk: Some(Qcow2Chain { active: "/a,b/di,sk".into(), ..Qcow2Chain::default() }),
                nic: Some(Nic {
                    tap: None,
                    mac: "52:54:00:00:00:01".into(),
                    addresses: vec![("10.42.0.2".parse().unwrap(), 16)],
                    gateways: vec!["10.42.0.1".parse().unwrap()],
                    ..Nic::default()
                }),
                ..FirstLayout::default()
            }
            .into(),
            run_dir: "/a,b/1".into(),
            run_as: None,
            cgroups: Vec::new(),
            ..LaunchSpec::default()
        };
        let args = arguments(&spec, Accelerator::Kvm, None).join(" ");
        assert!(args.contains("guest=/a,,b/1 "), "{args}");
        assert!(args.contains(r#""filename":"disk.qcow2""#), "{args}");
        assert!(args.contains("blixard.ip=10.42.0.2/16 blixard.gw=10.42.0.1"), "{args}");
        assert!(!args.contains("tsc_early_khz"), "only needed under TCG: {args}");
    }

    #[test]
    fn no_guest_gets_nested_virtualisation() {
        let job = JobVmSpec {
            nbd_disks: &[],
            cpus: 1,
            memory_bytes: 1 << 30,
            kernel: "k",
            initrd: "i",
            cmdline: "",
            disk: None,
            network: false,
        };
        let lines = [
            arguments(&LaunchSpec::default(), Accelerator::Kvm, None),
            for_job(&job, Accelerator::Kvm),
            for_kvm_probe(),
        ];
        for args in lines.map(|args| args.join(" ")) {
            assert!(args.contains("-cpu host,vmx=off,svm=off "), "{args}");
        }
    }
}
