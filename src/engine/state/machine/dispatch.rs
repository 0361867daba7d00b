//! Command dispatch: the rules gate, the idempotency key, the permission, and then the entity's handler.
//!
//! The matches here have no wildcard arm, so a new command does not compile until it has a permission and a handler.

use crate::accepted_risks::{forget_risks_of_removed, set_accepted};
use crate::archive::emit::{archive_session, prune_history};
use crate::backup::apply::plan_verb;
use crate::call::{self, Call};
use crate::declaration::{declare, leave_sets};
use crate::family::rights;
use crate::family::settle::settle_families;
use crate::hook::apply::{create_hook, delete_hooks_of, hook_verb};
use crate::hook::table::spool_events;
use crate::hostdev::apply::{drop_hostdev_user, hostdev_verb, record_inventory};
use crate::image::apply::{
    image_removed_from_node, import_image, import_report, record_image_copy, register_image, set_image_users,
    set_upload_size,
};
use crate::image::catalogue;
use crate::image::owner::check_image_owner;
use crate::image::removal::{delete_image, prune};
use crate::job::adapters::{adapter_verb, announce_adapters};
use crate::job::apply::{append_job_input, create_job, job_report, job_verb, resume_drains, store_job_input};
use crate::job::eviction::recall::{recall_job, recall_members};
use crate::job::lifecycle::cancel_job;
use crate::job::recurring::create_due_runs;
use crate::machine::bootstrap::bootstrap;
use crate::machine::entry::Effects;
use crate::network::apply::{create_pool, delete_pool, set_pool};
use crate::network::attachment::follow_nodes;
use crate::node::apply::{NodeUpArgs, node_down, node_shutting_down, node_up, node_verb, set_node};
use crate::node::clock::{follow_step, report_clock};
use crate::node::health::report_node_health;
use crate::node::lease::{expire_lease, renew_lease};
use crate::node::membership::{NodeJoinArgs, announce_node, replace_raft_id};
use crate::node::platform::report_platform;
use crate::node::upgrade::force_rules;
use crate::node::votes::record_voters;
use crate::operation::apply::{create_operation, expire_operations, operation_verb};
use crate::operation::update::step::settle_updates;
use crate::queue::apply::queue_verb;
use crate::scheduler::job_dispatch::settle_jobs;
use crate::scheduler::reschedule::settle_vms;
use crate::secret::apply::{delete_secrets_of, secret_verb};
use crate::secret::keys::{KeyVerb, key_verb};
use crate::settings::set_settings;
use crate::sharing::unshare_all;
use crate::storage::apply::storage_verb;
use crate::tofu::apply::{disown_workspaces, expire_workspaces, tofu_verb};
use crate::transaction::Transaction;
use crate::transaction::context::Context;
use crate::user::external::{self, ExternalVerb};
use crate::vm::apply::{vm_report, vm_verb};
use crate::vm::create::create_vm;
use crate::vm::expiry::expire_vms;
use crate::vm::uploads::{expire_uploads, store_upload};
use crate::volume::named::restore::replace_missing;
use crate::volume::named::{apply::volume_verb, create::create_volume, report::volume_report, settle::settle_volumes};
use crate::volume::snapshot::remove_unused_snapshots;
use crate::{
    AccessTarget, CallId, Command, ENTRY_FORMAT, Entry, JobId, Permission, PlanVerb, Principal, Reply, State,
    StorageVerb, TokenVerb, recovery,
};
use blixard_text::Refusal;
use blixard_util::mutants::{Mutant, injected};

/// Runs an admitted entry's commands and their consequences. After a refusal the state must be discarded.
pub(crate) fn run_entry(state: &mut State, entry: &Entry) -> Result<Effects, Refusal> {
    let mut cx = Context::new(state.seq, state.now, entry.id);
    cx.keeps_history = state.keeps_history();
    cx.rules = state.rules();
    let mut tx = Transaction { state, cx: &mut cx, by: &entry.by, jobs_changed: 0 };
    let replies = run_commands(&mut tx, &entry.commands)?;
    spool_events(state, &cx);
    let (events, archive) = cx.finish(&mut state.directories);
    Ok(Effects { outcome: Ok(replies), events, archive })
}

