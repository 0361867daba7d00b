//! Repeats the checks of the host's network whenever their result may have changed, and keeps that result.

use blixard_engine::Engine;
use blixard_engine_host::net::checks::{self, Finding, Needs, PoolNeeds, RuleWatch};
use blixard_engine_state::{NodeId, NodePart, ObjectKind, State};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

/// No event reports a change of legacy iptables, or a program that takes a port.
const SCAN_INTERVAL: Duration = Duration::from_secs(30);
/// A scan is followed by a pause this many times as long, so that a huge and busy ruleset cannot occupy a core.
const PAUSE_FACTOR: u32 = 4;

pub(super) struct NetworkChecks {
    engine: Engine,
    node: NodeId,
    ingress: Vec<SocketAddr>,
    /// The problems with their remedies, in one line.
    pub(super) problems: watch::Sender<Option<String>>,
}

impl NetworkChecks {
    /// What the daemon's previous run has reported stands until the first scan.
    pub(super) fn new(engine: Engine, node: NodeId, ingress: Vec<SocketAddr>) -> NetworkChecks {
        let state = engine.state();
        let reported = state.nodes.get(node).and_then(|node| node.problem(NodePart::Network));
        let problems = watch::Sender::new(reported.map(|problem| problem.reason.to_string()));
        NetworkChecks { engine, node, ingress, problems }
    }

    pub(super) async fn run(self: Arc<NetworkChecks>) -> Result<(), String> {
        checks::restore_rules().await;
        let rules = RuleWatch::open();
        loop {
            let needs = self.needs(&self.engine.state());
            let started = Instant::now();
            self.publish(checks::summary(&scan(&needs, &rules).await));
            sleep(started.elapsed().saturating_mul(PAUSE_FACTOR)).await;
            tokio::select! {
                () = rules.changed() => {
                    rules.settle().await;
                    // A rule that the administrator has appended would have no effect behind those of a fix.
                    checks::reorder_rules().await;
                }
                changed = self.needs_changed(&needs) => changed?,
                () = sleep(SCAN_INTERVAL) => {}
            }
        }
    }

    fn publish(&self, problems: Option<String>) {
        if *self.problems.borrow() == problems {
            return;
        }
        if let Some(problems) = &problems {
            blixard_util::warn!("{problems}");
        }
        self.problems.send_replace(problems);
    }

    async fn needs_changed(&self, needs: &Needs) -> Result<(), String> {
        let mut changes = self.engine.coalesced_changes();
        let mut compared = None;
        loop {
            let state = self.engine.state();
            // Most entries concern neither the pools nor the members.
            let current = Some((state.directory(ObjectKind::Pool), state.directory(ObjectKind::Node).members));
            if current != compared && self.needs(&state) != *needs {
                return Ok(());
            }
            compared = current;
            drop(state);
            changes.changed().await?;
        }
    }

    fn needs(&self, state: &State) -> Needs {
        let mut pools = Vec::new();
        for pool in state.ipam.pools() {
            let services = state.pool_services(pool);
            pools.push(PoolNeeds {
                name: pool.name().to_owned(),
                network: pool.network(),
                gateway: pool.gateway(),
                bridge: pool.settings().bridge().map(str::to_owned),
                dhcp: services.dhcp,
                dns: services.dns,
                nat: services.nat,
                has_leases: pool.leases().len() > 0,
            });
        }
        let has_peers = state.nodes.iter().len() > 1;
        let peer_address = state.nodes.get(self.node).filter(|_| has_peers).map(|node| node.address.clone());
        Needs { pools, may_have_other_pools: false, ingress: self.ingress.clone(), peer_address }
    }
}

/// A problem may only mean that another program has flushed the rules of `blixard doctor --fix`.
async fn scan(needs: &Needs, rules: &RuleWatch) -> Vec<Finding> {
    rules.take_changes();
    let findings = checks::run(needs).await;
    if findings.iter().all(|finding| finding.fix.is_none()) || !checks::restore_rules().await {
        return findings;
    }
    // Restoring them must not cause another scan.
    rules.take_changes();
    checks::run(needs).await
}
