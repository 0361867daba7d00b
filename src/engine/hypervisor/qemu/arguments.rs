//! Builds QEMU's command line, with a minimal set of devices and privileges.

use super::drives::{self, INITRD_FD, KERNEL_FD};
use super::{Accelerator, EXEC_SLOTS, JobVmSpec, files};
use crate::{Boot, CpuSpec, LaunchSpec, Nic};
use blixard_engine_host::process::command_line::VM_NAME_PREFIX;
use blixard_guest::CHANNEL_NAME_PREFIX;
use ipnetwork::{IpNetwork, Ipv4Network, Ipv6Network};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Descriptors of the two listening sockets that QEMU inherits. The `drives` module defines the others.
pub(super) const MONITOR_FD: u32 = 0;
pub(super) const CHANNEL_FD: u32 = 5;

/// The alias of the newest machine type. A VM is pinned to the versioned type behind it.
pub(super) const MACHINE_ALIAS: &str = "q35";

/// A CPU model with this prefix stands for the host's default CPU.
pub(super) const DEFAULT_CPU_PREFIX: &str = "host-";

/// The limit on TCG's translation cache. The default of up to 1 GiB would not fit in the VM's cgroup.
pub const TCG_CACHE_MIB: u64 = 128;

/// The arguments after the program name. Files are given as descriptors or relative to the run directory, because the
/// process may lack access to the parent directories.
pub(super) fn arguments(spec: &LaunchSpec, accelerator: Accelerator) -> Vec<String> {
    let mut args = ArgList(Vec::new());
    args.add("-name", format!("{VM_NAME_PREFIX}{}", escape(&spec.run_dir.display().to_string())));
    args.add("-uuid", spec.uuid.clone());
    args.base(accelerator, spec.memory_bytes, spec.cpus, spec.cpu.as_ref());
    if spec.is_incoming {
        args.flag("-S").add("-incoming", "defer");
    }
    args.board(spec.machine_type.as_deref().unwrap_or(MACHINE_ALIAS), &drives::machine_properties(spec));
    // QEMU stays alive after a power-off or panic, so that the daemon can query the reason later. A reset reboots.
    args.add("-action", "reboot=reset,shutdown=pause,panic=pause");
    args.boot(spec, accelerator);
    args.add("-chardev", format!("socket,id=monitor,fd={MONITOR_FD},server=on,wait=off"));
    args.add("-qmp", "chardev:monitor");
    args.add("-chardev", format!("pipe,id=console,path={}", files::CONSOLE));
    args.add("-serial", "chardev:console");
    args.add("-chardev", format!("socket,id=channel,fd={CHANNEL_FD},server=on,wait=off"));
    // Port 0 is reserved for a console.
    args.add("-device", format!("virtio-serial-pci,max_ports={}", 2 + EXEC_SLOTS));
    args.add("-device", format!("virtserialport,chardev=channel,name={CHANNEL_NAME_PREFIX}0"));
    for number in 1..=EXEC_SLOTS {
        let socket = format!("path={}{number}", files::EXEC_SOCKET);
        args.add("-chardev", format!("socket,id=visit{number},{socket},server=on,wait=off"));
        args.add("-device", format!("virtserialport,chardev=visit{number},name={CHANNEL_NAME_PREFIX}{number}"));
    }
    args.extend(drives::disk(spec));
    if let Some(nic) = &spec.nic {
        match &nic.tap {
            Some(tap) => args.add("-netdev", super::network::tap(tap, accelerator)),
            None => args.add("-netdev", user_network(nic)),
        };
        let mtu = nic.mtu.map(|mtu| format!(",host_mtu={mtu}")).unwrap_or_default();
        // No option ROM: network boot is not used.
        args.add("-device", format!("virtio-net-pci,netdev=net,mac={}{mtu},romfile=", nic.mac));
    }
    // The guest kernel reports panics through this device.
    args.add("-device", "pvpanic-pci");
    // Guests name devices by PCI slot, so a new device goes after the existing ones.
    args.add("-device", "virtio-rng-pci");
    args.extend(drives::seed(spec)).extend(drives::cdroms(spec));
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
    if job.network {
        // User-mode networking with QEMU's default addresses.
        args.add("-netdev", "user,id=net").add("-device", "virtio-net-pci,netdev=net,romfile=");
        kernel_args.push_str(" blixard.ip=10.0.2.15/24 blixard.gw=10.0.2.2 blixard.dns=10.0.2.3");
    }
    args.add("-append", kernel_args);
    args.0
}

