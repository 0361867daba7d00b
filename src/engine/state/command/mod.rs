//! Commands: what can be asked of the state machine, by users and by the agents.

mod text;

use super::rules::{RULES_DISK_IMAGES, RULES_POSITIONAL};
use super::{
    AdapterVerb, CloudInit, ConsistencyChecksum, ENTRY_FORMAT_MIN, JobExit, JobId, JobRequest, NodeChanges, NodeId,
    NodeRole, NodeVerb, QueueVerb, RaftId, SettingsChanges, VmId, VmSpec,
};
use crate::ipam::PoolSettings;
use crate::text::Refusal;
use crate::util::added;
use crate::util::mutants::{Mutant, injected};
use serde::{Deserialize, Serialize};
use std::fmt::Display;
use std::net::IpAddr;

/// One command. The order and the names of variants and fields are stored: add at the end, and rename nothing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// The first entry of a cluster: its name, its first node (number 1) and its first admin.
    Init {
        /// The cluster's name.
        cluster: String,
        /// The first node's name.
        node: String,
        /// The first admin's name.
        admin: String,
        /// The first admin's uid on the node.
        admin_uid: u32,
        /// The rules that the cluster starts with. None in clusters of the first release.
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        rules: Option<u8>,
    },
    /// A node's process has started: what its host offers.
    NodeUp {
        /// The host's /proc/sys/kernel/random/boot_id: VMs of an earlier host boot are gone.
        host_boot: String,
        /// `qemu` or `simulated`.
        hypervisor: String,
        /// Memory that guests may have there, in bytes.
        memory_bytes: u64,
        /// CPUs of the host.
        cpus: u32,
        /// Virtual CPUs that all guests there may have together; None: no limit.
        vcpus_max: Option<u32>,
        /// The host's architecture, as `x86_64`.
        arch: String,
        /// Space for guests' disks, in bytes; 0: not known.
        disk_bytes: u64,
    },
    /// A node's process is about to end cleanly.
    NodeDown,
    /// Makes a VM.
    VmNew {
        /// Its name, unique among VMs.
        name: Option<String>,
        /// The rest of what was asked for.
        spec: VmSpec,
        /// `id=KEY`: a repeated one gives the first one's number.
        key: Option<String>,
    },
    /// A verb on a VM.
    Vm {
        /// Which.
        vm: VmId,
        /// What.
        verb: VmVerb,
        /// Under which conditions.
        conditions: Conditions,
    },
    /// What the agent of the VM's node saw.
    VmReport {
        /// Which VM.
        vm: VmId,
        /// The generation that it is about; an old one is refused.
        generation: u64,
        /// What.
        report: VmReport,
    },
    /// The submitting node has this image.
    ImageRegister {
        /// Unique among images.
        name: String,
        /// Its files' size in bytes.
        size_bytes: u64,
        /// SHA-256 over its files, in hexadecimal.
        sha256: String,
    },
    /// Forgets an image; refused while a VM uses it. Of a node's agent: that node has it no more.
    ImageForget {
        /// Its name.
        name: String,
    },
    /// Makes a pool of addresses.
    PoolNew {
        /// Unique among pools.
        name: String,
        /// The network, as `10.42.0.0/16` or `fd00::/64`.
        network: ipnetwork::IpNetwork,
        /// The router's address; never leased. None: the network's first.
        gateway: Option<IpAddr>,
        /// Ranges never leased, first and last address of each.
        reserved: Vec<(IpAddr, IpAddr)>,
        /// Its network services.
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        settings: PoolSettings,
    },
    /// Forgets a pool; refused while it has leases.
    PoolDelete {
        /// Its name.
        name: String,
    },
    /// Sets a user's role and uid; makes the user if there is none.
    UserSet {
        /// The user's name.
        name: String,
        /// The role.
        role: super::Role,
        /// The uid on the nodes, for unix sockets and FUSE.
        uid: Option<u32>,
    },
    /// Makes a user; refused if there is one of that name.
    UserNew {
        /// The user's name.
        name: String,
        /// The role.
        role: super::Role,
        /// The uid on the nodes, for unix sockets and FUSE.
        uid: Option<u32>,
    },
    /// As [`Command::UserNew`], for a user who is confined.
    UserNewWithin {
        /// The user's name.
        name: String,
        /// The role.
        role: super::Role,
        /// The uid on the nodes.
        uid: Option<u32>,
        /// The VMs that the user is confined to; none: not confined.
        within: Vec<VmId>,
    },
    /// As [`Command::UserSet`], and sets the confinement, which that leaves as it is.
    UserSetWithin {
        /// The user's name.
        name: String,
        /// The role.
        role: super::Role,
        /// The uid on the nodes.
        uid: Option<u32>,
        /// The VMs that the user is confined to; none: not confined.
        within: Vec<VmId>,
    },
    /// Forgets a user; refused of the last admin. Objects stay with the name.
    UserDelete {
        /// The user's name.
        name: String,
    },
    /// A certificate of a user is not taken any more.
    CertificateRevoke {
        /// The user's name.
        name: String,
        /// The certificate's serial number, in lower hexadecimal digits.
        serial: String,
    },
    /// A token is given out with which one machine may join.
    InviteNew {
        /// SHA-256 of the secret in the token. The secret itself is nowhere in the log.
        secret_sha256: [u8; 32],
        /// What the machine is to be.
        role: NodeRole,
        /// Until when, in milliseconds of the cluster's time.
        expires_ms: u64,
    },
    /// A machine joins; submitted by the member that it talks to.
    NodeJoin {
        /// SHA-256 of the secret in its token.
        secret_sha256: [u8; 32],
        /// Its name, unique among nodes.
        name: String,
        /// Where other nodes reach it, as `HOST!PORT`.
        address: String,
        /// The highest format of entries that it knows.
        entry_format: u8,
        /// The version of its blixard.
        release: String,
    },
    /// A node has lost its store, and must never vote again under the identity that it had.
    NodeRaftNew {
        /// Which node.
        node: NodeId,
        /// The identity that it had: if it has another by now, nothing changes.
        #[serde(rename = "was")]
        previous: RaftId,
    },
    /// A node says where it is reached and what it knows.
    NodeReach {
        /// `HOST!PORT`; empty: nobody reaches it.
        address: String,
        /// The highest format of entries that it knows.
        entry_format: u8,
        /// The version of its blixard.
        release: String,
    },
    /// A verb on a node.
    Node {
        /// Which.
        node: NodeId,
        /// What.
        verb: NodeVerb,
        /// Under which conditions.
        conditions: Conditions,
    },
    /// A node says that it is there: its lease begins anew.
    LeaseRenew {
        /// One more than the last one's.
        counter: u64,
        /// How long the lease is, in milliseconds.
        length_ms: u64,
        /// What the node has.
        claim: ConsistencyChecksum,
    },
    /// Somebody has waited for a node's renewal for longer than its lease can last.
    LeaseExpire {
        /// Which node.
        node: NodeId,
        /// The counter of the renewal since which it was waited: after a newer one nothing changes.
        counter: u64,
    },
    /// Changes what a node is called by, and how much of it is promised.
    NodeSet {
        /// Which.
        node: NodeId,
        /// What.
        changes: NodeChanges,
        /// Under which conditions.
        conditions: Conditions,
    },
    /// Makes a job.
    JobNew {
        /// What was asked for.
        #[serde(rename = "ask")]
        request: Box<JobRequest>,
        /// `id=KEY`: a repeated one gives the first one's number.
        key: Option<String>,
    },
    /// A verb on a job.
    Job {
        /// Which.
        job: JobId,
        /// What.
        verb: JobVerb,
        /// Under which conditions.
        conditions: Conditions,
    },
    /// More to read for a job.
    JobInput {
        /// Which.
        job: JobId,
        /// The bytes; they go after those that are there.
        #[serde(with = "serde_bytes")]
        bytes: Vec<u8>,
        /// That was all.
        end: bool,
    },
    /// What the agent of the job's node saw.
    JobReport {
        /// Which job.
        job: JobId,
        /// The attempt that it is about; another one is refused.
        attempt: u64,
        /// What.
        report: JobReport,
    },
    /// Time has come: what it brings follows at the end of each entry, and this one has nothing else.
    JobsDue,
    /// Writes the rules by which jobs are routed.
    Routes {
        /// One rule a line.
        text: String,
        /// They go behind those that are there, instead of in their place.
        add: bool,
    },
    /// What the schedule of a job makes now. It comes with the entry: what is due when depends on a database of time zones, which need not
    /// be the same on all nodes.
    JobRuns {
        /// Which.
        job: JobId,
        /// The job's version as the submitter has it: if it has another one by now, nothing changes. The end of the last run may have come in
        /// between, so that what that held back is due.
        version: u64,
        /// The times for which jobs are to be made now, in milliseconds since the Unix epoch; none: all that was due is left out.
        runs_ms: Vec<u64>,
        /// Up to where it is carried out then.
        done_ms: u64,
        /// When it is due again.
        next_ms: Option<u64>,
    },
    /// A verb on a queue of jobs.
    Queue {
        /// Its name.
        name: String,
        /// What.
        verb: QueueVerb,
    },
    /// What the submitting node can run jobs with.
    NodeAdapters {
        /// Their names.
        adapters: Vec<String>,
        /// Those that have failed too often, and why: they are left alone for a while.
        broken: Vec<(String, String)>,
    },
    /// A verb on what jobs are run with.
    Adapter {
        /// Its name.
        name: String,
        /// What.
        verb: AdapterVerb,
    },
    /// Whom Raft counts: of its leader.
    Votes {
        /// The entry that told so last: if there is a newer one by now, nothing changes.
        #[serde(rename = "was")]
        previous_seq: u64,
        /// Those with a vote.
        voters: Vec<RaftId>,
        /// It is getting one.
        next: Option<RaftId>,
    },
    /// Changes what is said of a user, and nothing that somebody else has changed meanwhile. Since format 16.
    UserChange {
        /// The user's name.
        name: String,
        /// The role.
        role: Option<super::Role>,
        /// The uid on the nodes.
        uid: Option<u32>,
        /// The VMs that the user is confined to; of these none: not confined.
        within: Option<Vec<VmId>>,
    },
    /// Changes cluster settings.
    SettingsSet {
        /// The settings that change.
        changes: SettingsChanges,
    },
    /// Changes the network services of a pool.
    PoolSet {
        /// The pool's name.
        name: String,
        /// The settings that change.
        changes: PoolSettings,
    },
    /// Starts the import of a disk image.
    ImageImport {
        /// The image's name.
        name: String,
        /// What to import.
        request: super::image::ImportRequest,
    },
    /// Sets the expected size of an upload that was requested with `size=later`.
    ImageSetSize {
        /// The image's name.
        name: String,
        /// The size of the upload.
        size_bytes: u64,
    },
    /// A node's report about an import.
    ImageReport {
        /// The image's name.
        name: String,
        /// The import that it is about.
        attempt: u64,
        /// What happened.
        report: super::image::ImportReport,
    },
    /// The submitting node has gained or lost its copy of an imported image.
    ImageCopy {
        /// The image's name.
        name: String,
        /// The hash of the copy.
        sha256: String,
        /// True if the node has it.
        present: bool,
    },
}