fn run_commands(tx: &mut Transaction<'_>, commands: &[Command]) -> Result<Vec<Reply>, Refusal> {
    let stored_inputs = tx.state.jobs.stored_input_count();
    follow_step(tx);
    // Before the commands, so that expired uploads do not count against the limits.
    expire_workspaces(tx);
    expire_uploads(tx.state);
    expire_operations(tx)?;
    if matches!(tx.by, Principal::User(_)) && tx.cx.keeps_history && tx.rules().records_actors() {
        tx.cx.actor = Some(tx.user().into());
    }
    let replies = match commands {
        [verbs @ .., Command::Call] => run_call(tx, verbs)?,
        _ => run_each(tx, commands, None)?,
    };
    tx.cx.actor = None;
    loop {
        expire_vms(tx)?;
        let has_updated = settle_updates(tx);
        remove_unused_snapshots(tx);
        settle_vms(tx)?;
        settle_volumes(tx);
        settle_jobs(tx);
        let has_ended_child = settle_families(tx, cancel_job);
        if !call::run::settle(tx, dispatch) && !has_ended_child && !has_updated {
            break;
        }
    }
    leave_sets(tx);
    forget_risks_of_removed(tx);
    if tx.state.jobs.stored_input_count() < stored_inputs {
        resume_drains(tx);
    }
    Ok(replies)
}

fn run_call(tx: &mut Transaction<'_>, verbs: &[Command]) -> Result<Vec<Reply>, Refusal> {
    check_rules(tx, &Command::Call)?;
    if verbs.len() > call::VERBS_MAX {
        return Err(Refusal::invalid(format!("invalid call: one write may have {} verbs", call::VERBS_MAX)));
    }
    if let Some(earlier) = repeated_call(tx, verbs) {
        return Ok([run_each(tx, verbs, None)?, vec![Reply::Created(earlier.0)]].concat());
    }
    let id = CallId(tx.cx.seq);
    tx.cx.call = Some(id);
    let mut call = Call::new(verbs.len());
    let mut replies = run_each(tx, verbs, Some(&mut call))?;
    call.finish(tx, id);
    replies.push(Reply::Created(id.0));
    Ok(replies)
}

/// The earlier call that all of these verbs have their keys from.
fn repeated_call(tx: &Transaction<'_>, verbs: &[Command]) -> Option<CallId> {
    let call_of = |verb: &Command| tx.state.idempotency_keys.call(tx.user(), verb.idempotency_key()?);
    let first = call_of(verbs.first()?)?;
    let is_recorded = tx.state.calls.get(first).is_some_and(|call| call.verbs == verbs.len());
    (is_recorded && verbs.iter().all(|verb| call_of(verb) == Some(first))).then_some(first)
}

fn run_each(
    tx: &mut Transaction<'_>,
    commands: &[Command],
    mut call: Option<&mut Call>,
) -> Result<Vec<Reply>, Refusal> {
    let mut replies = Vec::with_capacity(commands.len());
    for (index, command) in commands.iter().enumerate() {
        let reply = run_idempotent(tx, command, call.as_deref_mut()).map_err(|refusal| match commands.len() {
            1 => refusal,
            _ => refusal.with_index(index),
        })?;
        settle_volumes(tx);
        call::run::after_command(tx, command, &reply);
        replies.push(reply);
    }
    Ok(replies)
}

fn run(tx: &mut Transaction<'_>, command: &Command, call: Option<&mut Call>) -> Result<Reply, Refusal> {
    match call {
        Some(call) => call.run(tx, command, dispatch),
        None => dispatch(tx, command),
    }
}

