//! Job adapters: which nodes offer them, broken and disabled adapters, and the release of an attempt's resources.

use super::cluster::{Cluster, NODE, node_up, node_verb, user};
use super::jobs::{cluster, ended, job_spec, job_verb, started};
use crate::reschedule::{join, submit_from};
use blixard::engine::state::{
    AdapterVerb, Allocation, Command, ExitKind, Isolation, JobId, JobReport, JobSpec, JobState, JobVerb, NodeId,
    NodeVerb, OnLost, Principal, Reply,
};
use blixard::text::Code;
use proptest::prelude::*;

fn offers(adapters: &[&str], broken: &[&str]) -> Command {
    let adapters = adapters.iter().map(|name| (*name).to_owned()).collect();
    let broken = broken.iter().map(|name| ((*name).to_owned(), "it has no disk".to_owned())).collect();
    Command::NodeAdapters { adapters, broken }
}

fn set_disabled(name: &str, off: bool, node: Option<&str>) -> Command {
    let node = node.map(str::to_owned);
    let verb = if off { AdapterVerb::Disable { node } } else { AdapterVerb::Enable { node } };
    Command::Adapter { name: name.to_owned(), verb }
}

#[test]
fn broken_adapter_gets_no_jobs_until_it_recovers() {
    let mut cluster = cluster();
    cluster.submit_ok(Principal::Agent, offers(&[], &["process"]));
    let job = cluster.create_job(job_spec());
    assert_eq!(cluster.job_state(job), JobState::Ready, "the job is accepted and waits");
    let reason = cluster.state.explain_job(cluster.expect_job(job));
    assert!(reason.starts_with("alpha is not starting jobs with isolation=process at the moment"), "{reason}");
    let since = cluster.state.nodes.get(NODE).unwrap().offers.broken[0].since;
    cluster.advance(5_000);
    cluster.submit_ok(Principal::Agent, offers(&["vm"], &["process"]));
    assert_eq!(cluster.state.nodes.get(NODE).unwrap().offers.broken[0].since, since, "the fault keeps its start time");
    let beta = join(&mut cluster, "beta");
    submit_from(&mut cluster, beta, offers(&["process"], &[])).unwrap();
    assert_eq!(cluster.expect_job(job).node, Some(NodeId(beta)), "another node takes it");
    let pinned = cluster.create_job(JobSpec { node: Some("alpha".into()), ..job_spec() });
    assert_eq!(cluster.job_state(pinned), JobState::Ready);
    cluster.submit_ok(Principal::Agent, offers(&["process"], &[]));
    assert_eq!(cluster.job_state(pinned), JobState::Assigned);
}

#[test]
fn pool_job_can_run_with_the_vm_adapter() {
    let mut cluster = cluster();
    let memory_bytes = 96 << 20;
    let pool = || JobSpec { isolation: Isolation::Pool, image: Some("tiny".into()), memory_bytes, ..job_spec() };
    let small = JobSpec { memory_bytes: memory_bytes - 1, ..pool() };
    let new_job = |spec: JobSpec| Command::JobNew { request: Box::new(spec.into()), key: None };
    assert_eq!(cluster.submit_err(user("ann"), new_job(pool())).0, Code::NoSpace);
    cluster.submit_ok(Principal::Agent, offers(&["vm"], &[]));
    assert!(cluster.submit_err(user("ann"), new_job(small)).1.contains("at least 96M"));
    assert!(cluster.submit_err(user("ann"), new_job(JobSpec { image: None, ..pool() })).1.contains("requires image="));
    let job = cluster.create_job(pool());
    assert_eq!(cluster.job_state(job), JobState::Assigned);
    assert_eq!(cluster.state.adapters_on(NODE, &pool()), ["pool", "vm"]);
    let shared = JobSpec { isolation: Isolation::Shared, ..job_spec() };
    assert_eq!(
        cluster.submit_err(user("ann"), new_job(shared)).0,
        Code::NoSpace,
        "the vm adapter does not provide shared isolation"
    );
}

