//! Simulated hypervisor and process table of one host. Calls fail, hang or return false results at the host's current
//! fault rates.

use crate::migration::{MACHINE_TYPE, guest, transfer, volumes};
use crate::vm_processes::{Stage, VmProcess, boot_id, power_off};
use crate::world::World;
use async_trait::async_trait;
use blixard::engine::host::{HostError, Processes};
use blixard::engine::hypervisor::{
    Capabilities, Console, ConsoleLog, CpuSpec, Device, GuestLink, HotPlug, Hypervisor, HypervisorError, Instance,
    LaunchSpec, Migratable, MigrationChannels, Power, ProgressCallback, SavedGuest, SpawnCallback, VcpuState, VmExit,
    VmProcessId,
};
use blixard::guest::client::GuestClient;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{broadcast, mpsc};

#[derive(Clone)]
pub struct SimHypervisor {
    pub world: Arc<World>,
    pub host: usize,
}

/// The longest delay before a watcher learns that a VM has exited.
const EXIT_REPORT_DELAY_MAX: Duration = Duration::from_secs(20);

fn failed(operation: &str) -> HypervisorError {
    HypervisorError::Transient(format!("{operation} failed; start it again"))
}

impl SimHypervisor {
    /// Runs a call with fault injection. `false_result` is the false result to return without performing the call.
    async fn call<T>(
        &self,
        operation: &str,
        false_result: Option<T>,
        effect: impl Future<Output = Result<T, HypervisorError>>,
    ) -> Result<T, HypervisorError> {
        self.world.yield_randomly().await;
        let rates = self.world.vms().fault_rates(self.host);
        let (mut chance, slow) = {
            let mut random = self.world.random();
            (random.below(100), random.below(10_000))
        };
        let mut occurs = |percent: u64| {
            let hit = chance < percent;
            chance = chance.saturating_sub(percent);
            hit
        };
        if occurs(rates.fails) {
            return Err(failed(operation));
        }
        if occurs(rates.fails_after_effect) {
            return effect.await.and(Err(failed(operation)));
        }
        if occurs(rates.hangs) {
            return std::future::pending().await;
        }
        if let (true, Some(false_result)) = (occurs(rates.false_success), false_result) {
            return Ok(false_result);
        }
        if occurs(rates.slow) {
            tokio::time::sleep(Duration::from_millis(slow)).await;
        }
        effect.await
    }

    fn kill(&self, pid: u32) {
        if self.world.config.migration.is_some()
            && let Some(process) = self.world.vms().process(self.host, pid)
        {
            guest::check_kill(&self.world, &process);
        }
        let at = self.world.now() + self.world.random().below(400);
        self.world.vms().kill_at(at, pid);
    }

    fn instance(&self, process: Arc<VmProcess>) -> Arc<dyn Instance> {
        Arc::new(VmHandle { process, host: self.clone() })
    }
}

#[async_trait]
impl Processes for SimHypervisor {
    async fn kill(&self, pid: u32, _start_ticks: u64, _boot: &str) -> Result<(), HostError> {
        let Some(machine) = self.world.vms().process(self.host, pid) else { return Ok(()) };
        let mut status = machine.status.subscribe();
        let ending = async {
            self.kill(pid);
            let _ = status.wait_for(|status| status.gone).await;
            Ok(())
        };
        // Never report falsely that a process is gone: the agent has to be able to rely on that.
        self.call("ending a process", None, ending).await.map_err(|error| HostError(error.to_string()))
    }

    fn boot_id(&self) -> Result<String, HostError> {
        Ok(boot_id(&self.world, self.host))
    }
}

