//! Benchmark of launching VMs from a disk image: the time to the firmware's first output against plain QEMU and
//! libvirt, and the disk space of 20 VMs. Only Blixard's time includes creating the overlay and the cloud-init seed.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

#[path = "peers/mod.rs"]
mod peers;

use peers::Node;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// A hybrid ISO, which also boots as a disk.
const GRUB: &str = "/usr/lib/grub-rescue/grub-rescue-cdrom.iso";
const SPEC: &str = "image=grub memory=128M disk=1G\n";
const ROUNDS: usize = 9;
const VMS: usize = 20;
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

fn median(mut times: Vec<f64>) -> f64 {
    times.sort_by(f64::total_cmp);
    times[times.len() / 2]
}

fn ctl(node: &Node, id: u64, verbs: &str, state: &str) {
    node.write(&format!("vms/{id}/ctl"), &format!("{verbs}\n"));
    assert_eq!(node.read(&format!("vms/{id}/wait")).trim(), state);
}

fn blixard_ms(node: &Node) -> f64 {
    let start = Instant::now();
    let id = node.new_vms(SPEC)[0];
    node.write(&format!("vms/{id}/ctl"), "start\n");
    let time = first_output_ms(start, &node.data().join(format!("vms/{id}/1/console.out")));
    ctl(node, id, "kill", "stopped");
    time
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

    /// None if libvirt is missing or cannot start the domain.
    fn libvirt_ms(&self) -> Option<f64> {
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
        virsh("create").arg(definition).status().ok().filter(|status| status.success())?;
        let time = first_output_ms(start, &log);
        run(virsh("destroy").arg("blixard-launch"));
        Some(time)
    }
}

fn launch_times(node: &Node, peers: &Peers) {
    // Interleaved, so that a change of the host's load affects all alike.
    let rounds: Vec<_> = (0..ROUNDS).map(|_| (blixard_ms(node), peers.qemu_ms(), peers.libvirt_ms())).collect();
    let ours = median(rounds.iter().map(|round| round.0).collect());
    let qemu = median(rounds.iter().map(|round| round.1).collect());
    println!("launch to the firmware's first output, median of {ROUNDS}");
    println!("  blixard        {ours:>8.0} ms");
    println!("  plain QEMU     {qemu:>8.0} ms   blixard takes {:+.0} ms (target: at most +50)", ours - qemu);
    match rounds.iter().map(|round| round.2).collect::<Option<Vec<_>>>().map(median) {
        Some(libvirt) => println!("  virsh create   {libvirt:>8.0} ms   ratio {:.2} (target: below 1)", ours / libvirt),
        None => println!("  (libvirt is missing, or did not start the domain)"),
    }
}

fn disk_space(node: &Node) {
    let used_kib = || -> f64 {
        let usage = run(Command::new("du").arg("-sk").args(["vms", "blobs"]).current_dir(node.data()));
        usage.lines().map(|line| line.split('\t').next().unwrap().parse::<f64>().unwrap()).sum()
    };
    let before = used_kib();
    let row = |when: &str| println!("  {when:<14} {:>8.2} MiB", (used_kib() - before) / 1024.0 / VMS as f64);
    println!("disk space per VM, {VMS} VMs of one image (target: under 2 MiB before they boot)");
    let ids = node.new_vms(&SPEC.repeat(VMS));
    row("created");
    ids.iter().for_each(|id| ctl(node, *id, "start\npause", "paused"));
    row("started");
    ids.iter().for_each(|id| ctl(node, *id, "kill", "stopped"));
    row("stopped");
}

fn main() {
    let node = Node::start("qemu");
    let peers = Peers::new(node.has_kvm());
    node.write("images/new", "name=grub\n");
    std::fs::write(node.at("images/grub/data"), std::fs::read(peers.file("image")).unwrap()).unwrap();
    assert_eq!(node.read("images/grub/wait"), "ready\n");
    launch_times(&node, &peers);
    disk_space(&node);
}
