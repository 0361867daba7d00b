//! A machine's fence (`engine/host/fence.rs`) as its daemon sees it: how it is started around the machine's command, what it says of that,
//! and how it is found again.

use super::launch::open_process;
use super::{record_of, vm_processes_in};
use crate::engine::host::fence::{FenceStatus, PARENT_VARIABLE, STATUS_BYTES_MAX, is_fence};
use crate::engine::host::fence_deadline::was_fenced;
use crate::engine::host::process::{Process, boot_id, parent};
use crate::engine::hypervisor::{HypervisorError, LaunchSpec, VmProcessId};
use rustix::fs::{CWD, FileType, Mode};
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;

/// How long a fence may take to say that it has started its machine.
const REPORT_TIMEOUT: Duration = Duration::from_secs(30);
/// What one that has ended said before is there, and is heard of so soon.
const EXITED_REPORT_TIMEOUT: Duration = Duration::from_millis(100);
/// How long a fence may take to be gone when its machine is: it writes one small file.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// In the environment: what the allocator has beforehand for a busy node would be twice what a fence needs in all, and a fence's is never paged out.
pub(super) const LOW_MEMORY_ENV: (&str, &str) = ("MIMALLOC_ARENA_EAGER_COMMIT", "0");

/// What makes the command that follows end with its parent. The kernel forgets the signal when a process changes its user, so setpriv(1)
/// asks for it after that; and a parent that died before it was asked for is another one now (prctl(2), PR_SET_PDEATHSIG).
pub(super) fn die_with_parent_args() -> [String; 6] {
    let script = format!("[ \"$PPID\" = \"${PARENT_VARIABLE}\" ] || exit; unset {PARENT_VARIABLE}; exec \"$@\"");
    let [option, signal, shell, script_flag, name] = ["--pdeathsig", "KILL", "/bin/sh", "-c", "sh"].map(str::to_owned);
    [option, signal, shell, script_flag, script, name]
}

/// Becomes the fence. Signals that are meant for a daemon and what belongs to it (a terminal that is closed, ^C) are not for the fence,
/// and nor is what whoever started the daemon has left open.
const EXEC_FENCE_SCRIPT: &str = "trap '' HUP INT TERM; exec 3>&- 4>&- 5>&- 6>&- 7>&- 8>&- 9>&-; exec \"$@\"";

/// The command of a machine with its fence around.
pub(super) fn wrap_command(
    blixard: Option<&Path>,
    vm: &LaunchSpec,
    pipe: &FenceReportPipe,
    command: Vec<OsString>,
) -> Result<Vec<OsString>, HypervisorError> {
    let (Some(blixard), Some(fence)) = (blixard, &vm.fence) else {
        let message = "there is no program for fences here, and so no ha=restart: set ha=stay";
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

/// A pipe with a name, beside the run folder and not in it, which is the guest's.
pub(super) struct FenceReportPipe {
    path: PathBuf,
    receiver: pipe::Receiver,
}

impl FenceReportPipe {
    pub(super) fn create(run_dir: &Path) -> Result<FenceReportPipe, HypervisorError> {
        let path = run_dir.with_file_name("told");
        let create = || {
            match std::fs::remove_file(&path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
            rustix::fs::mknodat(CWD, &path, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0)?;
            // Held for writing, too, it does not end before anybody has written.
            pipe::OpenOptions::new().read_write(true).open_receiver(&path)
        };
        let receiver = create().map_err(|e| HypervisorError::Transient(format!("{}: {e}", path.display())))?;
        Ok(FenceReportPipe { path, receiver })
    }

    /// What the fence says has become of the machine: which process it is. `fence`: None if it has ended before it could be held.
    pub(super) async fn read_report(mut self, fence: Option<&Process>) -> Result<VmProcessId, HypervisorError> {
        let read = async {
            let mut line = Vec::new();
            while line.last() != Some(&b'\n') && line.len() < STATUS_BYTES_MAX {
                line.push(
                    self.receiver.read_u8().await.map_err(|e| HypervisorError::Transient(format!("its fence: {e}")))?,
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
                    "its fence ended at once; is the program of this node still there?".to_owned(),
                )),
            }
        };
        let timed_out =
            || HypervisorError::Transient(format!("its fence said nothing for {}s", REPORT_TIMEOUT.as_secs()));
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
            None => Err(HypervisorError::Transient(format!("its fence said '{}'", line.escape_debug()))),
        }
    }
}

impl Drop for FenceReportPipe {
    fn drop(&mut self) {
        // What is left here is made anew by the next start.
        let _ = std::fs::remove_file(&self.path);
    }
}

/// The fence of a machine that runs.
#[derive(Debug)]
pub(super) struct FenceProcess {
    process: Process,
    run_dir: PathBuf,
}

impl FenceProcess {
    /// The parent of a machine's process, if that is a fence.
    pub(super) fn parent_of(vm: &Process, run_dir: &Path) -> Result<Option<FenceProcess>, HypervisorError> {
        let pid = vm.pid();
        let to_error = |e: io::Error| HypervisorError::Transient(format!("the parent of process {pid}: {e}"));
        let Some(parent_pid) = parent(pid).map_err(to_error)? else { return Ok(None) };
        let Some(record) = record_of(parent_pid)? else { return Ok(None) };
        let process = open_process(&record)?;
        // Looked at once it is held: the number can't have changed hands unseen.
        let is_parent = parent(pid).map_err(to_error)? == Some(parent_pid);
        let is_fence = is_fence(parent_pid).map_err(to_error)? == Some(true);
        Ok((is_parent && is_fence).then(|| FenceProcess { process, run_dir: run_dir.to_owned() }))
    }

    pub(super) async fn exited(&self) {
        self.process.exited().await;
    }

    /// Waits for its end, which is the machine's.
    pub(super) async fn wait_for_exit(&self) {
        if tokio::time::timeout(EXIT_TIMEOUT, self.exited()).await.is_err() {
            tracing::warn!(fence = self.process.pid(), "a fence does not end with its machine");
        }
    }

    /// Of a machine that has ended: was it its fence that did it?
    pub(super) async fn killed_vm(&self) -> bool {
        self.wait_for_exit().await;
        was_fenced(&self.run_dir)
    }
}

/// Waits until no fence works in this folder any more, so that it is known whether it has ended its machine.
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
