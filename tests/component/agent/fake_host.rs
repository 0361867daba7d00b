//! Fake host and hypervisor with fault injection on every call. Tracks the resources that it has allocated.

use async_trait::async_trait;
use blixard::engine::host::{Cgroups, DeadlineDir, HostClock, HostError, HostParts, Net, Network, Processes};
use blixard::engine::hypervisor::{
    Capabilities, Console, ConsoleLog, GuestLink, Hypervisor, HypervisorError, Instance, LaunchSpec, Migratable, Power,
    Simulated, SpawnCallback, VcpuState, VmExit, VmProcessId,
};
use blixard::engine::state::{DiskKey, VmId};
use blixard::engine::volumes::memory::MemoryStorage;
use blixard::guest::client::GuestClient;
use futures::FutureExt;
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// A fault injected into one call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// Fails without taking effect.
    FailBefore,
    /// Takes effect but reports failure.
    FailAfter,
    /// Never returns.
    Hang,
    Panic,
    /// Panics after a delay.
    LatePanic(Duration),
    /// Reports success without taking effect.
    FalseSuccess,
    /// Takes effect after a delay.
    Slow(Duration),
    /// Takes effect at once but returns after a delay.
    SlowReply(Duration),
}

/// Chooses the fault for a call from its number (from 1, since the rule was set) and its name, which omits the VM.
pub type FaultRule = Box<dyn FnMut(usize, &str) -> Option<Fault> + Send>;

#[derive(Default)]
struct FakeHostState {
    rule: Option<FaultRule>,
    calls: Vec<String>,
    taps: BTreeSet<u64>,
    cgroups: BTreeSet<u64>,
    bridges: BTreeSet<u64>,
    launches: BTreeMap<(u64, u64), usize>,
    paused: BTreeSet<u32>,
    violations: Vec<String>,
    connections: CancellationToken,
}

/// The fake host and its hypervisor. Clones share state.
#[derive(Clone, Default)]
pub struct FakeHost {
    shared: Arc<Mutex<FakeHostState>>,
    pub simulated: Simulated,
    pub disks: MemoryStorage,
}

impl FakeHost {
    fn shared(&self) -> MutexGuard<'_, FakeHostState> {
        self.shared.lock()
    }

    /// Installs a fault rule and resets the call log.
    pub fn set_rule(&self, rule: impl FnMut(usize, &str) -> Option<Fault> + Send + 'static) {
        let rule: FaultRule = Box::new(rule);
        let mut shared = self.shared();
        (shared.rule, shared.calls) = (Some(rule), Vec::new());
    }

    /// Stops injecting faults.
    pub fn heal(&self) {
        self.set_rule(|_, _| None);
    }

    /// Makes `Instance::failed` resolve for every instance so far.
    pub fn break_connections(&self) {
        std::mem::take(&mut self.shared().connections).cancel();
    }

    /// The calls since the rule was set.
    pub fn calls(&self) -> Vec<String> {
        self.shared().calls.clone()
    }

    /// The VM's resources other than its disk, named as in the leftover list.
    pub fn resources(&self, vm: u64) -> BTreeSet<String> {
        let shared = self.shared();
        let mut held = BTreeSet::new();
        held.extend(shared.taps.contains(&vm).then(|| format!("tap of vm {vm}")));
        held.extend(shared.cgroups.contains(&vm).then(|| format!("cgroup of vm {vm}")));
        drop(shared);
        held.extend(self.run_dirs(vm).iter().map(|_| format!("process of vm {vm}")));
        held
    }

    /// The number of disks that the VM has.
    pub fn disk_count(&self, vm: u64) -> usize {
        self.disks.get(DiskKey::Root(VmId(vm))).iter().count()
    }

    /// The number of resources held by all VMs.
    pub fn resource_count(&self) -> usize {
        let shared = self.shared();
        shared.taps.len() + shared.cgroups.len() + self.disks.disks().len() + self.simulated.run_dirs().len()
    }

    /// The run directories of the VM's processes.
    pub fn run_dirs(&self, vm: u64) -> Vec<PathBuf> {
        self.simulated.run_dirs().into_iter().filter(|dir| dir.parent().and_then(dir_number) == Some(vm)).collect()
    }

    /// Whether the process's vCPUs are really paused, regardless of the reported state.
    pub fn is_paused(&self, pid: u32) -> bool {
        self.shared().paused.contains(&pid)
    }

    /// The pools that have a bridge.
    pub fn bridges(&self) -> BTreeSet<u64> {
        self.shared().bridges.clone()
    }

    /// How many processes were launched for the VM.
    pub fn launches(&self, vm: u64) -> usize {
        self.shared().launches.iter().filter(|((of, _), _)| *of == vm).map(|(_, count)| count).sum()
    }

    /// Invariant violations: two processes for one VM, or one generation launched twice.
    pub fn violations(&self) -> Vec<String> {
        self.shared().violations.clone()
    }

    pub fn parts(&self) -> HostParts {
        let host = Arc::new(self.clone());
        HostParts {
            processes: host.clone(),
            cgroups: host.clone(),
            net: host,
            services: blixard::engine::host::ServiceMode::Off,
            clock: Arc::new(HostClock),
            deadlines: DeadlineDir::Data,
            guest_uid_base: None,
            missing: Vec::new(),
        }
    }

    fn next_fault(&self, name: &str) -> Option<Fault> {
        let mut shared = self.shared();
        shared.calls.push(name.to_owned());
        let number = shared.calls.len();
        let mut rule = shared.rule.take()?;
        let fault = rule(number, name);
        shared.rule = Some(rule);
        fault
    }

    /// Runs `effect`, subject to the fault that the rule chooses for this call.
    pub async fn call<T, E>(
        &self,
        name: &str,
        error: impl Fn(String) -> E,
        false_result: T,
        effect: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        match self.next_fault(name) {
            None => effect.await,
            Some(Fault::FailBefore) => Err(error(format!("injected before {name}"))),
            Some(Fault::FailAfter) => {
                let _ = effect.await;
                Err(error(format!("injected after {name}")))
            }
            Some(Fault::Hang) => std::future::pending().await,
            Some(Fault::Panic) => panic!("injected into {name}"),
            Some(Fault::LatePanic(delay)) => {
                tokio::time::sleep(delay).await;
                panic!("injected into {name}, late")
            }
            Some(Fault::FalseSuccess) => Ok(false_result),
            Some(Fault::Slow(delay)) => {
                tokio::time::sleep(delay).await;
                effect.await
            }
            Some(Fault::SlowReply(delay)) => {
                let done = effect.await;
                tokio::time::sleep(delay).await;
                done
            }
        }
    }

    /// The synchronous variant of `call`.
    fn call_sync<T>(&self, name: &str, effect: impl FnOnce() -> T) -> Result<T, HostError> {
        match self.next_fault(name) {
            Some(Fault::FailBefore | Fault::Hang) => Err(HostError(format!("injected before {name}"))),
            Some(Fault::FailAfter) => {
                effect();
                Err(HostError(format!("injected after {name}")))
            }
            Some(Fault::Panic) => panic!("injected into {name}"),
            _ => Ok(effect()),
        }
    }

    fn record_launch(&self, machine: &LaunchSpec) {
        let all = self.run_dirs(machine.vm);
        let mut shared = self.shared();
        let count = shared.launches.entry((machine.vm, machine.generation)).or_default();
        *count += 1;
        if *count > 1 {
            shared.violations.push(format!("vm {} generation {} was launched twice", machine.vm, machine.generation));
        }
        if all.len() > 1 {
            shared.violations.push(format!("vm {} runs twice: {all:?}", machine.vm));
        }
    }

    fn instance(&self, inner: Arc<dyn Instance>) -> Arc<dyn Instance> {
        Arc::new(FaultyInstance { host: self.clone(), inner, connection: self.shared().connections.clone() })
    }
}

