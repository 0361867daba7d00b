//! Room that is kept for a VM, or for a job that wants much of a node, among small jobs that never cease.

use super::cluster::{Cluster, VM_MEMORY_BYTES, node_up, node_verb, spec, user};
use super::jobs::{cluster, ended, job_spec, job_verb};
use super::moves::{by, fenced, join, lose, placed_at};
use blixard::engine::state::{
    Actual, Command, ExitHow, Job, JobId, JobSpec, JobState, JobVerb, NodeId, NodeVerb, QueueChanges, QueueVerb, Reply,
    VmSpec, VmVerb,
};
use proptest::prelude::*;

const MINUTE_MS: u64 = 60_000;

/// One of a CPU.
fn small(timeout_ms: Option<u64>) -> JobSpec {
    JobSpec { timeout_ms, ..job_spec() }
}

/// A node of four CPUs that is full of small jobs, of which one ends each half minute and another one comes, until this is so. In
/// minutes, an hour at most. Those of priority 9 stay.
fn until(cluster: &mut Cluster, timeout_ms: Option<u64>, mut is_so: impl FnMut(&Cluster) -> bool) -> Option<u64> {
    let ends = |job: &&std::sync::Arc<Job>| job.spec.cpus == 1 && job.spec.priority < 9;
    let mut run: Vec<u64> = cluster.state.jobs().filter(ends).map(|job| job.id.0).collect();
    (0..120).find_map(|half| {
        let first = run.iter().position(|job| cluster.in_state(*job) == JobState::Assigned);
        if let Some(first) = first {
            let job = run.remove(first);
            cluster.job_report(job, ended(ExitHow::Code(0))).unwrap();
        }
        run.push(cluster.job(small(timeout_ms)));
        cluster.pass(MINUTE_MS / 2);
        is_so(cluster).then_some(half / 2)
    })
}

fn full(timeout_ms: Option<u64>) -> (Cluster, u64) {
    let mut cluster = cluster();
    for _ in 0..8 {
        cluster.job(small(timeout_ms));
    }
    let big = cluster.job(JobSpec { cpus: 4, ..job_spec() });
    (cluster, big)
}

#[test]
fn a_job_that_small_ones_pass_has_its_turn() {
    for timeout_ms in [None, Some(5 * MINUTE_MS)] {
        let (mut cluster, big) = full(timeout_ms);
        let begins = until(&mut cluster, timeout_ms, |cluster| cluster.in_state(big) == JobState::Assigned);
        // Four minutes until all that comes is behind it, one more, and two until the last of the small ones has ended.
        assert!((5..=8).contains(&begins.unwrap()), "{begins:?}");
        cluster.job_report(big, ended(ExitHow::Code(0))).unwrap();
        let small = cluster.state.jobs().filter(|job| job.state == JobState::Assigned).count();
        assert_eq!(small, 4, "the others go on");
    }
}

#[test]
fn room_is_given_back_when_nobody_waits_for_it() {
    type Way = fn(&mut Cluster, u64) -> Reply;
    let ways: [Way; 3] = [
        |cluster, big| cluster.done(user("ann"), job_verb(big, JobVerb::Cancel)),
        |cluster, _| cluster.done(user("root"), Command::Queue { name: "big".to_owned(), verb: QueueVerb::Pause }),
        |cluster, _| {
            cluster.done(user("root"), node_verb(1, NodeVerb::Cordon));
            cluster.pass(10_000);
            cluster.done(user("root"), node_verb(1, NodeVerb::Undrain))
        },
    ];
    for way in ways {
        let (mut cluster, _) = full(None);
        let big = cluster.job(JobSpec { cpus: 4, queue: "big".into(), priority: 9, ..job_spec() });
        let is_kept = |cluster: &Cluster| {
            let waits = cluster.state.jobs().find(|job| job.state == JobState::Ready && job.spec.cpus == 1);
            waits.is_some_and(|job| cluster.state.explain_job(job).contains(&format!("for job {big}, ")))
        };
        until(&mut cluster, None, is_kept).unwrap();
        assert!(cluster.state.explain_job(cluster.job_is(big)).starts_with("alpha keeps what becomes free for it\n"));
        way(&mut cluster, big);
        assert!(!is_kept(&cluster));
        let run = cluster.state.jobs().filter(|job| job.state == JobState::Assigned).count();
        assert_eq!(run, 4);
    }
}

