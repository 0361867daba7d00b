//! The QEMU hypervisor. Each VM is one process in its own session, which outlives the daemon.
//!
//! - `arguments`, `drives`, `firmware`: the command line, its block devices, and UEFI
//! - `launch`: turns a [`LaunchSpec`] into a process that responds to QMP; `fence` wraps it in a fence
//! - `instance`: a running VM; `boot_failure` detects an unbootable disk
//! - `qmp`, `guest_channel`: the VM's sockets
//! - `console`, `stderr`: the VM's output, written to files that `file_watch` watches
//! - `probe`: the capabilities of this host

mod arguments;
mod boot_failure;
mod console;
mod drives;
mod fence;
mod file_watch;
mod firmware;
mod guest_channel;
mod instance;
mod launch;
mod network;
mod probe;
mod qmp;
mod stderr;

pub use arguments::TCG_CACHE_MIB;

use super::{Capabilities, Hypervisor, HypervisorError, Instance, LaunchSpec, SpawnCallback, VmProcessId};
use crate::engine::host::fence::{is_fence, is_vm_or_fence};
use crate::engine::host::process::{boot_id, processes_with_cwd_below, start_ticks};
use async_trait::async_trait;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

/// The accelerator that VMs run with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Accelerator {
    /// Hardware virtualisation.
    Kvm,
    /// QEMU's software emulation.
    Tcg,
}

/// QEMU on this host.
#[derive(Debug)]
pub struct Qemu {
    binary: String,
    /// The binary whose `fence` subcommand runs as the parent of fenced VMs.
    fence_binary: Option<PathBuf>,
    /// Set by the first probe. Until then TCG is used, which always works.
    accelerator: OnceLock<Accelerator>,
    /// The versioned type behind the machine alias, once a probe has found it.
    machine_type: OnceLock<String>,
    file_watcher: file_watch::FileWatcher,
}

impl Qemu {
    /// `binary` is a name or a path, such as `qemu-system-x86_64`.
    pub fn new(binary: impl Into<String>) -> Qemu {
        Qemu {
            binary: binary.into(),
            fence_binary: None,
            accelerator: OnceLock::new(),
            machine_type: OnceLock::new(),
            file_watcher: file_watch::FileWatcher::default(),
        }
    }

    /// Sets the blixard binary that runs fences. Without one, VMs that need a fence cannot start.
    #[must_use]
    pub fn with_fence_binary(self, blixard: PathBuf) -> Qemu {
        Qemu { fence_binary: Some(blixard), ..self }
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
        probe::kvm_group()
            .filter(|_| self.accelerator() == Accelerator::Kvm)
            .map(|group| (Path::new(probe::KVM), group))
    }

    fn accelerator(&self) -> Accelerator {
        self.accelerator.get().copied().unwrap_or(Accelerator::Tcg)
    }
}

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
    /// Whether the VM has a network card. The guest can reach any address that QEMU can.
    pub network: bool,
}

/// The setpriv(1) prefix that runs a program as this user, without any of the daemon's privileges. With KVM the process
/// joins the group of the KVM device, which most hosts require.
fn setpriv_prefix((uid, gid): (u32, u32), accelerator: Accelerator) -> Vec<String> {
    let groups = match (accelerator, probe::kvm_group()) {
        (Accelerator::Kvm, Some(group)) => format!("--groups={group}"),
        _ => "--clear-groups".to_owned(),
    };
    let fixed = ["--no-new-privs", "--inh-caps=-all", "--bounding-set=-all"].map(str::to_owned);
    let ids = [format!("--reuid={uid}"), format!("--regid={gid}"), groups];
    std::iter::once("setpriv".to_owned()).chain(fixed).chain(ids).collect()
}

/// Files in a VM's run directory. The VM's user owns the directory and can replace them with anything.
mod files {
    use rustix::fs::{FallocateFlags, fallocate};
    use std::io;
    use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
    use std::path::Path;

    /// Opens a regular file. Rejects symbolic links, hard links and FIFOs.
    pub fn open(path: &Path, options: &mut std::fs::OpenOptions) -> io::Result<std::fs::File> {
        open_as(path, options, std::fs::FileType::is_file)
    }

    /// Like [`open`], for the file type that `has_type` accepts.
    pub fn open_as(
        path: &Path,
        options: &mut std::fs::OpenOptions,
        has_type: fn(&std::fs::FileType) -> bool,
    ) -> io::Result<std::fs::File> {
        let flags = rustix::fs::OFlags::NOFOLLOW | rustix::fs::OFlags::NONBLOCK;
        let flags = i32::try_from(flags.bits()).map_err(io::Error::other)?;
        let file = options.custom_flags(flags).open(path)?;
        let metadata = file.metadata()?;
        if has_type(&metadata.file_type()) && metadata.nlink() == 1 {
            return Ok(file);
        }
        Err(io::Error::other(format!("{} has the wrong file type or is hard-linked", path.display())))
    }

