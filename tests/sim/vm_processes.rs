//! The VM processes of all hosts, whether or not an agent manages them.
//!
//! This is the ground truth, independent of any report. Two simultaneous processes of one VM, or with one address, are
//! a violation, unless a migration keeps one of them stopped.

use crate::disks::DiskCopy;
use crate::migration::guest::{Guests, Memory};
use crate::migration::volumes;
use crate::recovery::superseded::{self, Superseded};
use crate::world::World;
use blixard::engine::host::BootClock;
use blixard::engine::host::fence_deadline::{allows, mark_fenced, next_check_ns, open, read};
use blixard::engine::hypervisor::ROOT_DISK;
use blixard::engine::hypervisor::{FenceSpec, LaunchSpec, VmExit, VmProcessId};
use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::watch;

/// The default memory of a host: enough for some of the VMs, but not for all.
pub const MEMORY_BYTES: u64 = 2 << 30;

/// The probability of each fault for calls on a host, in percent. All other calls behave normally.
#[derive(Debug, Clone, Copy, Default)]
pub struct FaultRates {
    /// Returns an error and has no effect.
    pub fails: u64,
    /// Takes effect but returns an error.
    pub fails_after_effect: u64,
    /// Never returns.
    pub hangs: u64,
    /// Returns success but has no effect.
    pub false_success: u64,
    /// Takes up to ten seconds.
    pub slow: u64,
}

/// A process's part in a live migration.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Stage {
    /// It has none.
    #[default]
    Live,
    /// The guest runs, and a send is in progress or was not aborted yet.
    Sending,
    /// The guest is stopped until the send completes or is aborted.
    LastRound,
    Sent,
    Receiving,
    Received,
}

#[derive(Debug, Clone, Default)]
pub struct ProcessStatus {
    pub exit: Option<VmExit>,
    pub paused: bool,
    /// The process no longer exists.
    pub gone: bool,
    /// The hypervisor has reported an exit, perhaps falsely.
    pub is_reported_dead: bool,
    pub stage: Stage,
    pub memory: Memory,
    /// The named volumes that it has open, by the names of their devices.
    pub volumes: BTreeMap<String, DiskCopy>,
    /// Set once its VM has been recovered on another node.
    pub superseded: Option<Superseded>,
}

pub struct VmProcess {
    pub host: usize,
    pub vm: u64,
    pub generation: u64,
    pub migration_epoch: u64,
    pub disk: Option<DiskCopy>,
    pub run_dir: PathBuf,
    addresses: Vec<IpAddr>,
    pub record: VmProcessId,
    pub status: watch::Sender<ProcessStatus>,
    pub ready_at: u64,
    /// The guest ignores the power button.
    pub ignores_power_button: bool,
    /// Kills the process when the host's lease expires.
    fence: Option<FenceSpec>,
    /// When the fence next reads the deadline, on the host's boot-time clock.
    next_check_ns: AtomicU64,
}

impl VmProcess {
    pub fn exists(&self) -> bool {
        !self.status.borrow().gone
    }

    pub fn volumes(&self) -> Vec<DiskCopy> {
        self.status.borrow().volumes.values().copied().collect()
    }

    pub fn disk_named(&self, device: &str) -> Option<DiskCopy> {
        if device == ROOT_DISK { self.disk } else { self.status.borrow().volumes.get(device).copied() }
    }

    pub fn stage(&self) -> Stage {
        self.status.borrow().stage
    }

    pub fn superseded(&self) -> Option<Superseded> {
        self.status.borrow().superseded
    }

    /// Whether it may run beside the recovered VM, because an admin has falsely stated that its host was off.
    pub fn is_excused(&self) -> bool {
        self.fence.is_none() && self.superseded().is_some_and(|superseded| superseded.was_stated_falsely)
    }

    /// Whether a migration keeps its vCPUs stopped.
    pub fn is_dormant(&self) -> bool {
        !matches!(self.stage(), Stage::Live | Stage::Sending)
    }