/// Configures user-mode networking with the guest's own subnet, so that its address and gateway are the same as on a
/// bridge. If the subnet is too small for the four addresses that QEMU needs, QEMU's default subnet is used and the
/// guest has no connectivity.
fn user_network(nic: &Nic) -> String {
    let networks = user_networks(nic).into_iter().map(|(guest, host, dns)| {
        let (net, prefix) = (guest.network(), guest.prefix());
        match guest {
            IpNetwork::V4(_) => format!(",net={net}/{prefix},host={host},dhcpstart={},dns={dns}", guest.ip()),
            IpNetwork::V6(_) => format!(",ipv6-prefix={net},ipv6-prefixlen={prefix},ipv6-host={host},ipv6-dns={dns}"),
        }
    });
    std::iter::once("user,id=net".to_owned()).chain(networks).collect()
}

/// The guest, gateway and DNS server addresses of each subnet that is large enough.
fn user_networks(nic: &Nic) -> Vec<(IpNetwork, IpAddr, IpAddr)> {
    let gateway_of = |network: IpNetwork| nic.gateways.iter().find(|g| network.contains(**g)).copied();
    let network = |(address, prefix): &(IpAddr, u8)| {
        let guest = IpNetwork::new(*address, *prefix).ok()?;
        match (guest, gateway_of(guest)?) {
            (IpNetwork::V4(v4), host @ IpAddr::V4(gateway)) if *prefix <= 29 => {
                Some((guest, host, spare_v4(v4, gateway).into()))
            }
            (IpNetwork::V6(v6), host @ IpAddr::V6(gateway)) if *prefix <= 125 => {
                Some((guest, host, spare_v6(v6, gateway).into()))
            }
            _ => None,
        }
    };
    nic.addresses.iter().filter_map(network).collect()
}

/// An address for QEMU's DNS server: the last one in the subnet that neither the guest nor the gateway has.
fn spare_v4(guest_network: Ipv4Network, gateway: Ipv4Addr) -> Ipv4Addr {
    let last = u32::from(guest_network.broadcast());
    let free = |a: &Ipv4Addr| *a != guest_network.ip() && *a != gateway;
    (1..=3).map(|back| Ipv4Addr::from(last.wrapping_sub(back))).find(free).unwrap_or(gateway)
}

