//! Finds out when a VM has stopped, and why.

use super::fence::FenceProcess;
use super::qmp::{Monitor, QmpEvent, RunState};
use super::stderr;
use crate::VmExit;
use blixard_engine_host::process::Process;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::{Notify, broadcast};

/// Whether the OOM killer has killed a process in these cgroups. Cgroup v1 and v2 count this in different files
/// (cgroups(7)).
fn ran_out_of_memory(cgroups: &[PathBuf]) -> bool {
    let read = |file: PathBuf| std::fs::read_to_string(file).unwrap_or_default();
    let killed =
        |text: String| text.lines().any(|line| line.strip_prefix("oom_kill ").is_some_and(|count| count != "0"));
    let files = ["memory.events", "memory.oom_control"];
    cgroups.iter().flat_map(|group| files.map(|file| group.join(file))).any(|file| killed(read(file)))
}

fn panicked() -> VmExit {
    VmExit::Crashed("the guest kernel panicked: see the end of the VM's log".to_owned())
}

/// Maps a terminal QEMU run state to an exit. In these states the process is alive, but the guest will never run again.
pub(super) fn terminal_exit(status: RunState) -> Option<VmExit> {
    match status {
        RunState::Shutdown => Some(VmExit::PoweredOff),
        RunState::GuestPanicked => Some(panicked()),
        RunState::InternalError => Some(VmExit::Crashed(
            "QEMU stopped the guest after an internal QEMU or KVM error: this host cannot run the guest's code; see \
             the log"
                .to_owned(),
        )),
        _ => None,
    }
}

/// Waits until the VM has stopped. If the guest powered off or panicked, the process is still alive and must be
/// discarded.
pub(super) async fn watch_exit(
    process: Arc<Process>,
    fence: Option<Arc<FenceProcess>>,
    monitor: Arc<Monitor>,
    mut events: broadcast::Receiver<QmpEvent>,
    killed: Arc<AtomicBool>,
    (run_dir, cgroups): (PathBuf, Vec<PathBuf>),
    reset: Arc<Notify>,
) -> VmExit {
    let fence_exited = async {
        match &fence {
            Some(fence) => fence.exited().await,
            None => std::future::pending().await,
        }
    };
    tokio::pin!(fence_exited);
    loop {
        tokio::select! {
            () = process.exited() => break,
            () = &mut fence_exited => {
                // The parent-death signal has already killed it, unless the process cleared that signal.
                if let Err(error) = process.kill() {
                    blixard_util::error!(pid = process.pid(), %error, "cannot kill a VM whose fence has exited");
                }
                process.exited().await;
                break;
            }
            event = events.recv() => match event {
                Ok(QmpEvent::GuestShutdown) => return VmExit::PoweredOff,
                Ok(QmpEvent::GuestPanicked) => return panicked(),
                Ok(QmpEvent::GuestReset) => {
                    blixard_util::info!(run_dir = %run_dir.display(), "the guest has reset itself");
                    reset.notify_waiters();
                }
                Ok(QmpEvent::JobChanged | QmpEvent::MigrationChanged| QmpEvent::DeviceDeleted) => {}
                Ok(QmpEvent::PortChanged { .. }) => {}
                // The CPUs stopped or events were lost: query the run state.
                Ok(QmpEvent::Stopped) | Err(broadcast::error::RecvError::Lagged(_)) => {
                    if let Some(exit) = monitor.run_state().await.ok().and_then(terminal_exit) {
                        return exit;
                    }
                }
                // A closed QMP connection means that the process is exiting.
                Err(broadcast::error::RecvError::Closed) => {
                    process.exited().await;
                    break;
                }
            },
        }
    }
    if let Some(fence) = &fence
        && fence.killed_vm().await
    {
        return VmExit::Fenced;
    }
    if killed.load(Ordering::Relaxed) {
        return VmExit::Killed;
    }
    let reason = if ran_out_of_memory(&cgroups) {
        "was killed by the OOM killer: the host is short of memory, or QEMU exceeded its cgroup limit; see the \
         host's kernel log"
            .to_owned()
    } else {
        let output = stderr::tail(&run_dir).unwrap_or_else(|| "no error output".to_owned());
        format!("exited unexpectedly or was killed externally: {output}")
    };
    VmExit::Crashed(format!("QEMU (process {}) {reason}", process.pid()))
}
