//! Reservations: capacity that is held for a VM or a large job despite an endless stream of small jobs.

use crate::cluster::{Cluster, VM_MEMORY_BYTES, node_up, node_verb, spec, user};
use crate::jobs::{cluster, ended, job_spec, job_verb};
use crate::reschedule::{expire_lease, ha_spec, join, placed_at, submit_from};
use blixard::engine::state::{
    ActualState, Command, ExitKind, Job, JobId, JobSpec, JobState, JobVerb, NodeId, NodeVerb, QueueChanges, QueueVerb,
    Reply, VmSpec, VmVerb,
};
use proptest::prelude::*;

const MINUTE_MS: u64 = 60_000;

/// A job with one CPU.
fn small(timeout_ms: Option<u64>) -> JobSpec {
    JobSpec { timeout_ms, ..job_spec() }
}

/// Every 30 s, ends one small job and submits another, until the condition holds. Returns the minutes taken, or `None`
/// after an hour. Jobs of priority 9 never end.
fn churn_until(
    cluster: &mut Cluster,
    timeout_ms: Option<u64>,
    mut condition: impl FnMut(&Cluster) -> bool,
) -> Option<u64> {
    let ends = |job: &&std::sync::Arc<Job>| job.spec.cpus == 1 && job.spec.priority < 9;
    let mut running: Vec<u64> = cluster.state.jobs.iter().filter(ends).map(|job| job.id.0).collect();
    (0..120).find_map(|half| {
        let first = running.iter().position(|job| cluster.job_state(*job) == JobState::Assigned);
        if let Some(first) = first {
            let job = running.remove(first);
            cluster.job_report(job, ended(ExitKind::Code(0))).unwrap();
        }
        running.push(cluster.create_job(small(timeout_ms)));
        cluster.advance(MINUTE_MS / 2);
        condition(cluster).then_some(half / 2)
    })
}

fn full_node(timeout_ms: Option<u64>) -> (Cluster, u64) {
    let mut cluster = cluster();
    for _ in 0..8 {
        cluster.create_job(small(timeout_ms));
    }
    let big = cluster.create_job(JobSpec { cpus: 4, ..job_spec() });
    (cluster, big)
}

#[test]
fn large_job_is_not_starved_by_small_ones() {
    for timeout_ms in [None, Some(5 * MINUTE_MS)] {
        let (mut cluster, big) = full_node(timeout_ms);
        let started_after =
            churn_until(&mut cluster, timeout_ms, |cluster| cluster.job_state(big) == JobState::Assigned);
        // Four minutes until new arrivals rank behind it, one more until it gets a reservation, and two until the last
        // small job has ended.
        assert!((5..=8).contains(&started_after.unwrap()), "{started_after:?}");
        cluster.job_report(big, ended(ExitKind::Code(0))).unwrap();
        let small = cluster.state.jobs.iter().filter(|job| job.state == JobState::Assigned).count();
        assert_eq!(small, 4, "the small jobs continue");
    }
}

#[test]
fn reservation_is_released_when_no_longer_needed() {
    type Action = fn(&mut Cluster, u64) -> Reply;
    let actions: [Action; 3] = [
        |cluster, big| cluster.submit_ok(user("ann"), job_verb(big, JobVerb::Cancel)),
        |cluster, _| cluster.submit_ok(user("root"), Command::Queue { name: "big".to_owned(), verb: QueueVerb::Pause }),
        |cluster, _| {
            cluster.submit_ok(user("root"), node_verb(1, NodeVerb::Cordon));
            cluster.advance(10_000);
            cluster.submit_ok(user("root"), node_verb(1, NodeVerb::Undrain))
        },
    ];
    for action in actions {
        let (mut cluster, _) = full_node(None);
        let big = cluster.create_job(JobSpec { cpus: 4, queue: "big".into(), priority: 9, ..job_spec() });
        let is_reserved = |cluster: &Cluster| {
            let waiting = cluster.state.jobs.iter().find(|job| job.state == JobState::Ready && job.spec.cpus == 1);
            waiting.is_some_and(|job| cluster.state.explain_job(job).contains(&format!("for job {big}, ")))
        };
        churn_until(&mut cluster, None, is_reserved).unwrap();
        assert!(
            cluster.state.explain_job(cluster.expect_job(big)).starts_with("alpha reserves freed capacity for it\n")
        );
        action(&mut cluster, big);
        assert!(!is_reserved(&cluster));
        let running = cluster.state.jobs.iter().filter(|job| job.state == JobState::Assigned).count();
        assert_eq!(running, 4);
    }
}

