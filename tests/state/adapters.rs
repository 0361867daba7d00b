//! What jobs are run with: who offers it, what is left alone or switched off, and that whatever an attempt holds is given back.

use super::cluster::{Cluster, NODE, node_up, node_verb, user};
use super::jobs::{cluster, ended, job_spec, job_verb, started};
use super::moves::{by, join};
use blixard::engine::state::{
    AdapterVerb, By, Command, ExitHow, Isolation, JobId, JobReport, JobSpec, JobState, JobVerb, NodeId, NodeVerb,
    OnLost, Promised, Reply,
};
use blixard::text::Code;
use proptest::prelude::*;

fn offers(adapters: &[&str], broken: &[&str]) -> Command {
    let adapters = adapters.iter().map(|name| (*name).to_owned()).collect();
    let broken = broken.iter().map(|name| ((*name).to_owned(), "it has no disk".to_owned())).collect();
    Command::NodeAdapters { adapters, broken }
}

fn switched(name: &str, off: bool, node: Option<&str>) -> Command {
    let node = node.map(str::to_owned);
    let verb = if off { AdapterVerb::Disable { node } } else { AdapterVerb::Enable { node } };
    Command::Adapter { name: name.to_owned(), verb }
}

#[test]
fn what_a_node_leaves_alone_gets_no_job_until_it_works_again() {
    let mut cluster = cluster();
    cluster.done(By::Agent, offers(&[], &["process"]));
    let job = cluster.job(job_spec());
    assert_eq!(cluster.in_state(job), JobState::Ready, "it is taken, and waits");
    let why = cluster.state.explain_job(cluster.job_is(job));
    assert!(why.starts_with("alpha begins no job with isolation=process for now"), "{why}");
    let since = cluster.state.node(NODE).unwrap().offers.broken[0].since;
    cluster.pass(5_000);
    cluster.done(By::Agent, offers(&["vm"], &["process"]));
    assert_eq!(cluster.state.node(NODE).unwrap().offers.broken[0].since, since, "it is the same fault");
    let beta = join(&mut cluster, "beta");
    by(&mut cluster, beta, offers(&["process"], &[])).unwrap();
    assert_eq!(cluster.job_is(job).node, Some(NodeId(beta)), "another node takes it");
    let only = cluster.job(JobSpec { node: Some("alpha".into()), ..job_spec() });
    assert_eq!(cluster.in_state(only), JobState::Ready);
    cluster.done(By::Agent, offers(&["process"], &[]));
    assert_eq!(cluster.in_state(only), JobState::Assigned);
}

#[test]
fn a_job_for_a_pool_goes_where_only_machines_of_its_own_are() {
    let mut cluster = cluster();
    let memory_bytes = 96 << 20;
    let pool = || JobSpec { isolation: Isolation::Pool, image: Some("tiny".into()), memory_bytes, ..job_spec() };
    let small = JobSpec { memory_bytes: memory_bytes - 1, ..pool() };
    let ask = |spec: JobSpec| Command::JobNew { ask: Box::new(spec.into()), key: None };
    assert_eq!(cluster.refused(user("ann"), ask(pool())).0, Code::NoSpace);
    cluster.done(By::Agent, offers(&["vm"], &[]));
    assert!(cluster.refused(user("ann"), ask(small)).1.contains("at least 96M"));
    assert!(cluster.refused(user("ann"), ask(JobSpec { image: None, ..pool() })).1.contains("image= is missing"));
    let job = cluster.job(pool());
    assert_eq!(cluster.in_state(job), JobState::Assigned);
    assert_eq!(cluster.state.adapters_on(NODE, &pool()), ["pool", "vm"]);
    let shared = JobSpec { isolation: Isolation::Shared, ..job_spec() };
    assert_eq!(cluster.refused(user("ann"), ask(shared)).0, Code::NoSpace, "what is shared is no machine of its own");
}

#[test]
fn an_admin_switches_adapters_off_on_a_node_or_everywhere() {
    let mut cluster = cluster();
    assert_eq!(cluster.refused(user("ann"), switched("process", true, None)).0, Code::Denied);
    assert_eq!(cluster.refused(user("root"), switched("vm", true, None)).0, Code::NotFound);
    assert_eq!(cluster.refused(user("root"), switched("process", true, Some("beta"))).0, Code::NotFound);
    let running = cluster.job(job_spec());
    cluster.job_report(running, started()).unwrap();
    assert_eq!(cluster.state.running_with("process"), 1);
    for (node, other) in [(None, Some("alpha")), (Some("alpha"), None)] {
        assert_eq!(cluster.done(user("root"), switched("process", true, node)), Reply::Done);
        assert_eq!(cluster.done(user("root"), switched("process", true, node)), Reply::Unchanged);
        let job = cluster.job(job_spec());
        assert_eq!((cluster.in_state(running), cluster.in_state(job)), (JobState::Running, JobState::Ready));
        if node.is_none() {
            assert_eq!(cluster.refused(user("root"), switched("process", false, other)).0, Code::Busy);
        }
        assert_eq!(cluster.done(user("root"), switched("process", false, None)), Reply::Done);
        assert_eq!(cluster.done(user("root"), switched("process", false, None)), Reply::Unchanged);
        assert_eq!(cluster.in_state(job), JobState::Assigned);
        cluster.job_report(job, ended(ExitHow::Code(0))).unwrap();
    }
}

#[test]
fn what_its_node_gives_back_begins_again_also_when_it_may_run_once_at_most() {
    let mut cluster = cluster();
    let job = cluster.job(JobSpec { on_lost: OnLost::Fail, ..job_spec() });
    let returned = || JobReport::Returned { sentence: "no room on the disk".to_owned() };
    for nth in 1..=11 {
        assert_eq!(cluster.job_is(job).attempt, nth);
        cluster.job_report(job, returned()).unwrap();
        assert_eq!(cluster.job_is(job).failures, 0);
        cluster.pass(3_600_000);
    }
    assert_eq!(cluster.in_state(job), JobState::Dead, "not for ever");
}

