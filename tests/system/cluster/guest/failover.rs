//! VM failover. When the owner is frozen (SIGSTOP) or partitioned for longer than its lease, the VM restarts elsewhere
//! and never runs twice.

use crate::cluster::lab::{Lab, NAMES, Node, await_convergence, cluster_with_config};
use crate::cluster::processes::{QemuProcess, qemu_processes};
use crate::support::wait::wait_for;
use blixard::engine::host::fence_deadline::{open, read};
use blixard::engine::host::{BootClock, HostClock};
use blixard::text::time::rfc3339;
use blixard::util::clock::system_millis;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

/// A short lease: the other nodes wait eight seconds.
pub(super) const SHORT_LEASE: &str = "[lease]\nlength = \"6s\"\ndrift = \"10%\"\ngrace = \"1s\"\n";
/// The wait after the lease itself: the drift allowance plus the grace period, less possible NTP slew. The result
/// exceeds either allowance alone.
const EXPIRY_MARGIN_MS: u64 = 600 + 1_000 - 450;
/// The pause between scans, each of which takes a few milliseconds.
const SCAN_INTERVAL: Duration = Duration::from_millis(2);

/// Scans for QEMU processes continuously.
struct Scanner {
    stop: std::sync::Arc<AtomicBool>,
    thread: JoinHandle<ScanResults>,
}

#[derive(Debug, Default)]
struct ScanResults {
    scans: u64,
    pids: BTreeSet<i32>,
    /// Scans that found several processes with one uuid.
    duplicates: Vec<Vec<QemuProcess>>,
}

impl ScanResults {
    /// The scans in which more than one of the duplicates could run.
    fn running_duplicates(&self) -> Vec<&Vec<QemuProcess>> {
        self.duplicates.iter().filter(|scan| scan.iter().filter(|qemu| !qemu.stopped).count() > 1).collect()
    }
}

impl Scanner {
    fn start(lab: &Lab) -> Scanner {
        let stop = std::sync::Arc::new(AtomicBool::new(false));
        let (stop_flag, dir) = (stop.clone(), lab.dir().to_str().unwrap().to_owned());
        let scan = move || {
            let mut results = ScanResults::default();
            while !stop_flag.load(Ordering::Relaxed) {
                let found = qemu_processes(&dir);
                results.scans += 1;
                results.pids.extend(found.iter().map(|qemu| qemu.pid));
                let uuids: BTreeSet<&String> = found.iter().map(|qemu| &qemu.uuid).collect();
                if uuids.len() < found.len() {
                    results.duplicates.push(found);
                }
                std::thread::sleep(SCAN_INTERVAL);
            }
            results
        };
        Scanner { stop, thread: std::thread::spawn(scan) }
    }

    fn finish(self) -> ScanResults {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().unwrap()
    }
}

/// Three nodes, one of which runs a guest.
struct Fixture {
    nodes: Vec<Node>,
    /// The node that initially runs the guest.
    owner: usize,
    /// Another node.
    other: usize,
    id: String,
}

impl Fixture {
    fn new(lab: &Lab) -> Fixture {
        let nodes = cluster_with_config(SHORT_LEASE, "qemu", lab, 3);
        let id = nodes[0].new_object("vms/new", "name=web image=tiny memory=128M ha=restart").unwrap();
        nodes[0].write(&format!("vms/{id}/ctl"), "start\n").unwrap();
        assert_eq!(nodes[0].read(&format!("vms/{id}/wait")), "running\n");
        let owner_name = nodes[0].value("vms/web/status", "node").unwrap();
        let owner = nodes.iter().position(|node| NAMES[node.index] == owner_name).unwrap();
        Fixture { nodes, owner, other: (owner + 1) % 3, id }
    }

    fn vm_status(&self, key: &str) -> Option<String> {
        self.nodes[self.other].value(&format!("vms/{}/status", self.id), key)
    }

    fn await_failover(&self) {
        wait_for("the vm to run on another node", || {
            let elsewhere = self.vm_status("node").is_some_and(|node| node != NAMES[self.owner]);
            elsewhere && self.vm_status("state").as_deref() == Some("running")
        });
        assert_eq!(self.vm_status("generation").unwrap(), "2");
    }

    /// Asserts that the cluster expired the lease later than the owner did, by the configured margin.
    fn assert_expiry_margin(&self) {
        let term = read(&open(&self.nodes[self.owner].data().join("deadline")).unwrap()).unwrap();
        let ended_ms = system_millis().unwrap() - (HostClock.now_ns() - term.expires_ns) / 1_000_000;
        // Use the entry's timestamp: the cluster time in `status` lags for as long as most voters have been silent.
        let other = &self.nodes[self.other];
        let owner = other.value(&format!("nodes/{}/status", NAMES[self.owner]), "id").unwrap();
        let (log, expiry) = (other.read("log"), format!("result=done command='node {owner} lease expire"));
        let line = log.lines().rfind(|line| line.contains(&expiry)).unwrap_or_else(|| panic!("{log}"));
        let lost = line.split(' ').nth(1).unwrap().to_owned();
        assert!(
            lost >= rfc3339(ended_ms + EXPIRY_MARGIN_MS),
            "the lease ended at {} and was expired at {lost}",
            rfc3339(ended_ms)
        );
    }

    /// Asserts that the owner has logged that the VM moved.
    fn assert_owner_logged_move(&self) {
        let (vm, message) = (format!("vm={}", self.id), "the process has exited here; the vm has since moved");
        let trace = self.nodes[self.owner].log_text();
        assert!(trace.lines().any(|line| line.contains(&vm) && line.contains(message)), "{trace}");
    }

