//! Probes the host: whether QEMU is installed, whether KVM can really run a VM, and which models QEMU offers.

use super::arguments::{for_kvm_probe, for_queries};
use super::catalog::Catalog;
use super::firmware::missing_firmware;
use super::kvm::KVM;
use super::{Accelerator, qmp, setpriv_prefix};
use crate::Capabilities;
use blixard_engine_host::command::{ProgramError, package, try_run};
use blixard_engine_host::parent_thread;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

/// How long a test run may take. It usually needs 0.1 s, but far longer on a busy host that has just booted. A false
/// negative would leave VMs emulated until the daemon restarts.
const PROBE_TIMEOUT: Duration = Duration::from_secs(60);
/// The only supported guest architecture.
const GUEST_ARCH: &str = "x86_64";
/// How much of QEMU's error output goes into a warning, in characters.
const STDERR_CHARS_MAX: usize = 400;
/// One of these modules is loaded if KVM uses hardware virtualisation. Other providers of /dev/kvm (pvm) run the
/// firmware, but fail on instructions that ordinary kernels use.
pub(super) const HARDWARE_KVM_MODULES: [&str; 2] = ["/sys/module/kvm_intel", "/sys/module/kvm_amd"];
/// The host keeps 1/8 of its memory for itself.
const HOST_MEMORY_DIVISOR: u64 = 8;
pub(super) const SWTPM: &str = "swtpm";

pub(super) async fn probe(binary: &str, run_as: Option<(u32, u32)>) -> (Accelerator, Option<Catalog>, Capabilities) {
    let mut capabilities = Capabilities {
        memory_bytes: memory_for_guests(),
        lacks_tpm: locate(SWTPM).is_none(),
        lacks_secure_boot: missing_firmware(true).is_some(),
        ..Capabilities::default()
    };
    let hardware = async {
        let kvm = kvm_works(binary, run_as).await;
        let accelerator = if kvm.is_ok() { Accelerator::Kvm } else { Accelerator::Tcg };
        (kvm, accelerator, query_catalog(binary, accelerator).await)
    };
    let (version, (kvm, accelerator, catalog)) = tokio::join!(usable_version(binary, std::env::consts::ARCH), hardware);
    match version {
        Ok(version) => capabilities.version = version,
        Err(error) => {
            capabilities.warnings.push(format!("no VM can run here: {error}"));
            capabilities.failure = Some(error.cause);
            "none".clone_into(&mut capabilities.accelerator);
            return (Accelerator::Tcg, None, capabilities);
        }
    }
    accelerator.name().clone_into(&mut capabilities.accelerator);
    capabilities.warnings.extend(kvm.err().map(|reason| format!("guests are emulated (TCG) and slow: {reason}")));
    match &catalog {
        Ok(catalog) => {
            capabilities.machine_types.clone_from(&catalog.machine_types);
            capabilities.cpu_models.clone_from(&catalog.cpu_models);
            capabilities.cpu_features.clone_from(&catalog.default_cpu_features);
        }
        Err(reason) => capabilities.warnings.push(format!("live migration and cpu-model are unavailable: {reason}")),
    }
    (accelerator, catalog.ok(), capabilities)
}

/// QEMU's version, if it can run guests on a host of this architecture. A node advertises the host's architecture, so
/// it must not run guests of another.
async fn usable_version(binary: &str, host_arch: &str) -> Result<String, ProgramError> {
    if host_arch != GUEST_ARCH {
        let cause = format!("guests are {GUEST_ARCH} and this host is {host_arch}; process jobs still run");
        return Err(ProgramError::new(cause));
    }
    match try_run(binary, &["--version"]).await {
        Ok(output) => Ok(version(&String::from_utf8_lossy(&output))),
        Err(error) => {
            let remedy = format!("apt-get install {}", package("qemu-system-x86_64"));
            Err(ProgramError { remedy: Some(remedy), ..error })
        }
    }
}

async fn query_catalog(binary: &str, accelerator: Accelerator) -> Result<Catalog, String> {
    let output = run_qmp(binary, None, for_queries(accelerator), &Catalog::queries()).await;
    let output = output.map_err(|failure| format!("QEMU {failure}"))?;
    Catalog::parse(&output, accelerator).ok_or_else(|| "QEMU did not list its machine types and CPU models".to_owned())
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
    let output = run_qmp(binary, run_as, for_kvm_probe(), &[qmp::request(qmp::Cont {})]).await;
    output.map(drop).map_err(|failure| format!("{KVM} is present, but a test VM {failure}"))
}

/// Runs these commands in a QEMU whose monitor is on standard input, and returns its output.
async fn run_qmp(
    binary: &str,
    run_as: Option<(u32, u32)>,
    arguments: Vec<String>,
    commands: &[Value],
) -> Result<String, String> {
    let user = run_as.map(|ids| setpriv_prefix(ids, Accelerator::Kvm)).unwrap_or_default();
    // QEMU would wait forever if the daemon were killed before `quit` has run.
    let mut qemu = Command::new("setpriv");
    qemu.args(user.iter().skip(1)).args(parent_thread::death_signal_args("KILL")).arg(binary).args(arguments);
    qemu.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let commands: String = commands.iter().map(Value::to_string).collect();
    let input = format!("{}{commands}{}\n", qmp::request(qmp::QmpCapabilities {}), qmp::request(qmp::Quit {}));
    let attempt = async {
        let (mut child, _parent) = parent_thread::spawn(qemu).await?;
        // It stays open, because QEMU drops pending commands at EOF.
        let mut stdin = child.stdin.take();
        if let Some(stdin) = &mut stdin {
            // If the process has already exited, its exit status reports the failure.
            let _ = stdin.write_all(input.as_bytes()).await;
        }
        child.wait_with_output().await
    };
    match tokio::time::timeout(PROBE_TIMEOUT, attempt).await {
        Ok(Ok(output)) if output.status.success() => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        Ok(Ok(output)) => {
            let stderr = String::from_utf8_lossy(&output.stderr).trim().replace('\n', "; ");
            let stderr: String = stderr.chars().take(STDERR_CHARS_MAX).collect();
            Err(format!("ended with {}: {stderr}", output.status))
        }
        Ok(Err(error)) => Err(format!("could not be started: {error}")),
        Err(_elapsed) => Err(format!("hung for {}s", PROBE_TIMEOUT.as_secs())),
    }
}

fn memory_for_guests() -> u64 {
    let info = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let total = info.lines().find_map(|l| l.strip_prefix("MemTotal:")?.trim().strip_suffix(" kB")?.parse::<u64>().ok());
    let total_bytes = total.unwrap_or(0).saturating_mul(1024);
    // Round down to whole MiB, the unit of VM memory.
    (total_bytes - total_bytes / HOST_MEMORY_DIVISOR) >> 20 << 20
}

pub(super) fn locate(binary: &str) -> Option<PathBuf> {
    std::env::split_paths(&std::env::var_os("PATH")?).map(|dir| dir.join(binary)).find(|file| file.is_file())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_host_of_another_architecture_runs_no_guests() {
        let reason = usable_version("qemu-system-x86_64", "aarch64").await.unwrap_err().cause;
        assert!(reason.contains("this host is aarch64"), "{reason}");
    }

    #[tokio::test]
    async fn a_failed_kvm_probe_reports_the_error_output() {
        // Like QEMU with an unusable /dev/kvm, ls rejects these arguments on standard error and exits.
        let reason = try_kvm("ls", None).await.unwrap_err();
        assert!(reason.contains("ls: "), "{reason}");
    }
}
