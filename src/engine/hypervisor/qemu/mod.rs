//! QEMU: one process a machine, in its own session, which outlives us.
//!
//! - `arguments.rs`: the command line; `drives.rs`: its block devices; `firmware.rs`: UEFI
//! - `launch.rs`: from a [`LaunchSpec`] to a process whose monitor answers; `fence.rs`: with a fence around it
//! - `instance.rs`: a running one; `boot_failure.rs`: detects an unbootable disk
//! - `monitor.rs` (QMP), `channel.rs`: its sockets; `console.rs`, `complaints.rs`: what it prints, into files that `growth.rs` watches
//! - `probe.rs`: what works on this host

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

/// Which accelerator machines run with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Accelerator {
    /// The kernel's.
    Kvm,
    /// QEMU's own emulation.
    Tcg,
}

/// QEMU on this host.
#[derive(Debug)]
pub struct Qemu {
    binary: String,
    /// The program whose `fence` is the parent of fenced machines.
    fence_binary: Option<PathBuf>,
    /// What the last probe found; TCG, which always works, before the first.
    accelerator: OnceLock<Accelerator>,
    /// The versioned type behind the machine alias, once a probe has found it.
    machine_type: OnceLock<String>,
    file_watcher: file_watch::FileWatcher,
}

impl Qemu {
    /// QEMU by the name or path of its binary, as `qemu-system-x86_64`.
    pub fn new(binary: impl Into<String>) -> Qemu {
        Qemu {
            binary: binary.into(),
            fence_binary: None,
            accelerator: OnceLock::new(),
            machine_type: OnceLock::new(),
            file_watcher: file_watch::FileWatcher::default(),
        }
    }

    /// With this program, a blixard, for fences; without one machines that are to be fenced can't be started.
    #[must_use]
    pub fn with_fence_binary(self, blixard: PathBuf) -> Qemu {
        Qemu { fence_binary: Some(blixard), ..self }
    }

    /// Its name or path.
    pub fn binary(&self) -> &str {
        &self.binary
    }

    /// The command of a machine for one job, which is started in a sandbox of the job's. Its standard input is the channel to its guest, its
    /// standard output the guest's console.
    pub fn job_command(&self, job: &JobVmSpec<'_>) -> Vec<String> {
        // Whoever asks all of a job to end means the command in the guest, which hears of it by its channel.
        let command = ["env", "--block-signal=TERM", &self.binary].map(str::to_owned);
        command.into_iter().chain(arguments::for_job(job, self.accelerator())).collect()
    }

    /// KVM's device and the group that may use it, if machines use it.
    pub fn kvm(&self) -> Option<(&'static Path, u32)> {
        probe::kvm_group()
            .filter(|_| self.accelerator() == Accelerator::Kvm)
            .map(|group| (Path::new(probe::KVM), group))
    }

    fn accelerator(&self) -> Accelerator {
        self.accelerator.get().copied().unwrap_or(Accelerator::Tcg)
    }
}

/// So many jobs can run in a machine at a time, beside what else runs there.
pub const EXEC_SLOTS: usize = 4;

/// The socket by which a job talks with the guest of a machine that runs: one of [`EXEC_SLOTS`], counted from 0. Whoever is at its other end may put
/// anything in its place.
pub fn exec_socket(run_dir: &Path, number: usize) -> PathBuf {
    run_dir.join(format!("{}{}", files::EXEC_SOCKET, number + 1))
}

/// A machine for one job: a guest that is there for its command alone.
#[derive(Debug, Clone, Copy)]
pub struct JobVmSpec<'a> {
    /// Virtual CPUs.
    pub cpus: u32,
    /// Memory of the guest, in bytes, in whole MiB.
    pub memory_bytes: u64,
    /// The kernel's path, as QEMU sees it.
    pub kernel: &'a str,
    /// The initrd's.
    pub initrd: &'a str,
    /// The kernel's words, as the image has them.
    pub cmdline: &'a str,
    /// Is there a network card? What it reaches is what QEMU reaches.
    pub network: bool,
}

