//! Probes the host: whether QEMU is installed, and whether KVM can really run a VM.

use super::arguments::{MACHINE_ALIAS, for_kvm_probe};
use super::kvm::KVM;
use super::{Accelerator, setpriv_prefix};
use crate::engine::host::command::{package, run};
use crate::engine::hypervisor::Capabilities;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

/// How long the KVM test may take. It usually needs 0.1 s, but far longer on a busy host that has just booted. A false
/// negative would leave VMs emulated until the daemon restarts.
const KVM_PROBE_TIMEOUT: Duration = Duration::from_secs(60);
/// The only supported guest architecture.
const GUEST_ARCH: &str = "x86_64";
/// How much of QEMU's error output goes into a warning, in characters.
const STDERR_CHARS_MAX: usize = 400;
/// One of these modules is loaded if KVM uses hardware virtualisation. Other providers of /dev/kvm (pvm) run the
/// firmware, but fail on instructions that ordinary kernels use.
const HARDWARE_KVM_MODULES: [&str; 2] = ["/sys/module/kvm_intel", "/sys/module/kvm_amd"];
/// The host keeps 1/8 of its memory for itself.
const HOST_MEMORY_DIVISOR: u64 = 8;

pub(super) async fn probe(binary: &str, run_as: Option<(u32, u32)>) -> (Accelerator, Capabilities) {
    let mut capabilities = Capabilities { memory_bytes: memory_for_guests(), ..Capabilities::default() };
    match usable_version(binary, std::env::consts::ARCH).await {
        Ok(version) => capabilities.version = version,
        Err(reason) => {
            capabilities.warnings.push(format!("no VM can run here: {reason}"));
            "none".clone_into(&mut capabilities.accelerator);
            return (Accelerator::Tcg, capabilities);
        }
    }
    let accelerator = match kvm_works(binary, run_as).await {
        Ok(()) => Accelerator::Kvm,
        Err(reason) => {
            capabilities.warnings.push(format!("guests are emulated (TCG) and slow: {reason}"));
            Accelerator::Tcg
        }
    };
    (if accelerator == Accelerator::Kvm { "kvm" } else { "tcg" }).clone_into(&mut capabilities.accelerator);
    (accelerator, capabilities)
}

/// QEMU's version, if it can run guests on a host of this architecture. A node advertises the host's architecture, so
/// it must not run guests of another.
async fn usable_version(binary: &str, host_arch: &str) -> Result<String, String> {
    if host_arch != GUEST_ARCH {
        return Err(format!("guests are {GUEST_ARCH} and this host is {host_arch}; process jobs still run"));
    }
    match run(binary, &["--version"]).await {
        Ok(output) => Ok(version(&String::from_utf8_lossy(&output))),
        Err(error) => Err(format!("{error} (apt-get install {})", package("qemu-system-x86_64"))),
    }
}

/// The versioned machine type that the alias stands for in this QEMU.
pub(super) async fn machine_type(binary: &str) -> Option<String> {
    let list = run(binary, &["-machine", "help"]).await.ok()?;
    resolve_alias(&String::from_utf8_lossy(&list)).map(str::to_owned)
}

fn resolve_alias(list: &str) -> Option<&str> {
    let line = list.lines().find(|line| line.split_whitespace().next() == Some(MACHINE_ALIAS))?;
    Some(line.split_once("(alias of ")?.1.split_once(')')?.0)
}

/// Shortens "QEMU emulator version 7.2.22 (Debian ...)" to "QEMU 7.2.22".
fn version(output: &str) -> String {
    let number = output.split_whitespace().skip_while(|w| *w != "version").nth(1).unwrap_or("of unknown version");
    format!("QEMU {number}")
}

/// /dev/kvm may exist and yet be unable to run an ordinary CPU model, or be inaccessible to this user. So this starts
/// and stops a tiny VM with the same CPU model and user as real guests.
async fn kvm_works(binary: &str, run_as: Option<(u32, u32)>) -> Result<(), String> {
    std::fs::metadata(KVM).map_err(|e| format!("{KVM}: {e}"))?;
    if !HARDWARE_KVM_MODULES.iter().any(|module| Path::new(module).exists()) {
        return Err(format!("{KVM} is present, but not backed by hardware virtualisation (kvm_intel or kvm_amd)"));
    }
    try_kvm(binary, run_as).await
}

async fn try_kvm(binary: &str, run_as: Option<(u32, u32)>) -> Result<(), String> {
    let user = run_as.map(|ids| setpriv_prefix(ids, Accelerator::Kvm)).unwrap_or_default();
    let mut args = user.iter().map(String::as_str).chain([binary]);
    let mut command = Command::new(args.next().unwrap_or(binary));
    command.args(args).args(for_kvm_probe());
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).kill_on_drop(true);
    let attempt = async {
        let mut child = command.spawn()?;
        if let Some(mut stdin) = child.stdin.take() {
            // If the process has already exited, its exit status reports the failure.
            let _ = stdin
                .write_all(b"{\"execute\":\"qmp_capabilities\"}{\"execute\":\"cont\"}{\"execute\":\"quit\"}\n")
                .await;
            return child.wait_with_output().await;
        }
        child.wait_with_output().await
    };
    match tokio::time::timeout(KVM_PROBE_TIMEOUT, attempt).await {
        Ok(Ok(output)) if output.status.success() => Ok(()),
        Ok(Ok(output)) => {
            let stderr = String::from_utf8_lossy(&output.stderr).trim().replace('\n', "; ");
            let stderr: String = stderr.chars().take(STDERR_CHARS_MAX).collect();
            Err(format!("{KVM} is present, but a test VM ended with {}: {stderr}", output.status))
        }
        Ok(Err(error)) => Err(format!("cannot start a test VM with KVM: {error}")),
        Err(_elapsed) => Err(format!("{KVM} is present, but a test VM hung for {}s", KVM_PROBE_TIMEOUT.as_secs())),
    }
}

fn memory_for_guests() -> u64 {
    let info = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let total = info.lines().find_map(|l| l.strip_prefix("MemTotal:")?.trim().strip_suffix(" kB")?.parse::<u64>().ok());
    let total_bytes = total.unwrap_or(0).saturating_mul(1024);
    // Round down to whole MiB, the unit of VM memory.
    (total_bytes - total_bytes / HOST_MEMORY_DIVISOR) >> 20 << 20
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_alias_is_resolved_to_a_versioned_type() {
        let list = "pc    Standard PC (i440FX + PIIX, 1996) (alias of pc-i440fx-7.2)\n\
                    q35   Standard PC (Q35 + ICH9, 2009) (alias of pc-q35-7.2)\n";
        assert_eq!(resolve_alias(list), Some("pc-q35-7.2"));
        assert_eq!(resolve_alias("none  empty machine\n"), None);
    }

    #[tokio::test]
    async fn a_host_of_another_architecture_runs_no_guests() {
        let reason = usable_version("qemu-system-x86_64", "aarch64").await.unwrap_err();
        assert!(reason.contains("this host is aarch64"), "{reason}");
    }

    #[tokio::test]
    async fn a_failed_kvm_probe_reports_the_error_output() {
        // Like QEMU with an unusable /dev/kvm, ls rejects these arguments on standard error and exits.
        let reason = try_kvm("ls", None).await.unwrap_err();
        assert!(reason.contains("ls: "), "{reason}");
    }
}
