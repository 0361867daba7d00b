//! Benchmark of launching VMs from a disk image: the time to the firmware's first output against plain QEMU and
//! libvirt, and the disk space of 20 VMs. Plain QEMU runs with few devices, and with the same ones as Blixard's. Only
//! Blixard's time includes creating the overlay, the cloud-init seed and the tap.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

#[path = "peers/mod.rs"]
mod peers;

use jiff::Timestamp;
use peers::qemu::Machine;
use peers::steps::{Steps, median};
use peers::{Node, summary};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// A hybrid ISO, which also boots as a disk.
const GRUB: &str = "/usr/lib/grub-rescue/grub-rescue-cdrom.iso";
const SPEC: &str = "image=grub memory=128M disk=1G\n";
const ROUNDS: usize = 9;
const VMS: usize = 20;
/// Lets the previous contender finish its clean-up.
const SETTLE_TIME: Duration = Duration::from_millis(200);
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(120);

fn run(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// Milliseconds from `start` until the console's log has a byte. Every contender is polled in the same way.
fn first_output_ms(start: Instant, log: &Path) -> f64 {
    while std::fs::metadata(log).map_or(0, |log| log.len()) == 0 {
        assert!(start.elapsed() < OUTPUT_TIMEOUT, "no output in {}", log.display());
        std::thread::sleep(Duration::from_millis(1));
    }
    start.elapsed().as_secs_f64() * 1e3
}

fn ctl(node: &Node, id: u64, verbs: &str, state: &str) {
    node.write(&format!("vms/{id}/ctl"), &format!("{verbs}\n"));
    assert_eq!(node.read(&format!("vms/{id}/wait")).trim(), state);
}

fn blixard_ms(node: &Node, steps: &mut Steps) -> f64 {
    let (start, started_at) = (Instant::now(), Timestamp::now());
    let id = node.new_vms(SPEC)[0];
    node.write(&format!("vms/{id}/ctl"), "start\n");
    let time = first_output_ms(start, &node.data().join(format!("vms/{id}/1/console.out")));
    steps.record(&node.log(), started_at, time);
    ctl(node, id, "kill", "stopped");
    time
}

/// Plain QEMU with the devices and the seed of one of the node's VMs.
fn same_devices(node: &Node, peers: &Peers) -> Machine {
    let id = node.new_vms(SPEC)[0];
    ctl(node, id, "start", "running");
    let seed = node.data().join(format!("vms/{id}/1/seed.img"));
    let machine = Machine::like(node.qemu_pid(&id.to_string()), &[peers.file("image"), seed], None);
    ctl(node, id, "kill", "stopped");
    machine
}

fn same_devices_ms(machine: &Machine) -> f64 {
    machine.create_disk("1G");
    let start = Instant::now();
    let _qemu = machine.spawn(&[]);
    first_output_ms(start, &machine.console_log())
}

/// The files and settings of the other contenders.
struct Peers {
    directory: tempfile::TempDir,
    kvm: bool,
}

impl Peers {
    fn new(kvm: bool) -> Peers {
        let peers = Peers { directory: tempfile::tempdir().unwrap(), kvm };
        // libvirt runs QEMU as its own user.
        std::fs::set_permissions(peers.directory.path(), PermissionsExt::from_mode(0o777)).unwrap();
        run(Command::new("qemu-img").args(["convert", "-f", "raw", "-O", "qcow2", GRUB]).arg(peers.file("image")));
        let create = ["create", "-f", "qcow2", "-F", "qcow2", "-b"];
        run(Command::new("qemu-img").args(create).args([peers.file("image"), peers.file("overlay")]).arg("1G"));
        peers
    }

    fn file(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn fresh_log(&self) -> PathBuf {
        let _not_there_yet = std::fs::remove_file(self.file("log"));
        self.file("log")
    }

    fn qemu_ms(&self) -> f64 {
        let processor = if self.kvm { "-accel kvm -cpu host" } else { "-accel tcg,thread=multi,tb-size=128 -cpu max" };
        let rest = "-nodefaults -no-user-config -display none -m 128M -serial file:log \
            -machine q35,vmport=off,graphics=off,usb=off,smm=off,sata=off -drive file=overlay,format=qcow2,if=virtio \
            -netdev user,id=net -device virtio-net-pci,netdev=net,romfile= -device virtio-rng-pci";
        let mut command = Command::new("qemu-system-x86_64");
        command.args(processor.split(' ')).args(rest.split(' ')).current_dir(self.directory.path());
        let (log, start) = (self.fresh_log(), Instant::now());
        let mut qemu = command.stdin(Stdio::null()).spawn().unwrap();
        let time = first_output_ms(start, &log);
        qemu.kill().unwrap();
        qemu.wait().unwrap();
        time
    }

    fn libvirt_ms(&self) -> f64 {
        let (log, definition) = (self.fresh_log(), self.file("domain.xml"));
        let domain = format!(
            "<domain type='{}'><name>blixard-launch</name><memory unit='MiB'>128</memory><vcpu>1</vcpu>\
             <os><type arch='x86_64' machine='q35'>hvm</type><bios useserial='yes'/></os><features><acpi/></features>\
             <cpu mode='maximum'/><devices><controller type='usb' model='none'/><memballoon model='none'/>\
             <disk type='file'><driver type='qcow2'/><source file='{}'/><target dev='vda' bus='virtio'/></disk>\
             <serial type='file'><source path='{}'/></serial></devices></domain>",
            if self.kvm { "kvm" } else { "qemu" },
            self.file("overlay").display(),
            log.display()
        );
        std::fs::write(&definition, domain).unwrap();
        let virsh = |verb: &str| {
            let mut command = Command::new("virsh");
            command.args(["-q", "-c", "qemu:///system", verb]).stdout(Stdio::null());
            command
        };
        let start = Instant::now();
        run(virsh("create").arg(definition));
        let time = first_output_ms(start, &log);
        run(virsh("destroy").arg("blixard-launch"));
        time
    }
}

fn launch_times(node: &Node, peers: &Peers) {
    let machine = same_devices(node, peers);
    let mut steps = Steps::default();
    let (mut ours, mut few, mut same, mut libvirt) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    // Interleaved, so that a change of the host's load affects all alike.
    for _ in 0..ROUNDS {
        std::thread::sleep(SETTLE_TIME);
        ours.push(blixard_ms(node, &mut steps));
        std::thread::sleep(SETTLE_TIME);
        few.push(peers.qemu_ms());
        std::thread::sleep(SETTLE_TIME);
        same.push(same_devices_ms(&machine));
        libvirt.push(peers.libvirt_ms());
    }
    let ours = median(ours);
    let row =
        |name: &str, ms: f64, target: &str| println!("  {name:<30} {ms:>6.0} ms   ratio {:.2}{target}", ours / ms);
    println!("launch to the firmware's first output, median of {ROUNDS}");
    println!("  {:<30} {ours:>6.0} ms", "blixard");
    row("plain QEMU, few devices", median(few), "");
    let (same, libvirt) = (median(same), median(libvirt));
    row("plain QEMU, the same devices", same, " (target: at most 1.3)");
    row("virsh create", libvirt, " (target: below 1)");
    for (peer, peer_ms) in [("QEMU with the same devices", same), ("`virsh create`", libvirt)] {
        summary::row("a launch, to the firmware's first output", ours, "ms", peer, peer_ms);
    }
    steps.print("firmware's first output");
}

fn disk_space(node: &Node) {
    let used_kib = || -> f64 {
        let usage = run(Command::new("du").arg("-sk").args(["vms", "blobs"]).current_dir(node.data()));
        usage.lines().map(|line| line.split('\t').next().unwrap().parse::<f64>().unwrap()).sum()
    };
    let before = used_kib();
    let row = |when: &str| {
        let mib = (used_kib() - before) / 1024.0 / VMS as f64;
        println!("  {when:<14} {mib:>8.2} MiB");
        mib
    };
    println!("disk space per VM, {VMS} VMs of one image (target: under 2 MiB before they boot)");
    let ids = node.new_vms(&SPEC.repeat(VMS));
    row("created");
    ids.iter().for_each(|id| ctl(node, *id, "start\npause", "paused"));
    summary::row_without_peer("the disk space of a started VM", row("started"), "MiB");
    ids.iter().for_each(|id| ctl(node, *id, "kill", "stopped"));
    summary::row_without_peer("the disk space of a stopped VM", row("stopped"), "MiB");
}

fn main() {
    let node = Node::start_with_steps();
    let peers = Peers::new(node.has_kvm());
    node.write("images/new", "name=grub\n");
    std::fs::write(node.at("images/grub/data"), std::fs::read(peers.file("image")).unwrap()).unwrap();
    assert_eq!(node.read("images/grub/wait"), "ready\n");
    launch_times(&node, &peers);
    disk_space(&node);
}
