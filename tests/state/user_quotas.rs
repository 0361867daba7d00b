//! The quotas that admins set: each path that raises usage is checked, and nothing else is refused.

use crate::cluster::{Cluster, image, new_vm, node_up, spec, user, verb};
use crate::jobs::{cluster, ended, job_spec, job_verb};
use crate::reschedule::{expire_lease, ha_spec, node_of, node_report, placed_at, three_nodes};
use crate::steps::Step;
use crate::transitions::failed;
use blixard::engine::state::QuotaResource::{self, Cpus, Disk, Images, Memory, QueuedJobs, Vms};
use blixard::engine::state::image::{ImportReport, ImportRequest};
use blixard::engine::state::restore::FirstNode;
use blixard::engine::state::rules::RULES_STORED_INPUT;
use blixard::engine::state::schedule::{DueRuns, JobSchedule, MissedPolicy, OverlapPolicy};
use blixard::engine::state::{
    ActualState, Command, DiskFormat, DiskImage, ExitKind, Firmware, JobId, JobSpec, JobState, JobVerb, Principal,
    QueueVerb, QuotaChanges, Reply, Role, SpecChanges, State, Usage, VmReport, VmSpec, VmVerb,
};
use blixard::text::Code;
use proptest::prelude::*;

const MIB: u64 = 1 << 20;
const HOUR_MS: u64 = 3_600_000;

fn quota_change(name: &str, resource: QuotaResource, limit: Option<u64>) -> Command {
    let quota = QuotaChanges([(resource, limit)].into());
    Command::UserChange { name: name.to_owned(), role: None, uid: None, within: None, quota }
}

fn set_limit(cluster: &mut Cluster, name: &str, resource: QuotaResource, limit: u64) {
    cluster.submit_ok(user("root"), quota_change(name, resource, Some(limit)));
}

fn created(cluster: &mut Cluster, name: &str, command: Command) -> u64 {
    let Reply::Created(id) = cluster.submit_ok(user(name), command) else { panic!("nothing was created") };
    id
}

#[track_caller]
fn assert_over_quota(cluster: &mut Cluster, name: &str, command: Command, expected: &str) {
    let (code, message) = cluster.submit_err(user(name), command);
    assert!(code == Code::OverQuota && message.contains(expected), "{code:?}: {message}");
}

fn set(vm: u64, changes: SpecChanges) -> Command {
    verb(vm, VmVerb::Set { name: None, changes })
}

fn set_memory(vm: u64, mib: u64) -> Command {
    set(vm, SpecChanges { memory_bytes: Some(mib * MIB), ..SpecChanges::default() })
}

fn new_job(spec: JobSpec) -> Command {
    Command::JobNew { request: Box::new(spec.into()), key: None }
}

fn later_job(cluster: &Cluster) -> JobSpec {
    JobSpec { at_ms: Some(cluster.now_ms + 1_000 * HOUR_MS), ..job_spec() }
}

fn finish(cluster: &mut Cluster, job: u64) {
    cluster.job_report(job, ended(ExitKind::Code(0))).unwrap();
}

#[test]
fn only_admins_set_quotas_and_a_change_keeps_the_other_limits() {
    let mut cluster = cluster();
    let limits =
        |cluster: &Cluster| [Vms, Cpus].map(|kind| cluster.state.users.named("ann").unwrap().quota.limit(kind));
    assert_eq!(limits(&cluster), [None, None]);
    assert_eq!(cluster.submit_err(user("ann"), quota_change("ann", Vms, None)).0, Code::Denied);
    for reply in [Reply::Done, Reply::Unchanged] {
        assert_eq!(cluster.submit_ok(user("root"), quota_change("ann", Vms, Some(1))), reply);
    }
    set_limit(&mut cluster, "ann", Cpus, 2);
    cluster.submit_ok(user("root"), Command::UserSet { name: "ann".into(), role: Role::Admin, uid: Some(9) });
    assert_eq!(limits(&cluster), [Some(1), Some(2)]);
    cluster.submit_ok(user("root"), quota_change("ann", Vms, None));
    assert_eq!(limits(&cluster), [None, Some(2)]);
    assert_eq!(quota_change("ann", Memory, Some(1 << 30)).to_string(), "users/ann set memory-max=1G");
}

