//! The launch of a QEMU process, and the attachment to a running one over QMP.
//!
//! The daemon creates the listening sockets and passes them as descriptors. The kernel queues connections from the
//! start, so the only thing to wait for is the QMP greeting.
//!
//! A shell opens the boot files and then execs `setsid`, `setpriv` and QEMU in turn. The pid stays the same, and no
//! concurrently spawned process can inherit those descriptors. For a fenced VM, that shell is a child of the fence.

use super::arguments::arguments;
use super::console::{self, SerialConsole};
use super::devices::{self, CHANNEL_FD, TPM_FD, flash, inherited_files, rbd};
use super::fence::{self, FenceProcess, FenceReportPipe};
use super::file_watch::FileWatcher;
use super::firmware::prepare_uefi;
use super::guest_channel::GuestChannel;
use super::instance::{InstanceParts, QemuInstance};
use super::processes::{open_process, record_of};
use super::qmp::{self, Monitor};
use super::sockets::{connect, listen, open_run_dir};
use super::{Accelerator, disk_links, files, setpriv_prefix, stderr, tpm};
use crate::{Boot, HypervisorError, Instance, LaunchSpec, SpawnCallback, VarStore, VmProcessId, record_write_error};
use blixard_engine_host::command::package;
use blixard_engine_host::process::{Process, RESET_OOM_SCORE, boot_id};
use blixard_util::blocking;
use std::ffi::OsString;
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

/// What VFIO locks besides the guest's main memory, such as the firmware and the display's memory.
const LOCKED_EXTRA_BYTES: u64 = 1 << 30;
/// With a PCI device of the host, QEMU answers only after it has reset the device and locked all the guest's memory.
const PCI_START_TIMEOUT: Duration = Duration::from_secs(150);

/// The parts of a launch that depend on the host.
#[derive(Clone)]
pub(super) struct Launcher {
    pub(super) qemu: String,
    pub(super) accelerator: Accelerator,
    /// QEMU's `-cpu`. None selects the host's CPU.
    pub(super) cpu: Option<String>,
    /// The blixard binary that runs fences.
    pub(super) fence: Option<PathBuf>,
}

pub(super) async fn launch(
    launcher: &Launcher,
    watcher: &FileWatcher,
    spec: &LaunchSpec,
    on_spawn: SpawnCallback<'_>,
) -> Result<Arc<dyn Instance>, HypervisorError> {
    let (owned_launcher, owned_spec) = (launcher.clone(), spec.clone());
    let prepared = blocking::run(move || prepare_commands(&owned_launcher, &owned_spec)).await;
    let Commands { mut qemu, fence_pipe, tpm } = prepared.map_err(HypervisorError::Transient)??;
    if let Some((tpm, connection)) = tpm {
        // The runtime reaps the TPM's process.
        if let Some(pid) = tokio::process::Command::from(tpm).spawn().map_err(tpm::start_error)?.id() {
            join_cgroups(spec, pid)?;
        }
        qemu.stdout(connection);
    }

    // On the blocking pool, a cancelled launch could spawn its process after the caller has looked for it.
    let mut child = qemu.spawn().map_err(|e| HypervisorError::Transient(format!("cannot spawn a process: {e}")))?;
    let pid = child.id();
    blixard_util::debug!(vm = spec.vm, step = "spawn", "done");
    let (record, process) = match open_child(pid) {
        Ok(opened) => opened,
        Err(mut error) => {
            // The pid cannot be reused until the child is reaped, so the kill cannot hit another process.
            child.kill().map_err(|cause| kill_error(pid, &cause))?;
            child.wait().map_err(|cause| kill_error(pid, &cause))?;
            // A fence that has exited may have reported why.
            if error == HypervisorError::Gone
                && let Some(pipe) = fence_pipe
                && let Err(reported) = pipe.read_report(None).await
            {
                error = reported;
            }
            return Err(explain_early_exit(error, &launcher.qemu, spec));
        }
    };

    let mut processes = vec![process];
    let error = match record_and_attach(watcher, spec, on_spawn, fence_pipe, record, &mut processes).await {
        Ok(instance) => return Ok(instance),
        Err(error) => error,
    };
    // A fence is first in the list, and must die first because it could still spawn QEMU.
    for process in processes {
        let killed = process.kill();
        process.exited().await;
        killed.map_err(|cause| kill_error(process.pid(), &cause))?;
    }
    Err(explain_early_exit(error, &launcher.qemu, spec))
}