/// Runs a command, or returns its earlier reply if its idempotency key was already used.
fn run_idempotent(tx: &mut Transaction<'_>, command: &Command, call: Option<&mut Call>) -> Result<Reply, Refusal> {
    check_rules(tx, command)?;
    let Some(key) = command.idempotency_key() else { return run(tx, command, call) };
    let user = tx.user();
    if let Some(reply) =
        tx.state.idempotency_keys.lookup(user, key, command)?.filter(|_| !injected(Mutant::KeyForgotten))
        && !is_schedule_gone(tx, command, &reply)
    {
        if let Some(call) = call {
            call.repeat(tx, tx.state.idempotency_keys.call(user, key), &reply);
        }
        return Ok(reply);
    }
    let reply = run(tx, command, call)?;
    let is_unfinished = |id| tx.state.jobs.is_unfinished(id);
    tx.state.idempotency_keys.insert((user, key), command, reply.clone(), tx.cx.now, is_unfinished);
    if let Some(call) = tx.cx.call {
        tx.state.idempotency_keys.set_call(user, key, call);
    }
    Ok(reply)
}

/// Refuses a command that needs newer rules.
fn check_rules(tx: &Transaction<'_>, command: &Command) -> Result<(), Refusal> {
    let rules = tx.rules().number();
    // `since` visits every attribute, which an upgraded cluster is spared.
    if rules >= ENTRY_FORMAT || command.since() <= rules || command.sets_rules() {
        return Ok(());
    }
    let needed = command.since();
    Err(Refusal::again(format!(
        "busy: this command needs rules {needed} and the cluster has rules {rules}: upgrade every node first"
    )))
}

/// Whether the idempotency key refers to a recurring job that has since been removed. Such a job is recreated;
/// otherwise the caller would never learn that it is missing.
fn is_schedule_gone(tx: &Transaction<'_>, command: &Command, reply: &Reply) -> bool {
    match (command, reply) {
        (Command::JobNew { request, .. }, Reply::Created(id)) => {
            request.spec.schedule.is_some() && tx.state.jobs.get(JobId(*id)).is_none()
        }
        _ => false,
    }
}

