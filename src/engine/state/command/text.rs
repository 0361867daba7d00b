//! Formats commands for the audit trail: the object's path, then the command as a user would write it.

use crate::vm::ServiceStatus;
use crate::{
    AdapterVerb, Command, Conditions, DiskJobOutcome, JobReport, JobVerb, MigrationReport, NodeChanges, NodeVerb,
    OperationRequest, VmId, VmReport, VmVerb,
};
use blixard_text::comma_list;
use blixard_text::{attrs::quote, duration, percent, size, time::rfc3339, yes_no};
use std::fmt;

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Command::Init { cluster, node, admin, admin_uid, rules } => {
                write!(f, "cluster init {} node={node} admin={} uid={admin_uid}", quote(cluster), quote(admin))?;
                unquoted_attr(f, "rules", *rules)
            }
            Command::NodeUp { hypervisor, memory_bytes, cpus, vcpus_max, arch, disk_bytes, .. } => {
                write!(f, "node up hypervisor={hypervisor} memory={} cpus={cpus}", size::print(*memory_bytes))?;
                write!(f, " arch={} disk={}", quote(arch), size::print(*disk_bytes))?;
                unquoted_attr(f, "vcpus-max", *vcpus_max)
            }
            Command::NodePlatform(platform) => {
                write!(f, "node platform accelerator={}", quote(&platform.accelerator))?;
                quoted_attr(f, "shared-storage", platform.shared_storage.as_deref())
            }
            Command::NodeClock(report) if report.held_since_ms.is_some() => f.write_str("node clock ahead"),
            Command::NodeClock(report) if report.wall.catch_up_ms > 0 => f.write_str("node clock behind"),
            Command::VmSession { vm, session } => write!(f, "vms/{vm} session {session}"),
            Command::NodeClock(_) => f.write_str("node clock"),
            Command::Ingress(report) => write!(f, "{report}"),
            Command::NodeHealth { problems } => {
                f.write_str("node health")?;
                problems.iter().try_for_each(|problem| write!(f, " {}={}", problem.part, problem.state))
            }
            Command::OperationNew(request) => write!(f, "{request}"),
            Command::Operation { operation, verb } => write!(f, "operations/{operation} {verb}"),
            Command::VolumeNew { name, source, changes } => {
                write!(f, "volumes/new name={}{source}{changes}", quote(name))
            }
            Command::Volume { volume, verb, conditions } => write!(f, "volumes/{volume} {verb}{conditions}"),
            Command::Storage { name, verb } => write!(f, "storage/{} {verb}", quote(name)),
            Command::Hostdev { name, verb } => write!(f, "hostdevs/{} {verb}", quote(name)),
            Command::HostDevices { devices, .. } => write!(f, "node hostdevs count={}", devices.len()),
            Command::Plan { name, verb } => write!(f, "backups/{} {verb}", quote(name)),
            Command::VolumeReport { volume, report } => write!(f, "volumes/{volume} report {report}"),
            Command::Recover { node, request } => write!(f, "node {node} recover{request}"),
            Command::RecoveryReport { vm, attempt, report } => {
                write!(f, "vms/{vm} report recovery attempt={attempt} {report}")
            }
            Command::NodeDown => f.write_str("node down"),
            Command::RaiseRules { rules } => write!(f, "raise-rules rules={rules}"),
            Command::NodeShuttingDown => f.write_str("node shutting-down"),
            Command::Risk { name, subject, is_accepted } => {
                write!(f, "risks {} name={}", if *is_accepted { "accept" } else { "unaccept" }, quote(name))?;
                quoted_attr(f, "subject", subject.as_ref().map(ToString::to_string).as_deref())
            }
            Command::VmNew { name, spec, key } => {
                f.write_str("vms/new")?;
                quoted_attr(f, "name", name.as_deref())?;
                write!(f, " {spec}")?;
                quoted_attr(f, "id", key.as_deref())
            }
            Command::Vm { vm, verb, conditions } => write!(f, "vms/{vm} {verb}{conditions}"),
            Command::VmReport { vm, generation, report } => {
                write!(f, "vms/{vm} report generation={generation} {report}")
            }
            Command::ImageRegister { name, size_bytes, sha256 } => {
                write!(f, "images/{name} register size={} sha256={sha256}", size::print(*size_bytes))
            }
            Command::Catalogue { name, entry: Some(entry) } => write!(f, "catalogue add name={} {entry}", quote(name)),
            Command::Catalogue { name, entry: None } => write!(f, "catalogue remove name={}", quote(name)),
            Command::ImageImport { name, request } => write!(f, "images/new name={} {request}", quote(name)),
            Command::ImageSetSize { name, size_bytes } => write!(f, "images/{} set size={size_bytes}", quote(name)),
            Command::ImageReport { name, attempt, report } => {
                write!(f, "images/{name} report attempt={attempt} {report}")
            }
            Command::ImageCopy { name, sha256, present, damaged } => {
                let damaged = if *damaged { " damaged=yes" } else { "" };
                write!(f, "images/{name} copy sha256={sha256} present={}{damaged}", yes_no::print(*present))
            }
            Command::ImageForget { name } => write!(f, "images/{} delete", quote(name)),
            Command::PoolNew { name, network, gateway, reserved, settings } => {
                write!(f, "ipam/new name={} network={network}", quote(name))?;
                if let Some(gateway) = gateway {
                    write!(f, " gateway={gateway}")?;
                }
                if !reserved.is_empty() {
                    let ranges: Vec<_> = reserved.iter().map(|(from, to)| format!("{from}-{to}")).collect();
                    write!(f, " reserved={}", ranges.join(","))?;
                }
                write!(f, "{settings}")
            }
            Command::PoolSet { name, changes } => write!(f, "ipam/{} set{changes}", quote(name)),
            Command::ImagePrune { name } => write!(f, "images/{} prune", quote(name)),
            Command::ImageSetUsers { name, users } => {
                write!(f, "images/{} set users={}", quote(name), quote(&users.join(",")))
            }
            Command::Declare(declaration) => write!(f, "apply {declaration}"),
            Command::SettingsSet { changes } => {
                f.write_str("cluster set")?;
                unquoted_attr(f, "network-services", changes.network_services.map(yes_no::print))?;
                unquoted_attr(f, "private", changes.private.map(yes_no::print))?;
                unquoted_attr(f, "restrict-low-ports", changes.restrict_low_ports.map(yes_no::print))?;
                unquoted_attr(f, "history-keep", changes.history_keep_ms.map(duration::print))?;
                unquoted_attr(f, "history-size", changes.history_size_bytes.map(size::print))?;
                unquoted_attr(f, "egress-private", changes.egress_private.as_deref().map(comma_list::print))?;
                unquoted_attr(f, "domain", changes.domain.as_deref())?;
                unquoted_attr(f, "acme", changes.acme.as_deref().map(quote))?;
                unquoted_attr(f, "acme-eab", changes.acme_eab.as_deref().map(quote))?;
                unquoted_attr(f, "acme-email", changes.acme_email.as_deref().map(quote))?;
                unquoted_attr(f, "acme-budget", changes.acme_budget)?;
                unquoted_attr(f, "proxy", changes.proxy.as_deref().map(quote))?;
                unquoted_attr(f, "proxy-resolves", changes.proxy_resolves.map(yes_no::print))?;
                unquoted_attr(f, "no-proxy", changes.no_proxy.as_deref().map(comma_list::print))?;
                unquoted_attr(f, "builder-image", changes.builder_image.as_deref())?;
                unquoted_attr(f, "default-quota", changes.default_quota.as_ref())?;
                unquoted_attr(f, "resident-jobs", changes.resident_jobs)
            }
            Command::HistoryPrune { before_ms } => write!(f, "history prune before={}", rfc3339(*before_ms)),
            Command::PoolDelete { name } => write!(f, "ipam/{} delete", quote(name)),
            Command::UserSet { name, role, uid } => {
                write!(f, "users/{} set role={role}", quote(name))?;
                unquoted_attr(f, "uid", *uid)
            }
            Command::UserNew { name, role, uid } => {
                write!(f, "users/new name={} role={role}", quote(name))?;
                unquoted_attr(f, "uid", *uid)
            }
            Command::UserNewWithin { name, role, uid, within, quota } => {
                write!(f, "users/new name={} role={role}", quote(name))?;
                unquoted_attr(f, "uid", *uid)?;
                unquoted_attr(f, "within", (!within.is_empty()).then(|| vm_paths(within)))?;
                write!(f, "{quota}")
            }
            Command::UserSetWithin { name, role, uid, within } => {
                write!(f, "users/{} set role={role}", quote(name))?;
                unquoted_attr(f, "uid", *uid)?;
                write!(f, " within={}", vm_paths(within))
            }
            Command::UserChange { name, role, uid, within, quota } => {
                write!(f, "users/{} set", quote(name))?;
                unquoted_attr(f, "role", *role)?;
                unquoted_attr(f, "uid", *uid)?;
                unquoted_attr(f, "within", within.as_deref().map(vm_paths))?;
                write!(f, "{quota}")
            }
            Command::External(verb) => write!(f, "{verb}"),
            Command::User { name, verb } => write!(f, "users/{} {verb}", quote(name)),
            Command::UserDelete { name } => write!(f, "users/{} delete", quote(name)),
            Command::CertificateRevoke { name, serial } => {
                write!(f, "users/{} revoke cert={}", quote(name), quote(serial))
            }
            Command::Token { user, verb } => write!(f, "users/{} {verb}", quote(user)),
            Command::InviteNew { role, expires_ms, .. } => {
                write!(f, "nodes/new role={role} until={}", rfc3339(*expires_ms))
            }
            Command::NodeJoin { name, address, entry_format, release, .. } => {
                let (name, address, release) = (quote(name), quote(address), quote(release));
                write!(f, "node join name={name} address={address} format={entry_format} release={release}")
            }
            Command::NodeRaftNew { node, previous } => write!(f, "node {node} new-store raft={}", previous.0),
            Command::NodeReach { address, entry_format, release } => {
                let (address, release) = (quote(address), quote(release));
                write!(f, "node reached-at address={address} format={entry_format} release={release}")
            }
            Command::Node { node, verb, conditions } => write!(f, "node {node} {verb}{conditions}"),
            Command::LeaseRenew { counter, length_ms, claim } => {
                let length = crate::Lease::print_length(*length_ms);
                write!(
                    f,
                    "lease renew counter={counter} length={length} seq={} digest={:016x}",
                    claim.seq, claim.digest
                )
            }
            Command::LeaseExpire { node, counter } => write!(f, "node {node} lease expire counter={counter}"),
            Command::NodeSet { node, changes, conditions } => write!(f, "node {node} set{changes}{conditions}"),
            Command::JobNew { request, key } => {
                write!(f, "jobs/new {request}")?;
                quoted_attr(f, "input-id", request.input_id.as_deref())?;
                quoted_attr(f, "id", key.as_deref())
            }
            Command::Job { job, verb, conditions } => write!(f, "jobs/{job} {verb}{conditions}"),
            // The input is private to the job.
            Command::JobInput { job, bytes, end } => write!(f, "jobs/{job} input bytes={} end={end}", bytes.len()),
            Command::JobInputStore { job, step } => write!(f, "jobs/{job} input {step}"),
            Command::JobReport { job, attempt, report } => write!(f, "jobs/{job} report attempt={attempt} {report}"),
            Command::Secret { name, verb } => write!(f, "secrets/{} {verb}", quote(name)),
            Command::ClusterKey { verb } => write!(f, "secrets {verb}"),
            Command::HookNew { name, changes, key } => {
                f.write_str("hooks/new")?;
                quoted_attr(f, "name", name.as_deref())?;
                write!(f, "{changes}")?;
                quoted_attr(f, "id", key.as_deref())
            }
            Command::Hook { hook, verb } => write!(f, "hooks/{hook} {verb}"),
            Command::Tofu { name, verb } => write!(f, "tofu/{} {verb}", quote(name)),
            Command::RecallJob(job) => write!(f, "jobs/{} recall", job.id),
            Command::RecallMembers { array, members } => write!(f, "jobs/{array} recall members={}", members.len()),
            // Even the hash or the length would tell other users something about the contents.
            Command::Upload { .. } => f.write_str("upload"),
            Command::Call => f.write_str("call"),
            Command::JobsDue => f.write_str("jobs due"),
            Command::JobRuns { job, runs_ms, done_ms, .. } => {
                write!(f, "jobs/{job} runs={} done={}", runs_ms.len(), rfc3339(*done_ms))
            }
            Command::Queue { name, verb } => write!(f, "jobs/queues/{} {verb}", quote(name)),
            Command::Routes { text, add } => {
                write!(f, "jobs/routes {} text={}", if *add { "add" } else { "write" }, quote(text))
            }
            Command::Votes { voters, next, .. } => {
                let voters: Vec<String> = voters.iter().map(|raft| raft.0.to_string()).collect();
                write!(f, "raft voters={}", voters.join(","))?;
                next.map_or(Ok(()), |raft| write!(f, " next={}", raft.0))
            }
            Command::NodeAdapters { adapters, broken } => {
                write!(f, "node adapters={}", quote(&adapters.join(",")))?;
                broken.iter().try_for_each(|(adapter, reason)| write!(f, " broken={adapter} why={}", quote(reason)))
            }
            Command::Adapter { name, verb } => write!(f, "adapters/{} {verb}", quote(name)),
        }
    }
}