#[test]
fn a_quota_needs_every_node_upgraded() {
    let mut cluster = Cluster::empty();
    let (name, rules) = (|| "root".to_owned(), Some(RULES_STORED_INPUT));
    let init = Command::Init { cluster: name(), node: name(), admin: name(), admin_uid: 0, rules };
    cluster.submit_ok(Principal::Agent, init);
    assert_eq!(cluster.submit_err(user("root"), quota_change("root", Vms, Some(1))).0, Code::Again);
}

#[test]
fn vms_and_disks_count_from_creation_and_a_write_is_checked_as_a_whole() {
    let mut cluster = cluster();
    set_limit(&mut cluster, "ann", Vms, 2);
    set_limit(&mut cluster, "ann", Disk, 100 * MIB);
    let with_disk = |mib: u64| new_vm(None, VmSpec { disk_bytes: Some(mib * MIB), ..spec() });
    let refusal = cluster.submit_all(user("ann"), vec![new_vm(None, spec()); 3]).unwrap_err();
    assert_eq!((refusal.code, refusal.index), (Code::OverQuota, Some(2)));
    assert_eq!(cluster.state.usage_of("ann"), Usage::default());

    let first = created(&mut cluster, "ann", with_disk(64));
    assert_over_quota(&mut cluster, "ann", with_disk(64), "uses 64M of disk-max=100M, and this needs 64M more");
    let resize = |mib: u64| set(first, SpecChanges { disk_bytes: Some(mib * MIB), ..SpecChanges::default() });
    assert_over_quota(&mut cluster, "root", resize(101), "user 'ann' uses 64M");
    cluster.submit_ok(user("ann"), resize(100));
    created(&mut cluster, "ann", new_vm(None, spec()));
    assert_over_quota(&mut cluster, "ann", new_vm(None, spec()), "2 of vms-max=2");
    created(&mut cluster, "bob", with_disk(500));

    // A deletion frees the quota before the node has confirmed it.
    cluster.submit_ok(user("ann"), verb(first, VmVerb::PlaceDisk));
    cluster.submit_all(user("ann"), vec![verb(first, VmVerb::Delete), with_disk(100)]).unwrap();
    assert_eq!(cluster.expect_vm(first).power.actual(), ActualState::Deleting);
}

#[test]
fn memory_counts_while_a_vm_runs_at_the_larger_of_its_current_and_next_size() {
    let mut cluster = cluster();
    set_limit(&mut cluster, "root", Memory, 512 * MIB);
    let (first, second) = (cluster.running_vm(spec()), cluster.create_vm(spec()));
    assert_over_quota(&mut cluster, "root", set_memory(first, 513), "256M of memory-max=512M");
    cluster.submit_ok(user("root"), set_memory(first, 512));
    cluster.verb(first, VmVerb::Restart).unwrap();
    cluster.submit_ok(user("root"), set_memory(first, 128));
    assert_over_quota(&mut cluster, "root", verb(second, VmVerb::Start), "512M of memory-max=512M");
    cluster.verb(first, VmVerb::Restart).unwrap();
    cluster.verb(second, VmVerb::Start).unwrap();
    assert_eq!(cluster.state.usage_of("root").memory_bytes, 384 * MIB);
}

#[test]
fn a_lowered_quota_stops_nothing_and_refuses_only_growth() {
    let mut cluster = cluster();
    let vm = cluster.running_vm(spec());
    QuotaResource::ALL.iter().for_each(|resource| set_limit(&mut cluster, "root", *resource, 0));
    assert_eq!(cluster.expect_vm(vm).power.actual(), ActualState::Running);
    cluster.report(vm, failed(true)).unwrap();
    cluster.report(vm, VmReport::RetryDue).unwrap();
    cluster.submit_ok(Principal::Agent, node_up("boot-2"));
    assert_eq!(
        (cluster.expect_vm(vm).power.actual(), cluster.expect_vm(vm).power.generation()),
        (ActualState::Starting, 3)
    );
    cluster.submit_ok(user("root"), set_memory(vm, 128));
    for allowed in [VmVerb::Restart, VmVerb::Pause, VmVerb::Resume, VmVerb::Kill] {
        cluster.verb(vm, allowed).unwrap();
    }
    cluster.report(vm, VmReport::Ended).unwrap();
    assert_over_quota(&mut cluster, "root", verb(vm, VmVerb::Start), "cpus-max=0");
    cluster.verb(vm, VmVerb::Delete).unwrap();
}