impl Command {
    /// The rules that this command needs, which is also the oldest entry format that can hold it. There is no wildcard
    /// arm, so that a new command cannot be sent to an older node by mistake.
    pub fn since(&self) -> u8 {
        match self {
            Command::Init { rules, .. } => rules.unwrap_or(ENTRY_FORMAT_MIN),
            Command::VmNew { spec, .. } => spec.since(),
            Command::Vm { verb, .. } => verb.since(),
            Command::VmReport { report, .. } => report.since(),
            Command::PoolNew { settings, .. } if added::is_default(settings) => ENTRY_FORMAT_MIN,
            Command::PoolNew { .. } | Command::PoolSet { .. } | Command::SettingsSet { .. } => RULES_DISK_IMAGES,
            Command::UserChange { .. } => RULES_POSITIONAL,
            Command::ImageImport { .. }
            | Command::ImageSetSize { .. }
            | Command::ImageReport { .. }
            | Command::ImageCopy { .. } => RULES_DISK_IMAGES,
            Command::NodeUp { .. }
            | Command::NodeDown
            | Command::ImageRegister { .. }
            | Command::ImageForget { .. }
            | Command::PoolDelete { .. }
            | Command::UserSet { .. }
            | Command::UserNew { .. }
            | Command::UserNewWithin { .. }
            | Command::UserSetWithin { .. }
            | Command::UserDelete { .. }
            | Command::CertificateRevoke { .. }
            | Command::InviteNew { .. }
            | Command::NodeJoin { .. }
            | Command::NodeRaftNew { .. }
            | Command::NodeReach { .. }
            | Command::Node { .. }
            | Command::LeaseRenew { .. }
            | Command::LeaseExpire { .. }
            | Command::NodeSet { .. }
            | Command::JobNew { .. }
            | Command::Job { .. }
            | Command::JobInput { .. }
            | Command::JobReport { .. }
            | Command::JobsDue
            | Command::Routes { .. }
            | Command::JobRuns { .. }
            | Command::Queue { .. }
            | Command::NodeAdapters { .. }
            | Command::Adapter { .. }
            | Command::Votes { .. } => ENTRY_FORMAT_MIN,
        }
    }
}

