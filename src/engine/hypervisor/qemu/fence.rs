//! The daemon's side of a VM's fence process: wraps the QEMU command in it, reads its start report, and finds it again
//! after a daemon restart.

use super::processes::{open_process, record_of, vm_processes_in};
use crate::{HypervisorError, LaunchSpec, VmProcessId};
use blixard_engine_host::fence::{FenceStatus, PARENT_VARIABLE, STATUS_BYTES_MAX};
use blixard_engine_host::fence_deadline::was_fenced;
use blixard_engine_host::files::remove_if_exists;
use blixard_engine_host::process::command_line::is_fence;
use blixard_engine_host::process::{Process, boot_id, parent};
use rustix::fs::{CWD, FileType, Mode};
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;

/// How long a fence may take to report that it has started the VM.
const REPORT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for the report of a fence that has exited. If there is one, it is already in the pipe.
const EXITED_REPORT_TIMEOUT: Duration = Duration::from_millis(100);
/// How long a fence may take to exit after its VM. It only writes one small file.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// An environment variable that turns off mimalloc's eager commit. That memory would be twice a fence's total need, and
/// a fence's memory is never paged out.
pub(super) const LOW_MEMORY_ENV: (&str, &str) = ("MIMALLOC_ARENA_EAGER_COMMIT", "0");

/// setpriv(1) arguments that make the following command die with its parent (prctl(2), PR_SET_PDEATHSIG). The kernel
/// clears the signal on a change of user, so setpriv sets it afterwards. The script then checks that the parent did not
/// die before that.
pub(super) fn die_with_parent_args() -> [String; 6] {
    let script = format!("[ \"$PPID\" = \"${PARENT_VARIABLE}\" ] || exit; unset {PARENT_VARIABLE}; exec \"$@\"");
    let [option, signal, shell, script_flag, name] = ["--pdeathsig", "KILL", "/bin/sh", "-c", "sh"].map(str::to_owned);
    [option, signal, shell, script_flag, script, name]
}

/// A script that execs the fence. It ignores signals aimed at the daemon's process group (hangup, ^C), and closes
/// descriptors inherited from the daemon's parent.
const EXEC_FENCE_SCRIPT: &str = "trap '' HUP INT TERM; exec 3>&- 4>&- 5>&- 6>&- 7>&- 8>&- 9>&-; exec \"$@\"";

/// Wraps a VM's command in a fence.
pub(super) fn wrap_command(
    blixard: Option<&Path>,
    vm: &LaunchSpec,
    pipe: &FenceReportPipe,
    command: Vec<OsString>,
) -> Result<Vec<OsString>, HypervisorError> {
    let (Some(blixard), Some(fence)) = (blixard, &vm.fence) else {
        let message = "ha=restart needs the fence program, which this node lacks: set ha=stay";
        return Err(HypervisorError::Permanent(message.to_owned()));
    };
    let mut args: Vec<OsString> = ["/bin/sh", "-c", EXEC_FENCE_SCRIPT, "sh", "setsid"].map(OsString::from).into();
    args.extend([blixard.into(), "fence".into(), "--deadline".into(), fence.deadline.clone().into()]);
    args.extend(["--tenure".into(), fence.lease_epoch.to_string().into(), "--tell".into(), pipe.path.clone().into()]);
    args.extend(vm.cgroups.iter().flat_map(|cgroup| ["--cgroup".into(), cgroup.into()]));
    args.push("--".into());
    args.extend(command);
    Ok(args)
}

/// The FIFO for the fence's start report. It is beside the run directory, not inside, because the VM's user owns that.
pub(super) struct FenceReportPipe {
    path: PathBuf,
    receiver: pipe::Receiver,
}

impl FenceReportPipe {
    pub(super) fn create(run_dir: &Path) -> Result<FenceReportPipe, HypervisorError> {
        let path = run_dir.with_file_name("told");
        let create = || {
            remove_if_exists(&path)?;
            rustix::fs::mknodat(CWD, &path, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0)?;
            // Opened for writing too, so that reads do not see EOF before the fence has opened it.
            pipe::OpenOptions::new().read_write(true).open_receiver(&path)
        };
        let receiver = create().map_err(|e| HypervisorError::Transient(format!("{}: {e}", path.display())))?;
        Ok(FenceReportPipe { path, receiver })
    }