/// What a program is started through so that it runs as this user, with nothing that we may do beyond it: setpriv(1). KVM's device
/// is its group's on most hosts, so the process is in that.
fn setpriv_prefix((uid, gid): (u32, u32), accelerator: Accelerator) -> Vec<String> {
    let groups = match (accelerator, probe::kvm_group()) {
        (Accelerator::Kvm, Some(group)) => format!("--groups={group}"),
        _ => "--clear-groups".to_owned(),
    };
    let fixed = ["--no-new-privs", "--inh-caps=-all", "--bounding-set=-all"].map(str::to_owned);
    let ids = [format!("--reuid={uid}"), format!("--regid={gid}"), groups];
    std::iter::once("setpriv".to_owned()).chain(fixed).chain(ids).collect()
}

/// Files in a machine's run folder. The folder is the guest's own user's, who may put anything in their place.
mod files {
    use rustix::fs::{FallocateFlags, fallocate};
    use std::io;
    use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
    use std::path::Path;

    /// Opens one of them: a file of that folder alone, and not what a link or a pipe leads to.
    pub fn open(path: &Path, options: &mut std::fs::OpenOptions) -> io::Result<std::fs::File> {
        open_as(path, options, std::fs::FileType::is_file)
    }

    /// The same of a file of this kind.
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
        Err(io::Error::other(format!("{} is not a file of this machine alone", path.display())))
    }

    /// Gives back the blocks of all but the last so many bytes of a file that QEMU writes. Its size stays: QEMU writes on behind it.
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
                tracing::warn!(file = %path.display(), %error, "it can't be trimmed and will grow");
            }
            _ => {}
        }
    }

    pub const MONITOR: &str = "qmp";
    /// QEMU is told this name, and opens the next two (`-chardev pipe`).
    pub const CONSOLE: &str = "console";
    pub const CONSOLE_INPUT: &str = "console.in";
    pub const CONSOLE_LOG: &str = "console.out";
    pub const CHANNEL: &str = "channel";
    /// With a number: a channel for a job that runs in the machine.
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
        // Machines that run keep what they were started with; a later probe changes nothing for this process's life.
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

/// What names this process for ever; None: it has ended.
fn record_of(pid: u32) -> Result<Option<VmProcessId>, HypervisorError> {
    let to_error = |e: &dyn std::fmt::Display| HypervisorError::Transient(format!("process {pid}: {e}"));
    let ticks = start_ticks(pid).map_err(|e| to_error(&e))?;
    let boot_id = boot_id().map_err(|e| to_error(&e))?;
    Ok(ticks.map(|start_ticks| VmProcessId { pid, start_ticks, boot_id }))
}

/// Machines and their fences, and what is about to become one. Others may work there, too: somebody who looks around in a shell.
fn vm_processes_below(dir: &Path) -> Result<Vec<(u32, PathBuf)>, HypervisorError> {
    let to_error = |e: std::io::Error| HypervisorError::Transient(format!("the processes in /proc can't be read: {e}"));
    let mut found = processes_with_cwd_below(dir).map_err(to_error)?;
    let mut scan_error = None;
    found.retain(|(pid, _)| is_vm_or_fence(*pid).unwrap_or_else(|e| scan_error.replace(e).is_some()));
    scan_error.map_or(Ok(found), |e| Err(to_error(e)))
}

/// The processes that work in this folder, and whether each is a fence; None: it is ending, and that can't be seen any more.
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

/// The process that works in this folder: a machine whose start was cut off before its record was written.
fn find_unrecorded(run_dir: &Path) -> Result<Option<VmProcessId>, HypervisorError> {
    let found = vm_processes_in(run_dir)?;
    let vm = found.iter().find(|(_, fence)| *fence == Some(false)).map(|(record, _)| record.clone());
    if vm.is_none() && found.iter().any(|(_, fence)| *fence == Some(true)) {
        return Err(HypervisorError::Transient(
            "its fence is there, and the machine is not yet, or not any more".to_owned(),
        ));
    }
    Ok(vm)
}