impl VmVerb {
    fn since(&self) -> u8 {
        match self {
            VmVerb::Start
            | VmVerb::Stop { .. }
            | VmVerb::Kill
            | VmVerb::Restart
            | VmVerb::Pause
            | VmVerb::Resume
            | VmVerb::Delete => ENTRY_FORMAT_MIN,
            VmVerb::Set { changes, .. } => changes.since(),
            VmVerb::Address { .. } => RULES_POSITIONAL,
            VmVerb::Userdata { .. } | VmVerb::PlaceDisk => RULES_DISK_IMAGES,
        }
    }
}

impl VmReport {
    fn since(&self) -> u8 {
        match self {
            VmReport::Started { .. }
            | VmReport::GuestReady
            | VmReport::Paused
            | VmReport::Resumed
            | VmReport::Failed { .. }
            | VmReport::PoweredOff
            | VmReport::Ended
            | VmReport::RetryDue
            | VmReport::Removed
            | VmReport::Trouble { .. }
            | VmReport::Fenced
            | VmReport::GuestReset
            | VmReport::DiskLate { .. }
            | VmReport::DiskHere { .. } => ENTRY_FORMAT_MIN,
            VmReport::CloudInit(_) | VmReport::DiskGrown { .. } | VmReport::DiskWrite(_) => RULES_DISK_IMAGES,
        }
    }
}

