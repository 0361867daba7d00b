//! Machines that are not there: the same behaviour without processes, for tests, for trying things out, and for large numbers.
//!
//! Everything is in the handle: an agent that is started anew with the same handle finds its machines again, as it would find
//! processes. What is to go wrong is said beforehand, with [`Simulated::set_behaviour`].

use super::{
    Capabilities, Console, FenceSpec, Hypervisor, HypervisorError, Instance, LaunchSpec, SpawnCallback, VcpuState,
    VmExit, VmProcessId,
};
use crate::engine::host::fence_deadline::{allows, mark_fenced, open, read};
use crate::engine::host::{BootClock, HostClock, HostError, Processes};
use crate::guest::client::GuestClient;
use async_trait::async_trait;
use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::{broadcast, mpsc, watch};

/// Memory that the simulated host offers, in bytes: room for a hundred thousand machines.
const MEMORY_BYTES: u64 = 1 << 50;

/// How a machine behaves.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Behaviour {
    /// From launch to the guest's first answer.
    pub boot: Duration,
    /// It never answers, and ignores the power button.
    pub hangs: bool,
    /// From being killed to being gone.
    pub kill_delay: Duration,
}

struct SimulatedHost {
    vms: BTreeMap<PathBuf, Arc<SimulatedVm>>,
    behaviour: Behaviour,
    last_pid: u32,
    launches: u64,
    clock: Arc<dyn BootClock>,
}

/// A hypervisor whose machines are simulated. A clone is the same one.
#[derive(Clone)]
pub struct Simulated(Arc<Mutex<SimulatedHost>>);

impl fmt::Debug for Simulated {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Simulated").field(&self.shared().vms.keys()).finish()
    }
}

/// One simulated machine.
#[derive(Debug)]
struct SimulatedVm {
    record: VmProcessId,
    fence: Option<FenceSpec>,
    behaviour: Behaviour,
    state: watch::Sender<(Option<VmExit>, bool)>,
    launched: tokio::time::Instant,
}

impl Default for Simulated {
    fn default() -> Simulated {
        Simulated::new(Behaviour::default())
    }
}

impl Simulated {
    /// Machines that behave like this. Their fences have the host's clock.
    pub fn new(behaviour: Behaviour) -> Simulated {
        Simulated::with_clock(behaviour, Arc::new(HostClock))
    }

    /// Machines that behave like this, and whose fences have this clock.
    pub fn with_clock(behaviour: Behaviour, clock: Arc<dyn BootClock>) -> Simulated {
        let shared = SimulatedHost { vms: BTreeMap::new(), behaviour, last_pid: 0, launches: 0, clock };
        Simulated(Arc::new(Mutex::new(shared)))
    }

    fn shared(&self) -> MutexGuard<'_, SimulatedHost> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Machines launched from now on behave like this.
    pub fn set_behaviour(&self, behaviour: Behaviour) {
        self.shared().behaviour = behaviour;
    }

    /// The machine with this run folder ends so, by itself. False: there is none.
    pub fn end(&self, run_dir: &Path, exit: VmExit) -> bool {
        let found = self.shared().vms.remove(run_dir);
        found.as_ref().is_some_and(|m| m.set_exit(exit))
    }

    /// Kills the machine with this run folder, and returns when it is gone.
    async fn kill(&self, run_dir: &Path) {
        let kill_delay = self.shared().vms.get(run_dir).map(|m| m.behaviour.kill_delay);
        if let Some(kill_delay) = kill_delay.filter(|kill_delay| !kill_delay.is_zero()) {
            tokio::time::sleep(kill_delay).await;
        }
        self.end(run_dir, VmExit::Killed);
    }

    /// The run folders of the machines that are there.
    pub fn run_dirs(&self) -> Vec<PathBuf> {
        self.fence_all();
        self.shared().vms.keys().cloned().collect()
    }

    /// What fences do. They are woken at their deadlines, and whoever looks for machines sees none whose deadline is past: those who
    /// were to be woken may be gone with their runtime, as processes would not be.
    fn fence_all(&self) {
        let fenced = |(run_dir, m): (&PathBuf, &Arc<SimulatedVm>)| m.fence.is_some().then(|| run_dir.clone());
        let fenced: Vec<PathBuf> = self.shared().vms.iter().filter_map(fenced).collect();
        fenced.iter().for_each(|run_dir| self.fence_if_expired(run_dir));
    }

