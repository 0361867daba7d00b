//! The status and controls of this node.

use super::StatLines;
use super::host_metrics::HostMetrics;
use super::usage::HostUsageRow;
use blixard_text::Refusal;
use futures::future::BoxFuture;

/// The host side of the files in `/nodes`.
pub trait LocalNode {
    /// Lines for `/nodes/NAME/stats`: this host's load.
    fn node_stats(&self) -> Result<StatLines, Refusal>;
    /// The rows of `/nodes/NAME/usage`, oldest first.
    fn node_usage(&self) -> Vec<HostUsageRow>;
    /// A sample of this host for `/metrics`.
    fn metrics(&self) -> BoxFuture<'static, Result<HostMetrics, Refusal>> {
        Box::pin(async { Ok(HostMetrics::default()) })
    }
    /// Lines for `/nodes/NAME/status`: hypervisor, accelerator, missing prerequisites, failed cleanups and the
    /// supervision tree.
    fn status(&self) -> Vec<(String, String)>;
    /// The text of `/nodes/NAME/leaks`: one line per difference between this host and the state.
    fn leaks(&self) -> BoxFuture<'static, Result<String, Refusal>>;
    /// Creates a single-use join token. Also returns the SHA-256 of its secret.
    fn invite(&self) -> Result<(String, [u8; 32]), Refusal>;
    /// Commits a lease of at least this length, and returns once this node's fences have it. The caller sets the
    /// deadline.
    fn extend_lease(&self, _length_ms: u64) -> BoxFuture<'_, Result<(), Refusal>> {
        Box::pin(async { Ok(()) })
    }
    /// Sets the log filter, such as `info` or `blixard::fs=debug`.
    fn set_log_filter(&self, directive: &str) -> Result<(), Refusal>;
}
