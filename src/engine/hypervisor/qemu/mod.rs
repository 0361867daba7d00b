//! The QEMU hypervisor. Each VM is one process in its own session, which outlives the daemon.
//!
//! - `arguments`, `cpu`, `devices`, `disk_io`, `firmware`, `boot_entries`: the command line, its devices, and UEFI
//! - `launch`: turns a [`LaunchSpec`] into a process that responds to QMP; `fence` wraps it in a fence
//! - `instance`, `stats`: a running VM; `boot_failure` detects an unbootable disk, and `write_fault` a full one
//! - `hot_plug`, `screen`, `tpm`: its changing devices, its display, and its TPM emulator
//! - `qmp`, `guest_channel`, `qemu_ga_port`: the VM's sockets
//! - `console`, `stderr`: the VM's output, written to files that `file_watch` watches
//! - `processes`, `files`, `sockets`: finding a VM's processes, and opening the contents of its run directory
//! - `migration`: sends, receives, saves and loads a guest; `template` lets forks share a saved one
//! - `probe`, `catalog`, `kvm`: the capabilities of this host; `host_watch` notices when they change

mod arguments;
mod block_job;
mod boot_entries;
mod boot_failure;
mod catalog;
mod console;
mod console_filter;
mod console_history;
mod cpu;
mod devices;
mod disk_chain;
mod disk_io;
pub mod disk_links;
mod disk_merge;
mod disk_move;
mod exit;
mod fence;
mod file_watch;
mod files;
mod firmware;
mod guest_channel;
mod host_watch;
mod hot_plug;
mod instance;
mod kvm;
mod launch;
mod migration;
mod network;
mod probe;
mod processes;
mod qemu_ga_port;
mod qmp;
mod screen;
mod sockets;
mod stats;
mod stderr;
mod template;
mod tpm;
mod write_fault;

pub use arguments::TCG_CACHE_MIB;
pub use boot_entries::SystemPartition;
pub use firmware::{check_secure_boot_keys, missing_firmware, uefi_template};
pub use migration::{resume_job_vm, save_job_vm};
pub use template::Template;

use super::{
    Capabilities, ConsoleLog, CpuSpec, Devices, Hypervisor, HypervisorError, Instance, LaunchSpec, SpawnCallback,
    VmProcessId,
};
use async_trait::async_trait;
use blixard_engine_host::passthrough::{Root, iommu};
use blixard_util::blocking;
use host_watch::Fingerprint;
use parking_lot::{Mutex, MutexGuard};
use processes::{find_unrecorded, record_of, vm_processes_below};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Under TCG, QEMU before 9.0 loses dirty pages in a migration if the size of memory is a multiple of 256 KiB. Newer
/// versions get the padding too, because their guests may migrate to an older one and on from there.
const TCG_MEMORY_PADDING_BYTES: u64 = 8 << 10;

/// The accelerator that VMs run with.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Accelerator {
    /// Hardware virtualisation.
    Kvm,
    /// QEMU's software emulation, which always works.
    #[default]
    Tcg,
}

impl Accelerator {
    fn name(self) -> &'static str {
        match self {
            Accelerator::Kvm => "kvm",
            Accelerator::Tcg => "tcg",
        }
    }
}

/// QEMU on this host.
#[derive(Debug)]
pub struct Qemu {
    binary: String,
    /// The binary whose `fence` subcommand runs as the parent of fenced VMs.
    fence_binary: Option<PathBuf>,
    is_disabled: bool,
    probed: Mutex<Probed>,
    file_watcher: file_watch::FileWatcher,
}

/// The results of the last probe.
#[derive(Debug, Default, Clone)]
struct Probed {
    accelerator: Accelerator,
    catalog: Option<Arc<catalog::Catalog>>,
    capabilities: Capabilities,
    fingerprint: Fingerprint,
}

impl Qemu {
    /// `binary` is a name or a path, such as `qemu-system-x86_64`.
    pub fn new(binary: impl Into<String>) -> Qemu {
        Qemu {
            binary: binary.into(),
            fence_binary: None,
            is_disabled: false,
            probed: Mutex::default(),
            file_watcher: file_watch::FileWatcher::default(),
        }
    }

    /// Sets the blixard binary that runs fences. Without one, VMs that need a fence cannot start.
    #[must_use]
    pub fn with_fence_binary(self, blixard: PathBuf) -> Qemu {
        Qemu { fence_binary: Some(blixard), ..self }
    }

