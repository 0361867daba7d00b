//! The rules that each command needs.

use super::Command;
use crate::ENTRY_FORMAT_MIN;
use crate::hook::HookVerb;
use crate::hostdev::HostdevVerb;
use crate::image::ImportReport;
use crate::node::platform::Feature;
use crate::rules::{
    RULES_CALLS, RULES_DISK_IMAGES, RULES_HISTORY, RULES_MIGRATION, RULES_MONITORING, RULES_POSITIONAL, RULES_RISKS,
    RULES_SAFE_DEFAULTS, RULES_SHARING, RULES_SNAPSHOTS, RULES_STORED_INPUT, RULES_SWEEPS, RULES_VOLUME_LIFECYCLE,
    RULES_VOLUMES,
};
use crate::{
    AdapterVerb, Declaration, ExternalVerb, JobReport, JobVerb, KeyVerb, NodeVerb, ObjectKind, QueueVerb, SecretVerb,
    StorageVerb, TokenVerb, UserVerb, VolumeVerb,
};
use blixard_util::added;

impl Command {
    /// True if the command puts its own rules into force, instead of waiting until every node has announced them.
    pub fn sets_rules(&self) -> bool {
        matches!(self, Command::Init { .. } | Command::RaiseRules { .. })
    }

    /// The rules that this command needs, which is also the oldest entry format that can hold it. There is no wildcard
    /// arm, so that a new command or verb cannot be sent to an older node by mistake.
    pub fn since(&self) -> u8 {
        match self {
            Command::Init { rules, .. } => rules.unwrap_or(ENTRY_FORMAT_MIN),
            Command::RaiseRules { .. } => RULES_SAFE_DEFAULTS,
            Command::JobReport { report: JobReport::Ended { exit }, .. } if exit.limit.is_some() => RULES_SAFE_DEFAULTS,
            Command::RecallJob(job)
                if job.exit.as_ref().is_some_and(|exit| exit.limit.is_some())
                    || job.runs.as_ref().is_some_and(|runs| runs.request.since() == RULES_SAFE_DEFAULTS) =>
            {
                RULES_SAFE_DEFAULTS
            }
            Command::Risk { .. }
            | Command::Node { verb: NodeVerb::UndrainAndReturn, .. }
            | Command::ClusterKey { verb: KeyVerb::Exported { .. } }
            | Command::Hook { verb: HookVerb::SetOwner { .. }, .. } => RULES_RISKS,
            Command::JobReport { report: JobReport::Ended { exit }, .. } if exit.has_counts() => RULES_RISKS,
            Command::RecallJob(job) if job.exit.as_ref().is_some_and(|exit| exit.has_counts()) => RULES_RISKS,
            Command::RecallJob(job) if job.runs.as_ref().is_some_and(|runs| runs.failed_runs > 0) => RULES_RISKS,
            Command::ImageReport { report: ImportReport::Ready { container: Some(info), .. }, .. }
                if !info.dir.is_empty() =>
            {
                RULES_RISKS
            }
            Command::Call | Command::Recover { .. } | Command::RecoveryReport { .. } => RULES_CALLS,
            Command::VolumeReport { report: crate::VolumeReport::Kept { .. }, .. } => RULES_CALLS,
            Command::Hostdev {
                verb:
                    HostdevVerb::New { .. }
                    | HostdevVerb::Add(_)
                    | HostdevVerb::Remove { .. }
                    | HostdevVerb::Set { .. }
                    | HostdevVerb::Delete
                    | HostdevVerb::Define { .. },
                ..
            }
            | Command::HostDevices { .. }
            | Command::Declare(Declaration::Member { kind: ObjectKind::Hostdev, .. }) => RULES_CALLS,
            Command::Secret { verb: SecretVerb::CreateForUrls { .. } | SecretVerb::SetUrlPlace { .. }, .. } => {
                RULES_CALLS
            }
            Command::Ingress(report) => report.since(),
            Command::VmNew { spec, .. } => spec.since(),
            Command::JobNew { request, .. } => request.since(),
            Command::Vm { verb, .. } => verb.since(),
            Command::VmReport { report, .. } => report.since(),
            Command::HookNew { changes, .. }
            | Command::Hook { verb: HookVerb::Set(changes), .. }
            | Command::Declare(Declaration::Hook { changes, .. })
                if changes.is_for_people() =>
            {
                RULES_VOLUME_LIFECYCLE
            }
            Command::PoolNew { settings, .. }
            | Command::PoolSet { changes: settings, .. }
            | Command::Declare(Declaration::Pool { settings, .. })
                if settings.egress_names.is_some() =>
            {
                RULES_VOLUME_LIFECYCLE
            }
            Command::NodePlatform(platform) if platform.lacks.contains(&Feature::Gateway) => RULES_VOLUME_LIFECYCLE,
            Command::VmSession { .. }
            | Command::Secret { verb: SecretVerb::CreateFor { .. } | SecretVerb::SetHosts { .. }, .. }
            | Command::Token { verb: TokenVerb::IssueOwn { .. } | TokenVerb::RevokeOwn { .. }, .. }
            | Command::Declare(
                Declaration::Address { .. }
                | Declaration::Member { kind: ObjectKind::Volume | ObjectKind::Storage | ObjectKind::Plan, .. },
            )
            | Command::NodeClock(_)
            | Command::External(ExternalVerb::Bind { .. } | ExternalVerb::LogIn(_) | ExternalVerb::EndLogins(_))
            | Command::VolumeNew { source: crate::VolumeSource::Restore, .. } => RULES_VOLUME_LIFECYCLE,
            Command::VolumeNew { changes, .. } | Command::Volume { verb: VolumeVerb::Set(changes), .. } => {
                changes.since()
            }
            Command::OperationNew(
                crate::OperationRequest::RestoreVm { saved, .. } | crate::OperationRequest::RestoreDisk { saved, .. },
            ) if saved.continues.is_some() => RULES_RISKS,
            Command::OperationNew(crate::OperationRequest::RestoreVm { spec, .. }) if spec.since() > RULES_SWEEPS => {
                spec.since()
            }
            Command::OperationNew(
                crate::OperationRequest::RestoreVm { saved, .. } | crate::OperationRequest::RestoreDisk { saved, .. },
            ) if saved.container.is_some() || saved.switches_image || saved.set.is_some() => RULES_SWEEPS,
            Command::OperationNew(crate::OperationRequest::RestoreVm { saved, spec }) if saved.is_trial => {
                spec.since().max(RULES_CALLS)
            }
            Command::OperationNew(crate::OperationRequest::RestoreDisk { saved, .. }) if saved.is_trial => RULES_CALLS,
            Command::Declare(Declaration::Vm { spec, .. })
            | Command::OperationNew(crate::OperationRequest::RestoreVm { spec, .. }) => spec.since().max(RULES_VOLUMES),
            Command::Volume { verb: VolumeVerb::Delete | VolumeVerb::Search, .. } | Command::VolumeReport { .. } => {
                RULES_VOLUMES
            }
            Command::Storage {
                verb:
                    StorageVerb::New(_)
                    | StorageVerb::Set(_)
                    | StorageVerb::Delete
                    | StorageVerb::Probed { .. }
                    | StorageVerb::Measured(_)
                    | StorageVerb::Forget,
                ..
            } => RULES_VOLUMES,
            Command::Plan { verb, .. } => verb.since(),
            Command::ImageSetUsers { .. } | Command::Declare(_) => RULES_VOLUMES,
            Command::PoolNew { settings, .. } | Command::PoolSet { changes: settings, .. }
                if settings.users.is_some() || settings.vlan.is_some() =>
            {
                RULES_VOLUMES
            }
            Command::PoolNew { settings, .. } if added::is_default(settings) => ENTRY_FORMAT_MIN,
            Command::PoolNew { settings, .. } | Command::PoolSet { changes: settings, .. }
                if settings.sets_attachment() =>
            {
                RULES_SNAPSHOTS
            }
            Command::PoolNew { settings, .. } | Command::PoolSet { changes: settings, .. }
                if settings.sets_isolation() =>
            {
                RULES_SHARING
            }
            Command::PoolNew { .. } | Command::PoolSet { .. } => RULES_DISK_IMAGES,
            Command::SettingsSet { changes } => changes.since(),
            Command::HistoryPrune { .. } => RULES_HISTORY,
            Command::UserNewWithin { quota, .. } | Command::UserChange { quota, .. } if !quota.is_empty() => {
                RULES_SHARING
            }
            Command::UserChange { .. } => RULES_POSITIONAL,
            Command::Tofu { verb, .. } => verb.since(),
            Command::ImageCopy { damaged: true, .. } => RULES_VOLUMES,
            Command::Token { verb: TokenVerb::Issue { .. } | TokenVerb::Revoke { .. }, .. } => RULES_MONITORING,
            Command::OperationNew(_) | Command::Operation { .. } | Command::Catalogue { .. } => RULES_VOLUMES,
            Command::NodePlatform(platform)
                if platform.shared_bytes.is_some()
                    || platform.cpu_features.is_known()
                    || !platform.lacks.is_empty() =>
            {
                RULES_VOLUMES
            }
            Command::NodePlatform(_) => RULES_MIGRATION,
            Command::NodeHealth { problems } => {
                problems.iter().map(crate::NodeProblem::since).fold(RULES_MONITORING, u8::max)
            }
            Command::RecallJob(_) | Command::RecallMembers { .. } => RULES_HISTORY,
            Command::Job { verb: JobVerb::RetryWithDependents, .. } => RULES_SWEEPS,
            Command::Job { verb: JobVerb::RetryLost, .. } => RULES_RISKS,
            Command::JobInputStore { .. } => RULES_STORED_INPUT,
            Command::Upload { .. } => RULES_SWEEPS,
            Command::Secret {
                verb:
                    SecretVerb::Create
                    | SecretVerb::Begin { .. }
                    | SecretVerb::Append { .. }
                    | SecretVerb::Commit { .. }
                    | SecretVerb::Abort { .. }
                    | SecretVerb::Rewrap { .. }
                    | SecretVerb::Delete,
                ..
            }
            | Command::ClusterKey { verb: KeyVerb::Rotate | KeyVerb::Add { .. } | KeyVerb::Held { .. } } => {
                RULES_SHARING
            }
            Command::HookNew { .. }
            | Command::Hook {
                verb:
                    HookVerb::Set(_)
                    | HookVerb::Test
                    | HookVerb::Retry
                    | HookVerb::Pause
                    | HookVerb::Resume
                    | HookVerb::Purge
                    | HookVerb::Delete
                    | HookVerb::Delivered { .. }
                    | HookVerb::Failed { .. },
                ..
            } => RULES_MONITORING,
            Command::ImageReport { report: ImportReport::Ready { container: Some(_), .. }, .. } => {
                RULES_VOLUME_LIFECYCLE
            }
            Command::NodeShuttingDown => RULES_SWEEPS,
            Command::ImageReport { report: ImportReport::Unchanged, .. } => RULES_SWEEPS,
            Command::ImagePrune { .. }
            | Command::User {
                verb: UserVerb::Disable | UserVerb::Enable | UserVerb::RevokeCertificates { .. }, ..
            } => RULES_CALLS,
            Command::ImageImport { request, .. } => request.since(),
            Command::ImageSetSize { .. } | Command::ImageReport { .. } | Command::ImageCopy { .. } => RULES_DISK_IMAGES,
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
            | Command::Node {
                verb:
                    NodeVerb::Promote
                    | NodeVerb::Demote
                    | NodeVerb::Remove
                    | NodeVerb::Cordon
                    | NodeVerb::Drain
                    | NodeVerb::Undrain
                    | NodeVerb::Leave
                    | NodeVerb::Forget,
                ..
            }
            | Command::LeaseRenew { .. }
            | Command::LeaseExpire { .. }
            | Command::NodeSet { .. }
            | Command::Job { verb: JobVerb::Go | JobVerb::Cancel | JobVerb::Retry | JobVerb::Delete, .. }
            | Command::JobInput { .. }
            | Command::JobReport { .. }
            | Command::JobsDue
            | Command::Routes { .. }
            | Command::JobRuns { .. }
            | Command::Queue {
                verb:
                    QueueVerb::Set(_)
                    | QueueVerb::Pause
                    | QueueVerb::Resume
                    | QueueVerb::Purge
                    | QueueVerb::Retry
                    | QueueVerb::Delete,
                ..
            }
            | Command::NodeAdapters { .. }
            | Command::Adapter { verb: AdapterVerb::Disable { .. } | AdapterVerb::Enable { .. }, .. }
            | Command::Votes { .. } => ENTRY_FORMAT_MIN,
        }
    }
}