/// Else a node would stand half empty for a job that can't begin.
#[test]
fn no_room_is_kept_beside_jobs_that_stay() {
    let mut cluster = cluster();
    let stays = cluster.job(JobSpec { priority: 9, ..small(None) });
    cluster.pass(2 * 60 * MINUTE_MS);
    let big = cluster.job(JobSpec { cpus: 4, ..job_spec() });
    for _ in 0..4 {
        cluster.job(small(None));
    }
    let begins = until(&mut cluster, None, |cluster| cluster.in_state(big) == JobState::Assigned);
    assert_eq!(begins, None);
    let run = cluster.state.jobs().filter(|job| job.state == JobState::Assigned).count();
    assert_eq!((run, cluster.in_state(stays)), (4, JobState::Assigned));
}

/// The number of a job's node.
fn at(cluster: &Cluster, job: u64) -> u64 {
    cluster.job_is(job).node.unwrap().0
}

/// A job has ended well, says its node, whichever that is.
fn end(cluster: &mut Cluster, job: u64) {
    let (node, attempt, report) = (at(cluster, job), cluster.job_is(job).attempt, ended(ExitHow::Code(0)));
    match node {
        1 => cluster.job_report(job, report).unwrap(),
        _ => by(cluster, node, Command::JobReport { job: JobId(job), attempt, report }).unwrap().remove(0),
    };
}

fn two_nodes() -> Cluster {
    let mut cluster = cluster();
    let beta = join(&mut cluster, "beta");
    by(&mut cluster, beta, Command::NodeAdapters { adapters: vec!["process".to_owned()], broken: Vec::new() }).unwrap();
    cluster
}

/// The cluster's time is what its nodes say between them.
fn pass(cluster: &mut Cluster, ms: u64) {
    cluster.pass(ms);
    by(cluster, 2, Command::JobsDue).unwrap();
}

/// The one that has run for longest.
fn oldest(cluster: &Cluster) -> Option<u64> {
    let run = cluster.state.jobs().filter(|job| job.state == JobState::Assigned);
    run.min_by_key(|job| (job.changed, job.id)).map(|job| job.id.0)
}

#[test]
fn who_fits_beside_it_goes_on_and_who_begins_elsewhere_needs_it_no_more() {
    let mut cluster = two_nodes();
    let run: Vec<u64> = (0..8).map(|_| cluster.job(job_spec())).collect();
    let (on_alpha, on_beta): (Vec<u64>, Vec<u64>) = run.into_iter().partition(|job| at(&cluster, *job) == 1);
    let big = cluster.job(JobSpec { cpus: 3, ..job_spec() });
    pass(&mut cluster, 6 * MINUTE_MS);
    end(&mut cluster, on_alpha[0]);
    let why = cluster.state.explain_job(cluster.job_is(big));
    assert!(why.starts_with("alpha keeps what becomes free for it\n"), "{why}");
    // Beside its three there is room for one.
    let of_alpha = || JobSpec { node: Some("alpha".into()), priority: 0, ..job_spec() };
    let beside: Vec<u64> = (0..2).map(|_| cluster.job(of_alpha())).collect();
    end(&mut cluster, on_alpha[1]);
    assert_eq!((at(&cluster, beside[0]), cluster.in_state(beside[1])), (1, JobState::Ready));
    let why = cluster.state.explain_job(cluster.job_is(beside[1]));
    assert!(why.starts_with(&format!("alpha keeps what becomes free for job {big}")), "{why}");
    // Elsewhere all ends at once: it begins there, and alpha has room for everybody again.
    on_beta[..3].iter().for_each(|job| end(&mut cluster, *job));
    assert_eq!((at(&cluster, big), at(&cluster, beside[1])), (2, 1));
}

#[test]
fn it_has_its_turn_in_a_queue_that_is_at_its_limit() {
    let (mut cluster, big) = full(None);
    let changes = QueueChanges { per_user_max: Some(Some(4)), ..QueueChanges::default() };
    cluster.done(user("root"), Command::Queue { name: "default".to_owned(), verb: QueueVerb::Set(changes) });
    assert!(until(&mut cluster, None, |cluster| cluster.in_state(big) == JobState::Assigned).unwrap() <= 8);
}