/// Otherwise the node would stay half empty for a job that cannot start.
#[test]
fn no_reservation_next_to_long_running_jobs() {
    let mut cluster = cluster();
    let stays = cluster.create_job(JobSpec { priority: 9, ..small(None) });
    cluster.advance(2 * 60 * MINUTE_MS);
    let big = cluster.create_job(JobSpec { cpus: 4, ..job_spec() });
    for _ in 0..4 {
        cluster.create_job(small(None));
    }
    let started_after = churn_until(&mut cluster, None, |cluster| cluster.job_state(big) == JobState::Assigned);
    assert_eq!(started_after, None);
    let running = cluster.state.jobs.iter().filter(|job| job.state == JobState::Assigned).count();
    assert_eq!((running, cluster.job_state(stays)), (4, JobState::Assigned));
}

/// The id of a job's node.
fn job_node(cluster: &Cluster, job: u64) -> u64 {
    cluster.expect_job(job).node.unwrap().0
}

/// Reports from the job's node that the job has succeeded.
fn finish_job(cluster: &mut Cluster, job: u64) {
    let (node, attempt, report) = (job_node(cluster, job), cluster.expect_job(job).attempt, ended(ExitKind::Code(0)));
    match node {
        1 => cluster.job_report(job, report).unwrap(),
        _ => submit_from(cluster, node, Command::JobReport { job: JobId(job), attempt, report }).unwrap().remove(0),
    };
}

fn two_nodes() -> Cluster {
    let mut cluster = cluster();
    let beta = join(&mut cluster, "beta");
    submit_from(&mut cluster, beta, Command::NodeAdapters { adapters: vec!["process".to_owned()], broken: Vec::new() })
        .unwrap();
    cluster
}

/// Advances the time on both nodes, since cluster time needs a majority.
fn advance_both(cluster: &mut Cluster, ms: u64) {
    cluster.advance(ms);
    submit_from(cluster, 2, Command::JobsDue).unwrap();
}

/// The job that has run longest.
fn oldest(cluster: &Cluster) -> Option<u64> {
    let running = cluster.state.jobs.iter().filter(|job| job.state == JobState::Assigned);
    running.min_by_key(|job| (job.changed, job.id)).map(|job| job.id.0)
}

#[test]
fn reservation_allows_backfill_and_ends_on_a_start_elsewhere() {
    let mut cluster = two_nodes();
    let running: Vec<u64> = (0..8).map(|_| cluster.create_job(job_spec())).collect();
    let (on_alpha, on_beta): (Vec<u64>, Vec<u64>) = running.into_iter().partition(|job| job_node(&cluster, *job) == 1);
    let big = cluster.create_job(JobSpec { cpus: 3, ..job_spec() });
    advance_both(&mut cluster, 6 * MINUTE_MS);
    finish_job(&mut cluster, on_alpha[0]);
    let reason = cluster.state.explain_job(cluster.expect_job(big));
    assert!(reason.starts_with("alpha reserves freed capacity for it\n"), "{reason}");
    // One CPU remains beside the three reserved.
    let of_alpha = || JobSpec { node: Some("alpha".into()), priority: 0, ..job_spec() };
    let beside: Vec<u64> = (0..2).map(|_| cluster.create_job(of_alpha())).collect();
    finish_job(&mut cluster, on_alpha[1]);
    assert_eq!((job_node(&cluster, beside[0]), cluster.job_state(beside[1])), (1, JobState::Ready));
    let reason = cluster.state.explain_job(cluster.expect_job(beside[1]));
    assert!(reason.starts_with(&format!("alpha reserves freed capacity for job {big}")), "{reason}");
    // Beta frees enough at once. The large job starts there, and alpha's reservation is released.
    on_beta[..3].iter().for_each(|job| finish_job(&mut cluster, *job));
    assert_eq!((job_node(&cluster, big), job_node(&cluster, beside[1])), (2, 1));
}

#[test]
fn large_job_starts_in_a_queue_at_its_limit() {
    let (mut cluster, big) = full_node(None);
    let changes = QueueChanges { per_user_max: Some(Some(4)), ..QueueChanges::default() };
    cluster.submit_ok(user("root"), Command::Queue { name: "default".to_owned(), verb: QueueVerb::Set(changes) });
    assert!(churn_until(&mut cluster, None, |cluster| cluster.job_state(big) == JobState::Assigned).unwrap() <= 8);
}