/// The commands of a launch, ready to be spawned.
struct Commands {
    /// Runs QEMU, or the fence that runs QEMU.
    qemu: Command,
    fence_pipe: Option<FenceReportPipe>,
    /// The command of the emulated TPM, and QEMU's end of the connection to it.
    tpm: Option<(Command, OwnedFd)>,
}

/// Checks the VM's files, and creates those that its processes need. This function blocks.
fn prepare_commands(launcher: &Launcher, spec: &LaunchSpec) -> Result<Commands, HypervisorError> {
    devices::check(spec)?;
    if let Some(state) = spec.devices.tpm() {
        tpm::check_state(state)?;
    }
    prepare_boot(spec)?;
    let fence_pipe = if spec.fence.is_some() { Some(FenceReportPipe::create(&spec.run_dir)?) } else { None };
    let as_user = spec.run_as.map(|ids| setpriv_prefix(ids, Accelerator::Tcg)).unwrap_or_default();
    let tpm = match spec.devices.tpm() {
        Some(state) => Some(tpm::command(spec, state, as_user).map_err(tpm::start_error)?),
        None => None,
    };
    let qemu = qemu_command(launcher, spec, fence_pipe.as_ref())?;
    Ok(Commands { qemu, fence_pipe, tpm })
}

fn open_child(pid: u32) -> Result<(VmProcessId, Process), HypervisorError> {
    let record = record_of(pid)?.ok_or(HypervisorError::Gone)?;
    let process = open_process(&record)?;
    Ok((record, process))
}

/// Records QEMU's process and connects to it. `processes` holds the spawned child. If that is a fence, QEMU's process
/// is appended, so that the caller can kill both after an error.
async fn record_and_attach(
    watcher: &FileWatcher,
    spec: &LaunchSpec,
    on_spawn: SpawnCallback<'_>,
    fence_pipe: Option<FenceReportPipe>,
    child: VmProcessId,
    processes: &mut Vec<Process>,
) -> Result<Arc<dyn Instance>, HypervisorError> {
    let record = match fence_pipe {
        Some(pipe) => {
            let record = pipe.read_report(processes.first()).await?;
            processes.push(open_process(&record)?);
            record
        }
        None => {
            // The process joins before it is recorded, because adoption does not repeat this step.
            join_cgroups(spec, child.pid)?;
            child
        }
    };
    on_spawn(record.clone()).await.map_err(|error| record_write_error(&error))?;
    let qemu = processes.last().ok_or(HypervisorError::Gone)?;
    tokio::select! {
        attached = attach(watcher, spec, &record, false) => attached,
        () = qemu.exited() => Err(HypervisorError::Gone),
    }
}

fn kill_error(pid: u32, cause: &io::Error) -> HypervisorError {
    HypervisorError::Transient(format!("cannot kill process {pid}: {cause}"))
}

/// Moves a process into the VM's cgroups. A fence does that by itself, before it starts the VM.
fn join_cgroups(spec: &LaunchSpec, pid: u32) -> Result<(), HypervisorError> {
    for cgroup in &spec.cgroups {
        let file = cgroup.join("cgroup.procs");
        let joined = std::fs::write(&file, pid.to_string());
        joined.map_err(|e| HypervisorError::Transient(format!("{}: {e}", file.display())))?;
    }
    Ok(())
}

/// If the process exited right after it started, replaces `Gone` with an error derived from its stderr.
fn explain_early_exit(error: HypervisorError, binary: &str, spec: &LaunchSpec) -> HypervisorError {
    if error != HypervisorError::Gone {
        return error;
    }
    let stderr = stderr::tail(&spec.run_dir).unwrap_or_else(|| format!("{binary} exited immediately without output"));
    classify_stderr(&stderr)
}

