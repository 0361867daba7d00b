//! Health, which VMs, nodes, storages and the cluster have.

use super::declare::keywords;

keywords! {
    /// The result of health checks.
    Health {
        /// There is no current result.
        Unknown = "unknown",
        Healthy = "healthy",
        /// It has a problem, and may still work.
        Degraded = "degraded",
        Unhealthy = "unhealthy",
    }
}
