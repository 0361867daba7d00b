//! Invariants of the scheduler's accounts.

use std::collections::BTreeSet;

use super::parking::has_suitable_node;
use super::reservation::is_holder_waiting;
use crate::support::check::check_all;
use crate::vm::allocations;
use crate::{Allocation, JobId, JobState, NodeId, State};
use imbl::OrdMap;

pub(crate) fn check_scheduler(state: &State) -> Result<(), String> {
    let of_jobs = || state.jobs.iter().filter_map(|job| job.allocation());
    let templates = BTreeSet::from_iter(state.vms.iter().filter_map(|vm| vm.power.template()));
    let of_templates = templates.into_iter().map(|template| (template.node, template.allocation()));
    let all = state.vms.iter().flat_map(|vm| allocations(vm)).chain(of_jobs()).chain(of_templates);
    let mut allocated: OrdMap<NodeId, Allocation> = OrdMap::new();
    // A job in a VM holds no resources of its own.
    for (node, held) in all.filter(|(_, held)| *held != Allocation::default()) {
        let sum = allocated.entry(node).or_default();
        *sum = sum.plus(held);
    }
    let mut job_cpus: OrdMap<NodeId, u64> = OrdMap::new();
    for (node, held) in of_jobs().filter(|(_, held)| held.cpus > 0) {
        *job_cpus.entry(node).or_default() += held.cpus;
    }
    let scheduler = &state.scheduler;
    let is_reservation_needed =
        scheduler.reservation.as_ref().is_none_or(|reserved| is_holder_waiting(state, reserved));
    let is_unsuited = |id| state.jobs.get(JobId(id)).is_some_and(|job| !has_suitable_node(state, job));
    let waits_for_quota = |user: &str| {
        let mut ready = state.jobs.iter().filter(|job| job.state == JobState::Ready && *job.owner == *user);
        ready.any(|job| state.must_wait_for_quota(user, &job.spec))
    };
    let invariants = [
        (state.queues.ready().held_users().all(waits_for_quota), "a held user has a job that waits for quota"),
        (state.queues.ready().parked().all(is_unsuited), "no node suits a parked job"),
        (scheduler.allocated == allocated, "the allocations match the resources that VMs and jobs hold"),
        (scheduler.job_cpus == job_cpus, "the allocated CPUs match the jobs"),
        (is_reservation_needed, "the reservation belongs to a waiting job or VM"),
    ];
    check_all(&invariants, || format!("{scheduler:?}"))
}
