//! The machines of all hosts, whether anybody looks after them or not.
//!
//! Here it is known what runs, whatever is reported: two processes of one VM, anywhere, at once, are a violation; so are two processes with
//! one address.

use crate::world::World;
use blixard::engine::host::BootClock;
use blixard::engine::host::fence_deadline::{allows, mark_fenced, open, read};
use blixard::engine::hypervisor::{FenceSpec, LaunchSpec, VmExit, VmProcessId};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::watch;

/// Memory of a host in bytes, as a rule: room for some machines, not for all.
pub const MEMORY_BYTES: u64 = 2 << 30;

/// What becomes of calls on a host, in hundredths: the rest is as it should be.
#[derive(Debug, Clone, Copy, Default)]
pub struct FaultRates {
    /// Says that it failed, and nothing was done.
    pub fails: u64,
    /// Does it, and says that it failed.
    pub fails_after_effect: u64,
    /// Never answers.
    pub hangs: u64,
    /// Says that it is done, and nothing was.
    pub false_success: u64,
    /// Takes up to ten seconds.
    pub slow: u64,
}

/// How a machine is.
#[derive(Debug, Clone, Default)]
pub struct ProcessStatus {
    pub exit: Option<VmExit>,
    pub paused: bool,
    /// There is no process any more.
    pub gone: bool,
}

/// The process of a machine.
pub struct VmProcess {
    pub host: usize,
    vm: u64,
    generation: u64,
    pub run_dir: PathBuf,
    addresses: Vec<IpAddr>,
    pub record: VmProcessId,
    pub status: watch::Sender<ProcessStatus>,
    pub ready_at: u64,
    /// It ignores the power button.
    pub ignores_power_button: bool,
    /// It ends when its host's lease does.
    fence: Option<FenceSpec>,
    /// When its fence looks at the deadline again, by the host's boot-time clock.
    next_check_ns: AtomicU64,
}

impl VmProcess {
    pub fn exists(&self) -> bool {
        !self.status.borrow().gone
    }
}

/// Of all hosts.
#[derive(Default)]
pub struct VmProcesses {
    all: BTreeMap<u32, Arc<VmProcess>>,
    dying: BTreeMap<(u64, u32), ()>,
    last_pid: u32,
    fault_rates: BTreeMap<usize, FaultRates>,
    pub launches: u64,
    /// Machines that a fence has ended.
    pub fenced: u64,
    /// Hosts that stand still as a whole: nothing of theirs runs before.
    frozen: BTreeMap<usize, u64>,
}

/// How late a fence may come to look, after its host stood still, in milliseconds.
const FENCE_DELAY_MAX_MS: u64 = 400;

impl VmProcesses {
    /// A process by itself, in (host, vm, generation).
    pub fn running(&self) -> Vec<(usize, u64, u64)> {
        let matching = self.all.values().filter(|machine| machine.exists() && machine.status.borrow().exit.is_none());
        matching.map(|machine| (machine.host, machine.vm, machine.generation)).collect()
    }

    /// Processes whose guest went off, and that nobody has ended.
    pub fn lingering(&self) -> usize {
        self.all.values().filter(|machine| machine.exists() && machine.status.borrow().exit.is_some()).count()
    }

    /// The host with the most machines that have a fence.
    pub fn most_fenced(&self) -> Option<usize> {
        let mut count: BTreeMap<usize, usize> = BTreeMap::new();
        self.all
            .values()
            .filter(|machine| machine.fence.is_some())
            .for_each(|m| *count.entry(m.host).or_default() += 1);
        count.into_iter().max_by_key(|(_, machines)| *machines).map(|(host, _)| host)
    }

    /// The process of this number on a host.
    pub fn process(&self, host: usize, pid: u32) -> Option<Arc<VmProcess>> {
        self.all.get(&pid).filter(|machine| machine.host == host).cloned()
    }

    /// A process is killed: it will be gone then.
    pub fn kill_at(&mut self, at: u64, pid: u32) {
        self.dying.insert((at, pid), ());
    }

    pub fn fault_rates(&self, host: usize) -> FaultRates {
        self.fault_rates.get(&host).copied().unwrap_or_default()
    }

    /// The host where a process of this VM is.
    pub fn host_of(&self, vm: u64) -> Option<usize> {
        self.all.values().find(|machine| machine.vm == vm).map(|machine| machine.host)
    }

    pub fn set_fault_rates(&mut self, host: usize, rates: FaultRates) {
        self.fault_rates.insert(host, rates);
    }

    pub fn heal(&mut self) {
        self.fault_rates.clear();
        self.frozen.clear();
    }

    /// Does the host stand still? Then nothing on it does anything, and its fences end what they have to when it goes on.
    pub fn is_frozen(&self, host: usize) -> bool {
        self.frozen.contains_key(&host)
    }

    /// The host stands still, with its fences and all that they look after.
    pub fn freeze(&mut self, world: &World, host: usize, duration_ms: u64) {
        let late = world.random().below(FENCE_DELAY_MAX_MS);
        self.frozen.insert(host, world.now() + duration_ms + late);
    }

    /// What was killed some time ago is gone; so is what its fence ends, whether anybody looks after it or not.
    pub fn step(&mut self, world: &World) {
        let now = world.now();
        self.frozen.retain(|_, until| *until > now);
        let fence_runs =
            |machine: &&Arc<VmProcess>| machine.fence.is_some() && !self.frozen.contains_key(&machine.host);
        let fenced: Vec<Arc<VmProcess>> = self.all.values().filter(fence_runs).cloned().collect();
        fenced.iter().for_each(|machine| self.run_fence(world, machine));
        while let Some(entry) = self.dying.first_entry().filter(|entry| entry.key().0 <= now) {
            let ((_, pid), ()) = entry.remove_entry();
            self.terminate(world, pid, VmExit::Killed);
        }
    }

