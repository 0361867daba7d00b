//! Commands: the inputs of the state machine, submitted by users and agents.

mod job;
mod since;
mod text;
mod vm;

pub use job::{InputPart, InputStep, JobReport, JobVerb};
pub use vm::{UpdateOptions, VmReport, VmVerb};

use super::hook::{HookChanges, HookVerb};
use super::hostdev::{HostDevice, HostdevVerb};
use super::image::ImportReport;
use super::secret::{SecretVerb, keys::KeyVerb};
use super::{
    AdapterVerb, ConsistencyChecksum, HookId, JobId, JobRequest, NodeChanges, NodeId, NodeRole, NodeVerb, QueueVerb,
    RaftId, Role, SettingsChanges, VmId, VmSpec,
};
use crate::vm::device::DeviceVerb;
use crate::{VolumeChanges, VolumeId, VolumeReport, VolumeSource, VolumeVerb};
use blixard_ipam::PoolSettings;
use blixard_text::Refusal;
use blixard_util::added;
use blixard_util::mutants::{Mutant, injected};
use serde::{Deserialize, Serialize};
use std::fmt::Display;
use std::net::IpAddr;

/// One command. The order and serde names of variants and fields are part of the stored format: only append, and never
/// change a serde name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Bootstraps a cluster with its name, its first node (ID 1) and its first admin.
    Init {
        cluster: String,
        node: String,
        admin: String,
        admin_uid: u32,
        /// The initial rules number. None in clusters created by the first release.
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        rules: Option<u8>,
    },
    /// A node's daemon has started and reports its host's resources.
    NodeUp {
        /// The host's /proc/sys/kernel/random/boot_id. VMs started under another boot ID are gone.
        host_boot: String,
        /// `qemu` or `simulated`.
        hypervisor: String,
        /// Memory available to guests.
        memory_bytes: u64,
        cpus: u32,
        /// Limit on the total vCPUs of the node's guests; None means no limit.
        vcpus_max: Option<u32>,
        /// The host's architecture, such as `x86_64`.
        arch: String,
        /// Space available for guests' disks; 0 if unknown.
        disk_bytes: u64,
    },
    /// A node's daemon is shutting down cleanly.
    NodeDown,
    /// Creates a VM.
    VmNew {
        /// Unique among VMs.
        name: Option<String>,
        spec: VmSpec,
        /// The idempotency key (`id=KEY`). A repeated request returns the original VM's ID.
        key: Option<String>,
    },
    /// Applies a ctl verb to a VM.
    Vm {
        vm: VmId,
        verb: VmVerb,
        conditions: Conditions,
    },
    /// A report from the agent on the VM's node.
    VmReport {
        vm: VmId,
        /// Reports about an older generation are rejected.
        generation: u64,
        report: VmReport,
    },
    /// Registers a kernel image that the submitting node has.
    ImageRegister {
        /// Unique among images.
        name: String,
        /// The total size of its files.
        size_bytes: u64,
        /// SHA-256 over its files, in hexadecimal.
        sha256: String,
    },
    /// Deletes an image; rejected while a VM uses it. From an agent, it means that the agent's node no longer has the
    /// image.
    ImageForget {
        name: String,
    },
    /// Creates an address pool.
    PoolNew {
        /// Unique among pools.
        name: String,
        /// The network, such as `10.42.0.0/16` or `fd00::/64`.
        network: ipnetwork::IpNetwork,
        /// The router's address, which is never leased. Defaults to the first address of the network.
        gateway: Option<IpAddr>,
        /// Inclusive address ranges that are never leased.
        reserved: Vec<(IpAddr, IpAddr)>,
        /// Its network services.
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        settings: PoolSettings,
    },
    /// Deletes a pool; rejected while it has leases.
    PoolDelete {
        name: String,
    },
    /// Sets a user's role and uid, creating the user if necessary.
    UserSet {
        name: String,
        role: Role,
        /// The uid on the nodes, for unix sockets and FUSE.
        uid: Option<u32>,
    },
    /// Creates a user; rejected if the name is taken.
    UserNew {
        name: String,
        role: Role,
        /// The uid on the nodes, for unix sockets and FUSE.
        uid: Option<u32>,
    },
    /// Like [`Command::UserNew`], for a user with a confinement or a quota.
    UserNewWithin {
        name: String,
        role: Role,
        uid: Option<u32>,
        /// The VMs that the user is confined to; empty means unconfined.
        within: Vec<VmId>,
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        quota: super::QuotaChanges,
    },
    /// Like [`Command::UserSet`], but also sets the confinement.
    UserSetWithin {
        name: String,
        role: Role,
        uid: Option<u32>,
        /// The VMs that the user is confined to; empty means unconfined.
        within: Vec<VmId>,
    },
    /// Deletes a user; rejected for the last admin. The user's objects keep the name as their owner.
    UserDelete {
        name: String,
    },
    /// Revokes one of a user's certificates.
    CertificateRevoke {
        /// The user's name.
        name: String,
        /// The certificate's serial number, in lowercase hexadecimal.
        serial: String,
    },
    /// Issues a token that lets one host join the cluster.
    InviteNew {
        /// SHA-256 of the token's secret. The secret itself never enters the log.
        secret_sha256: [u8; 32],
        /// The role of the joining node.
        role: NodeRole,
        /// The expiry, in cluster time.
        expires_ms: u64,
    },
    /// Adds a node. Submitted by the member that the joining host contacted.
    NodeJoin {
        /// SHA-256 of the secret in its token.
        secret_sha256: [u8; 32],
        /// Unique among nodes.
        name: String,
        /// Where other nodes reach it, as `HOST!PORT`.
        address: String,
        /// The newest entry format that it supports.
        entry_format: u8,
        /// Its blixard version.
        release: String,
    },
    /// Gives a new Raft identity to a node that lost its store. The node must never vote under its old identity again.
    NodeRaftNew {
        node: NodeId,
        /// The identity to replace. The command has no effect if the node already has another one.
        #[serde(rename = "was")]
        previous: RaftId,
    },
    /// A node announces its address and version.
    NodeReach {
        /// `HOST!PORT`; empty if other nodes cannot reach it.
        address: String,
        /// The newest entry format that it supports.
        entry_format: u8,
        /// Its blixard version.
        release: String,
    },
    /// Applies a ctl verb to a node.
    Node {
        node: NodeId,
        verb: NodeVerb,
        conditions: Conditions,
    },
    /// Renews the submitting node's lease.
    LeaseRenew {
        /// One more than the counter of the previous renewal.
        counter: u64,
        length_ms: u64,
        /// The node's consistency checksum.
        claim: ConsistencyChecksum,
    },
    /// Expires a node's lease. The submitter has waited for a renewal for longer than the lease can last.
    LeaseExpire {
        node: NodeId,
        /// The counter of the last renewal that the submitter saw. The command has no effect after a newer renewal.
        counter: u64,
    },
    /// Changes a node's labels and overcommit ratios.
    NodeSet {
        node: NodeId,
        changes: NodeChanges,
        conditions: Conditions,
    },
    /// Creates a job.
    JobNew {
        #[serde(rename = "ask")]
        request: Box<JobRequest>,
        /// The idempotency key (`id=KEY`). A repeated request returns the original job's ID.
        key: Option<String>,
    },
    /// Applies a ctl verb to a job.
    Job {
        job: JobId,
        verb: JobVerb,
        conditions: Conditions,
    },
    /// Appends to a job's input.
    JobInput {
        job: JobId,
        #[serde(with = "serde_bytes")]
        bytes: Vec<u8>,
        /// Closes the input after these bytes.
        end: bool,
    },
    /// A report from the agent on the job's node.
    JobReport {
        job: JobId,
        /// Reports about any attempt but the current one are rejected.
        attempt: u64,
        report: JobReport,
    },
    /// A timer tick. Due job timers are processed at the end of every entry, so this command itself does nothing.
    JobsDue,
    /// Writes the job routing rules.
    Routes {
        /// One rule per line.
        text: String,
        /// Appends to the existing rules instead of replacing them.
        add: bool,
    },
    /// Creates the due runs of a recurring job. The submitter computes the times, because they depend on the time zone
    /// database, which may differ between nodes.
    JobRuns {
        job: JobId,
        /// The job's version as the submitter saw it. The command has no effect if the version has changed: the
        /// previous run may have finished in between, which makes the runs that it held back due.
        version: u64,
        /// The scheduled times to create jobs for, in milliseconds since the Unix epoch. Empty if all due runs are
        /// skipped.
        runs_ms: Vec<u64>,
        /// The time up to which the schedule has then been processed.
        done_ms: u64,
        /// When the next run is due.
        next_ms: Option<u64>,
    },
    /// Applies a ctl verb to a job queue.
    Queue {
        name: String,
        verb: QueueVerb,
    },
    /// Announces the submitting node's job adapters.
    NodeAdapters {
        /// The names of the usable adapters.
        adapters: Vec<String>,
        /// (name, reason) of each adapter whose circuit breaker is open after repeated failures.
        broken: Vec<(String, String)>,
    },
    /// Applies a ctl verb to a job adapter.
    Adapter {
        name: String,
        verb: AdapterVerb,
    },
    /// Records Raft's voter set. Submitted by the leader.
    Votes {
        /// The entry that last recorded the voters. The command has no effect if there is a newer one.
        #[serde(rename = "was")]
        previous_seq: u64,
        voters: Vec<RaftId>,
        /// The member that is being promoted to voter.
        next: Option<RaftId>,
    },
    /// Changes only the given attributes of a user, so that concurrent changes to the others survive. Since format 16.
    UserChange {
        name: String,
        role: Option<Role>,
        uid: Option<u32>,
        /// The VMs that the user is confined to; an empty list removes the confinement.
        within: Option<Vec<VmId>>,
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        quota: super::QuotaChanges,
    },
    /// Changes cluster settings.
    SettingsSet {
        changes: SettingsChanges,
    },
    /// Changes the network services of a pool.
    PoolSet {
        name: String,
        changes: PoolSettings,
    },
    /// Starts the import of a disk image.
    ImageImport {
        name: String,
        request: super::image::ImportRequest,
    },
    /// Sets the expected size of an upload that was requested with `size=later`.
    ImageSetSize {
        name: String,
        size_bytes: u64,
    },
    /// A node's report about an import.
    ImageReport {
        name: String,
        /// The import that it is about.
        attempt: u64,
        report: ImportReport,
    },
    /// The submitting node has gained or lost its copy of an imported image.
    ImageCopy {
        name: String,
        /// The hash of the copy.
        sha256: String,
        present: bool,
        /// The copy is lost because its file no longer has that hash.
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        damaged: bool,
    },
    /// Changes the part of a job's input that is in the content store.
    JobInputStore {
        job: JobId,
        step: InputStep,
    },
    /// Creates, changes or deletes a secret.
    Secret {
        name: String,
        verb: SecretVerb,
    },
    /// Changes the record of the cluster keys.
    ClusterKey {
        verb: KeyVerb,
    },
    /// Issues or revokes one of a user's tokens.
    Token {
        user: String,
        verb: super::TokenVerb,
    },
    /// Creates a webhook.
    HookNew {
        /// Unique among hooks.
        name: Option<String>,
        /// The attributes that differ from their defaults.
        changes: HookChanges,
        /// The idempotency key (`id=KEY`). A repeated request returns the original hook's ID.
        key: Option<String>,
    },
    /// Applies a ctl verb to a hook, or reports on its deliveries.
    Hook {
        hook: HookId,
        verb: HookVerb,
    },
    /// Replaces the list of the submitting node's degraded and unhealthy parts.
    NodeHealth {
        problems: Vec<super::NodeProblem>,
    },
    /// Deletes the rows of the history that ended before this time.
    HistoryPrune {
        before_ms: u64,
    },
    /// Creates, changes or removes the OpenTofu workspace with this name.
    Tofu {
        name: String,
        verb: super::TofuVerb,
    },
    /// Brings an evicted job back into the state, given its copy from the archive. It has no effect on any other job.
    RecallJob(Box<super::Job>),
    /// Like [`Command::RecallJob`], for members of a resident array. They are packed, so that all fit in one entry.
    RecallMembers {
        array: JobId,
        members: Vec<serde_bytes::ByteBuf>,
    },
    /// Replaces the submitting node's platform.
    NodePlatform(super::Platform),
    /// Starts a backup or a restore.
    OperationNew(super::OperationRequest),
    /// Applies a ctl verb to an operation.
    Operation {
        operation: super::OperationId,
        verb: super::OperationVerb,
    },
    /// Sets or removes an entry of the image catalogue.
    Catalogue {
        name: String,
        entry: Option<super::image::CatalogueEntry>,
    },
    /// Sets who may boot an image.
    ImageSetUsers {
        name: String,
        users: Vec<String>,
    },
    /// A part of a spec file.
    Declare(super::Declaration),
    VolumeNew {
        name: String,
        source: VolumeSource,
        changes: VolumeChanges,
    },
    Volume {
        volume: VolumeId,
        verb: VolumeVerb,
        conditions: Conditions,
    },
    VolumeReport {
        volume: VolumeId,
        report: VolumeReport,
    },
    Storage {
        name: String,
        verb: super::StorageVerb,
    },
    Plan {
        name: String,
        verb: super::PlanVerb,
    },
    /// How the submitting node's wall clock differs from its time.
    NodeClock(crate::clocks::ClockReport),
    /// The user has entered a guest.
    VmSession {
        vm: VmId,
        session: crate::archive::session::Session,
    },
    Ingress(crate::ingress::IngressReport),
    External(crate::ExternalVerb),
    /// As the last command of an entry, it makes the others a [call](crate::call). Its reply has the id of that.
    Call,
    /// Deletes the replaced versions of an image that nothing needs.
    ImagePrune {
        name: String,
    },
    /// Creates, changes or deletes a hostdev.
    Hostdev {
        name: String,
        verb: HostdevVerb,
    },
    /// Replaces the list of the submitting node's USB and PCI devices.
    HostDevices {
        node: NodeId,
        devices: Vec<HostDevice>,
    },
    /// Restores the VMs of a lost node on other nodes.
    Recover {
        node: NodeId,
        request: crate::recovery::RecoveryRequest,
    },
    /// A report from the target of a VM's recovery.
    RecoveryReport {
        vm: VmId,
        attempt: u64,
        report: crate::recovery::RecoveryReport,
    },
    /// Ends or restores a user's access.
    User {
        name: String,
        verb: crate::UserVerb,
    },
    /// Stores contents for `file=`: those of the user's upload with the SHA-256 `prefix`, followed by the chunk.
    Upload {
        prefix: Option<String>,
        chunk: bytes::Bytes,
    },
    /// The submitting node's host is shutting down, and its VMs with `ha=restore` are to be saved as they power off.
    NodeShuttingDown,
    /// Accepts the risk with this name or takes that back, for one object or without one for the whole cluster.
    Risk {
        name: String,
        subject: Option<crate::Subject>,
        is_accepted: bool,
    },
    /// Raises the rules although some nodes have not announced them. Those nodes cannot read this entry, so they take
    /// no part until they are upgraded.
    RaiseRules {
        rules: u8,
    },
}

