//! The figures that this host contributes to `/metrics`.

use blixard_engine_host::stats::{DaemonStats, DeviceStats, HostStats, ProcessStats};
use blixard_engine_hypervisor::{DiskStats, GuestMemory};
use blixard_engine_state::VmId;
use blixard_util::task::TaskCount;

/// One sample of the host. A part that could not be measured is `None`.
#[derive(Debug, Clone, Default)]
pub struct HostMetrics {
    pub host: Option<HostStats>,
    pub data_disk: Option<DiskSpace>,
    pub daemon: Option<DaemonStats>,
    /// The VMs that run here, in id order.
    pub vms: Vec<VmUsage>,
    pub tasks: Vec<TaskCount>,
    /// How far this host's clock is ahead of the leader's, if that has been measured.
    pub clock_ahead_ms: Option<i64>,
    /// The resources that could not be released.
    pub leftovers: usize,
    /// The requests to the names of VMs since the daemon's start, by outcome.
    pub requests: Vec<(&'static str, u64)>,
    /// The number of measurements that failed.
    pub errors: u64,
}

/// The size of a file system, and the space that unprivileged processes can still use.
#[derive(Debug, Clone, Copy)]
pub struct DiskSpace {
    pub size_bytes: u64,
    pub available_bytes: u64,
}

/// A VM's resource usage since it started on this host.
#[derive(Debug, Clone, Copy)]
pub struct VmUsage {
    pub id: VmId,
    pub process: Option<ProcessStats>,
    pub disks: Option<DiskStats>,
    pub memory: Option<GuestMemory>,
    /// The counters of its tap, from the host's side.
    pub tap: Option<DeviceStats>,
}