#[test]
fn admin_disables_an_adapter_per_node_or_cluster_wide() {
    let mut cluster = cluster();
    assert_eq!(cluster.submit_err(user("ann"), set_disabled("process", true, None)).0, Code::Denied);
    assert_eq!(cluster.submit_err(user("root"), set_disabled("vm", true, None)).0, Code::NotFound);
    assert_eq!(cluster.submit_err(user("root"), set_disabled("process", true, Some("beta"))).0, Code::NotFound);
    let running = cluster.create_job(job_spec());
    cluster.job_report(running, started()).unwrap();
    assert_eq!(cluster.state.jobs.count_running_with("process"), 1);
    for (node, other) in [(None, Some("alpha")), (Some("alpha"), None)] {
        assert_eq!(cluster.submit_ok(user("root"), set_disabled("process", true, node)), Reply::Done);
        assert_eq!(cluster.submit_ok(user("root"), set_disabled("process", true, node)), Reply::Unchanged);
        let job = cluster.create_job(job_spec());
        assert_eq!((cluster.job_state(running), cluster.job_state(job)), (JobState::Running, JobState::Ready));
        if node.is_none() {
            assert_eq!(cluster.submit_err(user("root"), set_disabled("process", false, other)).0, Code::Busy);
        }
        assert_eq!(cluster.submit_ok(user("root"), set_disabled("process", false, None)), Reply::Done);
        assert_eq!(cluster.submit_ok(user("root"), set_disabled("process", false, None)), Reply::Unchanged);
        assert_eq!(cluster.job_state(job), JobState::Assigned);
        cluster.job_report(job, ended(ExitKind::Code(0))).unwrap();
    }
}

#[test]
fn returned_job_is_retried_even_if_at_most_once() {
    let mut cluster = cluster();
    let job = cluster.create_job(JobSpec { on_lost: OnLost::Fail, ..job_spec() });
    let returned = || JobReport::Returned { message: "no room on the disk".to_owned() };
    for attempt in 1..=11 {
        assert_eq!(cluster.expect_job(job).attempt, attempt);
        cluster.job_report(job, returned()).unwrap();
        assert_eq!(cluster.expect_job(job).failures, 0);
        cluster.advance(3_600_000);
    }
    assert_eq!(cluster.job_state(job), JobState::Dead, "retries are bounded");
}

#[test]
fn returned_job_rotates_through_all_nodes() {
    let mut cluster = cluster();
    for name in ["beta", "gamma"] {
        let node = join(&mut cluster, name);
        let adapters = Command::NodeAdapters { adapters: vec!["process".to_owned()], broken: Vec::new() };
        submit_from(&mut cluster, node, adapters).unwrap();
    }
    // Give the first node less free capacity, so that capacity alone would never select it.
    cluster.create_job(JobSpec { cpus: 1, node: Some("alpha".into()), ..job_spec() });
    let job = cluster.create_job(job_spec());
    let mut visited = Vec::new();
    for attempt in 1..=6 {
        let node = cluster.expect_job(job).node.unwrap();
        assert_eq!(cluster.expect_job(job).attempt, attempt, "{}", cluster.state.explain_job(cluster.expect_job(job)));
        visited.push(node.0);
        let report = JobReport::Returned { message: "its machine does not boot".to_owned() };
        match node {
            NODE => drop(cluster.job_report(job, report).unwrap()),
            node => drop(
                submit_from(&mut cluster, node.0, Command::JobReport { job: JobId(job), attempt, report }).unwrap(),
            ),
        }
        // Cluster time only advances with a majority.
        cluster.advance(3_600_000);
        [2, 3].into_iter().for_each(|node| drop(submit_from(&mut cluster, node, Command::JobsDue).unwrap()));
    }
    assert_eq!(visited, [2, 3, 1, 2, 3, 1]);
}