#[test]
fn it_has_its_turn_beside_a_queue_of_larger_ones() {
    let mut cluster = cluster();
    let large = || JobSpec { cpus: 3, queue: "large".into(), ..job_spec() };
    for _ in 0..4 {
        cluster.job(large());
        cluster.job(job_spec());
    }
    let waits = cluster.job(JobSpec { cpus: 2, ..job_spec() });
    let begins = (0..60).find(|_| {
        cluster.job(large());
        for _ in 0..3 {
            cluster.job(job_spec());
        }
        let run: Vec<u64> = cluster.state.jobs_on(NodeId(1)).map(|job| job.id.0).collect();
        run.into_iter().for_each(|job| end(&mut cluster, job));
        cluster.pass(MINUTE_MS);
        cluster.job_is(waits).attempt > 0
    });
    assert!(begins.is_some());
}

/// A week is too long to leave a node empty.
#[test]
fn nobody_waits_for_what_takes_a_week() {
    let mut cluster = cluster();
    cluster.job(small(Some(7 * 24 * 60 * MINUTE_MS)));
    cluster.job(JobSpec { cpus: 4, ..job_spec() });
    cluster.pass(20 * MINUTE_MS);
    let small: Vec<u64> = (0..3).map(|_| cluster.job(small(None))).collect();
    assert!(small.iter().all(|job| cluster.in_state(*job) == JobState::Assigned));
}

/// Alpha is full of jobs that have a quarter of its memory each, of which others wait; beta has a VM that wants half of it.
fn full_of_memory(spec: VmSpec) -> (Cluster, u64) {
    let mut cluster = cluster();
    join(&mut cluster, "beta");
    let vm = placed_at(&mut cluster, "beta", VmSpec { memory_bytes: VM_MEMORY_BYTES / 2, ..spec });
    for _ in 0..8 {
        cluster.job(quarter());
    }
    assert_eq!(cluster.state.jobs_on(NodeId(1)).count(), 4);
    (cluster, vm)
}

fn quarter() -> JobSpec {
    let spec = job_spec();
    JobSpec { memory_bytes: VM_MEMORY_BYTES / 4 - spec.disk_bytes, ..spec }
}

/// How many jobs end, each followed by another one, until this is so.
fn ends_until(cluster: &mut Cluster, is_so: impl Fn(&Cluster) -> bool) -> Option<usize> {
    (0..20).find(|_| {
        let first = cluster.state.jobs_on(NodeId(1)).map(|job| job.id.0).next().unwrap();
        cluster.job_report(first, ended(ExitHow::Code(0))).unwrap();
        cluster.job(quarter());
        cluster.pass(1_000);
        is_so(cluster)
    })
}

#[test]
fn a_vm_whose_node_is_lost_comes_before_jobs() {
    let (mut cluster, vm) = full_of_memory(fenced());
    lose(&mut cluster, 2);
    assert_eq!(cluster.is(vm).actual, Actual::Waiting);
    let begins = ends_until(&mut cluster, |cluster| cluster.is(vm).actual == Actual::Starting);
    assert_eq!(begins, Some(1), "the second that ends makes room for it");
    assert_eq!(cluster.state.jobs_on(NodeId(1)).count(), 2, "beside it there is room for two");
    let first = cluster.state.jobs_on(NodeId(1)).map(|job| job.id.0).next().unwrap();
    cluster.job_report(first, ended(ExitHow::Code(0))).unwrap();
    assert_eq!(cluster.state.jobs_on(NodeId(1)).count(), 2, "nothing is kept any more");
}

#[test]
fn whose_room_is_kept_is_told_to_those_who_ask() {
    let (mut cluster, vm) = full_of_memory(fenced());
    lose(&mut cluster, 2);
    ends_until(&mut cluster, |_| true);
    let explained = cluster.state.explain(cluster.is(vm));
    assert!(explained.contains("\n    alpha keeps what becomes free for it\n"), "{explained}");
    let waits = cluster.state.jobs().find(|job| job.state == JobState::Ready).unwrap();
    let why = cluster.state.explain_job(waits);
    assert_eq!(why.lines().next(), Some(&*format!("alpha keeps what becomes free for vm {vm}, which has no room yet")));
    cluster.verb(vm, VmVerb::Stop { grace_ms: None }).unwrap();
    assert_eq!(cluster.state.jobs_on(NodeId(1)).count(), 4, "nobody waits for it any more");
}

#[test]
fn a_drain_comes_before_jobs() {
    let (mut cluster, vm) = full_of_memory(fenced());
    cluster.done(user("root"), node_verb(2, NodeVerb::Drain));
    assert_eq!(cluster.is(vm).actual, Actual::Running, "there is no room for it yet");
    let moves = ends_until(&mut cluster, |cluster| cluster.is(vm).actual == Actual::Stopping);
    assert_eq!(moves, Some(1));
    assert_eq!(cluster.state.explain(cluster.is(vm)).matches("keeps what").count(), 0);
}

