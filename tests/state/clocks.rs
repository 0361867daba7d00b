//! Large steps of the wall clock.

use crate::cluster::{Cluster, START_MS, spec, user};
use crate::jobs::{cluster, ended, job_spec};
use crate::plans::{new_plan, plan};
use blixard::engine::state::backup::Task;
use blixard::engine::state::clocks::{ClockReport, WallClock};
use blixard::engine::state::schedule::{JobSchedule, MissedPolicy, OverlapPolicy};
use blixard::engine::state::{Command, ExitKind, JobId, JobSpec, Principal, VmSpec};

const HOUR_MS: u64 = 3_600_000;
const JUMP_MS: u64 = 90 * 24 * HOUR_MS;

fn report(cluster: &mut Cluster, held_since_ms: Option<u64>, wall: WallClock) {
    cluster.submit_ok(Principal::Agent, Command::NodeClock(ClockReport { held_since_ms, wall }));
}

fn hourly_job(cluster: &mut Cluster) -> JobId {
    let every = JobSchedule::parse(None, Some("1h"), MissedPolicy::All, OverlapPolicy::Yes, cluster.now_ms).unwrap();
    JobId(cluster.create_job(JobSpec { schedule: every.map(Box::new), ..job_spec() }))
}

fn due_runs(cluster: &Cluster, job: JobId) -> Vec<u64> {
    cluster.state.runs_due(job, cluster.state.wall_ms()).unwrap().1.runs_ms
}

#[test]
fn what_began_while_a_step_was_held_back_keeps_its_time() {
    let mut cluster = cluster();
    let expiring = VmSpec { expires_ms: Some(2 * HOUR_MS), ..spec() };
    let before = cluster.create_vm(expiring.clone());
    assert_eq!(cluster.state.plausible_downtime_ms(), 2 * HOUR_MS);
    report(&mut cluster, Some(START_MS), WallClock::default());
    cluster.advance(1_000);
    let meanwhile = cluster.create_vm(expiring);
    let done = cluster.create_job(job_spec());
    cluster.job_report(done, ended(ExitKind::Code(0))).unwrap();
    let running = cluster.create_job(JobSpec { deadline_ms: Some(cluster.now_ms + HOUR_MS), ..job_spec() });

    cluster.advance(JUMP_MS);
    assert!(cluster.find_vm(before).is_none() && cluster.state.jobs.get(JobId(done)).is_some());
    assert_eq!(cluster.expect_vm(meanwhile).expires_at_ms, Some(cluster.now_ms + 2 * HOUR_MS));
    assert_eq!(cluster.state.jobs.get(JobId(running)).unwrap().due_ms(), Some(cluster.now_ms + HOUR_MS));
}

#[test]
fn schedules_follow_the_wall_clock_while_the_clusters_time_is_ahead() {
    let mut cluster = cluster();
    cluster.advance(JUMP_MS);
    let job = hourly_job(&mut cluster);
    cluster.submit_ok(user("root"), new_plan("1h"));
    let vm = cluster.running_vm(VmSpec { disk_bytes: Some(64 << 20), snapshot_every_ms: Some(HOUR_MS), ..spec() });
    let wall = WallClock::behind(cluster.now_ms, START_MS);
    report(&mut cluster, None, wall);

    cluster.advance(HOUR_MS / 2);
    assert_eq!(due_runs(&cluster, job), [START_MS + HOUR_MS]);
    assert_eq!(plan(&cluster).next_ms(Task::Backup), Some(START_MS + HOUR_MS));
    assert_eq!(cluster.expect_vm(vm).next_snapshot_ms(wall), Some(cluster.now_ms));
}

#[test]
fn a_wall_clock_that_was_behind_leaves_no_runs_to_catch_up() {
    let mut cluster = cluster();
    let job = hourly_job(&mut cluster);
    report(&mut cluster, None, WallClock::behind(START_MS, START_MS - JUMP_MS));
    report(&mut cluster, None, WallClock::default());
    cluster.advance(HOUR_MS);
    assert_eq!(due_runs(&cluster, job), [START_MS + HOUR_MS]);
}

#[test]
fn one_voters_clock_moves_no_schedule() {
    let mut cluster = crate::migration::four_nodes();
    report(&mut cluster, None, WallClock::behind(START_MS, START_MS - JUMP_MS));
    assert_eq!(cluster.state.clocks.wall(), WallClock::default());
}