#[test]
fn the_vm_of_a_lost_node_moves_although_its_owner_is_over_quota() {
    let mut cluster = three_nodes();
    let vm = placed_at(&mut cluster, "beta", ha_spec());
    set_limit(&mut cluster, "root", Cpus, 0);
    expire_lease(&mut cluster, 2);
    assert_ne!(node_of(&cluster, vm), Some(2));
    node_report(&mut cluster, vm, VmReport::Started { pid: 9 }).unwrap();
    assert_eq!(cluster.expect_vm(vm).power.actual(), ActualState::Running);
}

fn import(name: &str, size_bytes: Option<u64>, size_follows: bool) -> Command {
    let request = ImportRequest { size_bytes, size_follows, ..ImportRequest::default() };
    Command::ImageImport { name: name.to_owned(), request }
}

/// Reports that the import has produced a file of this size, and returns the image's state.
fn finish_import(cluster: &mut Cluster, name: &str, size_bytes: u64) -> &'static str {
    let attempt = cluster.state.images.named(name).unwrap().import.as_ref().unwrap().attempt;
    let (format, firmware) = (DiskFormat::Raw, Firmware::Bios);
    let disk = DiskImage { sha256: "a".repeat(64), format, virtual_bytes: size_bytes, firmware };
    let report = ImportReport::Ready { disk, size_bytes, container: None };
    cluster.submit_ok(Principal::Agent, Command::ImageReport { name: name.to_owned(), attempt, report });
    cluster.state.images.named(name).unwrap().state_name()
}

#[test]
fn images_count_by_number_and_by_announced_and_final_size() {
    let mut cluster = cluster();
    set_limit(&mut cluster, "ann", Images, 2);
    set_limit(&mut cluster, "ann", Disk, 10 * MIB);
    cluster.submit_ok(user("ann"), import("a", Some(6 * MIB), false));
    assert_over_quota(&mut cluster, "ann", import("b", Some(6 * MIB), false), "6M of disk-max=10M");
    cluster.submit_ok(user("ann"), import("b", None, true));
    assert_over_quota(&mut cluster, "ann", import("c", None, false), "2 of images-max=2");
    let size = Command::ImageSetSize { name: "b".to_owned(), size_bytes: 5 * MIB };
    assert_over_quota(&mut cluster, "ann", size, "this needs 5M more");
    assert_eq!(finish_import(&mut cluster, "a", 11 * MIB), "failed");
    assert!(cluster.state.images.named("a").unwrap().failure().unwrap().contains("disk-max=10M"));
    assert_eq!(finish_import(&mut cluster, "b", 8 * MIB), "ready");
    // The disk that a VM gets from its image counts too.
    assert_over_quota(&mut cluster, "ann", new_vm(None, VmSpec { image: "b".into(), ..spec() }), "8M of disk-max");

    // A failed import can be repeated by its owner, or taken over by a user with room for it.
    cluster.submit_ok(user("ann"), import("a", None, false));
    assert_eq!(finish_import(&mut cluster, "a", 3 * MIB), "failed");
    set_limit(&mut cluster, "bob", Images, 0);
    assert_over_quota(&mut cluster, "bob", import("a", None, false), "0 of images-max=0");
    cluster.submit_ok(user("root"), import("a", None, false));
    cluster.submit_ok(user("root"), image("kernel"));
    assert_eq!(cluster.state.usage_of("ann"), Usage { images: 1, disk_bytes: 8 * MIB, ..Usage::default() });
    assert_eq!(cluster.state.usage_of("root").images, 1);
}

#[test]
fn queued_jobs_are_limited_in_new_arrays_and_retries() {
    let mut cluster = cluster();
    set_limit(&mut cluster, "ann", QueuedJobs, 3);
    let later = later_job(&cluster);
    let array_of = |count| new_job(JobSpec { count: Some(count), ..later.clone() });
    assert_over_quota(&mut cluster, "ann", array_of(4), "0 of queued-jobs-max=3, and this needs 4 more");
    let array = created(&mut cluster, "ann", array_of(3));
    assert_over_quota(&mut cluster, "ann", new_job(later.clone()), "3 of queued-jobs-max=3");
    cluster.submit_ok(user("ann"), job_verb(array, JobVerb::Cancel));
    let single = created(&mut cluster, "ann", new_job(later.clone()));
    assert_over_quota(&mut cluster, "ann", job_verb(array, JobVerb::Retry), "this needs 3 more");
    cluster.submit_ok(user("ann"), job_verb(single, JobVerb::Cancel));
    cluster.submit_ok(user("ann"), job_verb(array, JobVerb::Retry));
    assert_over_quota(&mut cluster, "ann", job_verb(single, JobVerb::Retry), "3 of queued-jobs-max=3");
}

