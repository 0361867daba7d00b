//! The public records for the history database: what ends a job, an attempt and a run, and the settings.

use crate::cluster::{Cluster, NODE, START_MS, image, new_vm, node_up, spec, user};
use crate::jobs::{cluster, ended, job_spec, job_verb, started};
use blixard::engine::state::restore::FirstNode;
use blixard::engine::state::rules::{RULES_HISTORY, RULES_MONITORING};
use blixard::engine::state::schedule::{DueRuns, JobSchedule, MissedPolicy, OverlapPolicy};
use blixard::engine::state::{
    ArchiveRecord, Command, Event, EventKind, ExitKind, HaPolicy, Job, JobId, JobSpec, JobVerb, Principal,
    SettingsChanges, SpecChanges, State, Vm, VmReport, VmSpec, VmVerb,
};
use blixard::text::Code;

/// Checks that the records of one entry account for its changes. The fixture calls this after every entry of every
/// test, random ones included.
pub fn check_records(old: &State, new: &State, events: &[Event], records: &[ArchiveRecord]) {
    if !old.keeps_history() || !new.keeps_history() {
        return;
    }
    let (mut archived, mut attempts, mut runs) = (Vec::new(), Vec::new(), Vec::new());
    for record in records {
        match record {
            ArchiveRecord::Event(row) => archived.push(row.event.clone()),
            ArchiveRecord::AttemptEnded(row) => attempts.push(row.job.id),
            ArchiveRecord::VmRun(row) => runs.push((row.vm.id, row.vm.power.generation(), row.end.is_some())),
            _ => {}
        }
    }
    let unarchived = Vec::from_iter(events.iter().filter(|event| !archived.contains(event)));
    assert!(unarchived.iter().all(|event| is_step_of_a_save(&event.kind)), "{unarchived:?}");
    assert_eq!(archived, Vec::from_iter(events.iter().filter(|event| !unarchived.contains(event)).cloned()));
    let attempts_ended = |job: &Job| job.attempt - u64::from(job.is_active());
    for (old, new) in new.jobs.changed_since(&old.jobs).filter_map(|(old, new)| old.zip(new)) {
        let rows = attempts.iter().filter(|id| **id == new.id).count() as u64;
        assert_eq!(rows, attempts_ended(new) - attempts_ended(old), "attempts of job {}", new.id);
    }
    let run_of = |vm: &Vm| vm.power.run().started.map(|_| (vm.id, vm.power.generation()));
    for (old, new) in new.vms.changed_since(&old.vms) {
        let (old, new) = (old.and_then(|vm| run_of(vm)), new.and_then(|vm| run_of(vm)));
        for (run, has_ended) in [(old, true), (new, false)].into_iter().filter(|_| old != new) {
            assert!(run.is_none_or(|(id, generation)| runs.contains(&(id, generation, has_ended))), "{run:?}");
        }
    }
}

/// The records other than events, in short.
fn describe(records: &[ArchiveRecord]) -> Vec<String> {
    let line = |record: &ArchiveRecord| match record {
        ArchiveRecord::JobEnded(row) => Some(format!("job {} {}", row.job.id, row.job.state)),
        ArchiveRecord::AttemptEnded(row) => {
            Some(format!("attempt {}.{} on {}", row.job.id, row.job.attempt, row.node.as_deref().unwrap()))
        }
        ArchiveRecord::VmRun(row) => {
            let outcome = row.end.as_ref().map_or("running".to_owned(), |end| format!("{:?}", end.outcome));
            Some(format!("run {}.{} {outcome}", row.vm.id, row.vm.power.generation()))
        }
        ArchiveRecord::Event(_) | ArchiveRecord::Session(_) => None,
        other => Some(format!("{other:?}")),
    };
    records.iter().filter_map(line).collect()
}

/// Describes the records since the last call.
fn rows(cluster: &mut Cluster) -> Vec<String> {
    describe(&std::mem::take(&mut cluster.archive))
}

fn set(changes: SettingsChanges) -> Command {
    Command::SettingsSet { changes }
}

fn keep(ms: u64) -> Command {
    set(SettingsChanges { history_keep_ms: Some(ms), ..SettingsChanges::default() })
}