#[test]
fn no_room_stays_kept_for_a_vm_whose_disk_can_not_come() {
    let (mut cluster, vm) = full_of_memory(VmSpec { disk_bytes: Some(1 << 20), ..spec() });
    cluster.done(user("root"), node_verb(2, NodeVerb::Drain));
    by(&mut cluster, 2, node_up("boot-2")).unwrap();
    ends_until(&mut cluster, |_| true);
    assert_eq!((cluster.is(vm).actual, cluster.state.jobs_on(NodeId(1)).count()), (Actual::Waiting, 3));
    // The disk is given away no more. Then there is room on alpha, which is of no use to it.
    cluster.done(user("root"), node_verb(2, NodeVerb::Cordon));
    ends_until(&mut cluster, |_| true);
    pass(&mut cluster, 20_000);
    assert_eq!((cluster.is(vm).actual, cluster.state.jobs_on(NodeId(1)).count()), (Actual::Waiting, 4));
}

#[derive(Debug, Clone)]
enum Step {
    New { cpus: u32, timeout_min: Option<u64>, queue: &'static str, priority: u8 },
    End,
    Pass(u64),
    Limit { queue: &'static str, running_max: Option<u64> },
    Open { node: u64, open: bool },
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let queue = || prop_oneof![Just("a"), Just("b")];
    let step = prop_oneof![
        8 => (1_u32..5, proptest::option::of(1_u64..90), queue(), 0_u8..10)
            .prop_map(|(cpus, timeout_min, queue, priority)| Step::New { cpus, timeout_min, queue, priority }),
        4 => Just(Step::End),
        4 => (0_u64..8).prop_map(Step::Pass),
        1 => (queue(), proptest::option::of(1_u64..4)).prop_map(|(queue, running_max)| Step::Limit { queue, running_max }),
        1 => (1_u64..3, any::<bool>()).prop_map(|(node, open)| Step::Open { node, open }),
    ];
    proptest::collection::vec(step, 1..60)
}

fn limit(cluster: &mut Cluster, queue: &str, running_max: Option<u64>) {
    let changes = QueueChanges { running_max: Some(running_max), ..QueueChanges::default() };
    cluster.done(user("root"), Command::Queue { name: queue.to_owned(), verb: QueueVerb::Set(changes) });
}

fn play(cluster: &mut Cluster, step: &Step) {
    match step {
        Step::New { cpus, timeout_min, queue, priority } => {
            let timeout_ms = timeout_min.map(|minutes| minutes * MINUTE_MS);
            let queue = (*queue).to_owned();
            cluster.job(JobSpec { cpus: *cpus, timeout_ms, queue: queue.into(), priority: *priority, ..job_spec() });
        }
        Step::End => oldest(cluster).into_iter().for_each(|job| end(cluster, job)),
        Step::Pass(minutes) => pass(cluster, minutes * MINUTE_MS),
        Step::Limit { queue, running_max } => limit(cluster, queue, *running_max),
        Step::Open { node, open } => {
            let verb = if *open { NodeVerb::Undrain } else { NodeVerb::Cordon };
            cluster.done(user("root"), node_verb(*node, verb));
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    /// Small jobs come as fast as others end, for as long as it takes.
    #[test]
    fn each_has_its_turn_whatever_has_happened(steps in steps()) {
        let mut cluster = two_nodes();
        steps.iter().for_each(|step| play(&mut cluster, step));
        for (node, queue) in [(1, "a"), (2, "b")] {
            cluster.done(user("root"), node_verb(node, NodeVerb::Undrain));
            limit(&mut cluster, queue, None);
        }
        let last = cluster.state.jobs().map(|job| job.id.0).max().unwrap_or(0);
        let waits = |cluster: &Cluster| cluster.state.jobs().filter(|job| job.id.0 <= last && !job.state.is_final()).count();
        let mut rounds = 0;
        while waits(&cluster) > 0 {
            rounds += 1;
            prop_assert!(rounds < 400, "{} wait for ever", waits(&cluster));
            cluster.job(JobSpec { queue: "small".into(), ..job_spec() });
            play(&mut cluster, &Step::End);
            pass(&mut cluster, MINUTE_MS / 2);
        }
    }
}
