//! `idle=`: puts the unused VMs of this node to sleep, and wakes VMs for their clients.

mod activity;
mod connections;
mod gate;
mod idle;
mod reason;

pub(crate) use gate::{Gate, keep_awake};

use crate::{Agent, AgentShared, HOST_RETRY_DELAY, for_each_key};
use blixard_engine_host::ServiceMode;
use blixard_engine_host::net::PortWatch;
use blixard_engine_state::{NodeId, ObjectKind, State, Vm, VmId};
use connections::HostConnections;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use gate::{ClientKind, admit};
use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::sync::Arc;
use tokio::time::sleep;

impl Agent {
    /// Runs until the engine stops.
    pub async fn manage_sleep(&self) -> Result<(), String> {
        let shared = &*self.0;
        let (engine, node) = (&shared.engine, shared.options.node);
        let connections = HostConnections::default();
        let runs = |state: &State| {
            let key = |vm: &Arc<Vm>| Some((vm.id, vm.power.generation(), vm.spec.serving.sleeps_after_ms()?));
            state.vms.attended_on(node).filter_map(key).collect()
        };
        let watch_run = |(vm, _generation, idle_ms)| idle::watch(shared, &connections, vm, idle_ms);
        let with_jobs = |state: &State| {
            state.vms.on_node(node).map(|vm| vm.id).filter(|vm| state.jobs.count_for_vm(*vm) > 0).collect()
        };
        let with_ports = |state: &State| {
            Vec::from_iter(state.vms.attended_on(node).any(|vm| may_sleep(vm) && vm.spec.publishes_tcp()).then_some(()))
        };
        let depended_on = |state: &State| named_in_after(state, node);
        let hold_for_job = |vm| hold_awake(shared, vm, ClientKind::Job);
        let hold_for_vm = |(vm, dependant)| hold_awake(shared, vm, ClientKind::Dependant(dependant));
        tokio::select! {
            biased;
            ended = for_each_key(engine, ObjectKind::Vm, runs, watch_run) => ended,
            ended = for_each_key(engine, ObjectKind::Job, with_jobs, hold_for_job) => ended,
            ended = for_each_key(engine, ObjectKind::Vm, depended_on, hold_for_vm) => ended,
            ended = for_each_key(engine, ObjectKind::Vm, with_ports, |()| wake_for_ports(shared)) => ended,
        }
    }
}

fn may_sleep(vm: &Vm) -> bool {
    vm.spec.serving.sleeps_after_ms().is_some() || vm.power.has_suspended_memory()
}

/// The VMs of this node that an active VM needs, each with the first that does. Traffic between guests would not wake
/// them.
fn named_in_after(state: &State, node: NodeId) -> Vec<(VmId, VmId)> {
    if !state.vms.attended_on(node).any(|vm| may_sleep(vm)) {
        return Vec::new();
    }
    let mut needed = BTreeMap::new();
    for dependant in state.vms.iter().filter(|vm| vm.power.is_active()) {
        for name in &dependant.spec.service.after {
            if let Some(vm) = state.predecessor(&dependant.owner, name).filter(|vm| vm.power.is_on(node)) {
                needed.entry(vm.id).or_insert(dependant.id);
            }
        }
    }
    needed.into_iter().collect()
}

async fn hold_awake(shared: &AgentShared, vm: VmId, kind: ClientKind) {
    loop {
        if let Ok(_awake) = admit(shared, vm, kind).await {
            return pending().await;
        }
        sleep(HOST_RETRY_DELAY).await;
    }
}

async fn wake_for_ports(shared: &AgentShared) {
    let ServiceMode::Bridged(options) = &shared.host.services else { return };
    let ports = loop {
        match PortWatch::open(&options.names) {
            Ok(ports) => break ports,
            Err(error) => blixard_util::warn!(%error, "cannot watch the published ports of sleeping VMs; retrying"),
        }
        sleep(HOST_RETRY_DELAY).await;
    };
    let mut waking = BTreeSet::new();
    let mut wakes = FuturesUnordered::new();
    loop {
        tokio::select! {
            called = ports.called() => {
                let new = called.into_iter().filter(|vm| waking.insert(*vm));
                // The VM's status has the reason for a failure.
                wakes.extend(new.map(|vm| admit(shared, VmId(vm), ClientKind::Port).map(move |_| vm)));
            }
            Some(vm) = wakes.next() => drop(waking.remove(&vm)),
        }
    }
}
