//! One list of promises for every hypervisor: QEMU with real guests, and the simulated one, which has to be like it.

mod guest;

use crate::support::images::images;
use blixard::engine::hypervisor::{
    Boot, Exit, Hypervisor, HypervisorError, Instance, KernelBoot, Machine, Nic, Qemu, Record, Running, Simulated,
};
use blixard::guest::exec_protocol::{Ask, End};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Longer than anything here takes on a busy machine.
const PATIENCE: Duration = Duration::from_secs(300);

struct Bed {
    folder: tempfile::TempDir,
    images: PathBuf,
    record: Mutex<Option<Record>>,
}

impl Bed {
    fn new() -> Bed {
        Bed {
            folder: tempfile::Builder::new().prefix("hv").tempdir().unwrap(),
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

    fn machine(&self, generation: u64) -> Machine {
        let run_dir = self.folder.path().join("vms/7").join(generation.to_string());
        std::fs::create_dir_all(&run_dir).unwrap();
        Machine {
            vm: 7,
            generation,
            uuid: "11111111-2222-4333-8444-555555555555".into(),
            cpus: 1,
            memory_bytes: 128 << 20,
            boot: Boot::Kernel(self.tiny()),
            nic: Some(Nic {
                tap: None,
                mac: "52:54:00:00:00:07".into(),
                addresses: vec![("10.42.0.7".parse().unwrap(), 16)],
                gateways: vec!["10.42.0.1".parse().unwrap()],
                ..Nic::default()
            }),
            run_dir,
            run_as: rustix::process::geteuid().is_root().then_some((2_000_000_007, 2_000_000_007)),
            ..Machine::default()
        }
    }

    async fn launch(
        &self,
        hypervisor: &dyn Hypervisor,
        machine: &Machine,
    ) -> Result<Arc<dyn Instance>, HypervisorError> {
        let write = |record: &Record| {
            *self.record.lock().unwrap() = Some(record.clone());
            Ok(())
        };
        hypervisor.launch(machine, &write).await
    }

    fn record(&self) -> Record {
        self.record.lock().unwrap().clone().unwrap()
    }
}

impl Drop for Bed {
    /// Ends what a failed test leaves running.
    fn drop(&mut self) {
        for (pid, _) in blixard::engine::host::process::working_below(self.folder.path()).unwrap() {
            let pid = rustix::process::Pid::from_raw(pid as i32).unwrap();
            let _ = rustix::process::kill_process(pid, rustix::process::Signal::KILL);
        }
    }
}

async fn within<T>(what: &str, future: impl Future<Output = T>) -> T {
    tokio::time::timeout(PATIENCE, future).await.unwrap_or_else(|_| panic!("{what}: not within {PATIENCE:?}"))
}

async fn lives_pauses_and_powers_down(hypervisor: &dyn Hypervisor) {
    let bed = Bed::new();
    let machine = bed.machine(1);
    let instance = bed.launch(hypervisor, &machine).await.unwrap();
    assert_eq!(instance.record(), bed.record());
    assert_eq!(instance.running().await, Ok(Running::Running));
    within("ready", instance.guest_ready()).await.unwrap();
    instance.pause().await.unwrap();
    instance.pause().await.unwrap();
    assert_eq!(instance.running().await, Ok(Running::Paused));
    instance.resume().await.unwrap();
    assert_eq!(instance.running().await, Ok(Running::Running));
    assert!(!hypervisor.console_log(&machine.run_dir).unwrap().is_empty());
    instance.power_down().await.unwrap();
    assert_eq!(within("off", instance.exited()).await, Exit::PoweredOff);
    assert_eq!(instance.running().await, Err(HypervisorError::Gone));
    within("discarded", instance.discard()).await;
    within("discarded again", instance.discard()).await;
    assert!(matches!(hypervisor.adopt(&machine, Some(&bed.record())).await, Err(HypervisorError::Gone)));
}

async fn is_killed_and_found_again(hypervisor: &dyn Hypervisor) {
    let bed = Bed::new();
    let machine = bed.machine(1);
    drop(bed.launch(hypervisor, &machine).await.unwrap());
    // The machine goes on without us, and is taken back: by its record, or, if that was not written, by its folder.
    let vms = bed.folder.path().join("vms");
    assert_eq!(hypervisor.orphans(&vms, std::slice::from_ref(&machine.run_dir)).await.unwrap(), []);
    assert_eq!(hypervisor.orphans(&vms, &[]).await.unwrap(), [(bed.record(), machine.run_dir.clone())]);
    drop(hypervisor.adopt(&machine, Some(&bed.record())).await.unwrap());
    let instance = hypervisor.adopt(&machine, None).await.unwrap();
    assert_eq!(instance.record(), bed.record());
    assert_eq!(instance.running().await, Ok(Running::Running));
    instance.kill().await.unwrap();
    instance.kill().await.unwrap();
    assert_eq!(within("killed", instance.exited()).await, Exit::Killed);
    assert_eq!(hypervisor.orphans(&vms, &[]).await.unwrap(), []);
}

#[tokio::test]
async fn simulated_machines() {
    lives_pauses_and_powers_down(&Simulated::default()).await;
    is_killed_and_found_again(&Simulated::default()).await;
}