/// Parses a directory's name as a number.
fn dir_number(dir: &Path) -> Option<u64> {
    dir.file_name()?.to_str()?.parse().ok()
}

fn transient_error(message: String) -> HypervisorError {
    HypervisorError::Transient(format!("{message}; start it again"))
}

impl Cgroups for FakeHost {
    fn create(&self, vm: u64, _cpus: u32, _memory_bytes: u64) -> Result<Vec<PathBuf>, HostError> {
        self.call_sync("make cgroup", || self.shared().cgroups.insert(vm))?;
        Ok(vec![])
    }
    fn remove(&self, vm: u64) -> Result<(), HostError> {
        if !self.run_dirs(vm).is_empty() {
            return Err(HostError(format!("the cgroup of vm {vm} is busy")));
        }
        self.call_sync("remove cgroup", || self.shared().cgroups.remove(&vm)).map(drop)
    }
    fn list(&self) -> Vec<u64> {
        self.shared().cgroups.iter().copied().collect()
    }
    fn describe(&self) -> String {
        "fake".to_owned()
    }
}

#[async_trait]
impl Net for FakeHost {
    async fn create_tap(&self, vm: u64, network: &Network, _uid: Option<u32>) -> Result<Option<String>, HostError> {
        let name = Some(format!("tap{vm}"));
        let made = name.clone();
        self.call("make tap", HostError, name, async {
            self.shared().bridges.insert(network.pool);
            self.shared().taps.insert(vm);
            Ok(made)
        })
        .await
    }
    async fn remove_tap(&self, vm: u64) -> Result<(), HostError> {
        self.call("remove tap", HostError, (), async {
            self.shared().taps.remove(&vm);
            Ok(())
        })
        .await
    }
    async fn taps(&self) -> Result<Vec<u64>, HostError> {
        Ok(self.shared().taps.iter().copied().collect())
    }
    async fn remove_bridge(&self, pool: u64) -> Result<(), HostError> {
        self.call("remove bridge", HostError, (), async {
            self.shared().bridges.remove(&pool);
            Ok(())
        })
        .await
    }
    async fn prune_bridges(&self, _pools: &[u64]) -> Result<(), HostError> {
        Ok(())
    }
    fn describe(&self) -> String {
        "fake".to_owned()
    }
}

