//! Messages that must never be reworded, because `apply` compares them with stored ones to make a decision.
//!
//! - When a lost node returns, the error of each of its VMs is cleared, with an event, only if it equals
//!   [`node_lost`].
//! - A schedule that cannot create a run emits `trouble` only if its stored error differs from [`run_delayed`]. That
//!   text includes the refusal, so every ENOSPC or EDQUOT refusal of a new job belongs here.
//! - A VM that cannot sleep or wake emits `trouble` only if its stored error differs from the new one. That text
//!   includes the refusal of a suspend, a start, a quota or a placement. Those stay in their own modules, but are
//!   frozen too.
//! - A call stores its warnings (`call/stored_warnings.rs`), which are part of the state that nodes compare.
//!
//! The stored text may have been written by another release. With different wording, two nodes would emit different
//! events for the same entry and diverge. A new wording needs a new rules number.

use crate::{Isolation, QuotaResource};
use blixard_text::attrs::shown;
use blixard_text::{Code, Refusal};
use std::fmt::Display;

pub(crate) fn node_lost(node: &str) -> String {
    format!("its node '{node}' is lost: nobody knows whether it runs there, and this is the last that was heard of it")
}

pub(crate) fn run_delayed(refusal: &Refusal) -> String {
    format!("it can't make a job yet: {}", refusal.message)
}

/// No node has an adapter for the job. `offers` are the pairs that some node has.
pub(crate) fn no_adapter<'a>(
    isolation: Isolation,
    adapter: Option<&str>,
    offers: impl Iterator<Item = (Isolation, &'a str)>,
) -> Refusal {
    let wanted = match adapter {
        None => format!("isolation={isolation}"),
        Some(adapter) => format!("isolation={isolation} and adapter={adapter}"),
    };
    let offers: Vec<String> =
        offers.map(|(isolation, adapter)| format!("isolation={isolation} with adapter={adapter}")).collect();
    let available = if offers.is_empty() { "none".to_owned() } else { offers.join(", ") };
    Refusal::no_space(format!(
        "no capacity: no node of this cluster runs jobs with {wanted}; {available} is offered; nodes/NAME/status says \
         what is missing"
    ))
}

pub(crate) fn queue_full(queue: &str, waiting: u64, limit: u64) -> Refusal {
    let queue = shown(queue);
    Refusal::no_space(format!(
        "no capacity: {waiting} jobs wait in the queue '{queue}', and its waiting-max is {limit}"
    ))
}

/// Too many queues are configured or have unfinished jobs.
pub(crate) fn too_many_queues(limit: usize) -> Refusal {
    Refusal::no_space(format!("no capacity: {limit} queues are the most"))
}

/// Too many queues are registered, and none can be evicted.
pub(crate) fn queue_registry_full(limit: usize, queue: &str) -> Refusal {
    Refusal::no_space(format!("no capacity: {limit} queues are the most, and '{}' would be new", shown(queue)))
}

pub(crate) fn job_quota(allowed: u64, wanted: u64) -> Refusal {
    quota("places", allowed, wanted, "delete some, or keep= less")
}

pub(crate) fn spec_quota(allowed_bytes: u64, wanted_bytes: u64) -> Refusal {
    let advice = "delete some, keep= less, or give what is long as input";
    quota("of commands and variables", mebibytes(allowed_bytes), mebibytes(wanted_bytes), advice)
}

/// A run has no input, so this one is never compared. It is here because it shares the form of the other quotas.
pub(crate) fn input_quota(allowed_bytes: u64, wanted_bytes: u64) -> Refusal {
    quota("to read", mebibytes(allowed_bytes), mebibytes(wanted_bytes), "wait until some have ended")
}

fn quota<T: Display>(resource: &str, allowed: T, wanted: T, advice: &str) -> Refusal {
    Refusal::no_space(format!(
        "no capacity: the jobs of one user may have {allowed} {resource} beside those of others, and would have \
         {wanted}: {advice}"
    ))
}

/// A limit that an admin has set for the user has no room for `added`.
pub(crate) fn over_quota(user: &str, resource: QuotaResource, used: u64, limit: u64, added: u64) -> Refusal {
    // No job is refused for its disk, so that form is not frozen.
    let print = |amount| {
        if resource == QuotaResource::Disk { blixard_text::size::readable(amount) } else { resource.print(amount) }
    };
    let [used, limit, added] = [used, limit, added].map(print);
    let message = format!(
        "over quota: user '{user}' uses {used} of {resource}-max={limit}, and this needs {added} more; use less, or \
         ask an admin to raise the limit"
    );
    Refusal::new(Code::OverQuota, message)
}

fn mebibytes(bytes: u64) -> String {
    format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_of_a_vm_on_a_lost_node_is_that_of_the_first_release() {
        assert_eq!(
            node_lost("alpha"),
            "its node 'alpha' is lost: nobody knows whether it runs there, and this is the last that was heard of it"
        );
    }

    #[test]
    fn the_error_of_an_exceeded_quota_is_that_of_rules_19() {
        assert_eq!(
            over_quota("ann", QuotaResource::Memory, 1 << 30, 2 << 30, 1536 << 20).message,
            "over quota: user 'ann' uses 1G of memory-max=2G, and this needs 1536M more; use less, or ask an admin to \
             raise the limit"
        );
    }

    #[test]
    fn the_errors_of_a_delayed_run_are_those_of_the_first_release() {
        let offers = [(Isolation::Vm, "vm"), (Isolation::Pool, "vm")];
        let cases = [
            (
                no_adapter(Isolation::Process, None, std::iter::empty()),
                "no node of this cluster runs jobs with isolation=process; none is offered; nodes/NAME/status says \
                 what is missing",
            ),
            (
                no_adapter(Isolation::Pool, Some("pool"), offers.into_iter()),
                "no node of this cluster runs jobs with isolation=pool and adapter=pool; isolation=vm with \
                 adapter=vm, isolation=pool with adapter=vm is offered; nodes/NAME/status says what is missing",
            ),
            (queue_full("ci", 7, 5), "7 jobs wait in the queue 'ci', and its waiting-max is 5"),
            (too_many_queues(1000), "1000 queues are the most"),
            (queue_registry_full(1000, "ci"), "1000 queues are the most, and 'ci' would be new"),
            (
                job_quota(10, 11),
                "the jobs of one user may have 10 places beside those of others, and would have 11: delete some, or \
                 keep= less",
            ),
            (
                spec_quota(1 << 20, 3 << 19),
                "the jobs of one user may have 1.0 MiB of commands and variables beside those of others, and would \
                 have 1.5 MiB: delete some, keep= less, or give what is long as input",
            ),
        ];
        for (refusal, text) in cases {
            assert_eq!(run_delayed(&refusal), format!("it can't make a job yet: no capacity: {text}"));
        }
    }
}