    fn fence_if_expired(&self, run_dir: &Path) {
        let (fence, clock) = {
            let shared = self.shared();
            (shared.vms.get(run_dir).and_then(|m| m.fence.clone()), shared.clock.clone())
        };
        let is_expired = fence.is_some_and(|fence| !allows(&fence.deadline, fence.lease_epoch, &*clock));
        if is_expired
            && self.end(run_dir, VmExit::Fenced)
            && let Err(error) = mark_fenced(run_dir)
        {
            tracing::warn!(run_dir = %run_dir.display(), %error, "that a machine was fenced can't be noted");
        }
    }

    /// One machine's fence: returns when it has ended.
    async fn run_fence(&self, run_dir: PathBuf, fence: FenceSpec) {
        let clock = self.shared().clock.clone();
        while self.shared().vms.contains_key(&run_dir) {
            let term = open(&fence.deadline).and_then(|file| read(&file));
            match term {
                Ok(term) if term.allows(fence.lease_epoch, clock.now_ns()) => clock.sleep_until(term.expires_ns).await,
                _ => self.fence_if_expired(&run_dir),
            }
        }
    }

    /// How many launches have succeeded.
    pub fn launches(&self) -> u64 {
        self.shared().launches
    }
}

impl SimulatedVm {
    fn set_exit(&self, exit: VmExit) -> bool {
        self.state.send_if_modified(|(ended, _)| {
            let first = ended.is_none();
            ended.get_or_insert(exit);
            first
        })
    }
}

#[async_trait]
impl Hypervisor for Simulated {
    fn name(&self) -> &'static str {
        "simulated"
    }

    fn console_log(&self, run_dir: &Path) -> std::io::Result<Vec<u8>> {
        let is_alive = self.shared().vms.contains_key(run_dir);
        Ok(if is_alive { b"simulated: there is no guest\n".to_vec() } else { Vec::new() })
    }

    async fn probe(&self, _run_as: Option<(u32, u32)>) -> Capabilities {
        Capabilities {
            version: "simulated".to_owned(),
            accelerator: "simulated".to_owned(),
            warnings: vec!["machines are simulated: there are no guests".to_owned()],
            memory_bytes: MEMORY_BYTES,
        }
    }

    async fn launch(
        &self,
        spec: &LaunchSpec,
        on_spawn: SpawnCallback<'_>,
    ) -> Result<Arc<dyn Instance>, HypervisorError> {
        let vm = {
            let mut shared = self.shared();
            if spec.fence.as_ref().is_some_and(|fence| !allows(&fence.deadline, fence.lease_epoch, &*shared.clock)) {
                return Err(HypervisorError::NoLease);
            }
            shared.last_pid += 1;
            let record = VmProcessId {
                pid: shared.last_pid,
                start_ticks: u64::from(shared.last_pid),
                boot_id: "simulated".to_owned(),
            };
            Arc::new(SimulatedVm {
                record,
                fence: spec.fence.clone(),
                behaviour: shared.behaviour,
                state: watch::channel((None, false)).0,
                launched: tokio::time::Instant::now(),
            })
        };
        // As with processes: it is there before it is written down.
        self.shared().vms.insert(spec.run_dir.clone(), vm.clone());
        if let Err(error) = on_spawn(&vm.record) {
            self.end(&spec.run_dir, VmExit::Killed);
            return Err(super::record_write_error(&error));
        }
        self.shared().launches += 1;
        if let Some(fence) = spec.fence.clone() {
            let (hypervisor, run_dir) = (self.clone(), spec.run_dir.clone());
            tokio::spawn(async move { hypervisor.run_fence(run_dir, fence).await });
        }
        Ok(Arc::new(SimulatedInstance { vm, run_dir: spec.run_dir.clone(), hypervisor: self.clone() }))
    }

    async fn adopt(
        &self,
        spec: &LaunchSpec,
        _record: Option<&VmProcessId>,
    ) -> Result<Arc<dyn Instance>, HypervisorError> {
        self.fence_if_expired(&spec.run_dir);
        let vm = self.shared().vms.get(&spec.run_dir).cloned().ok_or(HypervisorError::Gone)?;
        Ok(Arc::new(SimulatedInstance { vm, run_dir: spec.run_dir.clone(), hypervisor: self.clone() }))
    }

    async fn orphans(&self, vms_dir: &Path, known: &[PathBuf]) -> Result<Vec<(VmProcessId, PathBuf)>, HypervisorError> {
        self.fence_all();
        let shared = self.shared();
        let unknown = shared.vms.iter().filter(|(dir, _)| dir.starts_with(vms_dir) && !known.contains(dir));
        Ok(unknown.map(|(dir, m)| (m.record.clone(), dir.clone())).collect())
    }
}