/// Formats VMs as the value of `within=`.
fn vm_paths(vms: &[VmId]) -> String {
    vms.iter().map(|id| format!("vms/{id}")).collect::<Vec<_>>().join(",")
}

fn quoted_attr(f: &mut fmt::Formatter<'_>, key: &str, value: Option<&str>) -> fmt::Result {
    value.map_or(Ok(()), |value| write!(f, " {key}={}", quote(value)))
}

/// Writes an attribute whose value never needs quoting.
fn unquoted_attr(f: &mut fmt::Formatter<'_>, key: &str, value: Option<impl fmt::Display>) -> fmt::Result {
    value.map_or(Ok(()), |value| write!(f, " {key}={value}"))
}

impl fmt::Display for VmVerb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            VmVerb::Start => f.write_str("start"),
            VmVerb::Stop { grace_ms: None } => f.write_str("stop"),
            VmVerb::Stop { grace_ms: Some(ms) } => write!(f, "stop grace={}", duration::print(*ms)),
            VmVerb::ShutDown { grace_ms } => write!(f, "{} wake=yes", VmVerb::Stop { grace_ms: *grace_ms }),
            VmVerb::ForceDelete { with_volumes: false } => f.write_str("delete force=yes"),
            VmVerb::ForceDelete { with_volumes: true } => f.write_str("delete volumes=yes force=yes"),
            VmVerb::Kill => f.write_str("kill"),
            VmVerb::Restart => f.write_str("restart"),
            VmVerb::Pause => f.write_str("pause"),
            VmVerb::Resume => f.write_str("resume"),
            VmVerb::Delete => f.write_str("delete"),
            VmVerb::DeleteWithVolumes => f.write_str("delete volumes=yes"),
            VmVerb::Address { pool, ip } => {
                f.write_str("address")?;
                quoted_attr(f, "pool", pool.as_deref())?;
                unquoted_attr(f, "ip", *ip)
            }
            VmVerb::Set { name, changes } => {
                f.write_str("set")?;
                quoted_attr(f, "name", name.as_deref())?;
                write!(f, "{changes}")
            }
            // The text may hold secrets.
            VmVerb::Userdata { text } => write!(f, "userdata bytes={}", text.len()),
            VmVerb::Device(verb) => write!(f, "{verb}"),
            VmVerb::Move { storage, volume } => {
                write!(f, "move storage={}", quote(storage))?;
                quoted_attr(f, "volume", volume.as_deref())
            }
            VmVerb::Update { image, rollback, options } => {
                f.write_str("update")?;
                quoted_attr(f, "image", image.as_deref())?;
                f.write_str(if *rollback { " rollback=yes" } else { "" })?;
                f.write_str(if options.takes_settings { " settings=yes" } else { "" })?;
                f.write_str(if options.permits_protected { " protected=yes" } else { "" })?;
                quoted_attr(f, "snapshot", blixard_text::comma_list::print_any(&options.snapshots_of).as_deref())
            }
            VmVerb::Rollback => f.write_str("rollback"),
            VmVerb::AwaitShare { path } => write!(f, "await-share path={}", quote(path)),
            VmVerb::ForgetShare { path } => write!(f, "forget-share path={}", quote(path)),
            VmVerb::UndoRecovery { kept } => {
                f.write_str("undo-recovery")?;
                quoted_attr(f, "kept", kept.as_deref())
            }
            VmVerb::BlankDisk => f.write_str("blank-disk"),
            VmVerb::PlaceDisk => f.write_str("place-disk"),
            VmVerb::Clone { snapshot, name, with_image } => {
                write!(f, "clone snapshot={}{}", quote(snapshot), if *with_image { " with-image=yes" } else { "" })?;
                quoted_attr(f, "name", name.as_deref())
            }
            VmVerb::Suspend => f.write_str("suspend"),
            VmVerb::SnapshotMemory { name, note } => {
                f.write_str("snapshot memory=yes")?;
                quoted_attr(f, "name", name.as_deref())?;
                quoted_attr(f, "note", note.as_deref())
            }
            VmVerb::Fork { snapshot, name, changes } => {
                write!(f, "fork snapshot={}{changes}", quote(snapshot))?;
                quoted_attr(f, "name", name.as_deref())
            }
            VmVerb::CloneCurrent { name } => {
                f.write_str("clone")?;
                quoted_attr(f, "name", name.as_deref())
            }
            VmVerb::Snapshot { name, origin, note } => {
                f.write_str("snapshot")?;
                quoted_attr(f, "name", name.as_deref())?;
                write!(f, " origin={origin}")?;
                quoted_attr(f, "note", note.as_deref())
            }
            VmVerb::Migrate { node, bandwidth } => {
                f.write_str("migrate")?;
                quoted_attr(f, "node", node.as_deref())?;
                quoted_attr(f, "bandwidth", bandwidth.map(size::print).as_deref())
            }
            VmVerb::MigrateCancel => f.write_str("migrate-cancel"),
            VmVerb::Revert { name, with_image } => {
                write!(f, "revert name={}{}", quote(name), if *with_image { " with-image=yes" } else { "" })
            }
            VmVerb::RemoveSnapshot { name } => write!(f, "remove-snapshot name={}", quote(name)),
        }
    }
}

