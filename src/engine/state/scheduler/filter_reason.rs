//! Scheduler filter reasons: why a node cannot take a VM or job. They are formatted only on demand, because most are
//! just counted.

use crate::node::Unschedulable;
use crate::{Feature, Isolation, JobId, VmId};
use blixard_text::size;
use blixard_text::{Message, message};
use serde::{Deserialize, Serialize};

/// The most concurrent jobs in one VM. Each needs its own channel to the guest.
pub const JOBS_PER_VM_MAX: usize = 4;

/// The VM or job that a reservation is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum ReservationHolder {
    /// A VM that is waiting to start, or that a drain needs to move.
    Vm(VmId),
    Job(JobId),
}

/// Why a node is not eligible.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FilterReason<'a> {
    Unschedulable(Unschedulable),
    Architecture {
        requested: &'a str,
    },
    /// The node cannot run VMs.
    Hypervisor,
    Accelerator(&'a str),
    MachineType(&'a str),
    CpuModel(&'a str),
    /// The node lacks the accelerator, the machine type or the CPU features of the VM's saved memory.
    SavedMemory,
    /// The node lacks the shared directory that holds the VM's disk.
    SharedStorage,
    Feature(Feature),
    Image(&'a str),
    Label(&'a str),
    /// The hostdev has no device on the node.
    NoHostdev(&'a str),
    HostdevHeld {
        name: &'a str,
        by: VmId,
    },
    Affinity(&'a str),
    AntiAffinity(&'a str),
    /// `node=` names a different node.
    OtherNode(&'a str),
    /// The job's route excludes the node.
    Route,
    /// The node has no adapter for this isolation level.
    Isolation(Isolation),
    /// The job's target VM is not on the node, or cannot accept a job now.
    Guest(VmId),
    /// The node's adapter for this isolation level is broken or disabled.
    AdapterUnavailable(Isolation),
    Memory {
        requested: u64,
        remaining: u64,
    },
    /// A job's working directory is in memory too.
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
    /// The node's freed capacity is reserved for another VM or job.
    Reserved(ReservationHolder),
}

impl FilterReason<'_> {
    /// Formats the reason as a clause that can be joined with others.
    pub(super) fn describe(&self, node: &str) -> Message {
        let status = || Message::read(format!("nodes/{node}/status"));
        match self {
            FilterReason::Unschedulable(reason) => message!("{node} is {reason}"),
            FilterReason::Architecture { requested } => message!("{node} does not have the architecture {requested}"),
            FilterReason::Hypervisor => message!("{node} cannot run VMs (see ", status(), ")"),
            FilterReason::Accelerator(name) => message!("{node} does not use the accelerator {name}"),
            FilterReason::MachineType(name) => message!("{node} cannot run the machine type {name} (upgrade its QEMU)"),
            FilterReason::CpuModel(name) => {
                message!("{node} cannot run the CPU model {name} (choose a cpu-model= from ", status(), ")")
            }
            FilterReason::SavedMemory => {
                message!("{node} lacks the CPU or the QEMU that its saved memory needs ('kill' discards the memory)")
            }
            FilterReason::SharedStorage => {
                message!(
                    "{node} cannot use the shared storage that holds its disk (see ",
                    Message::read("storage/list"),
                    ")"
                )
            }
            FilterReason::Feature(Feature::Tpm) => message!("{node} cannot provide tpm=yes (apt-get install swtpm)"),
            FilterReason::Feature(Feature::SecureBoot) => {
                message!("{node} has no firmware for secure-boot=yes (apt-get install ovmf)")
            }
            FilterReason::Feature(Feature::PortFilter | Feature::Firewall) => {
                message!("{node} cannot enforce its firewall rules or connect its NICs (that needs root and nftables)")
            }
            FilterReason::Feature(Feature::Gateway) => {
                message!("{node} cannot enforce names in egress= (that needs root, and nftables with nft_socket)")
            }
            FilterReason::Image(image) => message!("{node} does not have the image {image}"),
            FilterReason::Label(label) => message!("{node} has no label {label}"),
            FilterReason::NoHostdev(name) => message!("{node} has no device for hostdev {name}"),
            FilterReason::HostdevHeld { name, by } => message!("hostdev {name} on {node} is held by vm ", *by),
            FilterReason::Affinity(name) => message!("{node} does not host the other VMs of affinity group {name}"),
            FilterReason::AntiAffinity(name) => message!("{node} already hosts a VM of anti-affinity group {name}"),
            FilterReason::OtherNode(wanted) => message!("{node} is not the requested node {wanted}"),
            FilterReason::Route => message!("{node} is excluded by its route"),
            FilterReason::Isolation(isolation) => {
                message!("{node} cannot run jobs with isolation={isolation} (see ", status(), ")")
            }
            FilterReason::Guest(vm) => {
                message!(
                    "{node} cannot run it in vm {vm}, which must be on that node, be ready and have fewer than \
                     {JOBS_PER_VM_MAX} jobs"
                )
            }
            FilterReason::AdapterUnavailable(isolation) => {
                message!("{node} is not starting jobs with isolation={isolation} at the moment (see adapters/*/status)")
            }
            FilterReason::Memory { requested, remaining } => {
                let [requested, remaining] = size::compared(*requested, *remaining);
                message!("it needs {requested} of memory, and {node} has {remaining} left")
            }
            FilterReason::MemoryWithWorkDir { requested, remaining } => {
                let [requested, remaining] = size::compared(*requested, *remaining);
                message!(
                    "it needs {requested} of memory including its working directory, and {node} has {remaining} left"
                )
            }
            FilterReason::Cpus { requested, remaining } => {
                let plural = if *requested == 1 { "" } else { "s" };
                message!("it needs {requested} virtual CPU{plural}, and {node} has {remaining} left")
            }
            FilterReason::Disk { requested, remaining } => {
                let [requested, remaining] = size::compared(*requested, *remaining);
                message!("it needs a disk of {requested}, and {node} has {remaining} left for disks")
            }
            FilterReason::Reserved(ReservationHolder::Job(job)) => {
                message!("{node} reserves freed capacity for job {job}, which smaller jobs have been overtaking")
            }
            FilterReason::Reserved(ReservationHolder::Vm(vm)) => {
                message!("{node} reserves freed capacity for vm ", *vm, ", which does not fit yet")
            }
        }
    }
}