/// Checks the permissions that do not depend on an existing object.
fn authorize(tx: &Transaction<'_>, command: &Command) -> Result<(), Refusal> {
    let create = |file| tx.check_permission(AccessTarget::Cluster, Permission::Create, file);
    let administer = |file| tx.check_permission(AccessTarget::Cluster, Permission::Administer, file);
    match command {
        // There are no users before bootstrap, and the handler refuses a second one.
        Command::Init { .. } => Ok(()),
        // The handler checks, once it has found the object.
        Command::Vm { .. }
        | Command::Volume { .. }
        | Command::OperationNew(_)
        | Command::Operation { .. }
        | Command::Job { .. }
        | Command::JobInput { .. }
        | Command::JobInputStore { .. }
        | Command::Node { .. }
        | Command::NodeSet { .. }
        | Command::ImageForget { .. }
        | Command::ImageSetUsers { .. }
        | Command::ImagePrune { .. }
        | Command::Declare(_)
        | Command::Risk { .. }
        | Command::ImageSetSize { .. } => Ok(()),
        // They change nothing that a user can see, and the verb beside them is checked.
        Command::RecallJob(_) | Command::RecallMembers { .. } | Command::Call => Ok(()),
        // It has taken place, whatever the user may do by now.
        Command::VmSession { .. } => Ok(()),
        Command::Token { user, verb: TokenVerb::IssueOwn { .. } | TokenVerb::RevokeOwn { .. } }
            if user == tx.user() && !tx.state.users.is_locked_out(user) =>
        {
            Ok(())
        }
        Command::VmNew { .. } => create("vms/new"),
        Command::VolumeNew { .. } => create("volumes/new"),
        Command::JobNew { .. } => create("jobs/new"),
        Command::ImageImport { .. } => create("images/new"),
        Command::HookNew { .. } => create("hooks/new"),
        Command::Upload { .. } => create("upload"),
        Command::ImageRegister { .. } if *tx.by == Principal::Agent => Ok(()),
        Command::ImageRegister { .. } => administer("images"),
        Command::Catalogue { .. } => administer("catalogue/ctl"),
        Command::SettingsSet { .. } => administer("ctl"),
        Command::InviteNew { .. } => administer("nodes/new"),
        Command::Recover { .. } => administer("nodes"),
        Command::PoolNew { .. } => administer("ipam/new"),
        Command::PoolSet { .. } | Command::PoolDelete { .. } => administer("ipam"),
        Command::UserNew { .. } | Command::UserNewWithin { .. } => administer("users/new"),
        Command::UserSet { .. }
        | Command::UserSetWithin { .. }
        | Command::UserChange { .. }
        | Command::User { .. }
        | Command::UserDelete { .. }
        | Command::Token { .. }
        | Command::External(ExternalVerb::Bind { .. })
        | Command::CertificateRevoke { .. } => administer("users"),
        Command::Storage { verb: StorageVerb::Probed { .. } | StorageVerb::Measured(_), .. }
        | Command::Plan { verb: PlanVerb::Due { .. } | PlanVerb::Report { .. }, .. } => tx.require_agent(),
        Command::Storage { .. } => administer("storage"),
        Command::Plan { .. } => administer("backups"),
        Command::Hostdev { .. } => administer("hostdevs"),
        Command::Routes { .. } => administer("jobs/routes"),
        Command::Queue { .. } => administer("jobs/queues"),
        Command::Adapter { .. } => administer("adapters"),
        // The handler checks, because the right depends on the verb and the object.
        Command::Secret { .. } | Command::Hook { .. } | Command::Tofu { .. } => Ok(()),
        Command::ClusterKey { verb: KeyVerb::Rotate | KeyVerb::Exported { .. } } => administer("secrets/ctl"),
        Command::ClusterKey { verb: KeyVerb::Add { .. } | KeyVerb::Held { .. } } => tx.require_agent(),
        Command::NodeUp { .. }
        | Command::NodeDown
        | Command::NodeShuttingDown
        | Command::RaiseRules { .. }
        | Command::NodeJoin { .. }
        | Command::NodeRaftNew { .. }
        | Command::NodeReach { .. }
        | Command::NodeHealth { .. }
        | Command::NodeClock(_)
        | Command::Ingress(_)
        | Command::External(ExternalVerb::LogIn(_) | ExternalVerb::EndLogins(_))
        | Command::NodePlatform(_)
        | Command::HostDevices { .. }
        | Command::NodeAdapters { .. }
        | Command::LeaseRenew { .. }
        | Command::LeaseExpire { .. }
        | Command::Votes { .. }
        | Command::VmReport { .. }
        | Command::VolumeReport { .. }
        | Command::RecoveryReport { .. }
        | Command::JobReport { .. }
        | Command::JobRuns { .. }
        | Command::JobsDue
        | Command::HistoryPrune { .. }
        | Command::ImageReport { .. }
        | Command::ImageCopy { .. } => tx.require_agent(),
    }
}

fn dispatch(tx: &mut Transaction<'_>, command: &Command) -> Result<Reply, Refusal> {
    let Some(guest) = tx.guest() else { return handle(tx, command) };
    rights::authorize(tx.state, guest, command)?;
    let reply = handle(tx, command)?;
    rights::record(tx, guest, command, &reply);
    Ok(reply)
}