/// Connects to a running VM.
pub(super) async fn attach(
    watcher: &FileWatcher,
    spec: &LaunchSpec,
    record: &VmProcessId,
    is_adopted: bool,
) -> Result<Arc<dyn Instance>, HypervisorError> {
    if boot_id().is_ok_and(|id| id != record.boot_id) {
        return Err(HypervisorError::Gone);
    }
    let process = open_process(record)?;
    let fence = if spec.fence.is_some() { FenceProcess::parent_of(&process, &spec.run_dir)? } else { None };
    // Without its fence nothing would stop the VM when the lease expires, so the VM must not run.
    if spec.fence.is_some() && fence.is_none() {
        blixard_util::warn!(pid = record.pid, "killing a VM whose fence is missing");
        process.kill().map_err(|e| HypervisorError::Transient(format!("process {}: {e}", record.pid)))?;
        process.exited().await;
        return Err(HypervisorError::Gone);
    }
    let dir = open_run_dir(&spec.run_dir)?;
    let timeout = if spec.devices.has_host_pci() { PCI_START_TIMEOUT } else { qmp::RESPONSE_TIMEOUT };
    let monitor = Monitor::connect_within(timeout, connect(&dir, files::MONITOR).await?).await?;
    if monitor.execute(qmp::QueryUuid {}).await?.uuid != spec.uuid {
        return Err(HypervisorError::Gone);
    }
    // The Ceph clients of a guest that has never run may be unrecorded, so no other node could blocklist them.
    if is_adopted && spec.devices.uses_ceph() && monitor.run_state().await? == qmp::RunState::Prelaunch {
        return Err(HypervisorError::Gone);
    }
    let console = SerialConsole::new(watcher, &spec.run_dir).map_err(|error| console_error(&spec.run_dir, &error));
    if let Err(error) = &console {
        blixard_util::warn!(vm = spec.vm, %error, "the VM runs without a console, and its log may keep growing");
    }
    let stderr_trimmer = stderr::spawn_trimmer(watcher, &spec.run_dir);
    let channel = GuestChannel::new(dir);
    let parts = InstanceParts {
        record: record.clone(),
        spec: spec.clone(),
        process,
        fence,
        monitor,
        console,
        stderr_trimmer,
        channel,
    };
    Ok(Arc::new(QemuInstance::new(parts).await?))
}

fn console_error(run_dir: &Path, error: &io::Error) -> HypervisorError {
    HypervisorError::Transient(format!("cannot open the console in {}: {error}", run_dir.display()))
}

/// Builds the VM's command, wrapped in its fence if it has one. The fence holds the sockets until it has passed them
/// on.
fn qemu_command(
    launcher: &Launcher,
    spec: &LaunchSpec,
    pipe: Option<&FenceReportPipe>,
) -> Result<Command, HypervisorError> {
    let run_dir = &spec.run_dir;
    let dir = open_run_dir(run_dir)?;
    let (monitor, channel) = (listen(&dir, run_dir, files::MONITOR)?, listen(&dir, run_dir, files::CHANNEL)?);
    console::create_files(run_dir, spec.run_as).map_err(|error| console_error(run_dir, &error))?;
    disk_links::create_all(spec).map_err(|error| {
        HypervisorError::Transient(format!("cannot link the disk in {}: {error}", run_dir.display()))
    })?;
    let mut args = open_files(spec);
    if spec.devices.has_host_pci() {
        let bytes = spec.memory_bytes.saturating_add(LOCKED_EXTRA_BYTES);
        args.extend(["prlimit".to_owned(), format!("--memlock={bytes}")].map(OsString::from));
    }
    let fenced = spec.fence.is_some();
    let mut user = if fenced { vec!["setpriv".to_owned()] } else { vec!["setsid".to_owned()] };
    if let Some((uid, gid)) = spec.run_as {
        let as_user = setpriv_prefix((uid, gid), launcher.accelerator);
        user.extend(as_user.into_iter().skip(usize::from(fenced)));
        chown_run_dir(run_dir, uid, gid)?;
    }
    args.extend(user.into_iter().map(OsString::from));
    if fenced {
        args.extend(fence::die_with_parent_args().map(OsString::from));
    }
    args.push(launcher.qemu.as_str().into());
    args.extend(arguments(spec, launcher.accelerator, launcher.cpu.as_deref()).into_iter().map(OsString::from));
    if let Some(pipe) = pipe {
        args = fence::wrap_command(launcher.fence.as_deref(), spec, pipe, args)?;
    }
    let mut args = args.into_iter();
    let mut command = Command::new(args.next().unwrap_or_default());
    let (option, value) = fence::LOW_MEMORY_ENV;
    command.args(args).current_dir(run_dir).env(option, value).envs(rbd::ENVIRONMENT);
    command.stdin(monitor).stdout(Stdio::null()).stderr(channel);
    Ok(command)
}

/// Gives the run directory to the VM's user: QEMU runs in it and creates files there.
fn chown_run_dir(run_dir: &Path, uid: u32, gid: u32) -> Result<(), HypervisorError> {
    let failed = |e: io::Error| HypervisorError::Transient(format!("{}: {e}", run_dir.display()));
    std::os::unix::fs::chown(run_dir, Some(uid), Some(gid)).map_err(failed)?;
    std::fs::set_permissions(run_dir, PermissionsExt::from_mode(0o700)).map_err(failed)
}