#[test]
fn job_is_not_starved_by_a_queue_of_larger_jobs() {
    let mut cluster = cluster();
    let large = || JobSpec { cpus: 3, queue: "large".into(), ..job_spec() };
    for _ in 0..4 {
        cluster.create_job(large());
        cluster.create_job(job_spec());
    }
    let waiting = cluster.create_job(JobSpec { cpus: 2, ..job_spec() });
    let started_after = (0..60).find(|_| {
        cluster.create_job(large());
        for _ in 0..3 {
            cluster.create_job(job_spec());
        }
        let running: Vec<u64> = cluster.state.jobs.on_node(NodeId(1)).map(|job| job.id.0).collect();
        running.into_iter().for_each(|job| finish_job(&mut cluster, job));
        cluster.advance(MINUTE_MS);
        cluster.expect_job(waiting).attempt > 0
    });
    assert!(started_after.is_some());
}

/// A week is too long to leave a node idle.
#[test]
fn no_reservation_waits_for_a_week_long_job() {
    let mut cluster = cluster();
    cluster.create_job(small(Some(7 * 24 * 60 * MINUTE_MS)));
    cluster.create_job(JobSpec { cpus: 4, ..job_spec() });
    cluster.advance(20 * MINUTE_MS);
    let small: Vec<u64> = (0..3).map(|_| cluster.create_job(small(None))).collect();
    assert!(small.iter().all(|job| cluster.job_state(*job) == JobState::Assigned));
}

/// Alpha is full of jobs that each take a quarter of its memory, and more are waiting. Beta has a VM that needs half.
fn full_of_memory(spec: VmSpec) -> (Cluster, u64) {
    let mut cluster = cluster();
    join(&mut cluster, "beta");
    let vm = placed_at(&mut cluster, "beta", VmSpec { memory_bytes: VM_MEMORY_BYTES / 2, ..spec });
    for _ in 0..8 {
        cluster.create_job(quarter_job());
    }
    assert_eq!(cluster.state.jobs.on_node(NodeId(1)).count(), 4);
    (cluster, vm)
}

fn quarter_job() -> JobSpec {
    let spec = job_spec();
    JobSpec { memory_bytes: VM_MEMORY_BYTES / 4 - spec.disk_bytes, ..spec }
}

/// Ends jobs one by one, each replaced by a new one, until the condition holds. Returns the index of the last.
fn finish_jobs_until(cluster: &mut Cluster, condition: impl Fn(&Cluster) -> bool) -> Option<usize> {
    (0..20).find(|_| {
        let first = cluster.state.jobs.on_node(NodeId(1)).map(|job| job.id.0).next().unwrap();
        cluster.job_report(first, ended(ExitKind::Code(0))).unwrap();
        cluster.create_job(quarter_job());
        cluster.advance(1_000);
        condition(cluster)
    })
}

#[test]
fn failover_takes_precedence_over_jobs() {
    let (mut cluster, vm) = full_of_memory(ha_spec());
    expire_lease(&mut cluster, 2);
    assert_eq!(cluster.expect_vm(vm).power.actual(), ActualState::Waiting);
    let started_after =
        finish_jobs_until(&mut cluster, |cluster| cluster.expect_vm(vm).power.actual() == ActualState::Starting);
    assert_eq!(started_after, Some(1), "the second job to end frees enough memory");
    assert_eq!(cluster.state.jobs.on_node(NodeId(1)).count(), 2, "two jobs fit beside the VM");
    let first = cluster.state.jobs.on_node(NodeId(1)).map(|job| job.id.0).next().unwrap();
    cluster.job_report(first, ended(ExitKind::Code(0))).unwrap();
    assert_eq!(cluster.state.jobs.on_node(NodeId(1)).count(), 2, "the reservation is released");
}

#[test]
fn explain_names_the_holder_of_a_reservation() {
    let (mut cluster, vm) = full_of_memory(ha_spec());
    expire_lease(&mut cluster, 2);
    finish_jobs_until(&mut cluster, |_| true);
    let explained = cluster.state.explain_vm(cluster.expect_vm(vm));
    assert!(explained.contains("\n    alpha reserves freed capacity for it\n"), "{explained}");
    let waiting = cluster.state.jobs.iter().find(|job| job.state == JobState::Ready).unwrap();
    let reason = cluster.state.explain_job(waiting);
    assert_eq!(
        reason.lines().next(),
        Some(&*format!("alpha reserves freed capacity for vm {vm}, which does not fit yet"))
    );
    cluster.verb(vm, VmVerb::Stop { grace_ms: None }).unwrap();
    assert_eq!(cluster.state.jobs.on_node(NodeId(1)).count(), 4, "the reservation is released");
}

#[test]
fn drain_takes_precedence_over_jobs() {
    let (mut cluster, vm) = full_of_memory(ha_spec());
    cluster.submit_ok(user("root"), node_verb(2, NodeVerb::Drain));
    assert_eq!(cluster.expect_vm(vm).power.actual(), ActualState::Running, "the VM does not fit yet");
    let moves =
        finish_jobs_until(&mut cluster, |cluster| cluster.expect_vm(vm).power.actual() == ActualState::Stopping);
    assert_eq!(moves, Some(1));
    assert_eq!(cluster.state.explain_vm(cluster.expect_vm(vm)).matches("reserves freed capacity").count(), 0);
}