    /// For a witness: it offers nothing and launches nothing, but still adopts the VMs that run on the host.
    #[must_use]
    pub fn disabled(self) -> Qemu {
        Qemu { is_disabled: true, ..self }
    }

    /// The name or path of the QEMU binary.
    pub fn binary(&self) -> &str {
        &self.binary
    }

    /// The command line of a single-job VM, to be run in the job's sandbox. Its standard input is the guest channel,
    /// and its standard output is the guest's console.
    pub fn job_command(&self, job: &JobVmSpec<'_>) -> Vec<String> {
        // A SIGTERM to the job's processes is meant for the command in the guest, which receives it over the channel.
        let command = ["env", "--block-signal=TERM", &self.binary].map(str::to_owned);
        command.into_iter().chain(arguments::for_job(job, self.accelerator())).collect()
    }

    /// The KVM device and the group that may use it, if VMs use KVM.
    pub fn kvm(&self) -> Option<(&'static Path, u32)> {
        kvm::kvm_group().filter(|_| self.accelerator() == Accelerator::Kvm).map(|group| (Path::new(kvm::KVM), group))
    }

    fn accelerator(&self) -> Accelerator {
        self.probed().accelerator
    }

    fn probed(&self) -> MutexGuard<'_, Probed> {
        self.probed.lock()
    }
}

/// The sockets in a run directory through which the daemon adopts a VM.
pub const CONTROL_SOCKETS: [&str; 2] = [files::MONITOR, files::CHANNEL];

/// How many jobs can exec in one running VM at a time.
pub const EXEC_SLOTS: usize = 4;

/// The socket through which a job talks to the guest of a running VM. `number` is below [`EXEC_SLOTS`]. The VM's user
/// can replace the socket with any other file.
pub fn exec_socket(run_dir: &Path, number: usize) -> PathBuf {
    run_dir.join(format!("{}{}", files::EXEC_SOCKET, number + 1))
}

/// The settings of a VM that exists only to run one job's command.
#[derive(Debug, Clone, Copy)]
pub struct JobVmSpec<'a> {
    pub cpus: u32,
    /// Guest memory, a multiple of 1 MiB.
    pub memory_bytes: u64,
    /// The kernel's path, as QEMU sees it.
    pub kernel: &'a str,
    /// The initrd's path, as QEMU sees it.
    pub initrd: &'a str,
    /// The image's kernel arguments.
    pub cmdline: &'a str,
    /// The path of a raw, read-only disk.
    pub disk: Option<&'a str>,
    /// The serial and the NBD socket of each further disk. The guest's writes go to temporary files. A disk without a
    /// socket is an empty stand-in.
    pub nbd_disks: &'a [(String, Option<String>)],
    /// Whether the VM has a network card. The guest can reach any address that QEMU can.
    pub network: bool,
}

/// The setpriv(1) prefix that runs a program as this user, without any of the daemon's privileges. With KVM the process
/// joins the group of the KVM device, which most hosts require.
fn setpriv_prefix((uid, gid): (u32, u32), accelerator: Accelerator) -> Vec<String> {
    let groups = match (accelerator, kvm::kvm_group()) {
        (Accelerator::Kvm, Some(group)) => format!("--groups={group}"),
        _ => "--clear-groups".to_owned(),
    };
    let fixed = ["--no-new-privs", "--inh-caps=-all", "--bounding-set=-all"].map(str::to_owned);
    let ids = [format!("--reuid={uid}"), format!("--regid={gid}"), groups];
    std::iter::once("setpriv".to_owned()).chain(fixed).chain(ids).collect()
}

