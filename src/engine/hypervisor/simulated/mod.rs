//! A simulated hypervisor: the same behaviour without processes, for tests, demos and large-scale runs.
//!
//! All state is in the handle. An agent that restarts with the same handle adopts its VMs, as it would adopt processes.
//! Faults are configured in advance with [`Simulated::set_behaviour`].

mod transfer;

use super::migration::incomplete_error;
use super::{
    Capabilities, Console, ConsoleLog, CpuSpec, FenceSpec, GuestLink, Hypervisor, HypervisorError, Instance,
    LaunchSpec, Migratable, MigrationChannels, Power, ProgressCallback, SpawnCallback, VcpuState, VmExit, VmProcessId,
};
use async_trait::async_trait;
use blixard_engine_host::fence_deadline::{allows, mark_fenced, next_check_ns, open};
use blixard_engine_host::{BootClock, HostClock, HostError, Processes};
use blixard_guest::client::GuestClient;
use blixard_util::task::TaskKind;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{broadcast, mpsc, watch};

static FENCE: TaskKind = TaskKind::new("simulated-fence");
static KILL: TaskKind = TaskKind::new("simulated-kill");

/// The simulated host's memory: enough for 100,000 VMs.
const MEMORY_BYTES: u64 = 1 << 50;
const MACHINE_TYPE: &str = "simulated";
const DEFAULT_CPU_MODEL: &str = "host-simulated";
const CPU_MODELS: [&str; 3] = [DEFAULT_CPU_MODEL, "Nehalem", "qemu64"];

/// The timing and faults of a simulated VM.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Behaviour {
    /// The time from launch until the guest agent first responds.
    pub boot: Duration,
    /// The guest never responds, and ignores the power button.
    pub hangs: bool,
    /// The time from a kill until the exit.
    pub kill_delay: Duration,
}

struct SimulatedHost {
    vms: BTreeMap<PathBuf, Arc<SimulatedVm>>,
    behaviour: Behaviour,
    last_pid: u32,
    launches: u64,
    clock: Arc<dyn BootClock>,
}

/// A hypervisor with simulated VMs. Clones share their state.
#[derive(Clone)]
pub struct Simulated(Arc<Mutex<SimulatedHost>>);

impl fmt::Debug for Simulated {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Simulated").field(&self.shared().vms.keys()).finish()
    }
}

#[derive(Debug)]
struct SimulatedVm {
    record: VmProcessId,
    fence: Option<FenceSpec>,
    behaviour: Behaviour,
    state: watch::Sender<(Option<VmExit>, bool)>,
    /// When the guest agent first responds.
    ready_at: tokio::time::Instant,
    memory_bytes: u64,
    /// False while the target of a migration waits for its guest.
    has_guest: AtomicBool,
}

impl Default for Simulated {
    fn default() -> Simulated {
        Simulated::new(Behaviour::default())
    }
}

impl Simulated {
    /// Fences use the host's clock.
    pub fn new(behaviour: Behaviour) -> Simulated {
        Simulated::with_clock(behaviour, Arc::new(HostClock))
    }

    /// Fences use `clock`.
    pub fn with_clock(behaviour: Behaviour, clock: Arc<dyn BootClock>) -> Simulated {
        let shared = SimulatedHost { vms: BTreeMap::new(), behaviour, last_pid: 0, launches: 0, clock };
        Simulated(Arc::new(Mutex::new(shared)))
    }

