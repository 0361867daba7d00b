//! What this host does its work with: machines and jobs that are real, or simulated.

use super::own_program;
use crate::config::{self, Config};
use crate::engine::adapters::process::Process;
use crate::engine::adapters::{self, Adapter, Pool, Shared, Vm};
use crate::engine::agent;
use crate::engine::host::{HostClock, HostParts};
use crate::engine::hypervisor::{Hypervisor, Qemu, Simulated};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

/// QEMU's binary.
const QEMU: &str = "qemu-system-x86_64";

/// The hands of a host.
pub(super) struct Hands {
    pub(super) hypervisor: Arc<dyn Hypervisor>,
    pub(super) host: HostParts,
    /// What runs jobs.
    pub(super) adapters: Vec<Arc<dyn Adapter>>,
    /// Why others can't, in sentences.
    pub(super) adapters_missing: Vec<String>,
    /// The uids of guests and jobs, who are nobody when they connect; None: they have ours.
    pub(super) guests_uids: Option<Range<u32>>,
}

impl Hands {
    /// As the configuration wants them, and as far as the host has them.
    pub(super) async fn detect(config: &Config, data: &Path) -> Hands {
        match config.hypervisor {
            config::Hypervisor::Qemu => {
                let (hypervisor, tag) = (Arc::new(Qemu::new(QEMU).fenced_by(own_program())), agent::device_tag(data));
                let jobs = data.join("jobs");
                let processes = Process::detect(&own_program(), &jobs, &tag);
                let (mut adapters, mut adapters_missing) = (Vec::<Arc<dyn Adapter>>::new(), Vec::new());
                match processes {
                    Ok(processes) => {
                        let processes = Arc::new(processes);
                        let vm = Arc::new(Vm::new(processes.clone(), hypervisor.clone()));
                        let pool = Arc::new(Pool::new(vm.clone(), &jobs));
                        let shared = Arc::new(Shared::new(processes.clone()));
                        adapters.extend([processes as Arc<dyn Adapter>, vm, pool, shared]);
                    }
                    Err(why) => {
                        adapters_missing.push(format!("the adapters process, vm, pool and shared can't be used: {why}"))
                    }
                }
                let host = HostParts::detect(&tag, &config.dns_upstream).await;
                let guests_uids = host.guest_uids();
                Hands { hypervisor, host, adapters, adapters_missing, guests_uids }
            }
            config::Hypervisor::Simulated => {
                let simulated = Arc::new(Simulated::default());
                let jobs = adapters::Simulated::new(Arc::new(HostClock));
                let (hypervisor, host) = (simulated.clone(), HostParts::none(simulated));
                // What is simulated has no processes: nobody who connects is a guest.
                Hands {
                    hypervisor,
                    host,
                    adapters: vec![Arc::new(jobs)],
                    adapters_missing: Vec::new(),
                    guests_uids: Some(0..0),
                }
            }
        }
    }
}
