//! Hypervisor conformance tests, run against QEMU with real guests and against the simulated hypervisor.

mod guest;
mod migration;

use crate::support::images::images;
use crate::support::wait::with_timeout;
use blixard::engine::hypervisor::{
    Boot, Devices, FirstLayout, Hypervisor, HypervisorError, Instance, KernelBoot, LaunchSpec, Nic, Qcow2Chain, Qemu,
    ROOT_DISK, Simulated, VcpuState, VmExit, VmProcessId,
};
use blixard::guest::exec_protocol::{GuestCommandSpec, GuestExitReason};
use futures::FutureExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

struct Fixture {
    dir: tempfile::TempDir,
    images: PathBuf,
    record: Mutex<Option<VmProcessId>>,
}

impl Fixture {
    fn new() -> Fixture {
        Fixture {
            dir: tempfile::Builder::new().prefix("hv").tempdir().unwrap(),
            images: images(),
            record: Mutex::new(None),
        }
    }

    fn tiny(&self) -> KernelBoot {
        KernelBoot {
            kernel: self.images.join("tiny/kernel"),
            initrd: self.images.join("tiny/initrd"),
            cmdline: "quiet loglevel=4 mitigations=off cryptomgr.notests rcupdate.rcu_expedited=1".into(),
        }
    }

    fn machine(&self, generation: u64) -> LaunchSpec {
        let run_dir = self.dir.path().join("vms/7").join(generation.to_string());
        std::fs::create_dir_all(&run_dir).unwrap();
        LaunchSpec {
            vm: 7,
            generation,
            uuid: "11111111-2222-4333-8444-555555555555".into(),
            cpus: 1,
            memory_bytes: 128 << 20,
            boot: Boot::Kernel(self.tiny()),
            devices: FirstLayout {
                nic: Some(Nic {
                    tap: None,
                    mac: "52:54:00:00:00:07".into(),
                    addresses: vec![("10.42.0.7".parse().unwrap(), 16)],
                    gateways: vec!["10.42.0.1".parse().unwrap()],
                    ..Nic::default()
                }),
                ..FirstLayout::default()
            }
            .into(),
            run_dir,
            run_as: rustix::process::geteuid().is_root().then_some((2_000_000_007, 2_000_000_007)),
            ..LaunchSpec::default()
        }
    }

    async fn launch(
        &self,
        hypervisor: &dyn Hypervisor,
        machine: &LaunchSpec,
    ) -> Result<Arc<dyn Instance>, HypervisorError> {
        let write = |record| {
            *self.record.lock().unwrap() = Some(record);
            async { Ok(()) }.boxed()
        };
        hypervisor.launch(machine, &write).await
    }

    fn record(&self) -> VmProcessId {
        self.record.lock().unwrap().clone().unwrap()
    }
}

impl Drop for Fixture {
    /// Kills the processes that a failed test leaves.
    fn drop(&mut self) {
        for (pid, _) in blixard::engine::host::process::processes_with_cwd_below(self.dir.path()).unwrap() {
            let pid = rustix::process::Pid::from_raw(pid as i32).unwrap();
            let _ = rustix::process::kill_process(pid, rustix::process::Signal::KILL);
        }
    }
}

/// The machine's disk and NIC.
fn parts(machine: &LaunchSpec) -> FirstLayout {
    FirstLayout {
        disk: machine.devices.disk(ROOT_DISK).cloned(),
        nic: machine.devices.nic().cloned(),
        ..FirstLayout::default()
    }
}

/// The machine's disk and NIC, with this file as the active layer.
fn with_disk(machine: &LaunchSpec, active: PathBuf) -> Devices {
    let mut parts = parts(machine);
    parts.disk.get_or_insert_default().active = active;
    Devices { layout: machine.devices.layout, ..parts.into() }
}

async fn check_lifecycle(hypervisor: &dyn Hypervisor) {
    let fixture = Fixture::new();
    let machine = fixture.machine(1);
    let instance = fixture.launch(hypervisor, &machine).await.unwrap();
    assert_eq!(instance.record(), fixture.record());
    assert_eq!(instance.vcpu_state().await, Ok(VcpuState::Running));
    with_timeout("ready", instance.guest_ready()).await.unwrap();
    instance.pause().await.unwrap();
    instance.pause().await.unwrap();
    assert_eq!(instance.vcpu_state().await, Ok(VcpuState::Paused));
    instance.resume().await.unwrap();
    assert_eq!(instance.vcpu_state().await, Ok(VcpuState::Running));
    assert!(!hypervisor.console_log(&machine.run_dir).unwrap().text().is_empty());
    instance.power_down().await.unwrap();
    assert_eq!(with_timeout("off", instance.exited()).await, VmExit::PoweredOff);
    assert_eq!(instance.vcpu_state().await, Err(HypervisorError::Gone));
    with_timeout("discarded", instance.discard()).await;
    with_timeout("discarded again", instance.discard()).await;
    assert!(matches!(hypervisor.adopt(&machine, Some(&fixture.record())).await, Err(HypervisorError::Gone)));
}

async fn check_adopt_and_kill(hypervisor: &dyn Hypervisor) {
    let fixture = Fixture::new();
    let machine = fixture.machine(1);
    drop(fixture.launch(hypervisor, &machine).await.unwrap());
    // The VM keeps running without a handle. It is adopted by its record or, if none was written, by its directory.
    let vms = fixture.dir.path().join("vms");
    assert_eq!(hypervisor.orphans(&vms, std::slice::from_ref(&machine.run_dir)).await.unwrap(), []);
    assert_eq!(hypervisor.orphans(&vms, &[]).await.unwrap(), [(fixture.record(), machine.run_dir.clone())]);
    drop(hypervisor.adopt(&machine, Some(&fixture.record())).await.unwrap());
    let instance = hypervisor.adopt(&machine, None).await.unwrap();
    assert_eq!(instance.record(), fixture.record());
    assert_eq!(instance.vcpu_state().await, Ok(VcpuState::Running));
    instance.kill().await.unwrap();
    instance.kill().await.unwrap();
    assert_eq!(with_timeout("killed", instance.exited()).await, VmExit::Killed);
    assert_eq!(hypervisor.orphans(&vms, &[]).await.unwrap(), []);
}

#[tokio::test]
async fn simulated_hypervisor_conforms() {
    check_lifecycle(&Simulated::default()).await;
    check_adopt_and_kill(&Simulated::default()).await;
}