    /// Frees the blocks of all but the last `kept_bytes` of a file by punching a hole. The size is unchanged, so QEMU
    /// keeps writing at its offset.
    pub fn trim(path: &Path, kept_bytes: u64) {
        let punch = || -> io::Result<()> {
            let file = open(path, std::fs::File::options().write(true))?;
            let excess = file.metadata()?.len().saturating_sub(kept_bytes);
            if excess > 0 {
                fallocate(&file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, 0, excess)?;
            }
            Ok(())
        };
        match punch() {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(file = %path.display(), %error, "cannot trim the file; it will keep growing");
            }
            _ => {}
        }
    }

    pub const MONITOR: &str = "qmp";
    /// The path given to `-chardev pipe`, from which QEMU derives the next two names.
    pub const CONSOLE: &str = "console";
    pub const CONSOLE_INPUT: &str = "console.in";
    pub const CONSOLE_LOG: &str = "console.out";
    pub const CHANNEL: &str = "channel";
    /// The prefix of the numbered sockets for jobs that exec in the VM.
    pub const EXEC_SOCKET: &str = "visit";
    pub const STDERR: &str = "errors";
}

#[async_trait]
impl Hypervisor for Qemu {
    fn name(&self) -> &'static str {
        "qemu"
    }

    fn console_log(&self, run_dir: &Path) -> std::io::Result<Vec<u8>> {
        console::read_history(&run_dir.join(files::CONSOLE_LOG))
    }

    async fn probe(&self, run_as: Option<(u32, u32)>) -> Capabilities {
        let ((accelerator, capabilities), machine_type) =
            tokio::join!(probe::probe(&self.binary, run_as), probe::machine_type(&self.binary));
        if let Some(machine_type) = machine_type {
            self.machine_type.get_or_init(|| machine_type);
        }
        // Running VMs keep their accelerator, so a later probe does not change it until the daemon restarts.
        let _ = self.accelerator.set(accelerator);
        capabilities
    }

    fn machine_type(&self) -> Option<String> {
        self.machine_type.get().cloned()
    }

    async fn launch(&self, vm: &LaunchSpec, on_spawn: SpawnCallback<'_>) -> Result<Arc<dyn Instance>, HypervisorError> {
        let programs = launch::Programs { qemu: &self.binary, fence: self.fence_binary.as_deref() };
        launch::launch(&programs, self.accelerator(), &self.file_watcher, vm, on_spawn).await
    }

    async fn adopt(&self, vm: &LaunchSpec, record: Option<&VmProcessId>) -> Result<Arc<dyn Instance>, HypervisorError> {
        let found = match record {
            Some(record) => Some(record.clone()),
            None => find_unrecorded(&vm.run_dir)?,
        };
        let attached = match &found {
            Some(record) => launch::attach(&self.file_watcher, vm, record).await,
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

/// The identity of the process with this pid. None if it has exited.
fn record_of(pid: u32) -> Result<Option<VmProcessId>, HypervisorError> {
    let to_error = |e: &dyn std::fmt::Display| HypervisorError::Transient(format!("process {pid}: {e}"));
    let ticks = start_ticks(pid).map_err(|e| to_error(&e))?;
    let boot_id = boot_id().map_err(|e| to_error(&e))?;
    Ok(ticks.map(|start_ticks| VmProcessId { pid, start_ticks, boot_id }))
}

/// The VM and fence processes below `dir`, including those that have not exec'd yet. Other processes there, such as an
/// operator's shell, are left out.
fn vm_processes_below(dir: &Path) -> Result<Vec<(u32, PathBuf)>, HypervisorError> {
    let to_error = |e: std::io::Error| HypervisorError::Transient(format!("cannot read the processes in /proc: {e}"));
    let mut found = processes_with_cwd_below(dir).map_err(to_error)?;
    let mut scan_error = None;
    found.retain(|(pid, _)| is_vm_or_fence(*pid).unwrap_or_else(|e| scan_error.replace(e).is_some()));
    scan_error.map_or(Ok(found), |e| Err(to_error(e)))
}

/// The processes in this run directory, and whether each is a fence. None means that it is exiting and can no longer be
/// classified.
fn vm_processes_in(run_dir: &Path) -> Result<Vec<(VmProcessId, Option<bool>)>, HypervisorError> {
    let mut found = Vec::new();
    for (pid, _) in
        vm_processes_below(run_dir.parent().unwrap_or(run_dir))?.into_iter().filter(|(_, dir)| dir == run_dir)
    {
        let Some(record) = record_of(pid)? else { continue };
        let fence = is_fence(pid).map_err(|e| HypervisorError::Transient(format!("process {pid}: {e}")))?;
        found.push((record, fence));
    }
    Ok(found)
}

/// Finds the process of a VM whose launch was interrupted before its record was written.
fn find_unrecorded(run_dir: &Path) -> Result<Option<VmProcessId>, HypervisorError> {
    let found = vm_processes_in(run_dir)?;
    let vm = found.iter().find(|(_, fence)| *fence == Some(false)).map(|(record, _)| record.clone());
    if vm.is_none() && found.iter().any(|(_, fence)| *fence == Some(true)) {
        return Err(HypervisorError::Transient(
            "its fence is running, but QEMU has not started yet or has already exited".to_owned(),
        ));
    }
    Ok(vm)
}
