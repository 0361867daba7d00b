//! What a node has against a guest, a VM or a job: found without a word being written, since most are only counted.

use super::job_placement::JOBS_PER_VM_MAX;
use super::reservation::ReservationHolder;
use crate::engine::state::node::Unschedulable;
use crate::engine::state::{Isolation, VmId};
use crate::text::size;

/// Why a node will not do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FilterReason<'a> {
    Unschedulable(Unschedulable),
    Architecture {
        requested: &'a str,
    },
    /// No VM can run there.
    Hypervisor,
    Image(&'a str),
    Label(&'a str),
    Affinity(&'a str),
    AntiAffinity(&'a str),
    /// Another is asked for.
    OtherNode(&'a str),
    /// The route of a job leads elsewhere.
    Route,
    /// It has no adapter for such jobs.
    Isolation(Isolation),
    /// It does not have this VM, or the VM takes no job now.
    Guest(VmId),
    /// It has one, which has failed too often, or is switched off.
    AdapterUnavailable(Isolation),
    Memory {
        requested: u64,
        remaining: u64,
    },
    /// A job's folder lies in memory, too.
    MemoryWithWorkDir {
        requested: u64,
        remaining: u64,
    },
    Cpus {
        requested: u64,
        remaining: u64,
    },
    Disk {
        requested: u64,
        remaining: u64,
    },
    /// What becomes free there is kept for somebody else.
    Reserved(ReservationHolder),
}

impl FilterReason<'_> {
    /// A clause, as it follows others.
    pub(crate) fn describe(&self, node: &str) -> String {
        let print = |bytes: &u64| size::print(*bytes);
        match self {
            FilterReason::Unschedulable(reason) => format!("{node} is {reason}"),
            FilterReason::Architecture { requested } => format!("{node} has another architecture than {requested}"),
            FilterReason::Hypervisor => format!("{node} can run no VM; nodes/{node}/status says why"),
            FilterReason::Image(image) => format!("{node} does not have the image {image}"),
            FilterReason::Label(label) => format!("{node} has no label {label}"),
            FilterReason::Affinity(name) => format!("{node} is not where the others of affinity {name} are"),
            FilterReason::AntiAffinity(name) => format!("{node} has another of anti-affinity {name}"),
            FilterReason::OtherNode(wanted) => format!("{node} is not {wanted}, for which it asks"),
            FilterReason::Route => format!("{node} is none of those to which its route leads"),
            FilterReason::Isolation(isolation) => {
                format!("{node} can't run jobs with isolation={isolation}; nodes/{node}/status says why")
            }
            FilterReason::Guest(vm) => {
                format!("{node} has no vm {vm} whose guest answers and has fewer than {JOBS_PER_VM_MAX} jobs")
            }
            FilterReason::AdapterUnavailable(isolation) => {
                format!("{node} begins no job with isolation={isolation} for now; adapters/*/status says why")
            }
            FilterReason::Memory { requested, remaining } => {
                format!("it wants {} of memory, and {node} has {} left", print(requested), print(remaining))
            }
            FilterReason::MemoryWithWorkDir { requested, remaining } => {
                format!(
                    "it wants {} of memory for itself and its folder, and {node} has {} left",
                    print(requested),
                    print(remaining)
                )
            }
            FilterReason::Cpus { requested, remaining } => {
                format!("it wants {requested} virtual CPUs, and {node} has {remaining} left")
            }
            FilterReason::Disk { requested, remaining } => {
                format!("it wants a disk of {}, and {node} has {} left for disks", print(requested), print(remaining))
            }
            FilterReason::Reserved(ReservationHolder::Job(job)) => {
                format!("{node} keeps what becomes free for job {job}, which was passed by smaller ones for long")
            }
            FilterReason::Reserved(ReservationHolder::Vm(vm)) => {
                format!("{node} keeps what becomes free for vm {vm}, which has no room yet")
            }
        }
    }
}