#[test]
fn a_job_is_recorded_at_each_end_after_its_attempts() {
    let mut cluster = cluster();
    let job = cluster.create_job(JobSpec { retries: 1, ..job_spec() });
    cluster.create_job(JobSpec { after: [JobId(job)].into(), ..job_spec() });
    cluster.job_report(job, ended(ExitKind::Code(1))).unwrap();
    assert_eq!(rows(&mut cluster), ["attempt 1.1 on alpha"]);
    cluster.advance(60_000);
    cluster.job_report(job, ended(ExitKind::Code(1))).unwrap();
    assert_eq!(rows(&mut cluster), ["attempt 1.2 on alpha", "job 1 dead", "job 2 cancelled"]);

    cluster.submit_ok(user("ann"), job_verb(job, JobVerb::Retry));
    cluster.job_report(job, ended(ExitKind::Code(0))).unwrap();
    assert_eq!(rows(&mut cluster), ["attempt 1.3 on alpha", "job 1 succeeded"]);
    cluster.submit_ok(user("ann"), job_verb(job, JobVerb::Delete));
    assert_eq!(rows(&mut cluster), [""; 0]);
}

#[test]
fn arrays_and_schedules_are_recorded_only_through_their_jobs() {
    let mut cluster = cluster();
    let array = cluster.create_job(JobSpec { count: Some(2), ..job_spec() });
    for member in [array + 1, array + 2] {
        cluster.job_report(member, ended(ExitKind::Code(0))).unwrap();
    }
    assert!(cluster.job_state(array).is_final());
    let members = ["attempt 2.1 on alpha", "job 2 succeeded", "attempt 3.1 on alpha", "job 3 succeeded"];
    assert_eq!(rows(&mut cluster), members);

    let every = JobSchedule::parse(None, Some("1h"), MissedPolicy::Once, OverlapPolicy::No, START_MS).unwrap();
    let job = JobId(cluster.create_job(JobSpec { schedule: every.map(Box::new), ..job_spec() }));
    cluster.advance(3_600_000);
    let (version, DueRuns { runs_ms, done_ms, next_ms }) = cluster.state.runs_due(job, cluster.now_ms).unwrap();
    cluster.submit_ok(Principal::Agent, Command::JobRuns { job, version, runs_ms, done_ms, next_ms });
    cluster.job_report(job.0 + 1, ended(ExitKind::Code(0))).unwrap();
    cluster.submit_ok(user("ann"), job_verb(job.0, JobVerb::Cancel));
    assert_eq!(rows(&mut cluster), ["attempt 5.1 on alpha", "job 5 succeeded"]);
}

#[test]
fn a_run_is_recorded_when_it_starts_and_when_it_ends() {
    let mut cluster = cluster();
    let vm = cluster.running_vm(spec());
    cluster.verb(vm, VmVerb::Pause).unwrap();
    cluster.report(vm, VmReport::Paused).unwrap();
    cluster.verb(vm, VmVerb::Kill).unwrap();
    assert_eq!(rows(&mut cluster), ["run 1.1 running"]);
    cluster.report(vm, VmReport::Ended).unwrap();
    assert_eq!(rows(&mut cluster), ["run 1.1 Stopped"]);

    let crash = VmReport::Failed { message: "it crashed".to_owned(), may_retry: false };
    cluster.verb(vm, VmVerb::Start).unwrap();
    cluster.report(vm, crash.clone()).unwrap();
    assert_eq!(rows(&mut cluster), [""; 0], "a start that fails is no run");
    cluster.verb(vm, VmVerb::Start).unwrap();
    cluster.report(vm, VmReport::Started { pid: 1 }).unwrap();
    cluster.report(vm, crash).unwrap();
    assert_eq!(rows(&mut cluster), ["run 1.3 running", "run 1.3 Failed(\"it crashed\")"]);

    cluster.verb(vm, VmVerb::Start).unwrap();
    cluster.report(vm, VmReport::Started { pid: 1 }).unwrap();
    cluster.verb(vm, VmVerb::Set { name: Some("web".to_owned()), changes: SpecChanges::default() }).unwrap();
    cluster.submit_ok(Principal::Agent, node_up("boot-2"));
    assert_eq!(rows(&mut cluster), ["run 1.4 running", "run 1.4 running", "run 1.4 Restarted"]);
}

#[test]
fn a_lost_node_ends_its_attempts_and_its_fenced_runs() {
    let mut cluster = cluster();
    cluster
        .submit_ok(Principal::Agent, Command::LeaseRenew { counter: 1, length_ms: 10_000, claim: Default::default() });
    cluster.running_vm(VmSpec { ha: HaPolicy::Restart, ..spec() });
    cluster.running_vm(spec());
    let job = cluster.create_job(job_spec());
    cluster.job_report(job, started()).unwrap();
    rows(&mut cluster);
    cluster.submit_ok(Principal::Agent, Command::LeaseExpire { node: NODE, counter: 1 });
    assert_eq!(rows(&mut cluster), ["run 1.1 Lost", "attempt 1.1 on alpha"], "the other VM may still be running");
}