    fn terminate(&mut self, world: &World, pid: u32, exit: VmExit) {
        let Some(machine) = self.all.remove(&pid) else { return };
        world.trace(format_args!(
            "vm {} generation {} on node {} is gone",
            machine.vm,
            machine.generation,
            machine.host + 1
        ));
        machine.status.send_modify(|status| {
            status.exit.get_or_insert(exit);
            status.gone = true;
        });
    }

    /// Some machine of the host ends by itself. False: there is none.
    pub fn exit_random_vm(&mut self, world: &World) -> bool {
        let pids: Vec<u32> = self.all.keys().copied().collect();
        let Some(pid) = world.random().pick(&pids).copied() else { return false };
        if world.random().percent(50) {
            self.terminate(world, pid, VmExit::Crashed("it crashed; start it".to_owned()));
        } else if let Some(machine) = self.all.get(&pid) {
            power_off(machine);
        }
        true
    }

    /// The host's power fails: nobody is told.
    pub fn cut_power(&mut self, world: &World, host: usize) {
        let pids: Vec<u32> = self.all.iter().filter(|(_, m)| m.host == host).map(|(pid, _)| *pid).collect();
        for pid in pids {
            self.terminate(world, pid, VmExit::Killed);
        }
    }

    /// A fence does what it does whether the daemon lives or not: it sleeps until the deadline that it has read, and reads again.
    fn run_fence(&mut self, world: &World, machine: &VmProcess) {
        let (Some(fence), clock) = (&machine.fence, BootTime::of(world, machine.host)) else { return };
        if clock.now_ns() < machine.next_check_ns.load(Ordering::Relaxed) {
            return;
        }
        match open(&fence.deadline).and_then(|file| read(&file)) {
            Ok(term) if term.allows(fence.lease_epoch, clock.now_ns()) => {
                machine.next_check_ns.store(term.expires_ns, Ordering::Relaxed);
                self.check_unique(world, machine);
            }
            _ => {
                self.fenced += 1;
                if let Err(error) = mark_fenced(&machine.run_dir) {
                    world.violation(format!("that a machine was fenced can't be noted: {error}"));
                }
                self.terminate(world, machine.record.pid, VmExit::Fenced);
            }
        }
    }

    /// None: it would be fenced, and the host's lease is over.
    pub fn launch(&mut self, world: &World, host: usize, machine: &LaunchSpec) -> Option<Arc<VmProcess>> {
        if let Some(fence) = &machine.fence
            && !allows(&fence.deadline, fence.lease_epoch, &BootTime::of(world, host))
        {
            return None;
        }
        self.last_pid += 1;
        self.launches += 1;
        let pid = self.last_pid;
        let addresses = machine.nic.iter().flat_map(|nic| nic.addresses.iter().map(|(address, _)| *address)).collect();
        let mut random = world.random();
        let process = Arc::new(VmProcess {
            host,
            vm: machine.vm,
            generation: machine.generation,
            run_dir: machine.run_dir.clone(),
            addresses,
            record: VmProcessId { pid, start_ticks: u64::from(pid), boot_id: boot_id(world, host) },
            status: watch::Sender::new(ProcessStatus::default()),
            ready_at: world.now() + random.between(50, 3_000),
            ignores_power_button: random.percent(10),
            fence: machine.fence.clone(),
            next_check_ns: AtomicU64::new(0),
        });
        drop(random);
        world.trace(format_args!("vm {} generation {} begins on node {}", machine.vm, machine.generation, host + 1));
        self.check_unique(world, &process);
        self.all.insert(pid, process.clone());
        Some(process)
    }

    /// No other process has its VM or its address. One on a host that stands still does nothing until its fence has looked.
    fn check_unique(&self, world: &World, machine: &VmProcess) {
        let others = self.all.values().filter(|other| other.record.pid != machine.record.pid);
        for other in others.filter(|other| !self.frozen.contains_key(&other.host)) {
            if other.vm == machine.vm {
                world.violation(format!(
                    "two processes of vm {}: generation {} on node {} and generation {} on node {}",
                    other.vm,
                    other.generation,
                    other.host + 1,
                    machine.generation,
                    machine.host + 1
                ));
            } else if let Some(address) = other.addresses.iter().find(|a| machine.addresses.contains(a)) {
                world.violation(format!("vms {} and {} both have {address}", other.vm, machine.vm));
            }
        }
    }

    pub fn under_dir(&self, host: usize, dir: &Path) -> Vec<Arc<VmProcess>> {
        let matching = self.all.values().filter(|machine| machine.host == host && machine.run_dir.starts_with(dir));
        matching.cloned().collect()
    }
}

/// The guest goes off; its process waits for whoever wants to know why.
pub fn power_off(machine: &VmProcess) {
    machine.status.send_modify(|status| {
        status.exit.get_or_insert(VmExit::PoweredOff);
    });
}

/// What a host's boot-time clock shows at a moment.
struct BootTime(u64);

impl BootTime {
    fn of(world: &World, host: usize) -> BootTime {
        BootTime(world.hosts[host].boot_us.load(Ordering::Relaxed) * 1_000)
    }
}

impl BootClock for BootTime {
    fn now_ns(&self) -> u64 {
        self.0
    }
}

pub fn boot_id(world: &World, host: usize) -> String {
    format!("host-{}-{}", host + 1, world.hosts[host].reboots.load(Ordering::Relaxed))
}
