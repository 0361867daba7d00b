//! Injects and heals faults. Each one is confined to the lab's own processes, file systems and network namespaces.

use super::invariants::{eventually, in_namespace, tap_name};
use super::schedule::{Fault, Round};
use super::testbed::{NODES, Testbed};
use crate::cluster::lab::{NAMES, leader};
use crate::cluster::processes::qemu_processes;
use crate::support::random::Random;
use rustix::net::{SendFlags, SocketAddrUnix, getpeername, getsockname, send};
use rustix::process::{
    Pid, PidfdFlags, PidfdGetfdFlags, Resource, Rlimit, Signal, getrlimit, pidfd_getfd, pidfd_open, pidfd_send_signal,
    prlimit,
};
use std::io::{ErrorKind, Write};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

/// Far below the number of descriptors that a daemon has open, so that it gets no new one.
const DESCRIPTOR_LIMIT: u64 = 8;

/// A fault that is in effect.
pub enum Injected {
    /// The node must repair the damage by itself.
    Event,
    DeadDaemon(usize),
    FrozenDaemon(usize),
    FrozenQemu(OwnedFd),
    Ballast(PathBuf),
    DescriptorLimit(Pid),
    Partition,
}

pub fn inject(testbed: &mut Testbed, round: &Round) -> Injected {
    let index = round.node;
    match round.fault {
        Fault::KillDaemon => {
            testbed.nodes[index].kill();
            Injected::DeadDaemon(index)
        }
        Fault::FreezeDaemon => {
            testbed.nodes[index].signal(Signal::STOP);
            Injected::FrozenDaemon(index)
        }
        Fault::KillQemu => {
            on_qemu(testbed, round.vm, |_, pidfd| signal(&pidfd, Signal::KILL));
            Injected::Event
        }
        Fault::FreezeQemu => {
            Injected::FrozenQemu(on_qemu(testbed, round.vm, |_, pidfd| signal(&pidfd, Signal::STOP).map(|()| pidfd)))
        }
        Fault::QmpGarbage => {
            on_qemu(testbed, round.vm, |pid, pidfd| send_garbage(pid, &pidfd, round.noise));
            Injected::Event
        }
        Fault::FullDisk => Injected::Ballast(fill(testbed.nodes[index].data())),
        Fault::NoDescriptors => {
            let pid = Pid::from_raw(testbed.nodes[index].pid() as i32).unwrap();
            limit_descriptors(pid, Some(DESCRIPTOR_LIMIT));
            Injected::DescriptorLimit(pid)
        }
        Fault::DeleteTap => {
            eventually("delete the tap", || delete_tap(testbed, round.vm));
            Injected::Event
        }
        Fault::FlushFirewall => {
            in_namespace(&testbed.lab, index, &["nft", "flush", "ruleset"]).unwrap();
            Injected::Event
        }
        Fault::Partition => {
            testbed.lab.partition(&[index]);
            Injected::Partition
        }
        Fault::LeaderLink | Fault::LeaderFirewall => {
            let leader = leader(&testbed.nodes);
            let follower = (leader + 1) % NODES;
            match round.fault {
                Fault::LeaderLink => testbed.lab.drop_traffic(&[(leader, follower), (follower, leader)]),
                _ => testbed.lab.drop_inbound(leader),
            }
            eventually("a read through the follower", || testbed.nodes[follower].try_read("sync"));
            Injected::Partition
        }
        Fault::OneWayPartition => {
            testbed.lab.drop_traffic(&[(index, (index + 1) % NODES)]);
            Injected::Partition
        }
    }
}

impl Injected {
    pub fn heal(self, testbed: &mut Testbed) {
        match self {
            Injected::Event => {}
            Injected::DeadDaemon(index) => testbed.nodes[index].start(&[]),
            Injected::FrozenDaemon(index) => testbed.nodes[index].signal(Signal::CONT),
            // The node may have killed it meanwhile.
            Injected::FrozenQemu(pidfd) => drop(signal(&pidfd, Signal::CONT)),
            Injected::Ballast(file) => std::fs::remove_file(file).unwrap(),
            Injected::DescriptorLimit(pid) => limit_descriptors(pid, getrlimit(Resource::Nofile).maximum),
            Injected::Partition => testbed.lab.heal(),
        }
    }
}