/// The start of a command line: a shell that opens the files that QEMU inherits, and then runs the rest.
fn open_files(spec: &LaunchSpec) -> Vec<OsString> {
    let inherited = inherited_files(spec);
    let opens: String = inherited.iter().map(|(fd, _)| format!("exec {fd}<\"$1\"; shift; ")).collect();
    let tpm = spec.devices.tpm().map(|_| format!(" {TPM_FD}<&1 >/dev/null")).unwrap_or_default();
    let script = format!("exec {CHANNEL_FD}<&2 2>>{}{tpm}; {RESET_OOM_SCORE}; {opens}exec \"$@\"", files::STDERR);
    let shell = ["/bin/sh", "-c", script.as_str(), "sh"].map(OsString::from);
    shell.into_iter().chain(inherited.iter().map(|(_, path)| path.into())).collect()
}

/// Checks the files that the VM boots from, and creates its UEFI variable store.
fn prepare_boot(spec: &LaunchSpec) -> Result<(), HypervisorError> {
    match &spec.boot {
        Boot::Kernel(boot) => {
            check_kernel(&boot.kernel)?;
            open_image_file(&boot.initrd)?;
        }
        Boot::Firmware { firmware } => match &firmware.uefi_vars {
            Some(VarStore::File(vars)) => prepare_uefi(vars, firmware.has_secure_boot, spec.run_as)?,
            Some(VarStore::Rbd(image)) => rbd::write_key(spec, flash::VARS_NODE, image)
                .map_err(|error| HypervisorError::Transient(format!("cannot write its Ceph key: {error}")))?,
            None => {}
        },
    }
    for (_, path) in inherited_files(spec) {
        if let Err(error) = std::fs::File::open(path) {
            return Err(HypervisorError::Transient(format!("cannot read the image {}: {error}", path.display())));
        }
    }
    Ok(())
}

fn open_image_file(file: &Path) -> Result<std::fs::File, HypervisorError> {
    std::fs::File::open(file).map_err(|e| match e.kind() {
        io::ErrorKind::NotFound => HypervisorError::Permanent(format!(
            "the image is incomplete: {}: {e}; rebuild it ('blixard image import tiny' builds 'tiny')",
            file.display()
        )),
        _ => HypervisorError::Transient(format!("cannot read the image {}: {e}", file.display())),
    })
}

/// Checks that the kernel is an ELF file or a bzImage ("HdrS" at 0x202, Linux's Documentation/arch/x86/boot.rst).
fn check_kernel(kernel: &Path) -> Result<(), HypervisorError> {
    let mut file = open_image_file(kernel)?;
    let mut head = Vec::new();
    let read = file.by_ref().take(0x206).read_to_end(&mut head);
    read.map_err(|e| HypervisorError::Permanent(format!("cannot read the kernel {}: {e}", kernel.display())))?;
    if head.starts_with(b"\x7fELF") || head.get(0x202..).is_some_and(|magic| magic == b"HdrS") {
        return Ok(());
    }
    Err(HypervisorError::Permanent(format!(
        "the kernel {} is neither an ELF file nor a bzImage: rebuild the image",
        kernel.display()
    )))
}

/// Turns the stderr of a failed launch into an error with a remedy.
fn classify_stderr(stderr: &str) -> HypervisorError {
    let has = |part: &str| stderr.contains(part);
    if has("Cannot allocate memory") || has("cannot set up guest memory") {
        return HypervisorError::Transient(format!(
            "the host does not have enough memory: {stderr}; stop another VM or give this one less memory"
        ));
    }
    let is_missing = has("No such file or directory") && (has("setpriv") || has("setsid") || has("exec"));
    // A shell that cannot search some PATH directory reports "Permission denied" instead of "not found".
    if is_missing || has("not found") || has("exec: ") && has("Permission denied") {
        return HypervisorError::Permanent(format!(
            "cannot run QEMU: {stderr}; apt-get install {}",
            package("qemu-system-x86_64")
        ));
    }
    if has("Unknown driver 'rbd'") {
        return HypervisorError::Transient("this QEMU cannot use Ceph: apt-get install qemu-block-extra".to_owned());
    }
    if has("unsupported machine type") {
        return HypervisorError::Permanent(format!(
            "this QEMU lacks the machine type that the VM is pinned to: {stderr}; upgrade QEMU, \
             or remove the file machine-type from the VM's directory to use the newest type"
        ));
    }
    if has("Device or resource busy") || has("could not configure /dev/net/tun") {
        return HypervisorError::Transient(format!("the tap device is busy or belongs to another user: {stderr}"));
    }
    HypervisorError::Transient(format!("QEMU could not start the VM: {stderr}"))
}