impl Command {
    pub fn report_host_devices(node: NodeId, devices: Vec<HostDevice>) -> Command {
        Command::HostDevices { node, devices }
    }

    /// Whether the command only stops, removes or revokes something, or sets a retention limit. Users may submit these
    /// on a full disk.
    pub fn frees_resources(&self) -> bool {
        use NodeVerb::{Cordon, Drain, Forget, Leave, Remove};
        matches!(
            self,
            Command::Vm {
                verb: VmVerb::Stop { .. } | VmVerb::Kill | VmVerb::Pause | VmVerb::Delete | VmVerb::DeleteWithVolumes,
                ..
            } | Command::Vm { verb: VmVerb::RemoveSnapshot { .. } | VmVerb::MigrateCancel, .. }
                | Command::Vm { verb: VmVerb::ShutDown { .. } | VmVerb::ForceDelete { .. }, .. }
                | Command::Call
                | Command::Job { verb: JobVerb::Cancel | JobVerb::Delete, .. }
                | Command::Queue { verb: QueueVerb::Pause | QueueVerb::Purge | QueueVerb::Delete, .. }
                | Command::Node { verb: Cordon | Drain | Leave | Remove | Forget, .. }
                | Command::Adapter { verb: AdapterVerb::Disable { .. }, .. }
                | Command::Secret { verb: SecretVerb::Abort { .. } | SecretVerb::Delete, .. }
                | Command::Hook { verb: HookVerb::Pause | HookVerb::Purge | HookVerb::Delete, .. }
                | Command::Plan {
                    verb: super::PlanVerb::Cancel | super::PlanVerb::Pause | super::PlanVerb::Delete,
                    ..
                }
                | Command::Volume { verb: VolumeVerb::Delete, .. }
                | Command::Vm { verb: VmVerb::Device(DeviceVerb::Detach { .. }), .. }
                | Command::Operation { .. }
                | Command::ImageForget { .. }
                | Command::ImagePrune { .. }
                | Command::Hostdev { verb: HostdevVerb::Remove { .. } | HostdevVerb::Delete, .. }
                | Command::PoolDelete { .. }
                | Command::UserDelete { .. }
                | Command::User { verb: crate::UserVerb::Disable | crate::UserVerb::RevokeCertificates { .. }, .. }
                | Command::External(crate::ExternalVerb::Bind { id: None, .. })
                | Command::CertificateRevoke { .. }
                | Command::Token { verb: super::TokenVerb::Revoke { .. } | super::TokenVerb::RevokeOwn { .. }, .. }
        ) || matches!(self, Command::Tofu { verb, .. } if verb.frees_resources())
            || matches!(self, Command::SettingsSet { changes } if changes.is_retention_only())
            || matches!(self, Command::Vm { verb: VmVerb::Set { name: None, changes }, .. }
                if changes.is_users_or_expiry())
    }

