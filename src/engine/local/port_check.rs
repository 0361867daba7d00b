//! Lets the tree refuse a published port at write(2), before the host would fail to publish it.

use blixard_engine_state::PortForward;
use blixard_text::Refusal;
use std::net::IpAddr;

/// Checks ports against the host. Implemented by the agent.
pub trait PortCheck: Send + Sync {
    /// Checks that the port can be forwarded into `network`. With `probe`, also that it can be bound on this host.
    ///
    /// # Errors
    /// EEXIST if a program listens on it, EINVAL for an unusable address, EACCES for a privileged port.
    fn check(&self, forward: &PortForward, network: IpAddr, probe: bool) -> Result<(), Refusal>;
}
