//! The hypervisor interface, through which the agent launches VMs and adopts running ones.
//!
//! It is implemented by [`Qemu`] and [`Simulated`]. A hypervisor knows nothing of the state machine: it takes a
//! [`LaunchSpec`] and returns an [`Instance`].

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod block;
mod boot;
mod migration;
pub mod qemu;
pub mod simulated;

pub use block::{BlockControl, BlockSource, LayerMerge, MergeDirection};
pub use boot::{Boot, BootImage, FirmwareBoot, ImageFormat, KernelBoot};
pub use migration::{ByteStream, Channel, CpuSpec, MigrationChannels, ProgressCallback, TransferProgress};
pub use qemu::Qemu;
pub use simulated::Simulated;

use async_trait::async_trait;
use blixard_engine_host::stats::ProcessStats;
use blixard_guest::client::GuestClient;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

/// Everything that a hypervisor needs to run one generation of a VM. Built by the agent.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LaunchSpec {
    /// The VM's id.
    pub vm: u64,
    /// Identifies this start of the VM. Generations never share sockets or logs.
    pub generation: u64,
    /// The VM's UUID (RFC 9562, hyphenated), the same in all generations.
    pub uuid: String,
    /// Virtual CPUs, at least 1.
    pub cpus: u32,
    /// Guest memory in bytes, a multiple of 1 MiB.
    pub memory_bytes: u64,
    #[serde(flatten)]
    pub boot: Boot,
    /// The versioned machine type. None selects the hypervisor's newest.
    #[serde(default)]
    pub machine_type: Option<String>,
    /// The writable disk (qcow2): the root disk of a disk image, or the data disk of a kernel image.
    pub disk: Option<PathBuf>,
    /// The frozen layers under the writable disk at launch (qcow2), oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub layers: Vec<PathBuf>,
    /// An ISO to attach as a CD-ROM.
    #[serde(default)]
    pub cdrom: Option<PathBuf>,
    /// The cloud-init seed (raw), attached read-only when firmware boots the VM.
    #[serde(default)]
    pub seed: Option<PathBuf>,
    /// The network card, if the VM has one.
    pub nic: Option<Nic>,
    /// This generation's private directory for sockets, the pid file and the console log. It must exist, with mode
    /// 0700.
    pub run_dir: PathBuf,
    /// The uid and gid to run as, if the daemon is allowed to switch user.
    pub run_as: Option<(u32, u32)>,
    /// The cgroup directories that the process joins. They must exist.
    pub cgroups: Vec<PathBuf>,
    /// If set, the VM is killed when its node's lease expires.
    #[serde(default)]
    pub fence: Option<FenceSpec>,
    /// None selects the host's default CPU. Such a VM cannot migrate.
    #[serde(default)]
    pub cpu: Option<CpuSpec>,
    /// The process does not boot the guest, but waits for [`Instance::receive_migration`].
    #[serde(default)]
    pub is_incoming: bool,
    /// Distinguishes the processes that one generation has as it migrates. Opaque to the hypervisor.
    #[serde(default)]
    pub migration_epoch: u64,
}

/// The settings of the fence that kills a VM when its node's lease expires.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FenceSpec {
    /// The file that holds the lease deadline.
    pub deadline: PathBuf,
    /// The lease epoch in which the start was decided.
    #[serde(rename = "tenure")]
    pub lease_epoch: u64,
}

/// A VM's network card.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Nic {
    /// The tap device on the host. None selects QEMU's user-mode networking.
    pub tap: Option<String>,
    /// The MAC address, `52:54:00:...`.
    pub mac: String,
    /// The guest's addresses with their prefix lengths, in configuration order.
    pub addresses: Vec<(IpAddr, u8)>,
    /// Default routes, at most one per address family.
    pub gateways: Vec<IpAddr>,
    /// Name servers. Empty without a tap: QEMU's user network announces its own by DHCP.
    #[serde(default)]
    pub dns: Vec<IpAddr>,
    /// DNS search domains.
    #[serde(default)]
    pub search: Vec<String>,
    /// None leaves the guest with 1500.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u16>,
}

/// Identifies a VM's process, so that a restarted daemon can find it. The agent stores it on disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmProcessId {
    pub pid: u32,
    /// The start time in clock ticks since boot (field 22 of /proc/PID/stat). It guards against pid reuse.
    pub start_ticks: u64,
    /// The host's boot id when the process started.
    pub boot_id: String,
}

/// How much of a VM's console output is kept: a few thousand lines.
pub const CONSOLE_LOG_BYTES_MAX: u64 = 1 << 20;

/// Whether a VM's virtual CPUs are running.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VcpuState {
    Running,
    Paused,
}