fn handle(tx: &mut Transaction<'_>, command: &Command) -> Result<Reply, Refusal> {
    authorize(tx, command)?;
    let (user, State { users, vms, nodes, ipam, routes, .. }) = (tx.user(), &mut *tx.state);
    match command {
        Command::Init { cluster, node, admin, admin_uid, rules } => {
            bootstrap(tx, cluster, node, (admin, *admin_uid), *rules)
        }
        Command::Call => Err(Refusal::invalid("invalid entry: only its last command can make it a call")),
        Command::SettingsSet { changes } => set_settings(tx, changes.clone()),
        Command::Declare(declaration) => declare(tx, declaration),
        Command::Risk { name, subject, is_accepted } => set_accepted(tx, name, subject.as_ref(), *is_accepted),
        Command::HistoryPrune { before_ms } => Ok(prune_history(tx.cx, *before_ms)),

        Command::VmNew { name, spec, .. } => create_vm(tx, name.as_deref(), spec, &tx.account()),
        Command::Vm { vm, verb, conditions } => vm_verb(tx, *vm, verb, conditions),
        Command::VmSession { vm, session } => Ok(archive_session(tx, *vm, session)),
        Command::VmReport { vm, generation, report } => vm_report(tx, *vm, *generation, report),
        Command::VolumeNew { name, source: crate::VolumeSource::Restore, changes } => {
            replace_missing(tx, name, changes)
        }
        Command::VolumeNew { name, source, changes } => create_volume(tx, name, source, changes),
        Command::Volume { volume, verb, conditions } => volume_verb(tx, *volume, verb, conditions),
        Command::VolumeReport { volume, report } => volume_report(tx, *volume, report),
        Command::Storage { name, verb } => storage_verb(tx, name, verb),
        Command::Plan { name, verb } => plan_verb(tx, name, verb),
        Command::Hostdev { name, verb } => hostdev_verb(tx, name, verb),
        Command::HostDevices { node, devices } => record_inventory(tx, *node, devices),
        Command::OperationNew(request) => create_operation(tx, request),
        Command::Operation { operation, verb } => operation_verb(tx, *operation, *verb),

        Command::JobNew { request, .. } => create_job(tx, request),
        Command::Job { job, verb, conditions } => job_verb(tx, *job, verb, conditions),
        Command::RecallJob(job) => recall_job(tx, job),
        Command::RecallMembers { array, members } => recall_members(tx, *array, members),
        Command::JobInput { job, bytes, end } => append_job_input(tx, *job, bytes, *end),
        Command::JobInputStore { job, step } => store_job_input(tx, *job, step),
        Command::JobReport { job, attempt, report } => job_report(tx, *job, *attempt, report),
        Command::JobRuns { job, version, runs_ms, done_ms, next_ms } => {
            create_due_runs(tx, *job, *version, runs_ms, (*done_ms, *next_ms))
        }
        // Time-driven changes run at the end of every entry.
        Command::JobsDue => Ok(Reply::Unchanged),
        Command::Routes { text, add } => routes.write(tx.cx, text, *add),
        Command::Queue { name, verb } => queue_verb(tx, name, verb),
        Command::Adapter { name, verb } => adapter_verb(tx, name, verb),
        Command::NodeAdapters { adapters, broken } => announce_adapters(tx, adapters, broken),

        Command::NodeUp { host_boot, hypervisor, memory_bytes, cpus, vcpus_max, arch, disk_bytes } => {
            let (memory_bytes, cpus, vcpus_max, disk_bytes) = (*memory_bytes, *cpus, *vcpus_max, *disk_bytes);
            node_up(tx, &NodeUpArgs { host_boot, hypervisor, memory_bytes, cpus, vcpus_max, arch, disk_bytes })
        }
        Command::NodeDown => node_down(tx),
        Command::NodeShuttingDown => node_shutting_down(tx),
        Command::NodePlatform(platform) => report_platform(tx, platform),
        Command::NodeHealth { problems } => report_node_health(tx, problems),
        Command::Ingress(report) => Ok(crate::ingress::reported(tx, report)),
        Command::NodeClock(report) => Ok(report_clock(tx, tx.cx.node, *report)),
        Command::Node { node, verb, conditions } => node_verb(tx, *node, *verb, conditions),
        Command::NodeSet { node, changes, conditions } => set_node(tx, *node, changes, conditions),
        Command::Recover { node, request } => recovery::apply::recover(tx, *node, request),
        Command::RecoveryReport { vm, attempt, report } => recovery::apply::reported(tx, *vm, *attempt, report),
        Command::InviteNew { secret_sha256, role, expires_ms } => {
            nodes.invite(tx.cx, user, *secret_sha256, *role, *expires_ms)
        }
        Command::NodeJoin { secret_sha256, name, address, entry_format, release } => {
            let join = NodeJoinArgs { secret_sha256, name, address, entry_format: *entry_format, release };
            let reply = nodes.join(tx.cx, users, &join)?;
            follow_nodes(tx).map(|()| reply)
        }
        Command::NodeRaftNew { node, previous } => replace_raft_id(tx, *node, *previous),
        Command::NodeReach { address, entry_format, release } => {
            let reply = announce_node(tx, address, *entry_format, release)?;
            follow_nodes(tx).map(|()| reply)
        }
        Command::RaiseRules { rules } => force_rules(tx, *rules),
        Command::LeaseRenew { counter, length_ms, .. } => renew_lease(tx, *counter, *length_ms),
        Command::LeaseExpire { node, counter } => expire_lease(tx, *node, *counter),
        Command::Votes { previous_seq, voters, next } => record_voters(tx, *previous_seq, voters, *next),

        Command::ImageRegister { name, size_bytes, sha256 } => register_image(tx, name, *size_bytes, sha256),
        Command::ImageForget { name } if *tx.by == Principal::Agent => image_removed_from_node(tx, name),
        Command::ImageForget { name } => check_image_owner(tx, name).and_then(|()| delete_image(tx, name)),
        Command::Catalogue { name, entry } => catalogue::set_entry(tx, name, entry.as_ref()),
        Command::ImageImport { name, request } => import_image(tx, name, request),
        Command::ImageSetUsers { name, users } => {
            check_image_owner(tx, name).and_then(|()| set_image_users(tx, name, users))
        }
        Command::ImagePrune { name } => prune(tx, name),
        Command::ImageSetSize { name, size_bytes } => set_upload_size(tx, name, *size_bytes),
        Command::ImageReport { name, attempt, report } => import_report(tx, name, *attempt, report),
        Command::ImageCopy { name, sha256, present, damaged } => {
            record_image_copy(tx, name, sha256, *present, *damaged)
        }

        Command::Secret { name, verb } => secret_verb(tx, name, verb),
        Command::ClusterKey { verb } => key_verb(tx, verb),
        Command::Upload { prefix, chunk } => store_upload(tx, prefix.as_deref(), chunk),

        Command::HookNew { name, changes, .. } => create_hook(tx, name.as_deref(), changes),
        Command::Hook { hook, verb } => hook_verb(tx, *hook, verb),

        Command::Tofu { name, verb } => tofu_verb(tx, name, verb),

        Command::PoolNew { name, network, gateway, reserved, settings } => {
            create_pool(tx, name, *network, *gateway, reserved, settings)
        }
        Command::PoolSet { name, changes } => set_pool(tx, name, changes),
        Command::PoolDelete { name } => delete_pool(ipam, tx.cx, name),

        Command::UserNew { name, role, uid } => users.create(tx.cx, name, *role, *uid),
        Command::UserSet { name, role, uid } => users.set(tx.cx, name, *role, *uid),
        Command::UserNewWithin { name, role, uid, within, quota } => {
            let reply = users.set_confined(tx.cx, vms, name, (*role, *uid), within, true)?;
            Ok(users.set_quota(tx.cx, name, quota, reply))
        }
        Command::UserSetWithin { name, role, uid, within } => {
            users.set_confined(tx.cx, vms, name, (*role, *uid), within, false)
        }
        Command::UserChange { name, role, uid, within, quota } => {
            let reply = users.change(tx.cx, vms, name, *role, *uid, within.as_deref())?;
            Ok(users.set_quota(tx.cx, name, quota, reply))
        }
        Command::User { name, verb } => users.apply_verb(tx.cx, name, *verb),
        Command::Token { user, verb } => users.token_verb(tx.cx, user, verb),
        Command::External(verb) => external::apply(tx.state, tx.cx, verb),
        Command::UserDelete { name } => {
            let reply = users.delete(tx.cx, name)?;
            delete_secrets_of(tx, name)?;
            delete_hooks_of(tx, name);
            disown_workspaces(tx, name);
            drop_hostdev_user(tx, name);
            unshare_all(tx, name).map(|()| reply)
        }
        Command::CertificateRevoke { name, serial } => users.revoke_certificate(tx.cx, name, serial),
    }
}