#[async_trait]
impl Hypervisor for SimHypervisor {
    fn name(&self) -> &'static str {
        "simulated"
    }

    fn console_log(&self, _run_dir: &Path) -> std::io::Result<ConsoleLog> {
        Ok(ConsoleLog::default())
    }

    async fn probe(&self, _run_as: Option<(u32, u32)>) -> Capabilities {
        Capabilities {
            version: "simulated".to_owned(),
            failure: None,
            accelerator: "simulated".to_owned(),
            warnings: Vec::new(),
            lacks_tpm: true,
            lacks_secure_boot: true,
            memory_bytes: self.world.config.memory_bytes,
            machine_types: self.machine_type().into_iter().collect(),
            cpu_models: self.cpu(None).map(|cpu| cpu.model).into_iter().collect(),
            cpu_features: Default::default(),
        }
    }

    fn machine_type(&self) -> Option<String> {
        self.world.config.migration.map(|_| MACHINE_TYPE.to_owned())
    }

    fn cpu(&self, _model: Option<&str>) -> Option<CpuSpec> {
        let model = self.world.config.migration?.cpu_model(self.host);
        Some(CpuSpec { accelerator: "simulated".to_owned(), model, ..CpuSpec::default() })
    }

    async fn launch(
        &self,
        machine: &LaunchSpec,
        spawned: SpawnCallback<'_>,
    ) -> Result<Arc<dyn Instance>, HypervisorError> {
        let launch = async {
            let launched = self.world.vms().launch(&self.world, self.host, machine);
            let process = launched.ok_or(HypervisorError::NoLease)?;
            if machine.cpu != self.cpu(None) {
                self.world.violation(format!("{process} needs a CPU that its host lacks: {:?}", machine.cpu));
            }
            // Cancellation point: the process exists but is not recorded yet.
            self.world.yield_randomly().await;
            if let Err(error) = spawned(process.record.clone()).await {
                self.kill(process.record.pid);
                return Err(HypervisorError::Transient(format!("it cannot be written down: {error}")));
            }
            self.world.yield_randomly().await;
            Ok(self.instance(process))
        };
        self.call("launch", None, launch).await
    }

    async fn adopt(
        &self,
        machine: &LaunchSpec,
        _record: Option<&VmProcessId>,
    ) -> Result<Arc<dyn Instance>, HypervisorError> {
        let adopt = async {
            let found = self.world.vms().under_dir(self.host, &machine.run_dir).pop();
            found.map(|process| self.instance(process)).ok_or(HypervisorError::Gone)
        };
        self.call("taking back", None, adopt).await
    }

    async fn orphans(&self, vms_dir: &Path, known: &[PathBuf]) -> Result<Vec<(VmProcessId, PathBuf)>, HypervisorError> {
        let all = self.world.vms().under_dir(self.host, vms_dir);
        let unknown = all.into_iter().filter(|machine| !known.contains(&machine.run_dir));
        Ok(unknown.map(|machine| (machine.record.clone(), machine.run_dir.clone())).collect())
    }
}

/// The agent's handle to a VM.
struct VmHandle {
    process: Arc<VmProcess>,
    host: SimHypervisor,
}

impl VmHandle {
    async fn set_paused(&self, paused: bool) -> Result<(), HypervisorError> {
        let set = async {
            self.ensure_exists()?;
            self.process.status.send_modify(|status| status.paused = paused);
            if paused { Ok(()) } else { self.wake() }
        };
        self.host.call("pausing", None, set).await
    }

    /// Resumes a guest that a migration has stopped.
    fn wake(&self) -> Result<(), HypervisorError> {
        let (world, process) = (&self.host.world, &self.process);
        match process.stage() {
            Stage::Live | Stage::Sending => {}
            Stage::LastRound => return Err(failed("resuming during a send")),
            Stage::Receiving => world.violation(format!("{process} is resumed before it has been received")),
            Stage::Sent | Stage::Received => {
                process.enter(world, Stage::Live);
                world.vms().run_guest(world, process);
            }
        }
        Ok(())
    }

    fn ensure_exists(&self) -> Result<(), HypervisorError> {
        if self.process.exists() { Ok(()) } else { Err(HypervisorError::Gone) }
    }
}

#[async_trait]
impl Instance for VmHandle {
    fn record(&self) -> VmProcessId {
        self.process.record.clone()
    }

    fn hot_plug(&self) -> Option<&dyn HotPlug> {
        Some(self)
    }
}

#[async_trait]
impl HotPlug for VmHandle {
    async fn open(&self, _device: &Device) -> Result<(), HypervisorError> {
        Ok(())
    }

    async fn plug(&self, device: &Device) -> Result<(), HypervisorError> {
        let plug =
            async { self.ensure_exists().map(|()| volumes::open(&self.host.world, &self.process, device, true)) };
        self.host.call("plugging", None, plug).await
    }

    async fn unplug(&self, name: &str) -> Result<(), HypervisorError> {
        let unplug = async { self.ensure_exists().map(|()| volumes::close(&self.host.world, &self.process, name)) };
        self.host.call("unplugging", None, unplug).await
    }

    async fn ejected(&self) {
        std::future::pending().await
    }

    async fn limit(&self, _name: &str, _iops: u32, _bandwidth: u64) -> Result<(), HypervisorError> {
        Ok(())
    }

    async fn change_medium(&self, _name: &str, _iso: Option<&Path>) -> Result<(), HypervisorError> {
        Ok(())
    }
}

#[async_trait]
impl Power for VmHandle {
    async fn vcpu_state(&self) -> Result<VcpuState, HypervisorError> {
        let query = async {
            self.ensure_exists()?;
            Ok(if self.process.is_paused() { VcpuState::Paused } else { VcpuState::Running })
        };
        self.host.call("looking", None, query).await
    }

