//! Benchmark of the pause that a running guest sees for a snapshot, beside plain QEMU driven by QMP.
//!
//! A shell loop in the guest writes to a file, and reports the longest time between two writes by the guest's clock.
//!
//! It also reports the bytes that a node writes to remove a snapshot and to serve a backup.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

#[path = "peers/mod.rs"]
mod peers;

use peers::guest::{Console, Qemu, start_vm};
use peers::steps::median;
use peers::{Node, summary};
use std::process::Command;
use std::time::Duration;

const ROUNDS: usize = 7;
/// How long the loop runs before and after a snapshot.
const MARGIN: Duration = Duration::from_millis(150);
/// Mounts the disk and defines `probe FILE`, which loops until a line is typed. The quotes keep the terminal's echo
/// from looking like a reply.
const SETUP: &str = r#"
mkdir /mnt && mke2fs /dev/vda > /dev/null && mount -t ext4 /dev/vda /mnt; mounted=$?
probe() {
  echo "re"ply 0; longest=0; last=${EPOCHREALTIME/./}
  until read -t 0; do
    echo x 1<> $1; now=${EPOCHREALTIME/./}
    longest=$((now - last > longest ? now - last : longest)); last=$now
  done
  read; echo "re"ply $longest
}
echo "re"ply $mounted"#;

/// The longest time between two writes to `file` while `action` runs, in milliseconds.
fn pause_ms(guest: &mut Console, file: &str, action: impl FnOnce()) -> f64 {
    guest.request(&format!("probe {file}"));
    std::thread::sleep(MARGIN);
    action();
    std::thread::sleep(MARGIN);
    guest.request("") / 1e3
}

fn snapshot(node: &Node, name: &str) {
    node.write("vms/web/ctl", &format!("snapshot name={name}\n"));
    node.read("vms/web/wait");
    let status = node.read(&format!("vms/web/snapshots/{name}/status"));
    assert!(has_line(&status, ["frozen", "yes"]), "the guest was not frozen:\n{status}");
}

fn has_line(status: &str, words: [&str; 2]) -> bool {
    status.lines().any(|line| line.split_whitespace().eq(words))
}

/// The bytes that the daemon, the children that it has waited for, and the VM's QEMU have written to storage.
fn written_bytes(node: &Node) -> u64 {
    let number = |text: String, key: &str| text.lines().find_map(|line| line.strip_prefix(key)?.trim().parse().ok());
    let qemu = number(node.read("vms/db/status"), "pid ");
    let of_process = |pid: u64| number(std::fs::read_to_string(format!("/proc/{pid}/io")).unwrap(), "write_bytes:");
    qemu.into_iter().chain([node.pid().into()]).map(|pid| of_process(pid).unwrap()).sum()
}

fn report_writes(node: &Node) {
    let backups = tempfile::tempdir().unwrap();
    let blixard = |line: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_blixard"));
        command.env("BLIXARD", format!("unix!{}/sock", node.data().display())).current_dir(backups.path());
        let output = command.args(line.split(' ')).output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
        node.read("vms/db/wait");
    };
    let measure = |what: &str, line: &str| {
        let before = written_bytes(node);
        blixard(line);
        let mib = (written_bytes(node) - before) as f64 / f64::from(1 << 20);
        assert_eq!(node.read("vms/db/snapshots/list").lines().count(), 1, "a snapshot is left");
        println!("  {what:<32} {mib:>6.1} MiB");
    };
    let change = "exec db -- dd if=/dev/urandom of=/dev/vda bs=1M seek=100 count=4 conv=fsync";
    let id = node.new_vms("name=db image=tiny memory=128M disk=2G\n")[0];
    ["start db", "kill db"].into_iter().for_each(blixard);
    let mut fill = Command::new("qemu-io");
    fill.args((0..16).map(|part| format!("--cmd=write -q -P {} {}M 64M", part + 1, part * 64)));
    assert!(fill.arg(node.data().join(format!("vms/{id}/disk.qcow2"))).status().unwrap().success());
    blixard("start db");
    node.read("vms/db/ready");

    println!("written by the node for a disk with 1 GiB of data and 4 MiB changed (target: under 20 MiB)");
    ["backup create db .", "snapshot create db one", change].into_iter().for_each(blixard);
    measure("removing a snapshot, running", "snapshot rm db one");
    measure("a backup, running", "backup create db .");
    ["snapshot create db one", change, "kill db"].into_iter().for_each(blixard);
    measure("removing a snapshot, stopped", "snapshot rm db one");
    measure("a backup, stopped", "backup create db .");
}

fn main() {
    let node = Node::start("qemu");
    let mut ours = start_vm(&node, "64M");
    let (mut qemu, mut theirs) = Qemu::start(node.has_kvm(), "64M", "-drive id=disk,file=disk,format=qcow2,if=virtio");
    for guest in [&mut ours, &mut theirs] {
        assert_eq!(guest.request(SETUP), 0.0, "the guest did not mount its disk");
    }
    for (kind, file, process) in [("disk", "/mnt/file", "writes to the disk"), ("idle", "/dev/null", "uses no disk")] {
        // Interleaved, so that a change of the host's load affects all alike.
        let round = |round: usize| {
            let name = format!("{kind}{round}");
            let blixard = pause_ms(&mut ours, file, || snapshot(&node, &name));
            [blixard, pause_ms(&mut theirs, file, || qemu.snapshot(&name)), pause_ms(&mut ours, file, || ())]
        };
        let rounds: Vec<[f64; 3]> = (0..ROUNDS).map(round).collect();
        println!("the pause of a process that {process}, median and maximum of {ROUNDS} (target: under 100 ms)");
        for (column, contender) in ["blixard, with a freeze", "plain QEMU, without", "no snapshot"].iter().enumerate() {
            let mut pauses: Vec<f64> = rounds.iter().map(|round| round[column]).collect();
            pauses.sort_by(f64::total_cmp);
            println!("  {contender:<24} {:>6.1} ms {:>6.1} ms", pauses[ROUNDS / 2], pauses[ROUNDS - 1]);
        }
        if kind == "disk" {
            let [ours, theirs] = [0, 1].map(|column| median(rounds.iter().map(|round| round[column])));
            summary::row("a writer's pause for a snapshot", ours, "ms", "QEMU without a freeze", theirs);
        }
    }
    node.write("vms/web/ctl", "kill\n");
    node.read("vms/web/wait");
    if !summary::is_running() {
        report_writes(&node);
    }
}
