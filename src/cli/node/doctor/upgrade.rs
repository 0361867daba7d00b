//! What a cluster still has to do after an upgrade, which changes no setting and no VM by itself.

use blixard_client::{Cluster, Error, view};
use blixard_engine_host::net::checks::{Check, Finding};
use blixard_engine_state::vm::device::LAYOUT_LATEST;
use blixard_engine_state::{ENTRY_FORMAT, Routes};
use serde_json::Value;

const CHECK: Check = Check("upgrade");
/// Further objects are only counted.
const NAMES_MAX: usize = 10;

#[derive(Default)]
struct ClusterFacts {
    status: view::ClusterStatus,
    nodes: Vec<view::Node>,
    pools: Vec<view::Pool>,
    vms: Vec<view::Vm>,
    routes: String,
}

pub(super) async fn check(client: &Cluster) -> Vec<Finding> {
    match gather(client).await {
        Ok(facts) => judge(&facts),
        Err(error) => vec![CHECK.skipped(format!("cannot read the cluster: {error}"))],
    }
}

async fn gather(client: &Cluster) -> Result<ClusterFacts, Error> {
    // It comes first because it is refused to callers without an account, whose other views would be incomplete.
    client.read("users/list").await?;
    Ok(ClusterFacts {
        status: client.read_fields("status").await?,
        nodes: client.list("nodes").await?,
        pools: client.list("ipam").await?,
        vms: client.vms().await?,
        routes: String::from_utf8_lossy(&client.read("jobs/routes").await?).into_owned(),
    })
}

fn judge(facts: &ClusterFacts) -> Vec<Finding> {
    let newest = facts.nodes.iter().map(|node| node.entry_format).fold(ENTRY_FORMAT, u8::max);
    let old_nodes = facts.nodes.iter().filter(|node| node.entry_format < newest);
    if let Some(names) = listed(old_nodes.map(|node| node.name.clone())) {
        // The cluster may refuse the other steps until then.
        let detail = format!("new features are not available while these nodes run an older release: {names}");
        let upgrade = CHECK.warning(detail, "upgrade and restart them one at a time, and run this command again");
        // The routes change their meaning with the last node's upgrade.
        return [upgrade].into_iter().chain(wider_routes(&facts.routes)).collect();
    }
    let mut steps = settings(&facts.status);
    steps.extend(local_pools(facts));
    steps.extend(old_hardware(&facts.vms));
    steps.extend(old_guests(facts));
    steps.extend(wider_routes(&facts.routes));
    CHECK.all(steps, &format!("the rules are {}, and nothing is left to do", facts.status.rules))
}

/// An admin may have chosen these values, so only the one that exposes data is a warning.
fn settings(status: &view::ClusterStatus) -> Vec<Finding> {
    let mut steps = Vec::new();
    if !status.private {
        let detail = "anyone who can connect can read consoles and the data of jobs";
        steps.push(CHECK.warning(detail, "blixard cluster set private=yes"));
    }
    if !status.restrict_low_ports {
        steps.push(optional("operators may publish ports below 1024", "blixard cluster set restrict-low-ports=yes"));
    }
    if !status.network_services {
        steps.push(optional("pools have no DHCP, DNS or NAT by default", "blixard cluster set network-services=yes"));
    }
    steps
}

fn local_pools(facts: &ClusterFacts) -> Option<Finding> {
    if facts.nodes.len() < 2 {
        return None;
    }
    let local = facts.pools.iter().filter(|pool| !pool.overlay && pool.bridge.is_none() && pool.gateway.is_some());
    let names = listed(local.map(|pool| pool.name.clone()))?;
    Some(optional(
        &format!("these pools do not span the nodes: {names}"),
        "stop their VMs, because the MTU falls, and run 'blixard pool set POOL overlay=yes'; on a network that carries \
         1550 bytes, add mtu=1500 instead of stopping them",
    ))
}

fn old_hardware(vms: &[view::Vm]) -> Option<Finding> {
    let names = listed(vms.iter().filter(|vm| has_old_hardware(&vm.spec)).map(view::Vm::label))?;
    Some(optional(
        &format!("these VMs have older virtual hardware, without hot-plug, USB CD-ROMs or qemu-guest-agent: {names}"),
        "run 'blixard set VM hardware=latest', and restart the VM",
    ))
}

fn has_old_hardware(spec: &view::VmSpec) -> bool {
    let version = spec.attributes().get("hardware").and_then(Value::as_u64).unwrap_or(0);
    // The versions after the first change nothing for a guest that boots a kernel directly.
    let wanted = if spec.firmware().is_some() { LAYOUT_LATEST } else { 1 };
    version < u64::from(wanted)
}

