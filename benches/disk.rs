//! Benchmark of a guest's disk I/O, beside plain QEMU with the disk settings that Proxmox VE gives a new VM.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

#[path = "peers/mod.rs"]
mod peers;

use peers::guest::{Qemu, start_vm};
use peers::{Node, summary};

const DISK_SIZE: &str = "512M";
/// Proxmox's default controller is virtio-scsi. `tiny` has only the driver for its other choice, virtio-blk.
const PROXMOX_DRIVE: &str = "-object iothread,id=io -device virtio-blk-pci,drive=disk,iothread=io \
    -drive id=disk,file=disk,format=qcow2,if=none,cache=none,aio=io_uring,detect-zeroes=on";
/// The arguments of peers/disk-load.c.
const LOADS: [&str; 4] = ["sequential write 1024 4", "sequential read 1024 4", "random write 4 16", "random read 4 16"];
const FILL: &str = r#"yes | head -c 1048576 > /block; for i in $(seq 0 511); do
    dd if=/block of=/dev/vda bs=1M seek=$i oflag=direct status=none; done; sync /dev/vda; echo "re"ply $?"#;

fn main() {
    let node = Node::start("qemu");
    let (_qemu, theirs) = Qemu::start(node.has_kvm(), DISK_SIZE, PROXMOX_DRIVE);
    let mut guests = [start_vm(&node, DISK_SIZE), theirs];
    for guest in &mut guests {
        assert_eq!(guest.request(FILL), 0.0, "the guest did not fill its disk");
    }
    let count = if summary::is_running() { 3 } else { 11 };
    println!("requests per second, median of {count} (target: a ratio of at least 0.95)");
    println!("  {:<24} {:>8} {:>10} {:>6}", "load, KiB, queue depth", "blixard", "plain QEMU", "ratio");
    for load in LOADS {
        // Interleaved, so that a change of the host's load affects both alike.
        let round = |_| guests.each_mut().map(|guest| guest.request(&format!("/disk-load {load}")));
        let mut rounds: Vec<[f64; 2]> = (0..count).map(round).collect();
        let [ours, theirs] = [0, 1].map(|column| {
            rounds.sort_by(|a, b| a[column].total_cmp(&b[column]));
            rounds[count / 2][column]
        });
        println!("  {load:<24} {ours:>8.0} {theirs:>10.0} {:>6.2}", ours / theirs);
        let [order, direction, kib, _depth] = Vec::from_iter(load.split(' '))[..] else { panic!("{load}") };
        let work = format!("a guest's {order} {direction}s of {kib} KiB");
        summary::row(&work, ours, "/s", "QEMU with Proxmox's settings", theirs);
    }
    node.write("vms/web/ctl", "kill\n");
    node.read("vms/web/wait");
}