#[test]
fn what_a_node_can_t_begin_comes_to_each_other_one_before_it_is_there_again() {
    let mut cluster = cluster();
    for name in ["beta", "gamma"] {
        let node = join(&mut cluster, name);
        let adapters = Command::NodeAdapters { adapters: vec!["process".to_owned()], broken: Vec::new() };
        by(&mut cluster, node, adapters).unwrap();
    }
    // The first node has less room than the others: left to that it would never get the job.
    cluster.job(JobSpec { cpus: 1, node: Some("alpha".into()), ..job_spec() });
    let job = cluster.job(job_spec());
    let mut been = Vec::new();
    for attempt in 1..=6 {
        let node = cluster.job_is(job).node.unwrap();
        assert_eq!(cluster.job_is(job).attempt, attempt, "{}", cluster.state.explain_job(cluster.job_is(job)));
        been.push(node.0);
        let report = JobReport::Returned { sentence: "its machine does not boot".to_owned() };
        match node {
            NODE => drop(cluster.job_report(job, report).unwrap()),
            node => drop(by(&mut cluster, node.0, Command::JobReport { job: JobId(job), attempt, report }).unwrap()),
        }
        // Time goes on when a majority says so.
        cluster.pass(3_600_000);
        [2, 3].into_iter().for_each(|node| drop(by(&mut cluster, node, Command::JobsDue).unwrap()));
    }
    assert_eq!(been, [2, 3, 1, 2, 3, 1]);
}

/// Something that happens to jobs, or to their nodes.
#[derive(Debug, Clone)]
enum Step {
    New {
        cpus: u32,
        memory_mib: u64,
        retries: u32,
        once: bool,
    },
    /// Of the job with this number, or the next lower one that is there.
    Report(u64, JobReport),
    Verb(u64, JobVerb),
    Pass(u64),
    HostStartsAnew(u64),
    Offers {
        works: bool,
    },
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let said = || "so it is".to_owned();
    let report = prop_oneof![
        3 => Just(started()),
        2 => Just(ended(ExitHow::Code(0))),
        1 => Just(ended(ExitHow::Code(1))),
        1 => Just(ended(ExitHow::Ended)),
        1 => Just(JobReport::Lost { sentence: said() }),
        1 => Just(JobReport::Returned { sentence: said() }),
        1 => any::<bool>().prop_map(move |may_retry| JobReport::Refused { sentence: said(), may_retry }),
    ];
    let verb = prop_oneof![2 => Just(JobVerb::Cancel), 1 => Just(JobVerb::Retry), 1 => Just(JobVerb::Delete)];
    let step = prop_oneof![
        4 => (1_u32..4, 16_u64..2_000, 0_u32..2, any::<bool>())
            .prop_map(|(cpus, memory_mib, retries, once)| Step::New { cpus, memory_mib, retries, once }),
        8 => (0_u64..20, report).prop_map(|(job, report)| Step::Report(job, report)),
        2 => (0_u64..20, verb).prop_map(|(job, verb)| Step::Verb(job, verb)),
        3 => (0_u64..5_000).prop_map(Step::Pass),
        1 => any::<u64>().prop_map(Step::HostStartsAnew),
        1 => any::<bool>().prop_map(|works| Step::Offers { works }),
    ];
    proptest::collection::vec(step, 1..80)
}

fn play(cluster: &mut Cluster, step: &Step) {
    match step {
        Step::New { cpus, memory_mib, retries, once } => {
            let on_lost = if *once { OnLost::Fail } else { OnLost::Retry };
            let memory_bytes = memory_mib << 20;
            cluster.job(JobSpec { cpus: *cpus, memory_bytes, retries: *retries, on_lost, ..job_spec() });
        }
        // What can't be said or done now is refused, and that is well.
        Step::Report(job, report) => drop(cluster.job_report(*job, report.clone())),
        Step::Verb(job, verb) => drop(cluster.one(user("ann"), job_verb(*job, *verb))),
        Step::Pass(ms) => cluster.pass(*ms),
        Step::HostStartsAnew(boot) => drop(cluster.done(By::Agent, node_up(&format!("boot-{boot}")))),
        Step::Offers { works: true } => drop(cluster.done(By::Agent, offers(&["process"], &[]))),
        Step::Offers { works: false } => drop(cluster.done(By::Agent, offers(&[], &["process"]))),
    }
}

proptest! {
    /// What runs holds its room by being in the state as what it is: there is no slot that could be forgotten.
    #[test]
    fn whatever_happens_all_room_is_given_back(steps in steps()) {
        let mut cluster = cluster();
        for step in &steps {
            play(&mut cluster, step);
            let (cpus, memory) = (cluster.state.promised(NODE).cpus, cluster.state.promised(NODE).bytes);
            prop_assert!(cpus <= 4 && memory <= super::cluster::NODE_MEMORY_BYTES, "it is bounded");
        }
        cluster.done(user("root"), node_verb(1, NodeVerb::Cordon));
        let ids: Vec<JobId> = cluster.state.jobs().map(|job| job.id).collect();
        for JobId(id) in ids {
            let _ = cluster.one(user("ann"), job_verb(id, JobVerb::Cancel));
            let _ = cluster.job_report(id, ended(ExitHow::Ended));
        }
        prop_assert!(cluster.state.jobs().all(|job| job.state.is_final()));
        prop_assert_eq!(cluster.state.promised(NODE), Promised::default());
        prop_assert_eq!(cluster.state.jobs_on(NODE).count(), 0);
    }
}