#[test]
fn reservation_ends_if_the_vms_disk_cannot_move() {
    let (mut cluster, vm) = full_of_memory(VmSpec { disk_bytes: Some(1 << 20), ..spec() });
    cluster.submit_ok(user("root"), node_verb(2, NodeVerb::Drain));
    submit_from(&mut cluster, 2, node_up("boot-2")).unwrap();
    finish_jobs_until(&mut cluster, |_| true);
    assert_eq!(
        (cluster.expect_vm(vm).power.actual(), cluster.state.jobs.on_node(NodeId(1)).count()),
        (ActualState::Waiting, 3)
    );
    // The disk is no longer handed over, so capacity on alpha is of no use to the VM.
    cluster.submit_ok(user("root"), node_verb(2, NodeVerb::Cordon));
    finish_jobs_until(&mut cluster, |_| true);
    advance_both(&mut cluster, 20_000);
    assert_eq!(
        (cluster.expect_vm(vm).power.actual(), cluster.state.jobs.on_node(NodeId(1)).count()),
        (ActualState::Waiting, 4)
    );
}

#[derive(Debug, Clone)]
enum Step {
    New { cpus: u32, timeout_min: Option<u64>, queue: &'static str, priority: u8 },
    End,
    Advance(u64),
    Limit { queue: &'static str, running_max: Option<u64> },
    Open { node: u64, open: bool },
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let queue = || prop_oneof![Just("a"), Just("b")];
    let step = prop_oneof![
        8 => (1_u32..5, proptest::option::of(1_u64..90), queue(), 0_u8..10)
            .prop_map(|(cpus, timeout_min, queue, priority)| Step::New { cpus, timeout_min, queue, priority }),
        4 => Just(Step::End),
        4 => (0_u64..8).prop_map(Step::Advance),
        1 => (queue(), proptest::option::of(1_u64..4))
            .prop_map(|(queue, running_max)| Step::Limit { queue, running_max }),
        1 => (1_u64..3, any::<bool>()).prop_map(|(node, open)| Step::Open { node, open }),
    ];
    proptest::collection::vec(step, 1..60)
}

fn limit(cluster: &mut Cluster, queue: &str, running_max: Option<u64>) {
    let changes = QueueChanges { running_max: Some(running_max), ..QueueChanges::default() };
    cluster.submit_ok(user("root"), Command::Queue { name: queue.to_owned(), verb: QueueVerb::Set(changes) });
}

fn apply_step(cluster: &mut Cluster, step: &Step) {
    match step {
        Step::New { cpus, timeout_min, queue, priority } => {
            let timeout_ms = timeout_min.map(|minutes| minutes * MINUTE_MS);
            let queue = (*queue).to_owned();
            cluster.create_job(JobSpec {
                cpus: *cpus,
                timeout_ms,
                queue: queue.into(),
                priority: *priority,
                ..job_spec()
            });
        }
        Step::End => oldest(cluster).into_iter().for_each(|job| finish_job(cluster, job)),
        Step::Advance(minutes) => advance_both(cluster, minutes * MINUTE_MS),
        Step::Limit { queue, running_max } => limit(cluster, queue, *running_max),
        Step::Open { node, open } => {
            let verb = if *open { NodeVerb::Undrain } else { NodeVerb::Cordon };
            cluster.submit_ok(user("root"), node_verb(*node, verb));
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    /// Every job eventually runs, although small jobs arrive as fast as others end.
    #[test]
    fn every_job_eventually_runs(steps in steps()) {
        let mut cluster = two_nodes();
        steps.iter().for_each(|step| apply_step(&mut cluster, step));
        for (node, queue) in [(1, "a"), (2, "b")] {
            cluster.submit_ok(user("root"), node_verb(node, NodeVerb::Undrain));
            limit(&mut cluster, queue, None);
        }
        let last = cluster.state.jobs.iter().map(|job| job.id.0).max().unwrap_or(0);
        let waiting = |cluster: &Cluster| {
            cluster.state.jobs.iter().filter(|job| job.id.0 <= last && !job.state.is_final()).count()
        };
        let mut rounds = 0;
        while waiting(&cluster) > 0 {
            rounds += 1;
            prop_assert!(rounds < 400, "{} jobs starve", waiting(&cluster));
            cluster.create_job(JobSpec { queue: "small".into(), ..job_spec() });
            apply_step(&mut cluster, &Step::End);
            advance_both(&mut cluster, MINUTE_MS / 2);
        }
    }
}
