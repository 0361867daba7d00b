//! The checks of what other software does to a node's network. `blixard doctor` prints their findings, and the daemon
//! reports them as the node's health. They change nothing and send no packet.
//!
//! - `needs`: what the node asks of the host; `finding`: a check's result
//! - `ports`, `subnets`, `firewall`: the checks
//! - `rules`: evaluates a firewall's rules, which `nftables` and `iptables` parse, for the packets in `traffic`
//! - `remedy`: the commands that let that traffic through; `watch`: notices changes of the rules

mod finding;
mod firewall;
mod iptables;
mod needs;
mod nftables;
mod ports;
mod remedy;
mod rules;
mod subnets;
#[cfg(test)]
mod tests;
mod traffic;
mod watch;

pub use finding::{Check, Finding, Level};
pub use needs::{Needs, PoolNeeds};
pub use ports::unavailable_ingress;
pub use remedy::{reorder_rules, restore_rules};
pub use watch::RuleWatch;

/// Makes all checks. Needs root, and a multi-threaded runtime.
pub async fn run(needs: &Needs) -> Vec<Finding> {
    let mut findings = Vec::from_iter(ports::dns(needs));
    findings.extend(subnets::check(needs).await);
    findings.extend(firewall::check(needs).await);
    findings
}

/// The findings that degrade a running node, with their remedies, in one line.
pub fn summary(findings: &[Finding]) -> Option<String> {
    let mut problems = Vec::new();
    for finding in findings {
        // A pool that clashes does no harm until a VM needs it.
        let is_harmless = finding.check == subnets::CHECK.0 && finding.level == Level::Warning;
        if let Some(remedy) = finding.remedy.as_ref().filter(|_| !is_harmless) {
            problems.push(format!("{}; {remedy}", finding.detail));
        }
    }
    if problems.is_empty() { None } else { Some(problems.join("; also, ")) }
}