impl fmt::Display for OperationRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let saved = match self {
            OperationRequest::Backup { vm, .. } => return write!(f, "vms/{vm}/save start"),
            OperationRequest::RestoreDisk { saved, replace, .. } => {
                write!(f, "operations/restore fill replace={}", blixard_text::yes_no::print(*replace))?;
                saved
            }
            OperationRequest::RestoreVm { saved, spec } => {
                write!(f, "operations/restore create image={}", quote(&spec.image))?;
                saved
            }
        };
        quoted_attr(f, "name", saved.name.as_deref())?;
        quoted_attr(f, "owner", saved.owner.as_deref())?;
        unquoted_attr(f, "trial", saved.is_trial.then_some("yes"))?;
        unquoted_attr(f, "identity", saved.identity)
    }
}

impl fmt::Display for NodeVerb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            NodeVerb::Promote => "promote",
            NodeVerb::Demote => "demote",
            NodeVerb::Remove => "remove",
            NodeVerb::Cordon => "cordon",
            NodeVerb::Drain => "drain",
            NodeVerb::Undrain => "undrain",
            NodeVerb::Leave => "leave",
            NodeVerb::Forget => "forget",
            NodeVerb::UndrainAndReturn => "undrain return=yes",
        })
    }
}

impl fmt::Display for NodeChanges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let percent = |ratio: Option<u32>| ratio.map(percent::print);
        quoted_attr(f, "labels", self.labels.as_ref().map(|labels| labels.join(",")).as_deref())?;
        unquoted_attr(f, "memory-ratio", percent(self.memory_percent))?;
        unquoted_attr(f, "cpu-ratio", percent(self.cpus_percent))?;
        unquoted_attr(f, "disk-ratio", percent(self.disk_percent))
    }
}

