//! Pools whose networks the host uses for something else.

use super::finding::{Check, Finding};
use super::needs::{Needs, PoolNeeds};
use crate::HostError;
use crate::net::{USE_ANOTHER_POOL, probe};
use ipnetwork::IpNetwork;

pub(super) const CHECK: Check = Check("subnets");

pub(super) async fn check(needs: &Needs) -> Vec<Finding> {
    let mut probed = Vec::new();
    for pool in &needs.pools {
        let Some(Ok(gateway)) = pool.router().map(|router| IpNetwork::new(router, pool.network.prefix())) else {
            continue;
        };
        match probe::find_clash(gateway).await {
            Ok(clash) => probed.push((pool, clash.map(|clash| clash.to_string()))),
            Err(HostError(message)) => return vec![CHECK.skipped(message)],
        }
    }
    let has_pool_on_bridge = needs.pools.iter().any(|pool| pool.bridge.is_some());
    judge(&probed, needs.may_have_other_pools || has_pool_on_bridge)
}

/// Takes each routed pool with its clash, if it has one.
pub(super) fn judge(probed: &[(&PoolNeeds, Option<String>)], has_other_pools: bool) -> Vec<Finding> {
    let is_none_usable = !has_other_pools && probed.iter().all(|(_, clash)| clash.is_some());
    let mut findings = Vec::new();
    for (pool, clash) in probed {
        let shown = format!("pool {} ({})", pool.name, pool.network);
        findings.push(match clash {
            None => CHECK.ok(format!("{shown} is not used by this host")),
            Some(clash) => CHECK.problem(
                is_none_usable || pool.has_leases,
                format!("{shown}: {clash}"),
                format!("{USE_ANOTHER_POOL}: blixard new ipam name=lan network=NETWORK, and pool=lan for new VMs"),
            ),
        });
    }
    CHECK.all(findings, "no pool has a gateway")
}