/// Why a VM stopped. It is persisted before the process is discarded, because only the process could report it again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum VmExit {
    /// The guest powered off, by itself or on request.
    PoweredOff,
    /// The daemon killed it.
    Killed,
    /// The fence killed it because the node's lease expired.
    Fenced,
    /// Any other cause. The message gives the known details and the remedy.
    Crashed(String),
    /// The firmware found nothing to boot. The message gives the remedy.
    Unbootable(String),
    /// The daemon killed it because the guest did not power off in time. The agent derives this from `Killed`.
    GraceExpired { grace_ms: u64 },
}

/// A hypervisor failure. Each message is one that a user can act on.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HypervisorError {
    /// Needs a change by the operator (missing binary, bad image). It is not retried automatically.
    #[error("{0}")]
    Permanent(String),
    /// A retry may succeed.
    #[error("{0}")]
    Transient(String),
    /// The process has exited.
    #[error("the VM's process has exited")]
    Gone,
    /// The VM needs a fence, and the node's lease expired before its process was started.
    #[error("this node's lease expired before the VM was started")]
    NoLease,
}

/// The hypervisor's capabilities on this host, shown in `/nodes/NAME/status`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Capabilities {
    /// The name and version, such as `QEMU 7.2.22`. Empty if the hypervisor is missing.
    pub version: String,
    /// `kvm`, `tcg` or `simulated`.
    pub accelerator: String,
    /// Messages about features that are missing or slow.
    pub warnings: Vec<String>,
    /// Memory available to guests on this host.
    pub memory_bytes: u64,
    /// The versioned machine types that this host can run.
    pub machine_types: Vec<String>,
    /// The CPU models that this host can run, including its default.
    pub cpu_models: Vec<String>,
}

impl Capabilities {
    /// Whether this host can run guests at all.
    pub fn can_run_guests(&self) -> bool {
        !self.version.is_empty()
    }
}

/// A callback that persists the record of a newly spawned process.
pub type SpawnCallback<'a> = &'a (dyn for<'r> Fn(&'r VmProcessId) -> std::io::Result<()> + Send + Sync + 'a);

fn record_write_error(error: &std::io::Error) -> HypervisorError {
    HypervisorError::Transient(format!(
        "cannot record the VM's process: {error}; make sure that the data directory is writable, then start the VM"
    ))
}

fn migration_unsupported() -> HypervisorError {
    HypervisorError::Permanent("this hypervisor does not support live migration".to_owned())
}

/// Launches VMs and adopts running ones.
#[async_trait]
pub trait Hypervisor: Send + Sync + 'static {
    /// `qemu` or `simulated`.
    fn name(&self) -> &'static str;

    /// The last [`CONSOLE_LOG_BYTES_MAX`] bytes of console output of the VM with this run directory. Empty if it never
    /// ran.
    fn console_log(&self, run_dir: &std::path::Path) -> std::io::Result<Vec<u8>>;

    /// Detects the capabilities available to VMs that run as this uid and gid (None: the daemon's own). Takes bounded
    /// time and may be called repeatedly.
    async fn probe(&self, run_as: Option<(u32, u32)>) -> Capabilities;

    /// The newest versioned machine type that the probe found, such as `pc-q35-7.2`.
    fn machine_type(&self) -> Option<String> {
        None
    }

    /// The CPU for a cold start with this model, or with the host's default. A VM can migrate only if both this and
    /// [`Hypervisor::machine_type`] are known.
    fn cpu(&self, _model: Option<&str>) -> Option<CpuSpec> {
        None
    }

    /// Starts the VM's process and waits until its control socket responds. On error, nothing is left behind.
    ///
    /// `on_spawn` is called as soon as the process exists, before any other step, to persist its record.
    async fn launch(
        &self,
        spec: &LaunchSpec,
        on_spawn: SpawnCallback<'_>,
    ) -> Result<Arc<dyn Instance>, HypervisorError>;

    /// Adopts a VM that a previous run of the daemon started. `record` is None if that run ended between spawning the
    /// process and recording it; the process is then found through `run_dir`.
    ///
    /// Returns `Err(Gone)` if the process no longer exists. By then its fence has recorded whether it killed the VM.
    async fn adopt(
        &self,
        spec: &LaunchSpec,
        record: Option<&VmProcessId>,
    ) -> Result<Arc<dyn Instance>, HypervisorError>;

    /// Lists the VM and fence processes whose run directory is below `vms_dir` and not in `known`, each with that
    /// directory.
    ///
    /// A process that is starting up may spawn another during the scan, so the caller must scan again after killing
    /// these.
    ///
    /// # Errors
    /// The host's processes cannot be listed.
    async fn orphans(
        &self,
        vms_dir: &std::path::Path,
        known: &[PathBuf],
    ) -> Result<Vec<(VmProcessId, PathBuf)>, HypervisorError>;
}

/// A VM's resource usage since it started. A field is None if the hypervisor cannot report it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct VmStats {
    pub process: Option<ProcessStats>,
    /// The sum over all disks.
    pub disks: Option<DiskStats>,
}

