//! What a node has against a guest, a VM or a job: found without a word being written, since most are only counted.

use super::job_placement::JOBS_OF_VM_MAX;
use super::reservation::Waits;
use crate::engine::state::node::Closed;
use crate::engine::state::{Isolation, VmId};
use crate::text::size;

/// Why a node will not do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Obstacle<'a> {
    Closed(Closed),
    Architecture {
        wants: &'a str,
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
    Resting(Isolation),
    Memory {
        wants: u64,
        left: u64,
    },
    /// A job's folder lies in memory, too.
    MemoryAndFolder {
        wants: u64,
        left: u64,
    },
    Cpus {
        wants: u64,
        left: u64,
    },
    Disk {
        wants: u64,
        left: u64,
    },
    /// What becomes free there is kept for somebody else.
    Kept(Waits),
}

impl Obstacle<'_> {
    /// A clause, as it follows others.
    pub(crate) fn of(&self, node: &str) -> String {
        let print = |bytes: &u64| size::print(*bytes);
        match self {
            Obstacle::Closed(closed) => format!("{node} is {closed}"),
            Obstacle::Architecture { wants } => format!("{node} has another architecture than {wants}"),
            Obstacle::Hypervisor => format!("{node} can run no VM; nodes/{node}/status says why"),
            Obstacle::Image(image) => format!("{node} does not have the image {image}"),
            Obstacle::Label(label) => format!("{node} has no label {label}"),
            Obstacle::Affinity(name) => format!("{node} is not where the others of affinity {name} are"),
            Obstacle::AntiAffinity(name) => format!("{node} has another of anti-affinity {name}"),
            Obstacle::OtherNode(wanted) => format!("{node} is not {wanted}, for which it asks"),
            Obstacle::Route => format!("{node} is none of those to which its route leads"),
            Obstacle::Isolation(isolation) => {
                format!("{node} can't run jobs with isolation={isolation}; nodes/{node}/status says why")
            }
            Obstacle::Guest(vm) => {
                format!("{node} has no vm {vm} whose guest answers and has fewer than {JOBS_OF_VM_MAX} jobs")
            }
            Obstacle::Resting(isolation) => {
                format!("{node} begins no job with isolation={isolation} for now; adapters/*/status says why")
            }
            Obstacle::Memory { wants, left } => {
                format!("it wants {} of memory, and {node} has {} left", print(wants), print(left))
            }
            Obstacle::MemoryAndFolder { wants, left } => {
                format!(
                    "it wants {} of memory for itself and its folder, and {node} has {} left",
                    print(wants),
                    print(left)
                )
            }
            Obstacle::Cpus { wants, left } => format!("it wants {wants} virtual CPUs, and {node} has {left} left"),
            Obstacle::Disk { wants, left } => {
                format!("it wants a disk of {}, and {node} has {} left for disks", print(wants), print(left))
            }
            Obstacle::Kept(Waits::Job(job)) => {
                format!("{node} keeps what becomes free for job {job}, which was passed by smaller ones for long")
            }
            Obstacle::Kept(Waits::Vm(vm)) => {
                format!("{node} keeps what becomes free for vm {vm}, which has no room yet")
            }
        }
    }
}