    pub fn is_paused(&self) -> bool {
        self.is_dormant() || self.status.borrow().paused
    }

    pub fn is_executing(&self) -> bool {
        !self.is_paused() && self.status.borrow().exit.is_none()
    }

    pub fn enter(&self, world: &World, stage: Stage) {
        world.trace(format_args!("{self} is {stage:?}"));
        self.update_quietly(|status| status.stage = stage);
    }

    /// Changes the status without waking the tasks that wait for an exit.
    pub fn update_quietly(&self, change: impl FnOnce(&mut ProcessStatus)) {
        self.status.send_if_modified(|status| {
            change(status);
            false
        });
    }
}

impl fmt::Display for VmProcess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "vm {} generation {} on node {}", self.vm, self.generation, self.host + 1)
    }
}

#[derive(Default)]
pub struct VmProcesses {
    all: BTreeMap<u32, Arc<VmProcess>>,
    dying: BTreeMap<(u64, u32), ()>,
    last_pid: u32,
    pub guests: Guests,
    fault_rates: BTreeMap<usize, FaultRates>,
    pub launches: u64,
    /// VMs that a fence has killed.
    pub fenced: u64,
    /// Frozen hosts, each with the time at which it resumes.
    frozen: BTreeMap<usize, u64>,
}

/// The longest delay before a fence runs after its host resumes.
const FENCE_DELAY_MAX_MS: u64 = 400;
/// With `--recovery`, the share of the steps in which no guest writes.
const GUESTS_PAUSE_PERCENT: u64 = 96;

impl VmProcesses {
    /// The (host, vm, generation) of each running process.
    pub fn running(&self) -> Vec<(usize, u64, u64)> {
        let matching = self.all.values().filter(|machine| machine.exists() && machine.status.borrow().exit.is_none());
        matching.map(|machine| (machine.host, machine.vm, machine.generation)).collect()
    }

    /// The number of processes whose guest has powered off and that were not killed yet.
    pub fn lingering(&self) -> usize {
        self.all.values().filter(|machine| machine.exists() && machine.status.borrow().exit.is_some()).count()
    }

    pub fn is_open(&self, copy: DiskCopy) -> bool {
        let mut running = self.all.values().filter(|machine| machine.status.borrow().exit.is_none());
        running.any(|machine| machine.disk == Some(copy) || machine.volumes().contains(&copy))
    }

    /// The host with the most VMs that have a fence.
    pub fn most_fenced(&self) -> Option<usize> {
        let mut count: BTreeMap<usize, usize> = BTreeMap::new();
        self.all
            .values()
            .filter(|machine| machine.fence.is_some())
            .for_each(|m| *count.entry(m.host).or_default() += 1);
        count.into_iter().max_by_key(|(_, machines)| *machines).map(|(host, _)| host)
    }

    pub fn process(&self, host: usize, pid: u32) -> Option<Arc<VmProcess>> {
        self.all.get(&pid).filter(|machine| machine.host == host).cloned()
    }

    pub fn of_vm(&self, host: usize, vm: u64) -> Option<Arc<VmProcess>> {
        self.all.values().find(|machine| (machine.host, machine.vm) == (host, vm)).cloned()
    }

    /// The running processes whose VMs have been recovered on other nodes.
    pub fn superseded(&self) -> Vec<Arc<VmProcess>> {
        self.all.values().filter(|machine| machine.superseded().is_some() && machine.is_executing()).cloned().collect()
    }

    pub fn has_had_faults(&self, host: usize) -> bool {
        self.fault_rates.contains_key(&host)
    }

    /// Schedules a process to die at time `at`.
    pub fn kill_at(&mut self, at: u64, pid: u32) {
        self.dying.insert((at, pid), ());
    }

    pub fn fault_rates(&self, host: usize) -> FaultRates {
        self.fault_rates.get(&host).copied().unwrap_or_default()
    }

    /// The host that has a process of this VM.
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