/// The IPv6 version of [`spare_v4`].
fn spare_v6(guest_network: Ipv6Network, gateway: Ipv6Addr) -> Ipv6Addr {
    let last = u128::from(guest_network.broadcast());
    let free = |a: &Ipv6Addr| *a != guest_network.ip() && *a != gateway;
    (1..=3).map(|back| Ipv6Addr::from(last.wrapping_sub(back))).find(free).unwrap_or(gateway)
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
    fn base(&mut self, accelerator: Accelerator, memory_bytes: u64, cpus: u32, cpu: Option<&CpuSpec>) -> &mut ArgList {
        self.flag("-nodefaults").flag("-no-user-config").add("-display", "none");
        self.add("-sandbox", "on,obsolete=deny,elevateprivileges=deny,spawn=deny,resourcecontrol=deny");
        let (accel, default_model) = match accelerator {
            Accelerator::Kvm => ("kvm".to_owned(), "host"),
            // Without SVM, QEMU omits the CPUID leaf with the address sizes. Linux then assumes 48 bits although it
            // uses 5-level paging, and returns corrupt paths in /proc.
            Accelerator::Tcg => (format!("tcg,thread=multi,tb-size={TCG_CACHE_MIB}"), "max,min-xlevel=0x8000000a"),
        };
        let named = cpu.filter(|cpu| !cpu.model.starts_with(DEFAULT_CPU_PREFIX));
        // Without `enforce`, QEMU drops the features that the host lacks, even if a migrated guest is using them.
        let model = named.map_or_else(|| default_model.to_owned(), |cpu| format!("{},enforce=on", cpu.model));
        let memory = match cpu.map_or(0, |cpu| cpu.memory_padding_bytes) {
            0 => format!("{}M", memory_bytes >> 20),
            padding_bytes => format!("{}K", memory_bytes.saturating_add(padding_bytes) >> 10),
        };
        // Nested virtualisation would expose much more of the host's kernel to an untrusted guest.
        self.add("-accel", accel).add("-cpu", format!("{model},vmx=off,svm=off"));
        self.add("-m", memory).add("-smp", cpus.to_string())
    }

    /// With `graphics=off` SeaBIOS uses the serial port as its screen.
    fn board(&mut self, machine_type: &str, properties: &str) -> &mut ArgList {
        self.add("-machine", format!("{},vmport=off,graphics=off,usb=off,smm=off,{properties}", escape(machine_type)))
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
                self.add("-boot", "strict=on").extend(drives::flash(spec))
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
    if let Some(nic) = &spec.nic {
        kernel_args.extend(nic.addresses.iter().map(|(address, prefix)| format!("blixard.ip={address}/{prefix}")));
        kernel_args.extend(nic.gateways.iter().map(|gateway| format!("blixard.gw={gateway}")));
        kernel_args.extend(nic.mtu.map(|mtu| format!("blixard.mtu={mtu}")));
        kernel_args.extend(nic.dns.iter().map(|server| format!("blixard.dns={server}")));
        kernel_args.extend(nic.search.iter().map(|domain| format!("blixard.search={domain}")));
        let servers = if nic.tap.is_none() { user_networks(nic) } else { Vec::new() };
        kernel_args.extend(servers.iter().map(|(_, _, dns)| format!("blixard.dns={dns}")));
    }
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

    #[test]
    fn the_user_network_uses_the_guest_subnet() {
        let nic = |addresses: &[(&str, u8)], gateways: &[&str]| Nic {
            tap: None,
            mac: "52:54:00:00:00:01".into(),
            addresses: addresses.iter().map(|(a, prefix)| (a.parse().unwrap(), *prefix)).collect(),
            gateways: gateways.iter().map(|g| g.parse().unwrap()).collect(),
            ..Nic::default()
        };
        let v4 = "user,id=net,net=10.42.0.0/16,host=10.42.0.1,dhcpstart=10.42.0.7,dns=10.42.255.254";
        assert_eq!(user_network(&nic(&[("10.42.0.7", 16)], &["10.42.0.1"])), v4);
        let crowded = "user,id=net,net=10.0.0.0/29,host=10.0.0.6,dhcpstart=10.0.0.5,dns=10.0.0.4";
        assert_eq!(user_network(&nic(&[("10.0.0.5", 29)], &["10.0.0.6"])), crowded);
        let v6 = "user,id=net,ipv6-prefix=fd00:1::,ipv6-prefixlen=64,ipv6-host=fd00:1::1,\
                  ipv6-dns=fd00:1::ffff:ffff:ffff:fffe";
        assert_eq!(user_network(&nic(&[("fd00:1::2", 64)], &["fd00:1::1"])), v6);
        assert_eq!(user_network(&nic(&[("10.0.0.1", 31)], &["10.0.0.0"])), "user,id=net");
        assert_eq!(user_network(&nic(&[("10.0.0.5", 24)], &[])), "user,id=net");
    }

    #[test]
    fn commas_in_paths_are_escaped() {
        let spec = LaunchSpec {
            vm: 1,
            generation: 1,
            uuid: "00000000-0000-0000-0000-000000000001".into(),
            cpus: 1,
            memory_bytes: 128 << 20,
            disk: Some("/a,b/di,sk".into()),
            nic: Some(Nic {
                tap: None,
                mac: "52:54:00:00:00:01".into(),
                addresses: vec![("10.42.0.2".parse().unwrap(), 16)],
                gateways: vec!["10.42.0.1".parse().unwrap()],
                ..Nic::default()
            }),
            run_dir: "/a,b/1".into(),
            run_as: None,
            cgroups: Vec::new(),
            ..LaunchSpec::default()
        };
        let args = arguments(&spec, Accelerator::Kvm).join(" ");
        assert!(args.contains("guest=/a,,b/1 "), "{args}");
        assert!(args.contains(r#""filename":"disk.qcow2""#), "{args}");
        assert!(args.contains("blixard.ip=10.42.0.2/16 blixard.gw=10.42.0.1"), "{args}");
        assert!(!args.contains("tsc_early_khz"), "only needed under TCG: {args}");
    }

    #[test]
    fn no_guest_gets_nested_virtualisation() {
        let job = JobVmSpec { cpus: 1, memory_bytes: 1 << 30, kernel: "k", initrd: "i", cmdline: "", network: false };
        let lines =
            [arguments(&LaunchSpec::default(), Accelerator::Kvm), for_job(&job, Accelerator::Kvm), for_kvm_probe()];
        for args in lines.map(|args| args.join(" ")) {
            assert!(args.contains("-cpu host,vmx=off,svm=off "), "{args}");
        }
    }
}
