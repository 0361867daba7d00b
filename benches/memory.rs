//! Benchmark of suspend and resume, against plain QEMU with a file that it syncs. The arguments are the MiB in use.
//!
//! One peer has no devices, and its resume ends when the CPUs start. The other has the devices and the guest of
//! Blixard's VM, and its resume ends when the guest's agent answers. Blixard's ends later still: `ready` also
//! waits until the suspend's snapshot has been merged.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

#[path = "peers/mod.rs"]
mod peers;

use jiff::Timestamp;
use peers::qemu::{Machine, Qemu, run};
use peers::steps::{Steps, median};
use peers::{Node, summary};
use std::fs::File;
use std::process::Command;
use std::time::{Duration, Instant};

const ROUNDS: usize = 5;
const USED_MIB: [u64; 2] = [128, 1024];
const SUMMARY_USED_MIB: u64 = 512;
/// The guests have this much memory besides.
const SPARE_MIB: u64 = 256;
const INCOMING: [&str; 3] = ["-S", "-incoming", "defer"];
/// Lets the previous contender finish its clean-up.
const SETTLE_TIME: Duration = Duration::from_millis(200);

/// A script that fills memory with pages that are not zero.
fn fill(mib: u64) -> String {
    format!(
        "mkdir /m; mount -t tmpfs -o size=2g m /m; head -c 1048576 /dev/urandom >/one; \
         cat $(yes /one | head -n {mib}) >/m/all"
    )
}

/// Starts a measurement on a quiet host.
fn begin() -> Instant {
    rustix::fs::sync();
    std::thread::sleep(SETTLE_TIME);
    Instant::now()
}

fn elapsed_ms(start: Instant) -> f64 {
    start.elapsed().as_secs_f64() * 1e3
}

fn blixard_ms(node: &Node, steps: &mut Steps, commands: &[&[&str]]) -> f64 {
    let (start, started_at) = (begin(), Timestamp::now());
    commands.iter().for_each(|command| node.blixard(command));
    let time = elapsed_ms(start);
    steps.record(&node.log(), started_at, time);
    time
}

/// Plain QEMU, and its process unless it is suspended.
struct Plain {
    qemu: Option<Qemu>,
    machine: Machine,
    has_same_devices: bool,
}

impl Plain {
    fn without_devices(kvm: bool, used_mib: u64) -> Plain {
        let kernel = std::fs::canonicalize(std::env::var("BLIXARD_IMAGES").unwrap()).unwrap().join("tiny/kernel");
        let line = format!(
            "-nodefaults -display none -accel {} -M q35 -cpu max -m {}M -initrd initrd",
            if kvm { "kvm" } else { "tcg" },
            used_mib + SPARE_MIB
        );
        let mut arguments = Vec::from_iter(line.split(' '));
        arguments.extend(["-kernel", kernel.to_str().unwrap(), "-append", "console=ttyS0 quiet rdinit=/fill"]);
        let machine = Machine::new(&arguments, None);
        let init = format!(
            "#!/busybox sh\n/busybox mount -t proc proc /proc; mount -t devtmpfs dev /dev; {}; echo filled; sleep 1d\n",
            fill(used_mib)
        );
        std::fs::write(machine.file("fill"), init).unwrap();
        let pack = "mkdir dev proc; cp /bin/busybox .; chmod +x fill; \
            ls -d dev proc busybox fill | cpio --quiet --create --format newc >initrd";
        assert!(Command::new("sh").args(["-ec", pack]).current_dir(machine.file("")).status().unwrap().success());
        let qemu = machine.start(&[]);
        machine.await_output("filled");
        Plain { qemu: Some(qemu), machine, has_same_devices: false }
    }

    async fn with_devices_of(pid: u32, used_mib: u64) -> Plain {
        let machine = Machine::like(pid, &[], None);
        machine.create_disk("2M");
        let qemu = machine.start(&[]);
        run(&machine.agent(false).await, &["sh", "-ec", &fill(used_mib)]).await;
        Plain { qemu: Some(qemu), machine, has_same_devices: true }
    }

    fn suspend_ms(&mut self) -> f64 {
        let path = self.machine.file("saved");
        let file = File::create_new(&path).unwrap();
        let mut qemu = self.qemu.take().unwrap();
        let start = begin();
        if self.has_same_devices {
            qemu.save(&file);
        } else {
            qemu.save_through_cat(&path);
        }
        drop(qemu);
        file.sync_all().unwrap();
        elapsed_ms(start)
    }

    async fn resume_ms(&mut self) -> f64 {
        let path = self.machine.file("saved");
        let start = begin();
        self.qemu.insert(self.machine.start(&INCOMING)).load(&File::open(&path).unwrap());
        if self.has_same_devices {
            self.machine.agent(true).await;
        }
        let time = elapsed_ms(start);
        std::fs::remove_file(path).unwrap();
        time
    }
}

fn report(title: &str, rounds: &[[f64; 3]]) {
    let [ours, without, same] = std::array::from_fn(|column| median(rounds.iter().map(|round| round[column])));
    println!("{title}, median of {ROUNDS}");
    println!("  blixard                        {ours:>6.0} ms");
    println!("  plain QEMU, no devices         {without:>6.0} ms   ratio {:.2}", ours / without);
    println!("  plain QEMU, the same devices   {same:>6.0} ms   ratio {:.2} (target: at most 1.3)", ours / same);
    summary::row(&format!("a {title}"), ours, "ms", "QEMU with the same devices", same);
}

async fn measure(node: &Node, used_mib: u64) {
    node.blixard(&["launch", "tiny", "dev", &format!("memory={}M", used_mib + SPARE_MIB), "disk=2M"]);
    node.blixard(&["exec", "dev", "--", "sh", "-ec", &fill(used_mib)]);
    let mut without = Plain::without_devices(node.has_kvm(), used_mib);
    let mut same = Plain::with_devices_of(node.qemu_pid("dev"), used_mib).await;
    let (mut suspend_steps, mut resume_steps) = (Steps::default(), Steps::default());
    let (mut suspends, mut resumes) = (Vec::new(), Vec::new());
    // Interleaved, so that a change of the host's load affects all alike.
    for _ in 0..ROUNDS {
        let suspend = blixard_ms(node, &mut suspend_steps, &[&["suspend", "dev"]]);
        let resume =
            blixard_ms(node, &mut resume_steps, &[&["write", "vms/dev/ctl", "resume"], &["cat", "vms/dev/ready"]]);
        let others = [without.suspend_ms(), without.resume_ms().await, same.suspend_ms(), same.resume_ms().await];
        suspends.push([suspend, others[0], others[2]]);
        resumes.push([resume, others[1], others[3]]);
    }
    node.blixard(&["delete", "--force", "dev"]);
    report(&format!("suspend with {used_mib} MiB in use"), &suspends);
    suspend_steps.print("commit, and the client's exit");
    report(&format!("resume with {used_mib} MiB in use"), &resumes);
    resume_steps.print("removal of the snapshot");
}

#[tokio::main]
async fn main() {
    let chosen = Vec::from_iter(std::env::args().filter_map(|argument| argument.parse().ok()));
    let node = Node::start_with_steps();
    let usual: &[u64] = if summary::is_running() { &[SUMMARY_USED_MIB] } else { &USED_MIB };
    for used_mib in if chosen.is_empty() { usual } else { &chosen } {
        measure(&node, *used_mib).await;
    }
}
