//! The host abstraction: processes, cgroups, networking and the clock. Each is behind a trait, so that tests can
//! inject failures.
//!
//! Every operation is idempotent: creating something that exists, or removing something that does not, is not an error.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod cgroups;
pub mod clock;
pub mod command;
pub mod fence;
pub mod fence_deadline;
pub mod files;
pub mod net;
pub mod parent_thread;
pub mod passthrough;
pub mod process;
pub mod sandbox;
#[cfg(test)]
#[path = "../../../tests/support/skip.rs"]
mod skip;
pub mod sparse;
pub mod stats;
pub mod upload;

pub use cgroups::{CgroupLimits, CgroupTree, Cgroups, HostCgroups, NoCgroups};
pub use clock::{BootClock, HostClock};
pub use fence_deadline::DeadlineDir;
pub use net::{Bridges, Net, Network, ServiceMode, UserNet};
pub use process::{HostProcesses, Processes};

use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;

/// A failed host operation, with a message that a user can act on.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct HostError(pub String);

impl HostError {
    /// Formats `CONTEXT: ERROR`.
    pub fn io(context: impl std::fmt::Display, error: impl std::fmt::Display) -> HostError {
        HostError(format!("{context}: {error}"))
    }
}

/// The host facilities that the agent uses.
#[derive(Clone)]
pub struct HostParts {
    pub processes: Arc<dyn Processes>,
    pub cgroups: Arc<dyn Cgroups>,
    /// Bridges and taps.
    pub net: Arc<dyn Net>,
    /// How guests get DHCP, DNS, NAT and published ports.
    pub services: ServiceMode,
    /// The clock that leases are measured on.
    pub clock: Arc<dyn BootClock>,
    /// Where the fence deadline file is kept.
    pub deadlines: DeadlineDir,
    /// Guests run as this uid plus the VM's number. `None` runs them as the daemon's user.
    pub guest_uid_base: Option<u32>,
    /// One message per unavailable feature, with the reason.
    pub missing: Vec<String>,
}

/// The first guest uid, far above those of users, services and containers. Each VM gets its own, so that one VM's
/// process cannot interfere with another's.
pub const GUEST_UID_BASE: u32 = 2_000_000_000;
/// That of the gateway, below the one of dnsmasq.
pub const GATEWAY_UID: u32 = GUEST_UID_BASE - 2;
/// The size of the guest uid range. VM numbers beyond it wrap around.
pub const GUEST_UIDS: u32 = 100_000_000;
/// The first uid for process jobs. Like a guest, each job gets its own.
pub const JOB_UID_BASE: u32 = GUEST_UID_BASE + GUEST_UIDS;
/// The size of the job uid range. Job numbers beyond it wrap around. The range ends below 2^31, because some programs
/// treat larger uids as negative.
pub const JOB_UIDS: u32 = 40_000_000;

/// The uid and gid of a job's processes.
pub fn job_uid(job: u64) -> u32 {
    JOB_UID_BASE + u32::try_from(job % u64::from(JOB_UIDS)).unwrap_or(0)
}

impl HostParts {
    /// Detects this host's capabilities. `tag`, of at most 6 characters, distinguishes this data directory's devices
    /// from other daemons'.
    pub async fn detect(tag: &str, dns_upstream: &[SocketAddr]) -> HostParts {
        let mut host = HostParts {
            services: ServiceMode::UserMode,
            deadlines: DeadlineDir::of_host(),
            ..HostParts::none(Arc::new(HostProcesses))
        };
        if !rustix::process::geteuid().is_root() {
            let missing = "not running as root: guests have no cgroups and no taps, and run as the current user";
            host.missing.push(missing.to_owned());
            return host;
        }
        host.guest_uid_base = Some(GUEST_UID_BASE);
        match HostCgroups::detect(tag) {
            Ok(cgroups) => host.cgroups = Arc::new(cgroups),
            Err(error) => host.missing.push(format!("guests have no cgroups: {error}")),
        }
        match Bridges::detect(tag).await {
            Ok(bridges) => {
                let options = net::ServiceOptions { names: net::Names::new(tag), dns_upstream: dns_upstream.to_vec() };
                host.net = Arc::new(bridges);
                host.services = ServiceMode::Bridged(options);
            }
            Err(error) => host.missing.push(format!("guests use QEMU's user network instead of taps: {error}")),
        }
        host
    }

    /// A host with no real resources, for simulated VMs and their simulated processes.
    pub fn none(processes: Arc<dyn Processes>) -> HostParts {
        let (clock, deadlines, services) = (Arc::new(HostClock), DeadlineDir::Data, ServiceMode::Off);
        HostParts {
            processes,
            cgroups: Arc::new(NoCgroups),
            net: Arc::new(UserNet),
            services,
            clock,
            deadlines,
            guest_uid_base: None,
            missing: Vec::new(),
        }
    }

    /// The uid range of all guest and job processes, or `None` if they run as the daemon's user.
    pub fn guest_uids(&self) -> Option<Range<u32>> {
        self.guest_uid_base.map(|base| base..base + GUEST_UIDS + JOB_UIDS)
    }

    /// The uid and gid for a VM's process.
    pub fn guest_ids(&self, vm: u64) -> Option<(u32, u32)> {
        let offset = u32::try_from(vm % u64::from(GUEST_UIDS)).unwrap_or(0);
        self.guest_uid_base.map(|base| (base + offset, base + offset))
    }
}