#[test]
fn automatic_retries_ignore_the_limit_and_a_bulk_retry_stops_at_it() {
    let mut cluster = cluster();
    let jobs = [(); 2].map(|()| cluster.create_job(JobSpec { retries: 1, ..job_spec() }));
    set_limit(&mut cluster, "ann", QueuedJobs, 1);
    for expected in [JobState::Pending, JobState::Dead] {
        for job in jobs {
            cluster.job_report(job, ended(ExitKind::Code(1))).unwrap();
            assert_eq!(cluster.job_state(job), expected);
        }
        cluster.advance(60_000);
    }
    cluster.submit_ok(user("root"), Command::Queue { name: "default".to_owned(), verb: QueueVerb::Retry });
    assert_eq!(jobs.map(|job| cluster.job_state(job)), [JobState::Assigned, JobState::Dead]);
}

#[test]
fn a_schedule_delays_its_runs_and_loses_none() {
    let mut cluster = cluster();
    let every = JobSchedule::parse(None, Some("1h"), MissedPolicy::All, OverlapPolicy::Yes, cluster.now_ms);
    let of = cluster.create_job(JobSpec { schedule: every.unwrap().map(Box::new), ..job_spec() });
    let create_due_runs = |cluster: &mut Cluster| {
        let job = JobId(of);
        let (version, DueRuns { runs_ms, done_ms, next_ms }) = cluster.state.runs_due(job, cluster.now_ms).unwrap();
        cluster.submit_ok(Principal::Agent, Command::JobRuns { job, version, runs_ms, done_ms, next_ms });
        cluster.expect_job(of).runs.as_ref().unwrap().created
    };
    set_limit(&mut cluster, "ann", QueuedJobs, 1);
    cluster.advance(3 * HOUR_MS);
    assert_eq!(create_due_runs(&mut cluster), 0);
    assert!(cluster.expect_job(of).error.as_deref().unwrap().contains("1 of queued-jobs-max=1"));
    set_limit(&mut cluster, "ann", QueuedJobs, 3);
    assert_eq!([(); 3].map(|()| create_due_runs(&mut cluster)), [2, 3, 3]);
    assert_eq!(cluster.expect_job(of).error, None);
}

#[test]
fn jobs_wait_for_the_cpus_of_their_owner_and_delay_no_other_user() {
    use JobState::{Assigned, Ready};
    let mut cluster = cluster();
    set_limit(&mut cluster, "ann", Cpus, 2);
    assert_over_quota(&mut cluster, "ann", new_job(JobSpec { cpus: 3, ..job_spec() }), "cpus-max=2");
    let vm = created(&mut cluster, "ann", new_vm(None, spec()));
    cluster.submit_ok(user("ann"), verb(vm, VmVerb::Start));
    let jobs = [(); 5].map(|()| cluster.create_job(job_spec()));
    let states = |cluster: &Cluster| jobs.map(|job| cluster.job_state(job));
    assert_eq!(states(&cluster), [Assigned, Ready, Ready, Ready, Ready]);
    assert!(cluster.state.explain_job(cluster.expect_job(jobs[1])).contains("2 of cpus-max=2"));
    let bobs = created(&mut cluster, "bob", new_job(job_spec()));
    assert_eq!(cluster.job_state(bobs), Assigned);

    // The hold survives a snapshot, and ends with a job, a VM or the limit.
    let loaded = State::decode(&cluster.state.encode()).unwrap();
    assert_eq!(loaded, cluster.state);
    let restored = loaded.restored(&FirstNode { name: "omega", address: "", release: "1", now_ms: 0 }).unwrap();
    assert_eq!((restored.check(), restored.usage_of("ann")), (Ok(()), Usage { vms: 1, ..Usage::default() }));
    finish(&mut cluster, jobs[0]);
    assert_eq!(states(&cluster)[1..], [Assigned, Ready, Ready, Ready]);
    cluster.verb(vm, VmVerb::Kill).unwrap();
    cluster.report(vm, VmReport::Ended).unwrap();
    assert_eq!(states(&cluster)[2..], [Assigned, Ready, Ready]);
    assert_over_quota(&mut cluster, "ann", verb(vm, VmVerb::Start), "2 of cpus-max=2");
    cluster.submit_ok(user("root"), quota_change("ann", Cpus, None));
    assert_eq!(cluster.job_state(jobs[3]), Assigned);
}