/// A guest reports its machine type when it starts, unless a release without migration has started it.
fn old_guests(facts: &ClusterFacts) -> Option<Finding> {
    if facts.status.simulated_nodes.is_some() {
        return None;
    }
    let old = facts.vms.iter().filter(|vm| vm.state == view::VmState::Running && vm.machine_type.is_none());
    let names = listed(old.map(view::Vm::label))?;
    let detail = format!("an older release has started these VMs, so a drain stops them instead of migrating: {names}");
    Some(CHECK.warning(detail, "blixard restart VM"))
}

fn wider_routes(text: &str) -> Option<Finding> {
    let routes = Routes::default().replaced(text).ok()?;
    let lines = listed(routes.lines_that_see_defaults().iter().map(u32::to_string))?;
    Some(CHECK.info(format!(
        "from 0.8.0 on, these lines of jobs/routes also test the default of an attribute that a job omits: {lines}"
    )))
}

fn optional(detail: &str, step: &str) -> Finding {
    CHECK.info(format!("{detail}; to change that: {step}"))
}

/// None if there are no names.
fn listed(names: impl Iterator<Item = String>) -> Option<String> {
    let mut names = Vec::from_iter(names);
    if names.len() > NAMES_MAX {
        let more = names.split_off(NAMES_MAX).len();
        return Some(format!("{} and {more} more", names.join(", ")));
    }
    (!names.is_empty()).then(|| names.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use blixard_engine_host::net::checks::Level;
    use serde_json::{from_value, json};

    fn cluster(formats: [u8; 2]) -> ClusterFacts {
        let nodes =
            json!([{"name": "alpha", "entry_format": formats[0]}, {"name": "beta", "entry_format": formats[1]}]);
        let status = json!({"private": true, "restrict_low_ports": true, "network_services": true});
        ClusterFacts { status: from_value(status).unwrap(), nodes: from_value(nodes).unwrap(), ..Default::default() }
    }

    #[test]
    fn old_nodes_come_before_all_other_steps() {
        let mut facts = cluster([ENTRY_FORMAT, ENTRY_FORMAT - 1]);
        facts.status.private = false;
        let [finding] = &judge(&facts)[..] else { panic!() };
        assert!(finding.level == Level::Warning && finding.detail.ends_with(": beta"), "{finding:?}");
    }

    #[test]
    fn only_the_pools_and_vms_that_lack_something_are_named() {
        let mut facts = cluster([ENTRY_FORMAT; 2]);
        assert_eq!(judge(&facts)[0].level, Level::Ok);
        let pools = json!([
            {"name": "old", "gateway": "10.0.0.1"},
            {"name": "new", "gateway": "10.1.0.1", "overlay": true},
            {"name": "lan", "gateway": "10.2.0.1", "bridge": "br0"},
        ]);
        let vms = json!([
            {"name": "first", "state": "running", "spec": {}},
            {"name": "kernel", "state": "running", "machine_type": "pc-q35-7.2", "spec": {"hardware": 1}},
            {"name": "uefi", "spec": {"hardware": 1, "firmware": "uefi"}},
            {"name": "new", "spec": {"hardware": LAYOUT_LATEST, "firmware": "uefi"}},
        ]);
        facts.pools = from_value(pools).unwrap();
        facts.vms = from_value(vms).unwrap();
        let [pools, hardware, guests] = &judge(&facts)[..] else { panic!() };
        assert!(pools.detail.contains(": old; "), "{pools:?}");
        assert!(hardware.detail.contains(": first, uefi; "), "{hardware:?}");
        assert!(guests.detail.ends_with(": first"), "{guests:?}");
    }

    #[test]
    fn routes_that_see_defaults_are_listed_during_the_upgrade_and_after_it() {
        for formats in [[ENTRY_FORMAT, ENTRY_FORMAT - 1], [ENTRY_FORMAT; 2]] {
            let routes = "memory>=8G -> reject=no\ntimeout>=1h -> reject=no\n".to_owned();
            let findings = judge(&ClusterFacts { routes, ..cluster(formats) });
            assert!(findings.last().unwrap().detail.ends_with(": 2"), "{findings:?}");
        }
    }

    #[test]
    fn long_lists_are_cut() {
        assert!(listed((1..=12).map(|number| number.to_string())).unwrap().ends_with(", 10 and 2 more"));
    }
}