impl fmt::Display for Conditions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        unquoted_attr(f, "version", self.version)?;
        quoted_attr(f, "id", self.key.as_deref())
    }
}

impl fmt::Display for MigrationReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            MigrationReport::Progress(progress) => write!(f, "{} sent={}", progress.phase, progress.sent_bytes),
            MigrationReport::Received { pid } => write!(f, "received pid={pid}"),
            MigrationReport::Failed { reason } => write!(f, "failed why={}", quote(reason)),
        }
    }
}

impl fmt::Display for VmReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            VmReport::Started { pid } => write!(f, "started pid={pid}"),
            VmReport::SshKeys { round, error } => write!(f, "ssh-keys round={round} error={}", quote(error)),
            VmReport::Device { change, error } => {
                write!(f, "device {change}")?;
                quoted_attr(f, "error", error.as_deref())
            }
            VmReport::GuestReady => f.write_str("guest-ready"),
            VmReport::QemuGaReady => f.write_str("guest-ready agent=qemu-ga"),
            VmReport::GuestAddresses(all) => write!(f, "guest-addresses count={}", all.len()),
            VmReport::GuestReset => f.write_str("guest-reset"),
            VmReport::DiskLate { copy, reason } => write!(f, "disk-late copy={copy} why={}", quote(reason)),
            VmReport::DiskHere { copy } => write!(f, "disk-here copy={copy}"),
            VmReport::CloudInit(report) => write!(f, "cloud-init status={}", report.status),
            VmReport::DiskGrown { bytes } => write!(f, "disk-grown size={}", size::print(*bytes)),
            VmReport::DiskWrite(write) => write!(f, "disk-write status={} why={}", write.status, quote(&write.error)),
            VmReport::Health { state, reason } => write!(f, "health state={state} why={}", quote(reason)),
            VmReport::Service(ServiceStatus::Preparing) => f.write_str("service preparing"),
            VmReport::Service(ServiceStatus::AwaitingShare(path)) => write!(f, "service waiting share={}", quote(path)),
            VmReport::Service(ServiceStatus::Running { .. }) => f.write_str("service running"),
            VmReport::Service(ServiceStatus::Failed(reason)) => write!(f, "service failed why={}", quote(reason)),
            VmReport::ShareForgotten { path, .. } => write!(f, "share-forgotten path={}", quote(path)),
            VmReport::ExpiryDue => f.write_str("expiry-due"),
            VmReport::Idle => f.write_str("idle"),
            // The use may name the guest's peers, which are private.
            VmReport::KeptAwake { .. } => f.write_str("kept-awake"),
            VmReport::UnmountedData(all) => write!(f, "unmounted-data count={}", all.len()),
            VmReport::HostdevProblems(all) => write!(f, "hostdev-problems count={}", all.len()),
            VmReport::FileSystems(all) => write!(f, "file-systems count={}", all.len()),
            VmReport::GrowFailed { bytes } => write!(f, "grow-failed disk={}", size::print(*bytes)),
            VmReport::Wake => f.write_str("wake"),
            VmReport::EarlyCheckFailure { reason } => write!(f, "early-check-failure why={}", quote(reason)),
            VmReport::RestartUnhealthy => f.write_str("restart-unhealthy"),
            VmReport::DiskJob {
                job,
                outcome: DiskJobOutcome::Done { .. } | DiskJobOutcome::Saved { memory: Ok(_), .. },
                ..
            } => write!(f, "disk-job-done {job}"),
            VmReport::DiskJob {
                job,
                outcome: DiskJobOutcome::Failed(reason) | DiskJobOutcome::Saved { memory: Err(reason), .. },
                ..
            } => {
                write!(f, "disk-job-failed {job} why={}", quote(reason))
            }
            VmReport::Irreversible { operation } => write!(f, "irreversible operation={operation}"),
            VmReport::VolumeSearched { found, .. } => write!(f, "disk-searched found={}", found.is_some()),
            VmReport::VolumeMissing { reason } => write!(f, "disk-missing why={}", quote(reason)),
            VmReport::StorageMove { copy, .. } => write!(f, "storage-move copy={copy}"),
            VmReport::SnapshotsFound { snapshots } => write!(f, "snapshots-found count={}", snapshots.len()),
            VmReport::SnapshotDue { .. } => f.write_str("snapshot-due"),
            VmReport::Hardware(hardware) => write!(
                f,
                "hardware machine-type={} cpu-model={}",
                quote(&hardware.machine_type),
                quote(&hardware.cpu_model)
            ),
            VmReport::Migration { id, report } => write!(f, "migration={id} {report}"),
            VmReport::Paused => f.write_str("paused"),
            VmReport::Resumed => f.write_str("resumed"),
            VmReport::Failed { message, may_retry } => write!(f, "failed retry={may_retry} why={}", quote(message)),
            VmReport::PoweredOff => f.write_str("powered-off"),
            VmReport::Ended => f.write_str("ended"),
            VmReport::EarlierProcessExited => f.write_str("earlier-process-exited"),
            VmReport::Fenced => f.write_str("fenced"),
            VmReport::RetryDue => f.write_str("retry-due"),
            VmReport::Removed => f.write_str("removed"),
            VmReport::Trouble { message } | VmReport::Condition { message, .. } => {
                write!(f, "trouble why={}", quote(message))
            }
        }
    }
}