    fn shared(&self) -> MutexGuard<'_, SimulatedHost> {
        self.0.lock()
    }

    /// Sets the behaviour of VMs launched from now on.
    pub fn set_behaviour(&self, behaviour: Behaviour) {
        self.shared().behaviour = behaviour;
    }

    /// Makes the VM with this run directory exit by itself. Returns false if there is no such VM.
    pub fn end(&self, run_dir: &Path, exit: VmExit) -> bool {
        let found = self.shared().vms.remove(run_dir);
        found.as_ref().is_some_and(|m| m.set_exit(exit))
    }

    /// Kills the VM with this run directory and waits for it to exit.
    async fn kill(&self, run_dir: &Path) {
        let kill_delay = self.shared().vms.get(run_dir).map(|m| m.behaviour.kill_delay);
        if let Some(kill_delay) = kill_delay.filter(|kill_delay| !kill_delay.is_zero()) {
            tokio::time::sleep(kill_delay).await;
        }
        self.end(run_dir, VmExit::Killed);
    }

    /// The run directories of the live VMs.
    pub fn run_dirs(&self) -> Vec<PathBuf> {
        self.fence_all();
        self.shared().vms.keys().cloned().collect()
    }

    /// The run directories of the VMs whose CPUs are running.
    pub fn running_dirs(&self) -> Vec<PathBuf> {
        self.fence_all();
        self.shared().vms.iter().filter(|(_, vm)| !vm.state.borrow().1).map(|(dir, _)| dir.clone()).collect()
    }

    /// Stops every VM whose lease has expired. Fence tasks do this at their deadlines, but unlike real fence processes
    /// they die with their runtime. So this also runs before VMs are listed.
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
            blixard_util::warn!(run_dir = %run_dir.display(), %error, "cannot record that a VM was fenced");
        }
    }

    /// Runs one VM's fence until the VM has exited.
    async fn run_fence(&self, run_dir: PathBuf, fence: FenceSpec) {
        let clock = self.shared().clock.clone();
        while self.shared().vms.contains_key(&run_dir) {
            let next_check = open(&fence.deadline).and_then(|file| next_check_ns(&file, fence.lease_epoch, &*clock));
            match next_check {
                Ok(Some(at_ns)) => clock.sleep_until(at_ns).await,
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

    fn console_log(&self, run_dir: &Path) -> std::io::Result<ConsoleLog> {
        let is_alive = self.shared().vms.contains_key(run_dir);
        Ok(if is_alive { ConsoleLog::new(b"simulated: there is no guest\n", 0) } else { ConsoleLog::default() })
    }

    async fn probe(&self, _run_as: Option<(u32, u32)>) -> Capabilities {
        Capabilities {
            lacks_tpm: false,
            lacks_secure_boot: false,
            version: "simulated".to_owned(),
            failure: None,
            accelerator: "simulated".to_owned(),
            warnings: vec!["VMs are simulated: there are no guests, and no job's command is run".to_owned()],
            memory_bytes: MEMORY_BYTES,
            machine_types: vec![MACHINE_TYPE.to_owned()],
            cpu_models: CPU_MODELS.map(str::to_owned).into(),
            cpu_features: Default::default(),
        }
    }

    fn machine_type(&self) -> Option<String> {
        Some(MACHINE_TYPE.to_owned())
    }

    fn cpu(&self, model: Option<&str>) -> Option<CpuSpec> {
        let model = model.unwrap_or(DEFAULT_CPU_MODEL).to_owned();
        Some(CpuSpec { accelerator: "simulated".to_owned(), model, ..CpuSpec::default() })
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
            let boot = if spec.is_incoming { Duration::ZERO } else { shared.behaviour.boot };
            Arc::new(SimulatedVm {
                record,
                fence: spec.fence.clone(),
                behaviour: shared.behaviour,
                state: watch::channel((None, spec.is_incoming)).0,
                ready_at: tokio::time::Instant::now() + boot,
                memory_bytes: spec.memory_bytes,
                has_guest: AtomicBool::new(!spec.is_incoming),
            })
        };
        // Like a real process, the VM exists before it is recorded.
        self.shared().vms.insert(spec.run_dir.clone(), vm.clone());
        if let Err(error) = on_spawn(vm.record.clone()).await {
            self.end(&spec.run_dir, VmExit::Killed);
            return Err(super::record_write_error(&error));
        }
        self.shared().launches += 1;
        if let Some(fence) = spec.fence.clone() {
            let (hypervisor, run_dir) = (self.clone(), spec.run_dir.clone());
            // Like a real fence, it belongs to the VM and outlives the agent.
            FENCE.spawn(async move { hypervisor.run_fence(run_dir, fence).await }).detach();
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

/// The agent's handle to a simulated VM.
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
}

#[async_trait]
impl Power for SimulatedInstance {
    async fn vcpu_state(&self) -> Result<VcpuState, HypervisorError> {
        self.check_alive()?;
        Ok(if self.vm.state.borrow().1 { VcpuState::Paused } else { VcpuState::Running })
    }

    async fn pause(&self) -> Result<(), HypervisorError> {
        self.set_paused(true)
    }

    async fn resume(&self) -> Result<(), HypervisorError> {
        if !self.vm.has_guest.load(Ordering::Relaxed) {
            return self.check_alive().and(Err(incomplete_error()));
        }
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
        // The VM exits even if the caller is cancelled.
        let (hypervisor, run_dir) = (self.hypervisor.clone(), self.run_dir.clone());
        KILL.spawn(async move { hypervisor.kill(&run_dir).await }).detach();
        Ok(())
    }

    async fn exited(&self) -> VmExit {
        let mut state = self.vm.state.subscribe();
        let reported = state.wait_for(|(exit, _)| exit.is_some()).await.ok().and_then(|state| state.0.clone());
        reported.unwrap_or(VmExit::Killed)
    }

    async fn discard(&self) {}
}

#[async_trait]
impl GuestLink for SimulatedInstance {
    async fn guest_ready(&self) -> Result<(), HypervisorError> {
        if self.vm.behaviour.hangs {
            self.exited().await;
            return Err(HypervisorError::Gone);
        }
        tokio::select! {
            () = tokio::time::sleep_until(self.vm.ready_at) => Ok(()),
            _ = self.exited() => Err(HypervisorError::Gone),
        }
    }

    async fn guest(&self) -> Result<Arc<GuestClient>, HypervisorError> {
        Err(HypervisorError::Permanent("a simulated VM has no guest to run commands in".to_owned()))
    }

    async fn console(&self) -> Result<Console, HypervisorError> {
        self.check_alive()?;
        let (output, input) = (broadcast::channel(1), mpsc::channel(1));
        Ok(Console { output: output.1, input: input.0 })
    }
}

#[async_trait]
impl Migratable for SimulatedInstance {
    async fn send_migration(
        &self,
        channels: MigrationChannels,
        bandwidth: Option<u64>,
        progress: ProgressCallback<'_>,
    ) -> Result<(), HypervisorError> {
        let stop_guest = || self.set_paused(true);
        tokio::select! {
            biased;
            _ = self.exited() => Err(HypervisorError::Gone),
            sent = transfer::send(channels, self.vm.memory_bytes, bandwidth, progress, stop_guest) => sent,
        }
    }

    async fn receive_migration(&self, channels: MigrationChannels) -> Result<(), HypervisorError> {
        tokio::select! {
            biased;
            _ = self.exited() => Err(HypervisorError::Gone),
            received = transfer::receive(channels) => received,
        }?;
        self.vm.has_guest.store(true, Ordering::Relaxed);
        Ok(())
    }
}
