//! `/metrics`: the figures that come from the state and the engine, and who may read them.

use super::harness::Cluster;
use blixard::engine::state::{Command, JobId, JobState, VmId, VmReport};
use blixard::fs::tree::OpenMode;
use blixard::text::Code;

const READ: OpenMode = OpenMode { read: true, write: false, truncate: false, append: false, nonblock: false };

fn value(text: &str, series: &str) -> f64 {
    let found = text.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
    found.unwrap_or_else(|| panic!("no {series} in:\n{text}")).parse().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_series_follow_the_state() {
    let cluster = Cluster::new().await;
    for (path, text) in [
        ("ipam/new", "name=lab network=10.9.0.0/24 reserved=10.9.0.0-10.9.0.9,10.9.0.5-10.9.0.10,10.9.0.255"),
        ("vms/new", "image=tiny memory=64M check=agent\nimage=tiny memory=64M"),
        ("vms/1/ctl", "start"),
        ("jobs/queues/new", "name=held"),
        ("jobs/queues/held/ctl", "pause"),
        ("jobs/new", "cmd=a queue=held\ncmd=b queue=held\ncmd=c queue=held\ncmd=d at=1000d\ncmd=e"),
        ("jobs/3/ctl", "cancel"),
        ("hooks/new", "url=https://chat.example/private-path name=chat events=job.failed"),
        ("hooks/1/ctl", "test"),
    ] {
        cluster.write(path, text).await.unwrap();
    }
    cluster.report(Command::VmReport { vm: VmId(1), generation: 1, report: VmReport::Started { pid: 7 } }).await;
    let text = cluster.read("metrics").await;
    for (series, expected) in [
        ("blixard_node_quorum", 1),
        ("blixard_node_jobs", 1),
        (r#"blixard_cluster_node_up{node="alpha"}"#, 1),
        (r#"blixard_cluster_vms{state="running"}"#, 1),
        (r#"blixard_cluster_vms{state="defined"}"#, 1),
        (r#"blixard_cluster_vms{state="failed"}"#, 0),
        (r#"blixard_cluster_vms_by_health{health="unknown"}"#, 1),
        (r#"blixard_cluster_nodes_by_health{health="healthy"}"#, 1),
        (r#"blixard_node_health{part="disk",health="healthy"}"#, 1),
        (r#"blixard_cluster_jobs{state="ready"}"#, 2),
        (r#"blixard_cluster_jobs{state="pending"}"#, 1),
        (r#"blixard_cluster_jobs{state="assigned"}"#, 1),
        (r#"blixard_cluster_jobs{state="cancelled"}"#, 1),
        (r#"blixard_cluster_queue_waiting_jobs{queue="held"}"#, 2),
        (r#"blixard_cluster_queue_paused{queue="held"}"#, 1),
        (r#"blixard_cluster_queue_running_jobs{queue="default"}"#, 1),
        (r#"blixard_cluster_queue_wait_seconds{queue="default"}"#, 0),
        (r#"blixard_cluster_pool_addresses{pool="lab"}"#, 243),
        (r#"blixard_cluster_pool_addresses{pool="default"}"#, 65_532),
        (r#"blixard_cluster_hook_backlog_messages{hook="1",name="chat"}"#, 1),
    ] {
        assert_eq!(value(&text, series), f64::from(expected), "{series}");
    }
    assert!(!text.contains("chat.example"), "only a hook's owner sees its URL");
    cluster.write("jobs/3/ctl", "delete").await.unwrap();
    assert_eq!(cluster.engine.state().jobs.count_in(JobState::Cancelled), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn queue_wait_is_that_of_the_first_job_in_order() {
    let cluster = Cluster::new().await;
    cluster.write("jobs/queues/new", "name=held").await.unwrap();
    cluster.write("jobs/queues/held/ctl", "pause").await.unwrap();
    for (uid, priority) in [(0, 0), (1001, 7), (0, 3)] {
        let line = format!("cmd=true queue=held priority={priority}");
        cluster.write_as(&cluster.caller(uid), "jobs/new", &line).await.unwrap();
        // Give each job its own millisecond.
        tokio::time::sleep(std::time::Duration::from_millis(2)).await;
    }
    for first in [2, 3, 1] {
        let state = cluster.engine.state();
        assert_eq!(
            state.queues.waiting_since_ms(&state.jobs, "held"),
            Some(state.jobs.get(JobId(first)).unwrap().created.millis())
        );
        assert!(value(&cluster.read("metrics").await, r#"blixard_cluster_queue_wait_seconds{queue="held"}"#) > 0.0);
        cluster.write(&format!("jobs/{first}/ctl"), "cancel").await.unwrap();
    }
    assert_eq!(cluster.engine.state().queues.waiting_since_ms(&cluster.engine.state().jobs, "held"), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn each_write_is_one_commit_and_a_scrape_is_none() {
    let cluster = Cluster::new().await;
    let commits = async || value(&cluster.read("metrics").await, "blixard_node_commit_duration_seconds_count");
    let before = commits().await;
    cluster.write("users/new", "name=bob\nname=eve").await.unwrap();
    assert_eq!(commits().await, before + 1.0);
    assert_eq!(value(&cluster.read("metrics").await, "blixard_node_commit_failures_total"), 0.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_private_cluster_shows_metrics_only_to_users() {
    let cluster = Cluster::new().await;
    let (viewer, anonymous) = (cluster.caller(1002), cluster.caller(4_000));
    assert!(cluster.open(&viewer, "metrics", READ).is_ok());
    assert_eq!(cluster.open(&anonymous, "metrics", READ).err().unwrap().code, Code::Denied);
    cluster.write("ctl", "set private=no").await.unwrap();
    assert!(cluster.open(&anonymous, "metrics", READ).is_ok());
}