#[async_trait]
impl Processes for Simulated {
    async fn kill(&self, pid: u32, _start_ticks: u64, _boot: &str) -> Result<(), HostError> {
        let found = self.shared().vms.iter().find(|(_, m)| m.record.pid == pid).map(|(dir, _)| dir.clone());
        if let Some(run_dir) = found {
            self.kill(&run_dir).await;
        }
        Ok(())
    }
}

/// A machine as its agent holds it.
struct SimulatedInstance {
    vm: Arc<SimulatedVm>,
    run_dir: PathBuf,
    hypervisor: Simulated,
}

impl SimulatedInstance {
    fn check_alive(&self) -> Result<(), HypervisorError> {
        if self.vm.state.borrow().0.is_some() { Err(HypervisorError::Gone) } else { Ok(()) }
    }

    fn set_paused(&self, paused: bool) -> Result<(), HypervisorError> {
        self.check_alive()?;
        self.vm.state.send_modify(|(_, is_paused)| *is_paused = paused);
        Ok(())
    }
}

#[async_trait]
impl Instance for SimulatedInstance {
    fn record(&self) -> VmProcessId {
        self.vm.record.clone()
    }

    async fn vcpu_state(&self) -> Result<VcpuState, HypervisorError> {
        self.check_alive()?;
        Ok(if self.vm.state.borrow().1 { VcpuState::Paused } else { VcpuState::Running })
    }

    async fn pause(&self) -> Result<(), HypervisorError> {
        self.set_paused(true)
    }

    async fn resume(&self) -> Result<(), HypervisorError> {
        self.set_paused(false)
    }

    async fn power_down(&self) -> Result<(), HypervisorError> {
        self.check_alive()?;
        if !self.vm.behaviour.hangs {
            self.hypervisor.end(&self.run_dir, VmExit::PoweredOff);
        }
        Ok(())
    }

    async fn kill(&self) -> Result<(), HypervisorError> {
        // It dies whether or not its agent lives to see it.
        let (hypervisor, run_dir) = (self.hypervisor.clone(), self.run_dir.clone());
        tokio::spawn(async move { hypervisor.kill(&run_dir).await });
        Ok(())
    }

    async fn exited(&self) -> VmExit {
        let mut state = self.vm.state.subscribe();
        let reported = state.wait_for(|(exit, _)| exit.is_some()).await.ok().and_then(|state| state.0.clone());
        reported.unwrap_or(VmExit::Killed)
    }

    async fn discard(&self) {}

    async fn guest_ready(&self) -> Result<(), HypervisorError> {
        if self.vm.behaviour.hangs {
            self.exited().await;
            return Err(HypervisorError::Gone);
        }
        tokio::select! {
            () = tokio::time::sleep_until(self.vm.launched + self.vm.behaviour.boot) => Ok(()),
            _ = self.exited() => Err(HypervisorError::Gone),
        }
    }

    async fn guest(&self) -> Result<Arc<GuestClient>, HypervisorError> {
        Err(HypervisorError::Permanent("a simulated machine has no guest that could run anything".to_owned()))
    }

    async fn console(&self) -> Result<Console, HypervisorError> {
        self.check_alive()?;
        let (output, input) = (broadcast::channel(1), mpsc::channel(1));
        Ok(Console { output: output.1, input: input.0 })
    }
}