    async fn pause(&self) -> Result<(), HypervisorError> {
        self.set_paused(true).await
    }

    async fn resume(&self) -> Result<(), HypervisorError> {
        self.set_paused(false).await
    }

    async fn power_down(&self) -> Result<(), HypervisorError> {
        let request = async {
            self.ensure_exists()?;
            // The QEMU driver does this too, because a stopped guest cannot react.
            self.wake()?;
            if !self.process.ignores_power_button {
                power_off(&self.process);
            }
            Ok(())
        };
        self.host.call("powering down", Some(()), request).await
    }

    async fn kill(&self) -> Result<(), HypervisorError> {
        let kill = async {
            self.host.kill(self.process.record.pid);
            Ok(())
        };
        self.host.call("killing", Some(()), kill).await
    }

    async fn exited(&self) -> VmExit {
        let exit_status = || async {
            let mut status = self.process.status.subscribe();
            let exit_status =
                status.wait_for(|status| status.exit.is_some()).await.ok().and_then(|status| status.exit.clone());
            exit_status.unwrap_or(VmExit::Killed)
        };
        // The kernel always reports a process exit, and the agent relies on that. The report may be late.
        let late = async {
            let exit = exit_status().await;
            tokio::time::sleep(EXIT_REPORT_DELAY_MAX).await;
            exit
        };
        let false_result = VmExit::Crashed("it says so; start it".to_owned());
        tokio::select! {
                    // `exited` cannot return an error, so a failed watch is reported as a kill.
                    exit = self.host.call("watching", Some(false_result), async { Ok(exit_status().await) }) => {
        self.process.update_quietly(|status| status.is_reported_dead = true);
        exit.unwrap_or(VmExit::Killed)
                    }
                    exit = late => exit,
                }
    }

    async fn discard(&self) {
        let end = async {
            let _ = Processes::kill(&self.host, self.process.record.pid, 0, "").await;
            Ok(())
        };
        let _ = self.host.call("discarding", Some(()), end).await;
    }
}

#[async_trait]
impl GuestLink for VmHandle {
    async fn guest_ready(&self) -> Result<(), HypervisorError> {
        let wait = self.process.ready_at.saturating_sub(self.host.world.now());
        let mut status = self.process.status.subscribe();
        tokio::select! {
            () = tokio::time::sleep(Duration::from_millis(wait)) => Ok(()),
            _ = status.wait_for(|status| status.exit.is_some()) => Err(HypervisorError::Gone),
        }
    }

    async fn guest(&self) -> Result<Arc<GuestClient>, HypervisorError> {
        Err(HypervisorError::Permanent("a simulated machine has no guest".to_owned()))
    }

    async fn console(&self) -> Result<Console, HypervisorError> {
        let (output, input) = (broadcast::channel(1), mpsc::channel(1));
        Ok(Console { output: output.1, input: input.0 })
    }
}

#[async_trait]
impl Migratable for VmHandle {
    async fn send_migration(
        &self,
        channels: MigrationChannels,
        bandwidth: Option<u64>,
        progress: ProgressCallback<'_>,
    ) -> Result<(), HypervisorError> {
        let send = transfer::send(&self.host.world, &self.process, channels, bandwidth, progress);
        transfer::bounded(&self.process, self.host.call("sending", None, send)).await
    }

    async fn save_memory(&self, to: OwnedFd) -> Result<(), HypervisorError> {
        let save = async { volumes::save_memory(&self.host.world, &self.process, to).map_err(|_| failed("saving")) };
        transfer::bounded(&self.process, self.host.call("saving", None, save)).await
    }

    async fn load_memory(&self, from: SavedGuest) -> Result<(), HypervisorError> {
        let load =
            async { volumes::load_memory(&self.host.world, &self.process, from.reader).map_err(|_| failed("loading")) };
        transfer::bounded(&self.process, self.host.call("loading", None, load)).await
    }

    async fn abort_migration(&self) -> Result<(), HypervisorError> {
        // Every adoption calls this, and its random draws would change the seeds of the other scenarios.
        if self.host.world.config.migration.is_none() {
            return Ok(());
        }
        let abort = async { self.ensure_exists().map(|()| transfer::abort(&self.host.world, &self.process)) };
        self.host.call("aborting", None, abort).await
    }

    async fn receive_migration(&self, channels: MigrationChannels) -> Result<(), HypervisorError> {
        let receive = transfer::receive(&self.host.world, &self.process, channels);
        transfer::bounded(&self.process, self.host.call("receiving", None, receive)).await
    }
}