#[test]
fn small_jobs_wait_behind_a_large_one_until_it_is_cancelled() {
    let mut cluster = cluster();
    // Each job also has a working directory of 64M.
    set_limit(&mut cluster, "ann", Memory, 512 * MIB);
    let [_running, large, small] =
        [64, 384, 64].map(|mib| cluster.create_job(JobSpec { memory_bytes: mib * MIB, ..job_spec() }));
    assert!(cluster.state.explain_job(cluster.expect_job(small)).contains("an earlier job of user 'ann'"));
    cluster.submit_ok(user("ann"), job_verb(large, JobVerb::Cancel));
    assert_eq!(cluster.job_state(small), JobState::Assigned);
}

#[test]
fn the_held_jobs_of_a_deleted_user_fail() {
    let mut cluster = cluster();
    set_limit(&mut cluster, "ann", Cpus, 1);
    let [_running, held] = [(); 2].map(|()| cluster.create_job(job_spec()));
    cluster.submit_ok(user("root"), Command::UserDelete { name: "ann".to_owned() });
    assert_eq!(cluster.job_state(held), JobState::Failed);
}

/// The usage may exceed a limit only if it has not grown.
#[track_caller]
fn assert_no_growth_over_limit(before: &State, after: &State) {
    for owner in after.users.iter() {
        for resource in QuotaResource::ALL {
            let [old, new] = [before, after].map(|state| state.usage_of(&owner.name).get(*resource));
            let limit = owner.quota.limit(*resource).unwrap_or(u64::MAX);
            assert!(new <= old.max(limit), "{resource} of {} grew from {old} to {new}", owner.name);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn random_commands_stay_within_the_quotas(steps in proptest::collection::vec(any::<Step>(), 1..120)) {
        let mut cluster = cluster();
        for name in ["root", "ann", "bob"] {
            for (resource, limit) in [(Vms, 3), (Cpus, 2), (Memory, 2 << 30)] {
                set_limit(&mut cluster, name, resource, limit);
            }
        }
        for step in steps {
            cluster.now_ms += step.wait_ms;
            let (before, commands) = (cluster.state.clone(), step.commands(&cluster));
            let is_exempt = step.by == Principal::Agent || commands.iter().all(Command::frees_resources);
            let outcome = cluster.submit_all(step.by.clone(), commands);
            prop_assert!(!is_exempt || !outcome.is_err_and(|refusal| refusal.code == Code::OverQuota));
            if step.by != Principal::Agent {
                assert_no_growth_over_limit(&before, &cluster.state);
            }
        }
    }

    /// The node is often full, so jobs are skipped as well as held.
    #[test]
    fn random_jobs_stay_within_the_quotas_and_all_finish(
        steps in proptest::collection::vec((0..8, any::<bool>(), 1_u32..4, any::<prop::sample::Index>()), 1..80),
    ) {
        let mut cluster = cluster();
        let ids = |cluster: &Cluster, state: JobState| -> Vec<u64> {
            cluster.state.jobs.iter().filter(|job| job.state == state).map(|job| job.id.0).collect()
        };
        for (action, is_ann, cpus, index) in steps {
            let (name, before) = (if is_ann { "ann" } else { "bob" }, cluster.state.clone());
            let (assigned, ready) = (ids(&cluster, JobState::Assigned), ids(&cluster, JobState::Ready));
            match action {
                0 => set_limit(&mut cluster, name, Cpus, cpus.into()),
                1 | 2 if !assigned.is_empty() => finish(&mut cluster, *index.get(&assigned)),
                3 if !ready.is_empty() => {
                    cluster.submit_ok(user("root"), job_verb(*index.get(&ready), JobVerb::Cancel));
                }
                _ => {
                    let queue = (*index.get(&["a", "b"])).into();
                    let _too_large = cluster.submit(user(name), new_job(JobSpec { cpus, queue, ..job_spec() }));
                }
            }
            assert_no_growth_over_limit(&before, &cluster.state);
        }
        set_limit(&mut cluster, "ann", Cpus, 3);
        set_limit(&mut cluster, "bob", Cpus, 3);
        while let Some(job) = ids(&cluster, JobState::Assigned).pop() {
            finish(&mut cluster, job);
        }
        prop_assert!(cluster.state.jobs.iter().all(|job| job.state.is_final()));
    }
}
