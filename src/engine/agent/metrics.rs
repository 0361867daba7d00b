//! Samples this host for `/metrics`. A measurement that fails is counted and left out, because the others matter most
//! when the host is in trouble. The sampler of the `usage` files shares the measurements.

use crate::Leftovers;
use crate::gateway::Gateway;
use crate::instances::Instances;
use crate::lease::clock_offset::ClockOffset;
use crate::record::VmRecords;
use blixard_engine::local::host_metrics::{DiskSpace, HostMetrics, VmUsage};
use blixard_engine_host::stats;
use blixard_engine_hypervisor::{HypervisorError, Instance, VmStats};
use blixard_engine_state::VmId;
use blixard_text::Refusal;
use blixard_util::blocking;
use blixard_util::supervisor::WeakSupervisor;
use futures::future::join_all;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// All VMs are asked at once, so this is the most that hung hypervisors add to a scrape.
const VM_STATS_TIMEOUT: Duration = Duration::from_secs(1);
/// Shorter than Prometheus's default scrape timeout of 10 s.
const HOST_TIMEOUT: Duration = Duration::from_secs(5);

/// The sources of `/metrics` and of the `stats` and `usage` files.
pub(super) struct Meters {
    pub(super) instances: Instances,
    pub(super) records: VmRecords,
    pub(super) leftovers: Arc<Leftovers>,
    pub(super) clock_offset: watch::Receiver<Option<ClockOffset>>,
    pub(super) supervisor: WeakSupervisor,
}

/// Counts failed measurements.
#[derive(Default)]
pub(super) struct Errors(u64);

impl Errors {
    pub(super) fn check<T>(&mut self, result: Result<T, impl Display>) -> Option<T> {
        self.0 += u64::from(result.is_err());
        result.inspect_err(|error| blixard_util::debug!(%error, "a metric is missing")).ok()
    }
}

pub(super) async fn sample(meters: Arc<Meters>, gateway: Arc<Gateway>) -> Result<HostMetrics, Refusal> {
    let mut errors = Errors::default();
    let vms = query_hypervisors(meters.instances.all(), &mut errors).await;
    let requests = gateway.count_requests().await;
    let reading = blocking::run(move || read_host(&meters, vms, requests, errors));
    let timed_out = |_| Refusal::timed_out("interrupted: this host's /proc or data directory does not respond");
    tokio::time::timeout(HOST_TIMEOUT, reading).await.map_err(timed_out)?.map_err(Refusal::fault)
}

/// The hypervisor's counters for these VMs. Each VM comes with its pid, if it has a process.
pub(super) async fn query_hypervisors(
    instances: Vec<(VmId, Arc<dyn Instance>)>,
    errors: &mut Errors,
) -> Vec<(VmUsage, Option<u32>)> {
    let processes = instances.iter().filter(|(_, instance)| instance.host_pid().is_some());
    let requests: Vec<_> = processes.map(|(_, instance)| vm_stats(instance.clone())).collect();
    let mut responses = join_all(requests).await.into_iter();
    let mut vms = Vec::with_capacity(instances.len());
    for (id, instance) in instances {
        let pid = instance.host_pid();
        let stats = pid.and_then(|_| responses.next()).and_then(|response| errors.check(response)).unwrap_or_default();
        vms.push((VmUsage { id, process: None, disks: stats.disks, memory: stats.memory, tap: None }, pid));
    }
    vms
}

async fn vm_stats(instance: Arc<dyn Instance>) -> Result<VmStats, String> {
    match tokio::time::timeout(VM_STATS_TIMEOUT, instance.stats()).await {
        Ok(Err(HypervisorError::Gone)) => Ok(VmStats::default()),
        Ok(response) => response.map_err(|error| error.to_string()),
        Err(_elapsed) => Err(format!("process {} did not report its stats", instance.record().pid)),
    }
}

/// Completes the sample with everything that is read from files.
fn read_host(
    meters: &Meters,
    vms: Vec<(VmUsage, Option<u32>)>,
    requests: Vec<(&'static str, u64)>,
    mut errors: Errors,
) -> HostMetrics {
    let vms = read_vms(meters, vms, &mut errors);
    let data_disk = errors.check(data_disk(meters));
    let (host, daemon) = (errors.check(stats::of_host()), errors.check(stats::of_daemon()));
    let clock_offset = *meters.clock_offset.borrow();
    HostMetrics {
        host,
        data_disk,
        daemon,
        vms,
        tasks: meters.supervisor.upgrade().map(|supervisor| supervisor.task_counts()).unwrap_or_default(),
        clock_ahead_ms: clock_offset.map(|offset| offset.ahead_ms()),
        leftovers: meters.leftovers.list().len(),
        requests,
        errors: errors.0,
    }
}

/// Adds the counters of each VM's process and tap.
pub(super) fn read_vms(meters: &Meters, vms: Vec<(VmUsage, Option<u32>)>, errors: &mut Errors) -> Vec<VmUsage> {
    let devices = errors.check(stats::of_devices()).unwrap_or_default();
    let complete = |(mut usage, pid): (VmUsage, Option<u32>)| {
        if let Some(pid) = pid {
            usage.process = errors.check(stats::of_process(pid)).flatten();
            let taps = errors.check(meters.records.taps(usage.id.0)).unwrap_or_default();
            usage.tap = taps.iter().filter_map(|tap| devices.get(tap).copied()).reduce(stats::DeviceStats::plus);
        }
        usage
    };
    vms.into_iter().map(complete).collect()
}

/// The file system that holds the guests' disks.
pub(super) fn data_disk(meters: &Meters) -> std::io::Result<DiskSpace> {
    let disk = rustix::fs::statvfs(meters.records.root())?;
    Ok(DiskSpace {
        size_bytes: disk.f_blocks.saturating_mul(disk.f_frsize),
        available_bytes: disk.f_bavail.saturating_mul(disk.f_frsize),
    })
}
