//! The attributes that make up a version of a container's service, besides its image.
//!
//! Those that grant or limit access, such as `allow=`, `egress=`, `users=` and `protect=`, are not among them. A
//! rollback must not undo what an owner has tightened since.

use super::{ServiceSpec, VmSpec};
use crate::HealthCheck;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BootSettings {
    pub cpus: u32,
    pub memory_bytes: u64,
    /// Without `after=`, which describes other VMs.
    pub service: ServiceSpec,
}

impl BootSettings {
    pub fn of(spec: &VmSpec) -> BootSettings {
        let service = ServiceSpec { after: Vec::new(), ..ServiceSpec::clone(&spec.service) };
        BootSettings { cpus: spec.cpus, memory_bytes: spec.memory_bytes, service }
    }

    pub(crate) fn applied_to(&self, spec: &VmSpec) -> VmSpec {
        let mut applied = VmSpec { cpus: self.cpus, memory_bytes: self.memory_bytes, ..spec.clone() };
        *applied.service = ServiceSpec { after: spec.service.after.clone(), ..self.service.clone() };
        applied
    }
}

/// The checks with which a version has been healthy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::vm) struct PassedChecks {
    pub(in crate::vm) checks: Vec<HealthCheck>,
    pub(in crate::vm) host: Option<String>,
}

impl PassedChecks {
    pub(in crate::vm) fn of(spec: &VmSpec) -> PassedChecks {
        PassedChecks { checks: spec.checks.clone(), host: spec.check_host.clone() }
    }
}
