//! Selects the drivers that run VMs and jobs on this host, real or simulated.

use blixard_config::{Config, JobPath};
use blixard_engine_adapters::process::{ProcessAdapter, ReadOnlyPath};
use blixard_engine_adapters::{Adapter, PoolAdapter, SharedVmAdapter, VmAdapter};
use blixard_engine_host::{DeadlineDir, GUEST_UID_BASE, HostClock, HostParts, HostProcesses};
use blixard_engine_hypervisor::{Hypervisor, Qemu, Simulated};
use blixard_engine_volumes::{DirDriver, MemoryDriver, VolumeDriver};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// QEMU's binary.
pub const QEMU: &str = "qemu-system-x86_64";

/// The hypervisor, host facilities and job adapters of this host.
pub(super) struct HostDrivers {
    pub(super) hypervisor: Arc<dyn Hypervisor>,
    pub(super) host: HostParts,
    pub(super) volume_driver: Arc<dyn VolumeDriver>,
    /// The available job adapters.
    pub(super) adapters: Vec<Arc<dyn Adapter>>,
    /// The reasons that other adapters are unavailable.
    pub(super) adapters_missing: Vec<String>,
    /// The uids of guests and jobs, which are anonymous when they connect. None if they run under the daemon's uid.
    pub(super) guest_uids: Option<Range<u32>>,
}

impl HostDrivers {
    /// Creates the configured drivers, as far as the host supports them.
    pub(super) async fn detect(config: &Config, data_dir: &Path) -> HostDrivers {
        match config.hypervisor {
            blixard_config::Hypervisor::Qemu => {
                let (hypervisor, tag) = (
                    Arc::new(Qemu::new(QEMU).with_fence_binary(own_executable())),
                    blixard_engine_agent::device_tag(data_dir),
                );
                let jobs = data_dir.join("jobs");
                let processes = ProcessAdapter::detect(&own_executable(), &jobs, &tag);
                let (mut adapters, mut adapters_missing) = (Vec::<Arc<dyn Adapter>>::new(), Vec::new());
                match processes {
                    Ok(processes) => {
                        let processes = Arc::new(processes.with_read_only_paths(read_only_paths(config)));
                        let vm = Arc::new(
                            VmAdapter::new(processes.clone(), hypervisor.clone())
                                .with_templates(&jobs, config.limits.job_templates.into()),
                        );
                        let pool = Arc::new(PoolAdapter::new(vm.clone(), &jobs));
                        let shared = Arc::new(SharedVmAdapter::new(processes.clone()));
                        adapters.extend([processes as Arc<dyn Adapter>, vm, pool, shared]);
                    }
                    Err(reason) => adapters_missing
                        .push(format!("the adapters process, vm, pool and shared cannot be used: {reason}")),
                }
                let host = HostParts::detect(&tag, &config.dns_upstream).await;
                let guest_uids = host.guest_uids();
                HostDrivers {
                    hypervisor,
                    host,
                    volume_driver: Arc::new(DirDriver),
                    adapters,
                    adapters_missing,
                    guest_uids,
                }
            }
            blixard_config::Hypervisor::None => {
                // The host may have run guests before. Those that remain can be stopped, and stay anonymous.
                let host = HostParts {
                    deadlines: DeadlineDir::of_host(),
                    guest_uid_base: rustix::process::geteuid().is_root().then_some(GUEST_UID_BASE),
                    ..HostParts::none(Arc::new(HostProcesses))
                };
                HostDrivers {
                    hypervisor: Arc::new(Qemu::new(QEMU).with_fence_binary(own_executable()).disabled()),
                    guest_uids: host.guest_uids(),
                    host,
                    volume_driver: Arc::new(DirDriver),
                    adapters: Vec::new(),
                    adapters_missing: Vec::new(),
                }
            }
            blixard_config::Hypervisor::Simulated => {
                blixard_util::warn!("the hypervisor is simulated: VMs have no guests, and no job's command is run");
                let simulated = Arc::new(Simulated::default());
                let jobs = blixard_engine_adapters::SimulatedAdapter::new(Arc::new(HostClock));
                let (hypervisor, host) = (simulated.clone(), HostParts::none(simulated));
                // Simulated guests have no processes, so no client can be a guest.
                HostDrivers {
                    hypervisor,
                    host,
                    volume_driver: Arc::new(MemoryDriver::Saved),
                    adapters: vec![Arc::new(jobs)],
                    adapters_missing: Vec::new(),
                    guest_uids: Some(0..0),
                }
            }
        }
    }
}

fn read_only_paths(config: &Config) -> Vec<ReadOnlyPath> {
    let paths = config.job_paths.iter().cloned();
    paths.map(|JobPath { path, resolved, .. }| ReadOnlyPath { path, resolved }).collect()
}

/// The path of the running executable, even if its file has been replaced. Fences must run the same release as the
/// daemon.
pub(super) fn own_executable() -> PathBuf {
    std::env::current_exe().ok().filter(|program| program.exists()).unwrap_or_else(|| {
        let pid = std::process::id();
        format!("/proc/{pid}/exe").into()
    })
}