#[async_trait]
impl Processes for FakeHost {
    async fn kill(&self, pid: u32, start_ticks: u64, boot: &str) -> Result<(), HostError> {
        let end = Processes::kill(&self.simulated, pid, start_ticks, boot);
        self.call("end process", HostError, (), end).await
    }
}

#[async_trait]
impl Hypervisor for FakeHost {
    fn name(&self) -> &'static str {
        self.simulated.name()
    }
    fn console_log(&self, run_dir: &Path) -> std::io::Result<ConsoleLog> {
        self.simulated.console_log(run_dir)
    }
    async fn probe(&self, run_as: Option<(u32, u32)>) -> Capabilities {
        self.simulated.probe(run_as).await
    }

    async fn launch(
        &self,
        machine: &LaunchSpec,
        spawned: SpawnCallback<'_>,
    ) -> Result<Arc<dyn Instance>, HypervisorError> {
        // Called as soon as the process exists.
        let on_spawn = |record: VmProcessId| {
            self.record_launch(machine);
            match self.next_fault("record the process") {
                Some(Fault::FalseSuccess) => async { Ok(()) }.boxed(),
                Some(Fault::FailBefore | Fault::Hang) => async { Err(std::io::Error::other("injected")) }.boxed(),
                Some(Fault::FailAfter) => spawned(record).map(|_| Err(std::io::Error::other("injected"))).boxed(),
                Some(Fault::Panic | Fault::LatePanic(_)) => panic!("injected into the record of the process"),
                Some(Fault::Slow(_) | Fault::SlowReply(_)) | None => spawned(record),
            }
        };
        let launch = async { Ok(Some(self.instance(self.simulated.launch(machine, &on_spawn).await?))) };
        let launched = self.call("launch", transient_error, None, launch).await?;
        launched.ok_or(HypervisorError::Gone)
    }

    async fn adopt(
        &self,
        machine: &LaunchSpec,
        record: Option<&VmProcessId>,
    ) -> Result<Arc<dyn Instance>, HypervisorError> {
        let adopt = async { Ok(Some(self.simulated.adopt(machine, record).await?)) };
        let adopted = self.call("adopt", transient_error, None, adopt).await?;
        adopted.map(|inner| self.instance(inner)).ok_or(HypervisorError::Gone)
    }

    async fn orphans(&self, vms_dir: &Path, known: &[PathBuf]) -> Result<Vec<(VmProcessId, PathBuf)>, HypervisorError> {
        self.simulated.orphans(vms_dir, known).await
    }
}

struct FaultyInstance {
    host: FakeHost,
    inner: Arc<dyn Instance>,
    connection: CancellationToken,
}

impl FaultyInstance {
    async fn set_paused(&self, paused: bool) -> Result<(), HypervisorError> {
        if paused { self.inner.pause().await } else { self.inner.resume().await }?;
        let mut shared = self.host.shared();
        shared.paused.retain(|pid| *pid != self.inner.record().pid);
        shared.paused.extend(paused.then(|| self.inner.record().pid));
        Ok(())
    }
}

#[async_trait]
impl Instance for FaultyInstance {
    fn record(&self) -> VmProcessId {
        self.inner.record()
    }
    async fn failed(&self) -> String {
        self.connection.cancelled().await;
        "the connection is broken".to_owned()
    }
}

#[async_trait]
impl Power for FaultyInstance {
    async fn vcpu_state(&self) -> Result<VcpuState, HypervisorError> {
        self.host.call("running", transient_error, VcpuState::Running, self.inner.vcpu_state()).await
    }
    async fn pause(&self) -> Result<(), HypervisorError> {
        self.host.call("pause", transient_error, (), self.set_paused(true)).await
    }
    async fn resume(&self) -> Result<(), HypervisorError> {
        self.host.call("resume", transient_error, (), self.set_paused(false)).await
    }
    async fn power_down(&self) -> Result<(), HypervisorError> {
        self.host.call("power down", transient_error, (), self.inner.power_down()).await
    }
    async fn kill(&self) -> Result<(), HypervisorError> {
        self.host.call("kill", transient_error, (), self.inner.kill()).await
    }
    async fn exited(&self) -> VmExit {
        let false_result = VmExit::Crashed("it says so; start it".to_owned());
        let exited =
            self.host.call("exited", transient_error, false_result, async { Ok(self.inner.exited().await) }).await;
        exited.unwrap_or(VmExit::Killed)
    }
    async fn discard(&self) {
        self.inner.discard().await;
    }
}

#[async_trait]
impl GuestLink for FaultyInstance {
    async fn guest_ready(&self) -> Result<(), HypervisorError> {
        self.host.call("guest ready", transient_error, (), self.inner.guest_ready()).await
    }
    async fn guest(&self) -> Result<Arc<GuestClient>, HypervisorError> {
        match self.host.next_fault("guest") {
            Some(Fault::Panic) => panic!("injected into guest"),
            Some(Fault::Hang) => std::future::pending().await,
            _ => self.inner.guest().await,
        }
    }
    async fn console(&self) -> Result<Console, HypervisorError> {
        self.inner.console().await
    }
}

#[async_trait]
impl Migratable for FaultyInstance {}