/// `version=` and `id=`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Conditions {
    /// Only if the object's version is this.
    pub version: Option<u64>,
    /// Only once: a repeated one gets the first one's answer.
    pub key: Option<String>,
}

impl Conditions {
    /// Is the object as it was thought to be?
    ///
    /// # Errors
    /// ESTALE: it has another version by now.
    pub(super) fn check_version(&self, object: impl Display, version: u64) -> Result<(), Refusal> {
        match self.version.filter(|expected| *expected != version && !injected(Mutant::VersionUnchecked)) {
            None => Ok(()),
            Some(expected) => {
                let message = format!("version={expected} did not match: {object} has version {version} by now");
                Err(Refusal::stale(message))
            }
        }
    }
}

/// What can be done to a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "a verb lives in a Command, which VmNew makes as large anyway")]
pub enum VmVerb {
    /// Desired: running.
    Start,
    /// Desired: stopped, by power-down, then after `grace_ms` (None: the VM's own) by force.
    Stop {
        /// Milliseconds.
        grace_ms: Option<u64>,
    },
    /// Desired: stopped, at once.
    Kill,
    /// A new generation of a running VM.
    Restart,
    /// Desired: paused.
    Pause,
    /// Desired: running, of a paused one.
    Resume,
    /// No longer there; refused while it runs.
    Delete,
    /// Changes attributes; what needs a restart takes effect at the next start.
    Set {
        /// `name=`; an empty one removes the name.
        name: Option<String>,
        /// The spec's attributes that change.
        changes: super::SpecChanges,
    },
    /// Another address; refused while it runs. Since format 16.
    Address {
        /// Of this pool; None: of the one that it is in.
        pool: Option<String>,
        /// This one; None: the lowest free one.
        ip: Option<std::net::IpAddr>,
    },
    /// Replaces the cloud-init user data.
    Userdata {
        /// The validated text; empty removes it.
        text: String,
    },
    /// Chooses a node for a disk that has none, before the disk is written.
    PlaceDisk,
}

