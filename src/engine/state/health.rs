//! The health states that VMs and nodes share.

use crate::support::keyword_enum::words;

words!(
    /// The health of a VM or a node. The known states are ordered from best to worst.
    #[derive(Default)]
    HealthState: "health" {
        /// There is no current result.
        #[default]
        Unknown = "unknown",
        Healthy = "healthy",
        /// It has a problem, and may still work.
        Degraded = "degraded",
        Unhealthy = "unhealthy",
    }
);