#[async_trait]
impl Hypervisor for Qemu {
    fn name(&self) -> &'static str {
        if self.is_disabled { "none" } else { "qemu" }
    }

    fn console_log(&self, run_dir: &Path) -> std::io::Result<ConsoleLog> {
        console_history::read(run_dir)
    }

    fn prepend_console_log(&self, run_dir: &Path, log: ConsoleLog) -> std::io::Result<()> {
        console_history::prepend(run_dir, log)
    }

    async fn probe(&self, run_as: Option<(u32, u32)>) -> Capabilities {
        if self.is_disabled {
            return Capabilities { accelerator: "none".to_owned(), ..Capabilities::default() };
        }
        let fingerprint = Fingerprint::take(&self.binary);
        let (accelerator, catalog, capabilities) = probe::probe(&self.binary, run_as).await;
        let mut probed = self.probed();
        // QEMU may fail in the middle of its upgrade. The probe then stays outdated.
        let has_lost_kvm = (probed.accelerator, accelerator) == (Accelerator::Kvm, Accelerator::Tcg);
        let has_failed = catalog.is_none() || has_lost_kvm && Path::new(kvm::KVM).exists();
        if !has_failed || probed.catalog.is_none() {
            *probed = Probed { accelerator, catalog: catalog.map(Arc::new), capabilities, fingerprint };
        }
        probed.capabilities.clone()
    }

    async fn host_changed(&self) -> Result<(), String> {
        let fingerprint = self.probed().fingerprint.clone();
        fingerprint.outdated(&self.binary, &self.file_watcher).await
    }

    fn machine_type(&self) -> Option<String> {
        Some(self.probed().catalog.as_ref()?.newest_machine_type.clone())
    }

    fn cpu(&self, model: Option<&str>) -> Option<CpuSpec> {
        let Probed { accelerator, catalog, .. } = &*self.probed();
        let model = model.or(catalog.as_ref().map(|catalog| catalog.default_cpu_model.as_str()))?;
        let own = catalog.as_ref().filter(|catalog| model == catalog.default_cpu_model || model == CpuSpec::BASELINE);
        Some(CpuSpec {
            accelerator: accelerator.name().to_owned(),
            model: model.to_owned(),
            memory_padding_bytes: if *accelerator == Accelerator::Tcg { TCG_MEMORY_PADDING_BYTES } else { 0 },
            lacks_write_zeroes: catalog.as_ref().is_none_or(|qemu| qemu.disk_support.version.has_racy_zero_writes()),
            features: own.map(|catalog| catalog.default_cpu_features.clone()).unwrap_or_default(),
        })
    }

    async fn tune(&self, devices: Devices) -> Result<Devices, HypervisorError> {
        let support = self.probed().catalog.as_ref().map(|catalog| catalog.disk_support).unwrap_or_default();
        blocking::run(move || disk_io::tune(devices, support)).await.map_err(HypervisorError::Transient)
    }

    async fn launch(&self, vm: &LaunchSpec, on_spawn: SpawnCallback<'_>) -> Result<Arc<dyn Instance>, HypervisorError> {
        if self.is_disabled {
            let reason = "this node has hypervisor = \"none\"; move the VM, or change the node's configuration";
            return Err(HypervisorError::Permanent(reason.to_owned()));
        }
        let Probed { accelerator, catalog, .. } = self.probed().clone();
        let has_iommu = vm.devices.has_host_pci() && accelerator == Accelerator::Kvm;
        let iommu_bits = if has_iommu { iommu::address_bits(&Root::of_host()) } else { None };
        let cpu = match &vm.cpu {
            Some(cpu) => {
                let argument = catalog::cpu_argument(catalog.as_deref(), accelerator, cpu)?;
                Some(argument + &cpu::address_limit(cpu, iommu_bits))
            }
            None => None,
        };
        let launcher =
            launch::Launcher { qemu: self.binary.clone(), accelerator, cpu, fence: self.fence_binary.clone() };
        launch::launch(&launcher, &self.file_watcher, vm, on_spawn).await
    }

    async fn adopt(&self, vm: &LaunchSpec, record: Option<&VmProcessId>) -> Result<Arc<dyn Instance>, HypervisorError> {
        let found = match record {
            Some(record) => Some(record.clone()),
            None => find_unrecorded(&vm.run_dir)?,
        };
        let attached = match &found {
            Some(record) => launch::attach(&self.file_watcher, vm, record, true).await,
            None => Err(HypervisorError::Gone),
        };
        if vm.fence.is_some() && attached.as_ref().is_err_and(|error| *error == HypervisorError::Gone) {
            fence::wait_for_fences(&vm.run_dir).await?;
        }
        attached
    }

    async fn orphans(&self, vms_dir: &Path, known: &[PathBuf]) -> Result<Vec<(VmProcessId, PathBuf)>, HypervisorError> {
        let mut found = Vec::new();
        for (pid, dir) in vm_processes_below(vms_dir)?.into_iter().filter(|(_, dir)| !known.contains(dir)) {
            found.extend(record_of(pid)?.map(|record| (record, dir)));
        }
        Ok(found)
    }
}