    /// Reads the fence's report and returns the identity of the VM's process. `fence` is None if the fence exited
    /// before its pidfd could be opened.
    pub(super) async fn read_report(mut self, fence: Option<&Process>) -> Result<VmProcessId, HypervisorError> {
        let read = async {
            let mut line = Vec::new();
            while line.last() != Some(&b'\n') && line.len() < STATUS_BYTES_MAX {
                line.push(
                    self.receiver
                        .read_u8()
                        .await
                        .map_err(|e| HypervisorError::Transient(format!("cannot read from its fence: {e}")))?,
                );
            }
            Ok(String::from_utf8_lossy(&line).trim_end().to_owned())
        };
        let exited = async {
            match fence {
                Some(fence) => fence.exited().await,
                None => tokio::time::sleep(EXITED_REPORT_TIMEOUT).await,
            }
        };
        let report = async {
            tokio::select! {
                biased;
                line = read => line,
                () = exited => Err(HypervisorError::Transient(
                    "its fence exited immediately; is this node's binary still installed?".to_owned(),
                )),
            }
        };
        let timed_out =
            || HypervisorError::Transient(format!("its fence did not report within {}s", REPORT_TIMEOUT.as_secs()));
        let line = tokio::time::timeout(REPORT_TIMEOUT, report).await.unwrap_or_else(|_| Err(timed_out()))?;
        match FenceStatus::parse(&line) {
            Some(FenceStatus::Started { pid, start_ticks }) => {
                let boot_id = boot_id().map_err(|e| HypervisorError::Transient(e.to_string()))?;
                Ok(VmProcessId { pid, start_ticks, boot_id })
            }
            Some(FenceStatus::Exited) => Err(HypervisorError::Gone),
            Some(FenceStatus::LeaseExpired) => Err(HypervisorError::NoLease),
            Some(FenceStatus::Failed(reason)) => {
                Err(HypervisorError::Transient(format!("its fence could not start it: {reason}")))
            }
            None => {
                Err(HypervisorError::Transient(format!("unexpected report from its fence: '{}'", line.escape_debug())))
            }
        }
    }
}

impl Drop for FenceReportPipe {
    fn drop(&mut self) {
        // If this fails, the next start replaces the FIFO.
        let _ = std::fs::remove_file(&self.path);
    }
}

/// The fence of a running VM.
#[derive(Debug)]
pub(super) struct FenceProcess {
    process: Process,
    run_dir: PathBuf,
}

impl FenceProcess {
    /// The parent of a VM's process, if that is a fence.
    pub(super) fn parent_of(vm: &Process, run_dir: &Path) -> Result<Option<FenceProcess>, HypervisorError> {
        let pid = vm.pid();
        let to_error = |e: io::Error| HypervisorError::Transient(format!("the parent of process {pid}: {e}"));
        let Some(parent_pid) = parent(pid).map_err(to_error)? else { return Ok(None) };
        let Some(record) = record_of(parent_pid)? else { return Ok(None) };
        let process = open_process(&record)?;
        // Check after opening the pidfd, so that pid reuse cannot go unnoticed.
        let is_parent = parent(pid).map_err(to_error)? == Some(parent_pid);
        let is_fence = is_fence(parent_pid).map_err(to_error)? == Some(true);
        Ok((is_parent && is_fence).then(|| FenceProcess { process, run_dir: run_dir.to_owned() }))
    }

    pub(super) async fn exited(&self) {
        self.process.exited().await;
    }

    /// Waits, with a timeout, for the fence to exit after its VM.
    pub(super) async fn wait_for_exit(&self) {
        if tokio::time::timeout(EXIT_TIMEOUT, self.exited()).await.is_err() {
            blixard_util::warn!(fence = self.process.pid(), "a fence did not exit with its VM");
        }
    }

    /// Whether the fence killed the VM. Call only after the VM has exited.
    pub(super) async fn killed_vm(&self) -> bool {
        self.wait_for_exit().await;
        was_fenced(&self.run_dir)
    }
}

/// Waits for the fences in this run directory to exit, so that they have recorded whether they killed their VM.
pub(super) async fn wait_for_fences(run_dir: &Path) -> Result<(), HypervisorError> {
    for (record, _) in vm_processes_in(run_dir)?.into_iter().filter(|(_, fence)| *fence != Some(false)) {
        match open_process(&record) {
            Ok(process) => drop(tokio::time::timeout(EXIT_TIMEOUT, process.exited()).await),
            Err(HypervisorError::Gone) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