/// Disk I/O counters.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskStats {
    pub reads: u64,
    pub read_bytes: u64,
    pub writes: u64,
    pub written_bytes: u64,
    /// Operations that failed in the guest, mostly because the host ran out of space.
    pub errors: u64,
}

/// A running VM. Dropping it does not stop the VM.
#[async_trait]
pub trait Instance: Send + Sync + 'static {
    /// Identifies the VM's process.
    fn record(&self) -> VmProcessId;
    async fn vcpu_state(&self) -> Result<VcpuState, HypervisorError>;
    /// Stops the CPUs (idempotent).
    async fn pause(&self) -> Result<(), HypervisorError>;
    /// Resumes the CPUs (idempotent).
    async fn resume(&self) -> Result<(), HypervisorError>;
    /// Asks the guest to power off, through the guest agent or ACPI. Does not wait for the shutdown.
    async fn power_down(&self) -> Result<(), HypervisorError>;
    /// Kills the process (idempotent). Returns once the signal is sent; [`Instance::exited`] waits for the exit.
    async fn kill(&self) -> Result<(), HypervisorError>;
    /// Resolves with the reason when the VM has stopped: its process has exited (pidfd), or its guest has powered off
    /// and the process is waiting to be discarded. May be awaited concurrently and repeatedly.
    async fn exited(&self) -> VmExit;
    /// Resolves with the reason if this handle stops working, because one of its tasks or connections has failed. The
    /// VM is unaffected: drop the handle and adopt the VM again.
    async fn failed(&self) -> String {
        std::future::pending().await
    }
    /// Terminates the process that remains after the guest has powered off (idempotent). Returns when it has exited, or
    /// after a timeout.
    async fn discard(&self);
    /// Resolves when the guest agent first responds in this generation.
    async fn guest_ready(&self) -> Result<(), HypervisorError>;
    /// Resolves with the reset count once it exceeds `seen`. Only resets of a guest whose agent had responded are
    /// counted, since the VM was launched or adopted.
    async fn guest_reset(&self, _seen: u32) -> u32 {
        std::future::pending().await
    }
    /// Waits for the guest agent to respond, and returns the connection to it.
    async fn guest(&self) -> Result<Arc<GuestClient>, HypervisorError>;
    /// Grows the writable disk to this size. A disk that is already as large is left alone.
    async fn grow_disk(&self, _bytes: u64) -> Result<(), HypervisorError> {
        Ok(())
    }
    /// None if its disk is simulated.
    fn block(&self) -> Option<&dyn BlockControl> {
        None
    }
    /// Sends the guest's memory and the active layer of its disk, at most at `bandwidth` bytes a second until the guest
    /// stops. On success the target has loaded the guest, and here the guest stays stopped until
    /// [`Instance::resume`]. Fails if the transfer stalls or does not converge, and may be cancelled at any point.
    /// Either can leave the guest stopped too.
    async fn send_migration(
        &self,
        _channels: MigrationChannels,
        _bandwidth: Option<u64>,
        _progress: ProgressCallback<'_>,
    ) -> Result<(), HypervisorError> {
        Err(migration_unsupported())
    }
    /// Removes the remains of a send (idempotent). Call it after a send failed or was cancelled, before resuming a
    /// guest that was sent, and after an adoption. It never resumes a guest whose send completed.
    async fn abort_migration(&self) -> Result<(), HypervisorError> {
        Ok(())
    }
    /// Receives a guest into a process that was launched with `is_incoming`. On success the disk is complete and
    /// durable, and the guest needs only [`Instance::resume`], also after an adoption.
    async fn receive_migration(&self, _channels: MigrationChannels) -> Result<(), HypervisorError> {
        Err(migration_unsupported())
    }
    /// Under user-mode networking, forwards exactly these host ports to the guest (idempotent).
    async fn forward_ports(&self, _ports: &[blixard_engine_host::net::Port]) -> Result<(), HypervisorError> {
        Ok(())
    }
    /// Connects or disconnects the network card of a guest that uses user-mode networking (idempotent).
    async fn set_link(&self, _up: bool) -> Result<(), HypervisorError> {
        Ok(())
    }
    /// The VM's resource usage.
    async fn stats(&self) -> Result<VmStats, HypervisorError> {
        Ok(VmStats::default())
    }
    /// The VM's process in /proc; None if it is simulated.
    fn host_pid(&self) -> Option<u32> {
        None
    }
    /// The sum of the counters of the VM's disks; None if the hypervisor has none.
    async fn disk_stats(&self) -> Result<Option<DiskStats>, HypervisorError> {
        Ok(None)
    }
    /// Attaches to the live serial console. Earlier output is not replayed.
    async fn console(&self) -> Result<Console, HypervisorError>;
}

/// An open console. Both channels are bounded; a slow reader loses the oldest output.
pub struct Console {
    /// Output from the guest.
    pub output: tokio::sync::broadcast::Receiver<bytes::Bytes>,
    /// Input to the guest.
    pub input: tokio::sync::mpsc::Sender<bytes::Bytes>,
}
