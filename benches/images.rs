//! Benchmark of an image import against `cp` plus `sha256sum` of the same file, and the memory that the import adds to
//! the daemon.
//!
//! `cargo bench --bench images [-- --size 4G] [--rounds 3]`, as root. It needs twice the size in free space.
#![allow(clippy::unwrap_used, clippy::expect_used)]

#[path = "peers/summary.rs"]
mod summary;

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Instant;

const BLIXARD: &str = env!("CARGO_BIN_EXE_blixard");
const MIB: u64 = 1 << 20;

/// A running node, stopped when it is dropped.
struct Daemon(Child);

impl Daemon {
    fn start(directory: &Path) -> Daemon {
        let (data, images) = (directory.join("data"), directory.join("images"));
        fs::create_dir(&images).unwrap();
        seconds(Command::new(BLIXARD).args(["cluster", "init", "bench", "--data"]).arg(&data));
        let mut command = Command::new(BLIXARD);
        command.args(["serve", "--hypervisor", "simulated", "--trace", "warn", "--data"]).arg(data);
        command.arg("--images").arg(images).arg("--mount").arg(directory.join("mnt"));
        let mut daemon = Daemon(command.stdout(Stdio::piped()).spawn().unwrap());
        let mut line = String::new();
        BufReader::new(daemon.0.stdout.take().unwrap()).read_line(&mut line).unwrap();
        assert!(line.starts_with("ready"), "the node did not start");
        daemon
    }

    /// A line of /proc/PID/status.
    fn memory_mib(&self, key: &str) -> f64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.0.id())).unwrap();
        let kib = status.lines().find_map(|line| line.strip_prefix(key)?.split_whitespace().next()).unwrap();
        kib.parse::<f64>().unwrap() / 1024.0
    }

    fn reset_peak_memory(&self) {
        fs::write(format!("/proc/{}/clear_refs", self.0.id()), "5").unwrap();
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        let _ = rustix::process::kill_process(rustix::process::Pid::from_child(&self.0), rustix::process::Signal::TERM);
        let _ = self.0.wait();
    }
}

fn option(name: &str) -> Option<String> {
    std::env::args().skip_while(|argument| argument != name).nth(1)
}

fn seconds(command: &mut Command) -> f64 {
    let start = Instant::now();
    assert!(command.stdout(Stdio::null()).status().unwrap().success(), "{command:?}");
    start.elapsed().as_secs_f64()
}

/// A raw disk without holes, so that neither side can skip anything.
fn write_image(path: &Path, bytes: u64) {
    let mut block = Vec::new();
    File::open("/dev/urandom").unwrap().take(MIB).read_to_end(&mut block).unwrap();
    // Avoid an accidental format signature or partition table.
    block.iter_mut().take(1_024).for_each(|byte| *byte = 1);
    let mut file = File::create(path).unwrap();
    (0..bytes / MIB).for_each(|_| file.write_all(&block).unwrap());
    file.sync_all().unwrap();
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    *values.get(values.len() / 2).unwrap()
}

fn main() {
    let usual_size = if summary::is_running() { "1G" } else { "4G" };
    let size = option("--size").unwrap_or_else(|| usual_size.to_owned());
    let rounds: usize = option("--rounds").map_or(3, |rounds| rounds.parse().unwrap());
    let directory = tempfile::tempdir().unwrap();
    write_image(&directory.path().join("image"), blixard::text::size::parse(&size).unwrap());
    let daemon = Daemon::start(directory.path());
    let shell = |script: &str| {
        let mut command = Command::new("sh");
        command.args(["-ec", script]).current_dir(directory.path()).env("B", BLIXARD);
        seconds(command.env("BLIXARD", format!("unix!{}/data/sock", directory.path().display())))
    };
    let idle_mib = daemon.memory_mib("VmRSS:");
    daemon.reset_peak_memory();
    let (mut copies, mut imports) = (Vec::new(), Vec::new());
    for _ in 0..rounds {
        copies.push(shell("cp --reflink=never image copy; sha256sum copy"));
        shell("rm copy; sync -f .");
        imports.push(shell("\"$B\" image import bench image"));
        shell("\"$B\" image rm bench; while [ -n \"$(find data/blobs -type f)\" ]; do sleep 0.1; done; sync -f .");
    }
    let (copy, import) = (median(copies), median(imports));
    println!("a raw image of {size}, median of {rounds}");
    println!("{:<44} {copy:>8.2} s", "cp plus sha256sum (not synced)");
    println!("{:<44} {import:>8.2} s  {:.2} x (target: 1.2)", "blixard image import (synced)", import / copy);
    summary::row(&format!("the import of a raw image of {size}"), import, "s", "`cp` and `sha256sum`", copy);
    let extra_mib = daemon.memory_mib("VmHWM:") - idle_mib;
    println!("{:<44} {extra_mib:>8.1} MiB (target: 64)", "peak extra memory of the daemon");
}