/// An event that affects jobs or their node.
#[derive(Debug, Clone)]
enum Step {
    New {
        cpus: u32,
        memory_mib: u64,
        retries: u32,
        once: bool,
    },
    /// A report about the job with this id.
    Report(u64, JobReport),
    Verb(u64, JobVerb),
    Pass(u64),
    HostReboot(u64),
    Offers {
        works: bool,
    },
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let message = || "so it is".to_owned();
    let report = prop_oneof![
        3 => Just(started()),
        2 => Just(ended(ExitKind::Code(0))),
        1 => Just(ended(ExitKind::Code(1))),
        1 => Just(ended(ExitKind::Ended)),
        1 => Just(JobReport::Lost { message: message() }),
        1 => Just(JobReport::Returned { message: message() }),
        1 => any::<bool>().prop_map(move |may_retry| JobReport::Refused { message: message(), may_retry }),
    ];
    let verb = prop_oneof![2 => Just(JobVerb::Cancel), 1 => Just(JobVerb::Retry), 1 => Just(JobVerb::Delete)];
    let step = prop_oneof![
        4 => (1_u32..4, 16_u64..2_000, 0_u32..2, any::<bool>())
            .prop_map(|(cpus, memory_mib, retries, once)| Step::New { cpus, memory_mib, retries, once }),
        8 => (0_u64..20, report).prop_map(|(job, report)| Step::Report(job, report)),
        2 => (0_u64..20, verb).prop_map(|(job, verb)| Step::Verb(job, verb)),
        3 => (0_u64..5_000).prop_map(Step::Pass),
        1 => any::<u64>().prop_map(Step::HostReboot),
        1 => any::<bool>().prop_map(|works| Step::Offers { works }),
    ];
    proptest::collection::vec(step, 1..80)
}

fn apply_step(cluster: &mut Cluster, step: &Step) {
    match step {
        Step::New { cpus, memory_mib, retries, once } => {
            let on_lost = if *once { OnLost::Fail } else { OnLost::Retry };
            let memory_bytes = memory_mib << 20;
            cluster.create_job(JobSpec { cpus: *cpus, memory_bytes, retries: *retries, on_lost, ..job_spec() });
        }
        // Steps that are illegal in the current state are rejected, which is fine.
        Step::Report(job, report) => drop(cluster.job_report(*job, report.clone())),
        Step::Verb(job, verb) => drop(cluster.submit(user("ann"), job_verb(*job, *verb))),
        Step::Pass(ms) => cluster.advance(*ms),
        Step::HostReboot(boot) => drop(cluster.submit_ok(Principal::Agent, node_up(&format!("boot-{boot}")))),
        Step::Offers { works: true } => drop(cluster.submit_ok(Principal::Agent, offers(&["process"], &[]))),
        Step::Offers { works: false } => drop(cluster.submit_ok(Principal::Agent, offers(&[], &["process"]))),
    }
}

proptest! {
    /// Allocations are derived from the state of each job, so there is no separate slot that could leak.
    #[test]
    fn all_capacity_is_released_after_any_sequence(steps in steps()) {
        let mut cluster = cluster();
        for step in &steps {
            apply_step(&mut cluster, step);
            let (cpus, memory) = (cluster.state.scheduler.allocated(NODE).cpus, cluster.state.scheduler.allocated(NODE).memory_bytes);
            prop_assert!(cpus <= 4 && memory <= super::cluster::NODE_MEMORY_BYTES, "the node is not overcommitted");
        }
        cluster.submit_ok(user("root"), node_verb(1, NodeVerb::Cordon));
        let ids: Vec<JobId> = cluster.state.jobs.iter().map(|job| job.id).collect();
        for JobId(id) in ids {
            let _ = cluster.submit(user("ann"), job_verb(id, JobVerb::Cancel));
            let _ = cluster.job_report(id, ended(ExitKind::Ended));
        }
        prop_assert!(cluster.state.jobs.iter().all(|job| job.state.is_final()));
        prop_assert_eq!(cluster.state.scheduler.allocated(NODE), Allocation::default());
        prop_assert_eq!(cluster.state.jobs.on_node(NODE).count(), 0);
    }
}