/// What an agent saw of a VM, always of one generation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum VmReport {
    /// The process runs and the control socket answers.
    Started {
        /// The process, for people to look at.
        pid: u32,
    },
    /// The guest has answered.
    GuestReady,
    /// The CPUs are stopped.
    Paused,
    /// The CPUs run again.
    Resumed,
    /// It could not be started, or crashed. What was acquired has been given back, or is listed in the node's status.
    Failed {
        /// What happened and what to do.
        #[serde(rename = "sentence")]
        message: String,
        /// False: it can't work until somebody changes something.
        may_retry: bool,
    },
    /// The guest powered itself off.
    PoweredOff,
    /// It is gone because we ended it.
    Ended,
    /// `retry` is due: the agent's timer ran out.
    RetryDue,
    /// Everything of a VM in `deleting` is gone from the node.
    Removed,
    /// Something worth a line in `error` and `events` that changes no state.
    Trouble {
        /// What; empty: it is over.
        #[serde(rename = "sentence")]
        message: String,
    },
    /// Its fence has ended it, since the node could not renew its lease.
    Fenced,
    /// The guest, which had answered, has reset itself and boots anew.
    GuestReset,
    /// The disk, which another node has, can't be copied yet.
    DiskLate {
        /// Which copy it is to be.
        copy: u64,
        /// Why, in a sentence.
        #[serde(rename = "why")]
        reason: String,
    },
    /// The node has the whole disk, which another one had.
    DiskHere {
        /// Which copy it is.
        copy: u64,
    },
    /// The guest reported how far cloud-init got.
    CloudInit(CloudInit),
    /// The root disk of the running VM has grown.
    DiskGrown {
        /// Its size now.
        bytes: u64,
    },
    /// A write to the disk has started or ended. It comes from the node that has the disk, for any generation.
    DiskWrite(super::DiskWrite),
}

/// What can be done to a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobVerb {
    /// Its input has ended.
    Go,
    /// It is to end.
    Cancel,
    /// It begins once more, after its end without success.
    Retry,
    /// No longer there; refused before its end.
    Delete,
}

/// What an agent saw of a job, always of one attempt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobReport {
    /// Its process runs.
    Started {
        /// For people to look at.
        pid: u32,
        /// What it runs with.
        adapter: String,
    },
    /// It has ended.
    Ended {
        /// How.
        exit: JobExit,
    },
    /// It could not be begun. Nothing is left of it.
    Refused {
        /// Why, and what to do.
        #[serde(rename = "sentence")]
        message: String,
        /// False: it can't work until somebody changes something.
        may_retry: bool,
    },
    /// Its node could not begin it, by no fault of the job's: it may be another one's turn. Nothing is left of it.
    Returned {
        /// What is wrong there.
        #[serde(rename = "sentence")]
        message: String,
    },
    /// It was begun, and what became of it can't be found out. Nothing of it runs.
    Lost {
        /// How that is known.
        #[serde(rename = "sentence")]
        message: String,
    },
}