    /// Waits until the old owner has rejoined and cleaned up.
    fn await_owner_cleanup(&self) {
        let owner = &self.nodes[self.owner];
        wait_for("the owner to recover", || owner.try_read("sync").is_ok());
        wait_for("the owner to clean up", || !owner.data().join("vms").join(&self.id).exists());
        let dir = owner.data().to_str().unwrap().to_owned();
        assert_eq!(qemu_processes(&dir), [], "no process remains on the old owner");
        let trace = owner.log_text();
        assert!(!trace.contains(" ERROR "), "{trace}");
        let status = format!("nodes/{}/status", NAMES[self.owner]);
        wait_for("the owner to be up", || owner.value(&status, "state").is_some_and(|state| state == "up"));
        assert_eq!(owner.value(&status, "machines").unwrap(), "0");
        await_convergence(&self.nodes);
    }

    fn kill_vm(&self) {
        let other = &self.nodes[self.other];
        other.write("vms/web/ctl", "kill\n").unwrap();
        assert_eq!(other.read("vms/web/wait"), "stopped\n");
    }
}

/// Takes the owner away, and brings it back once the VM runs elsewhere. Asserts that the VM never had two processes.
fn check_failover(disconnect: fn(&Lab, &Node), reconnect: fn(&Lab, &Node)) -> (Lab, Fixture) {
    let lab = Lab::new(3);
    let fixture = Fixture::new(&lab);
    let scanner = Scanner::start(&lab);
    disconnect(&lab, &fixture.nodes[fixture.owner]);
    fixture.await_failover();
    fixture.assert_expiry_margin();
    reconnect(&lab, &fixture.nodes[fixture.owner]);
    fixture.await_owner_cleanup();
    fixture.kill_vm();
    let results = scanner.finish();
    assert!(results.scans > 100 && results.pids.len() == 2, "{} scans, {:?}", results.scans, results.pids);
    assert!(results.duplicates.is_empty(), "{:?}", results.duplicates);
    (lab, fixture)
}

#[test]
fn vm_never_runs_twice_when_the_owner_is_frozen() {
    let (_lab, fixture) = check_failover(|_, owner| owner.signal(Signal::STOP), |_, owner| owner.signal(Signal::CONT));
    fixture.assert_owner_logged_move();
}

/// The daemon is running and kills its VM in time by itself.
#[test]
fn vm_never_runs_twice_when_the_owner_is_partitioned() {
    let (_lab, _fixture) = check_failover(|lab, owner| lab.partition(&[owner.index]), |lab, _| lab.heal());
}

mod soak {
    use super::*;

    /// If the fence and the VM are frozen with the daemon, nothing can kill the VM, so it exists, frozen, beside its
    /// replacement. The fence kills it as soon as it resumes.
    #[test]
    fn vm_frozen_with_its_fence_is_killed_when_the_fence_resumes() {
        let lab = Lab::new(3);
        let fixture = Fixture::new(&lab);
        let qemu = qemu_processes(lab.dir().to_str().unwrap()).remove(0);
        let fence = blixard::engine::host::process::parent(u32::try_from(qemu.pid).unwrap()).unwrap().unwrap();
        let fence = Pid::from_raw(i32::try_from(fence).unwrap()).unwrap();
        let group = rustix::process::getpgid(Some(fence)).unwrap();
        assert_eq!(
            rustix::process::getpgid(Pid::from_raw(qemu.pid)).unwrap(),
            group,
            "QEMU is in its fence's process group"
        );
        let scanner = Scanner::start(&lab);
        fixture.nodes[fixture.owner].signal(Signal::STOP);
        kill_process_group(group, Signal::STOP).unwrap();
        fixture.await_failover();
        kill_process(fence, Signal::CONT).unwrap();
        wait_for("the old process to exit", || {
            qemu_processes(lab.dir().to_str().unwrap()).iter().all(|found| found.pid != qemu.pid)
        });
        fixture.nodes[fixture.owner].signal(Signal::CONT);
        fixture.await_owner_cleanup();
        fixture.assert_owner_logged_move();
        fixture.kill_vm();
        let results = scanner.finish();
        assert!(results.pids.len() == 2 && !results.duplicates.is_empty(), "expected a frozen duplicate: {results:?}");
        assert!(results.running_duplicates().is_empty(), "{:?}", results.running_duplicates());
    }

    #[test]
    fn an_extended_lease_outlasts_a_slow_restart_but_not_a_lost_node() {
        let lab = Lab::new(3);
        let mut fixture = Fixture::new(&lab);
        let (owner, other) = (fixture.owner, fixture.other);
        let pid = fixture.vm_status("pid");
        let ctl = format!("nodes/{}/ctl", NAMES[owner]);
        let deadline = open(&fixture.nodes[owner].data().join("deadline")).unwrap();
        let expires_ns = || read(&deadline).unwrap().expires_ns;

        // Another node forwards the verb.
        let asked_ns = HostClock.now_ns();
        fixture.nodes[other].write(&ctl, "extend-lease for=1m\n").unwrap();
        assert!(expires_ns() >= asked_ns + 60_000_000_000, "the fences have it when the write returns");
        fixture.nodes[owner].stop();
        std::thread::sleep(Duration::from_secs(20));
        fixture.nodes[owner].start(&[]);
        await_convergence(&fixture.nodes);
        assert_eq!(fixture.nodes[owner].read("vms/web/ready"), "ready\n");
        assert_eq!((fixture.vm_status("generation").unwrap(), fixture.vm_status("pid")), ("1".to_owned(), pid));

        // The new daemon's renewals have covered the rest of the extension.
        fixture.nodes[owner].kill();
        fixture.await_failover();
        fixture.assert_expiry_margin();
        assert_eq!(qemu_processes(fixture.nodes[owner].data().to_str().unwrap()), []);
    }
}