    /// The command's idempotency key (`id=KEY`).
    pub(super) fn idempotency_key(&self) -> Option<&str> {
        match self {
            Command::VmNew { key, .. } | Command::JobNew { key, .. } | Command::HookNew { key, .. } => key.as_deref(),
            Command::Vm { conditions, .. }
            | Command::Volume { conditions, .. }
            | Command::Job { conditions, .. }
            | Command::Node { conditions, .. }
            | Command::NodeSet { conditions, .. } => conditions.key.as_deref(),
            Command::Init { .. } | Command::Votes { .. } | Command::SettingsSet { .. } => None,
            Command::HistoryPrune { .. } | Command::Declare(_) | Command::Call => None,
            Command::Risk { .. } => None,
            Command::VmReport { .. } | Command::OperationNew(_) | Command::Operation { .. } => None,
            Command::VmSession { .. } | Command::Recover { .. } | Command::RecoveryReport { .. } => None,
            Command::Upload { .. } => None,
            Command::VolumeNew { .. } | Command::VolumeReport { .. } => None,
            Command::Storage { .. } | Command::Plan { .. } => None,
            Command::ImageRegister { .. } | Command::ImageForget { .. } | Command::ImageImport { .. } => None,
            Command::ImageSetSize { .. } | Command::ImageReport { .. } | Command::ImageCopy { .. } => None,
            Command::Catalogue { .. } | Command::ImageSetUsers { .. } | Command::ImagePrune { .. } => None,
            Command::PoolNew { .. } | Command::PoolDelete { .. } => None,
            Command::PoolSet { .. } | Command::Ingress(_) => None,
            Command::NodeUp { .. } | Command::NodeDown | Command::InviteNew { .. } => None,
            Command::NodeJoin { .. } | Command::NodeRaftNew { .. } | Command::NodeReach { .. } => None,
            Command::LeaseRenew { .. } | Command::LeaseExpire { .. } | Command::NodeAdapters { .. } => None,
            Command::NodeHealth { .. } | Command::NodePlatform(_) | Command::NodeClock(_) => None,
            Command::NodeShuttingDown | Command::RaiseRules { .. } => None,
            Command::Hostdev { .. } | Command::HostDevices { .. } => None,
            Command::JobInput { .. } | Command::JobReport { .. } | Command::JobsDue => None,
            Command::Routes { .. } | Command::JobRuns { .. } | Command::Queue { .. } => None,
            Command::Adapter { .. } | Command::JobInputStore { .. } | Command::RecallJob(_) => None,
            Command::RecallMembers { .. } => None,
            Command::UserSet { .. } | Command::UserNew { .. } | Command::UserNewWithin { .. } => None,
            Command::UserSetWithin { .. } | Command::UserDelete { .. } | Command::CertificateRevoke { .. } => None,
            Command::UserChange { .. } | Command::Token { .. } | Command::External(_) => None,
            Command::User { .. } => None,
            Command::Secret { .. } | Command::ClusterKey { .. } | Command::Hook { .. } | Command::Tofu { .. } => None,
        }
    }
}

/// The preconditions of a command: `version=` and `id=`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Conditions {
    /// Apply the command only if the object has this version.
    pub version: Option<u64>,
    /// The idempotency key. A repeated command gets the original reply.
    pub key: Option<String>,
}

impl Conditions {
    /// Fails with ESTALE if the object does not have the expected version.
    pub(super) fn check_version(&self, object: impl Display, version: u64) -> Result<(), Refusal> {
        match self.version.filter(|expected| *expected != version && !injected(Mutant::VersionUnchecked)) {
            None => Ok(()),
            Some(expected) => {
                let message = format!("version={expected} did not match: {object} is now at version {version}");
                Err(Refusal::stale(message))
            }
        }
    }
}