    /// Nothing runs on a frozen host. Its fences act when it resumes.
    pub fn is_frozen(&self, host: usize) -> bool {
        self.frozen.contains_key(&host)
    }

    /// Freezes a host, including its fences and VMs.
    pub fn freeze(&mut self, world: &World, host: usize, duration_ms: u64) {
        let late = world.random().below(FENCE_DELAY_MAX_MS);
        self.frozen.insert(host, world.now() + duration_ms + late);
    }

    /// Lets a frozen host resume at the next step, in which its fences run first.
    pub fn thaw(&mut self, host: usize) {
        self.frozen.entry(host).and_modify(|until| *until = 0);
    }

    /// Removes the processes whose kill is due and runs the fences and guests, with or without an agent.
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
        // The guests' writes take most of a run's time. Only a migration needs one in every step.
        let guests_pause = world.config.recovery.is_some() && world.random().percent(GUESTS_PAUSE_PERCENT);
        if world.config.migration.is_some() && !guests_pause {
            self.all.clone().values().for_each(|machine| self.run_guest(world, machine));
        }
    }

    /// Lets the guest execute for a moment, if it can.
    pub fn run_guest(&mut self, world: &World, machine: &VmProcess) {
        if machine.is_executing() && !self.is_frozen(machine.host) {
            self.check_unique(world, machine);
            match machine.superseded() {
                Some(_) => superseded::run_guest(world, machine),
                None => self.guests.run(world, machine),
            }
        }
    }

    pub fn crash(&mut self, world: &World, host: usize, vm: u64) {
        if let Some(machine) = self.of_vm(host, vm) {
            self.terminate(world, machine.record.pid, crashed());
        }
    }

    /// Kills what migrations and recoveries have left on a host, as its daemon does when it learns of its removal.
    pub fn kill_dormant(&mut self, world: &World, host: usize) {
        let is_left = |machine: &VmProcess| machine.is_dormant() || machine.is_excused();
        for machine in self.all.clone().values().filter(|machine| machine.host == host && is_left(machine)) {
            self.terminate(world, machine.record.pid, VmExit::Killed);
        }
    }

    fn terminate(&mut self, world: &World, pid: u32, exit: VmExit) {
        let Some(machine) = self.all.remove(&pid) else { return };
        world.trace(format_args!("{machine} exited"));
        machine.status.send_modify(|status| {
            status.exit.get_or_insert(exit);
            status.gone = true;
        });
    }

    /// Makes a random VM crash or power off. Returns false if there is no VM.
    pub fn exit_random_vm(&mut self, world: &World) -> bool {
        let pids: Vec<u32> = self.all.keys().copied().collect();
        let Some(pid) = world.random().pick(&pids).copied() else { return false };
        if world.random().percent(50) {
            self.terminate(world, pid, crashed());
        } else if let Some(machine) = self.all.get(&pid) {
            power_off(machine);
        }
        true
    }

    /// Kills all processes of a host without notice.
    pub fn cut_power(&mut self, world: &World, host: usize) {
        let pids: Vec<u32> = self.all.iter().filter(|(_, m)| m.host == host).map(|(pid, _)| *pid).collect();
        for pid in pids {
            self.terminate(world, pid, VmExit::Killed);
        }
    }

    /// Checks that a renewal that commits now outlasts the deadline of each fence on the host.
    pub fn check_lease_covers_fences(&self, world: &World, host: usize, length_ms: u64) {
        for machine in self.all.values().filter(|machine| machine.host == host) {
            let Some(fence) = &machine.fence else { continue };
            let Ok(term) = open(&fence.deadline).and_then(|file| read(&file)) else { continue };
            let left_ms = term.expires_ns.saturating_sub(BootTime::of(world, host).now_ns()) / 1_000_000;
            if left_ms > length_ms {
                world
                    .violation(format!("a lease of {length_ms} ms has committed, but {machine} has {left_ms} ms left"));
            }
        }
    }

    /// Runs a VM's fence, which is independent of the daemon: it sleeps until the deadline it last read, then reads it
    /// again.
    fn run_fence(&mut self, world: &World, machine: &VmProcess) {
        let (Some(fence), clock) = (&machine.fence, BootTime::of(world, machine.host)) else { return };
        if clock.now_ns() < machine.next_check_ns.load(Ordering::Relaxed) {
            return;
        }
        match open(&fence.deadline).and_then(|file| next_check_ns(&file, fence.lease_epoch, &clock)) {
            Ok(Some(at_ns)) => {
                machine.next_check_ns.store(at_ns, Ordering::Relaxed);
                self.check_unique(world, machine);
            }
            _ => {
                self.fenced += 1;
                if let Err(error) = mark_fenced(&machine.run_dir) {
                    world.violation(format!("cannot record that a VM was fenced: {error}"));
                }
                self.terminate(world, machine.record.pid, VmExit::Fenced);
            }
        }
    }

    /// Returns `None` if the VM needs a fence and the host's lease has expired.
    pub fn launch(&mut self, world: &World, host: usize, machine: &LaunchSpec) -> Option<Arc<VmProcess>> {
        if let Some(fence) = &machine.fence
            && !allows(&fence.deadline, fence.lease_epoch, &BootTime::of(world, host))
        {
            return None;
        }
        self.last_pid += 1;
        self.launches += 1;
        let pid = self.last_pid;
        let addresses =
            machine.devices.nic().iter().flat_map(|nic| nic.addresses.iter().map(|(address, _)| *address)).collect();
        let superseded = world.reference().recoveries.superseded(machine.vm, host, machine.generation);
        let mut random = world.random();
        let process = Arc::new(VmProcess {
            host,
            vm: machine.vm,
            generation: machine.generation,
            migration_epoch: machine.migration_epoch,
            disk: machine.devices.disk(ROOT_DISK).map(|disk| DiskCopy::at(host, &disk.active)),
            run_dir: machine.run_dir.clone(),
            addresses,
            record: VmProcessId { pid, start_ticks: u64::from(pid), boot_id: boot_id(world, host) },
            status: watch::Sender::new(ProcessStatus { superseded, ..ProcessStatus::default() }),
            ready_at: world.now() + random.between(50, 3_000),
            ignores_power_button: random.percent(10),
            fence: machine.fence.clone(),
            next_check_ns: AtomicU64::new(0),
        });
        drop(random);
        world.trace(format_args!("vm {} generation {} starts on node {}", machine.vm, machine.generation, host + 1));
        for device in &machine.devices.list {
            volumes::open(world, &process, device, !machine.is_incoming);
        }
        if machine.is_incoming {
            process.enter(world, Stage::Receiving);
        } else if superseded.is_none() {
            world.disks().record_start(world, host, machine);
            if world.config.migration.is_some() {
                self.guests.boot(world, &process);
            }
        }
        self.check_unique(world, &process);
        self.all.insert(pid, process.clone());
        Some(process)
    }

    /// Checks that no other process has the same VM or address. Processes on a frozen host do not count, because their
    /// fence runs before they do. A dormant copy conflicts only with a process on its own host.
    fn check_unique(&self, world: &World, machine: &VmProcess) {
        let others = self.all.values().filter(|other| other.record.pid != machine.record.pid);
        let others = others.filter(|other| other.host == machine.host || !(other.is_dormant() || machine.is_dormant()));
        let others = others.filter(|other| !other.is_excused() && !machine.is_excused());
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

fn crashed() -> VmExit {
    VmExit::Crashed("it crashed; start it".to_owned())
}

/// Powers the guest off. The process stays so that the exit reason can be read.
pub fn power_off(machine: &VmProcess) {
    if machine.is_dormant() {
        return;
    }
    machine.status.send_modify(|status| {
        status.exit.get_or_insert(VmExit::PoweredOff);
    });
}

/// A reading of a host's boot-time clock.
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