#[test]
fn a_restore_ends_what_was_running() {
    let mut cluster = cluster();
    cluster.running_vm(spec());
    let [done, _running] = [(); 2].map(|()| cluster.create_job(job_spec()));
    cluster.job_report(done, ended(ExitKind::Code(0))).unwrap();
    let first = FirstNode { name: "omega", address: "", release: "1", now_ms: START_MS + 60_000 };
    let records = cluster.state.records_of_restore(&cluster.state.restored(&first).unwrap());
    assert_eq!(describe(&records), ["run 1.1 Unknown", "attempt 2.1 on alpha", "job 2 cancelled"]);
    assert!(matches!(&records[1], ArchiveRecord::AttemptEnded(row) if row.at.millis() == START_MS));
}

#[test]
fn an_event_has_its_owner_and_name_even_when_the_object_is_removed() {
    let mut cluster = Cluster::new();
    cluster.archive.clear();
    cluster.submit_ok(user("ann"), new_vm(Some("web"), spec()));
    cluster.verb(1, VmVerb::Delete).unwrap();
    assert_eq!(cluster.archive.len(), 2);
    for record in &cluster.archive {
        let ArchiveRecord::Event(row) = record else { panic!("{record:?}") };
        assert_eq!((row.owner.as_deref(), row.name.as_deref()), (Some("ann"), Some("web")));
    }
}

#[test]
fn a_refused_entry_emits_nothing() {
    let mut cluster = Cluster::new();
    cluster.archive.clear();
    let twice = vec![new_vm(Some("web"), spec()); 2];
    assert_eq!(cluster.submit_all(user("ann"), twice).unwrap_err().code, Code::Exists);
    assert_eq!(cluster.archive, []);
}

#[test]
fn an_upgrade_starts_the_history_with_the_running_vms() {
    let mut cluster = Cluster::empty();
    let (text, rules) = (str::to_owned, Some(RULES_MONITORING));
    let init = Command::Init { cluster: text("c"), node: text("alpha"), admin: text("root"), admin_uid: 0, rules };
    for command in [init, node_up("boot-1"), image("tiny")] {
        cluster.submit_ok(Principal::Agent, command);
    }
    cluster.running_vm(spec());
    cluster.create_vm(spec());
    assert_eq!(cluster.submit_err(user("root"), keep(1)).0, Code::Again);
    assert_eq!(cluster.archive, []);

    let upgrade = Command::NodeReach { address: text("alpha!5640"), entry_format: RULES_HISTORY, release: text("0") };
    cluster.submit_ok(Principal::Agent, upgrade);
    assert_eq!(rows(&mut cluster), ["run 1.1 running"]);
}

#[test]
fn with_a_keep_of_zero_nothing_is_recorded() {
    let mut cluster = cluster();
    cluster.running_vm(spec());
    cluster.submit_ok(user("root"), keep(0));
    assert_eq!(rows(&mut cluster), ["run 1.1 running", "run 1.1 Unknown"]);
    let job = cluster.create_job(job_spec());
    cluster.job_report(job, ended(ExitKind::Code(0))).unwrap();
    cluster.running_vm(spec());
    assert_eq!(cluster.archive, []);

    cluster.submit_ok(user("root"), keep(1_000));
    assert_eq!(rows(&mut cluster), ["run 1.1 running", "run 2.1 running"]);
}

#[test]
fn only_agents_prune_and_only_admins_set_the_limits() {
    let mut cluster = Cluster::new();
    let prune = Command::HistoryPrune { before_ms: 7 };
    assert_eq!(cluster.submit_err(user("root"), prune.clone()).0, Code::Denied);
    cluster.submit_ok(Principal::Agent, prune);
    assert_eq!(rows(&mut cluster), ["Prune { before_ms: 7 }"]);

    assert_eq!(cluster.submit_err(user("ann"), keep(0)).0, Code::Denied);
    let size = |bytes| set(SettingsChanges { history_size_bytes: Some(bytes), ..SettingsChanges::default() });
    let (code, message) = cluster.submit_err(user("root"), size(0));
    assert!(code == Code::Invalid && message.contains("the minimum is 1M"), "{message}");
    cluster.submit_ok(user("root"), size(1 << 20));
    let settings = State::decode(&cluster.state.encode()).unwrap().settings().clone();
    assert_eq!((settings.history_size_bytes(), settings.history_keep_ms()), (1 << 20, 90 * 86_400_000));
}

fn is_step_of_a_save(event: &EventKind) -> bool {
    let text = event.to_string();
    let is_about_its_snapshot = matches!(event, EventKind::DiskJob(..)) && text.contains(" backup-");
    is_about_its_snapshot || ["backup-done", "devices-done", "run-started"].iter().any(|word| text.starts_with(word))
}
