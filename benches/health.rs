//! Benchmark of the daemon's CPU time for TCP checks of many VMs, beside a bare loop that makes as many connections.
//!
//! `cargo bench --bench health [-- --vms 10000] [--seconds 10]`, as root. The VMs are simulated. In a network namespace
//! of its own, one listener stands in for all guests. On loopback the client also pays for the server's handshake.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

#[path = "peers/summary.rs"]
mod summary;
#[path = "../tests/support/mod.rs"]
mod support;

use blixard::engine::host::stats;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

const BLIXARD: &str = env!("CARGO_BIN_EXE_blixard");
/// The lines per write to `vms/new`.
const BATCH: usize = 500;

static CONNECTIONS: AtomicU64 = AtomicU64::new(0);

/// A running node, stopped when it is dropped.
struct Daemon {
    process: Child,
    mount: PathBuf,
}

impl Daemon {
    fn start(directory: &Path) -> Daemon {
        let (data, mount) = (directory.join("data"), directory.join("mnt"));
        let mut init = Command::new(BLIXARD);
        init.args(["cluster", "init", "bench", "--data"]).arg(&data).stdout(Stdio::null());
        assert!(init.status().unwrap().success());
        let mut command = Command::new(BLIXARD);
        command.args(["serve", "--hypervisor", "simulated", "--trace", "error", "--data"]).arg(data);
        command.arg("--images").arg(support::images::images()).arg("--mount").arg(&mount);
        command.env("BLIXARD_SIMULATED_GUESTS_ON_LOOPBACK", "1").stdout(Stdio::piped());
        let mut daemon = Daemon { process: command.spawn().unwrap(), mount };
        let mut line = String::new();
        BufReader::new(daemon.process.stdout.take().unwrap()).read_line(&mut line).unwrap();
        assert!(line.starts_with("ready"), "the node did not start");
        daemon
    }

    fn write(&self, path: &str, text: &str) {
        File::options().write(true).open(self.mount.join(path)).unwrap().write_all(text.as_bytes()).unwrap();
    }

    /// Writes a verb to every VM, from several threads so that they share commits.
    fn write_to_all(&self, vms: usize, verb: &str) {
        const WRITERS: usize = 16;
        let write =
            |first: usize| (first..=vms).step_by(WRITERS).for_each(|vm| self.write(&format!("vms/{vm}/ctl"), verb));
        std::thread::scope(|scope| (1..=WRITERS).for_each(|first| drop(scope.spawn(move || write(first)))));
    }

    fn wait_until_all(&self, vms: usize, word: &str) {
        support::wait::wait_for(word, || {
            std::thread::sleep(Duration::from_millis(500));
            fs::read_to_string(self.mount.join("vms/list")).unwrap().matches(word).count() == vms
        });
    }

    /// Its CPU time as a percentage of one core, and the checks per second.
    fn measure(&self, period: Duration) -> (f64, f64) {
        let cpu = || stats::of_process(self.process.id()).unwrap().unwrap().cpu;
        let (before, connections, start) = (cpu(), CONNECTIONS.load(Ordering::Relaxed), Instant::now());
        std::thread::sleep(period);
        let (seconds, checks) = (start.elapsed().as_secs_f64(), CONNECTIONS.load(Ordering::Relaxed) - connections);
        ((cpu() - before).as_secs_f64() / seconds * 100.0, checks as f64 / seconds)
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        let pid = rustix::process::Pid::from_child(&self.process);
        let _ = rustix::process::kill_process(pid, rustix::process::Signal::TERM);
        let _ = self.process.wait();
    }
}

fn option(name: &str, default: usize) -> usize {
    std::env::args().skip_while(|argument| argument != name).nth(1).map_or(default, |value| value.parse().unwrap())
}

/// The CPU time of this thread for connecting and closing, in seconds.
fn bare_connections(count: usize) -> f64 {
    let cpu = || Duration::try_from(rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime)).unwrap();
    let before = cpu();
    for index in 0..count {
        TcpStream::connect((std::net::Ipv4Addr::new(10, 42, (index / 250) as u8, (index % 250 + 1) as u8), 80))
            .unwrap();
    }
    (cpu() - before).as_secs_f64()
}

fn main() {
    let (vms, period) = (option("--vms", 10_000), Duration::from_secs(option("--seconds", 10) as u64));
    support::namespace::enter_with_pool_on_loopback();
    let listener = TcpListener::bind("0.0.0.0:80").unwrap();
    rustix::net::listen(&listener, 4_096).unwrap();
    std::thread::spawn(move || {
        for _connection in listener.incoming() {
            CONNECTIONS.fetch_add(1, Ordering::Relaxed);
        }
    });
    let directory = tempfile::tempdir().unwrap();
    let daemon = Daemon::start(directory.path());
    for first in (0..vms).step_by(BATCH) {
        daemon.write("vms/new", &"image=tiny memory=32M\n".repeat(BATCH.min(vms - first)));
    }
    daemon.write_to_all(vms, "start");
    daemon.wait_until_all(vms, " running ");
    let (idle, _) = daemon.measure(period / 2);
    daemon.write_to_all(vms, "set check=tcp:80 check-every=10s check-rise=1");
    daemon.wait_until_all(vms, " healthy ");
    let (checking, rate) = daemon.measure(period);
    let bare = bare_connections(vms) / 10.0 * 100.0;
    summary::row("CPU time with a TCP check of each VM every 10 s", checking, "% of a core", "bare connections", bare);
    println!("{vms} simulated VMs, each with a TCP check every 10 s");
    println!("{:<44} {bare:>6.1} % of a core", "bare connect and close");
    println!("{:<44} {idle:>6.1} % of a core", "the daemon without checks");
    println!("{:<44} {checking:>6.1} % of a core (target: 10)", format!("the daemon with {rate:.0} checks a second"));
}