impl std::fmt::Display for super::InputStep {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Stage { part, .. } => write!(f, "stage start={} bytes={}", part.start, part.bytes),
            Self::Commit { part } => write!(f, "commit start={} bytes={}", part.start, part.bytes),
            Self::Copies { hashes, present } => {
                write!(f, "copies count={} present={}", hashes.len(), yes_no::print(*present))
            }
            Self::Fail { message } => write!(f, "fail error={}", quote(message)),
        }
    }
}

impl fmt::Display for JobVerb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            JobVerb::Go => "go",
            JobVerb::Cancel => "cancel",
            JobVerb::Retry => "retry",
            JobVerb::RetryWithDependents => "retry dependents=yes",
            JobVerb::RetryLost => "retry lost=yes",
            JobVerb::Delete => "delete",
        })
    }
}

impl fmt::Display for AdapterVerb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (verb, node) = match self {
            AdapterVerb::Disable { node } => ("disable", node),
            AdapterVerb::Enable { node } => ("enable", node),
        };
        f.write_str(verb)?;
        quoted_attr(f, "node", node.as_deref())
    }
}

impl fmt::Display for JobReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            JobReport::Started { pid, adapter } => {
                write!(f, "started pid={pid} adapter={}", quote(adapter))
            }
            JobReport::Returned { message } => write!(f, "returned why={}", quote(message)),
            JobReport::Ended { exit } => write!(f, "ended how={}", quote(&exit.how.to_string())),
            JobReport::Refused { message, may_retry } => {
                write!(f, "refused retry={may_retry} why={}", quote(message))
            }
            JobReport::Lost { message } => write!(f, "lost why={}", quote(message)),
        }
    }
}