/// Calls `action` with the pid and a pidfd of a VM's QEMU. It retries, because on a busy machine a VM can lose its
/// lease and restart at any time.
fn on_qemu<T>(testbed: &Testbed, vm: &str, action: impl Fn(i32, OwnedFd) -> Result<T, String>) -> T {
    eventually(&format!("inject the fault into {vm}"), || {
        let pid: i32 = testbed.vm_value(vm, "pid").ok_or("it has no process")?.parse().unwrap();
        let pidfd = pidfd_open(Pid::from_raw(pid).unwrap(), PidfdFlags::empty()).map_err(|error| error.to_string())?;
        // Checked after the pidfd is open, so that a reused pid cannot lead to a process outside the lab.
        if !qemu_processes(testbed.lab.dir().to_str().unwrap()).iter().any(|qemu| qemu.pid == pid) {
            return Err(format!("process {pid} is not a QEMU of this lab"));
        }
        action(pid, pidfd)
    })
}

fn signal(pidfd: &OwnedFd, signal: Signal) -> Result<(), String> {
    pidfd_send_signal(pidfd, signal).map_err(|error| error.to_string())
}

/// Sends garbage to the daemon from QEMU's end of the QMP connection. QEMU accepts no second client, so the test
/// duplicates its descriptor.
fn send_garbage(pid: i32, pidfd: &OwnedFd, noise: u64) -> Result<(), String> {
    let is_monitor = |socket: &OwnedFd| {
        let address = getsockname(socket).ok().and_then(|address| SocketAddrUnix::try_from(address).ok());
        let is_qmp = address.is_some_and(|address| address.path_bytes().is_some_and(|path| path.ends_with(b"/qmp")));
        is_qmp && getpeername(socket).is_ok()
    };
    // JSON that is not valid QMP, then bytes that are not JSON.
    let mut garbage = b"[]\n{\"return\": {}, \"id\": 4000000000}\n{\"event\": 7}\n".to_vec();
    garbage.extend(Random(noise).bytes(2_000));
    for entry in std::fs::read_dir(format!("/proc/{pid}/fd")).map_err(|error| error.to_string())?.flatten() {
        let number = entry.file_name().to_str().unwrap().parse().unwrap();
        let copy = pidfd_getfd(pidfd, number, PidfdGetfdFlags::empty());
        let copy = copy.map_err(|error| format!("pidfd_getfd: {error}"))?;
        if is_monitor(&copy) {
            return send(&copy, &garbage, SendFlags::NOSIGNAL).map(drop).map_err(|error| error.to_string());
        }
    }
    Err("QEMU has no QMP connection".to_owned())
}

/// Fills the tmpfs at `dir` to the last block, and returns the file that does so.
fn fill(dir: &Path) -> PathBuf {
    let (path, chunk) = (dir.join("ballast"), vec![0; 1 << 20]);
    let mut file = std::fs::File::create(&path).unwrap();
    let error = (0..).find_map(|_: u32| file.write_all(&chunk).err()).unwrap();
    assert_eq!(error.kind(), ErrorKind::StorageFull);
    path
}

/// Sets a daemon's soft limit. It inherited the hard limit from this process.
fn limit_descriptors(daemon: Pid, current: Option<u64>) {
    prlimit(Some(daemon), Resource::Nofile, Rlimit { current, ..getrlimit(Resource::Nofile) }).unwrap();
}

fn delete_tap(testbed: &Testbed, vm: &str) -> Result<(), String> {
    let value = |key: &str| testbed.vm_value(vm, key).ok_or(format!("{vm} has no {key}"));
    let (id, owner) = (value("id")?, value("node")?);
    let node = testbed.nodes.iter().find(|node| NAMES[node.index] == owner).unwrap();
    in_namespace(&testbed.lab, node.index, &["ip", "link", "delete", &tap_name(node, &id)]).map(drop)
}
