//! Health in the tree: bad attributes, the privacy of commands, and the summary of nodes.

use super::harness::{Cluster, read_all};
use blixard::engine::state::{Command, HealthState, NodePart, NodeProblem};
use blixard::fs::tree::OpenMode;
use blixard::text::Code;

#[tokio::test(flavor = "multi_thread")]
async fn bad_checks_are_refused_with_what_is_allowed() {
    let cluster = Cluster::new().await;
    cluster.create_vm("image=tiny memory=64M check=http:80 check=agent").await;
    let before = cluster.read("vms/1/spec").await;
    assert!(before.ends_with(" check=http:80/ check=agent hardware=3\n"), "{before}");
    let forms = "tcp:PORT, http:PORT/PATH, exec:COMMAND, agent or image";
    let malformed =
        ["80", "udp:53", "tcp:", "tcp:+80", "tcp:65536", "tcp:db:80", "http://db/", "https:443/", "agent:1"];
    let others = [
        ("check=tcp:0".to_owned(), "between 1 and 65535"),
        ("check='http:80/a b'".to_owned(), "%XX"),
        ("check=exec:".to_owned(), "needs a shell command"),
        (format!("check=exec:{}", "x".repeat(1_025)), "1024 bytes"),
        ("check=agent ".repeat(9), "the limit is 8"),
        (r"check-host='a\nX-Admin: 1'".to_owned(), "one name in ASCII"),
        ("check-host=https://shop.example/".to_owned(), "without a scheme"),
        (format!("check-host={}", "x".repeat(260)), "one name in ASCII"),
        ("check-every=1ms".to_owned(), "between 1s and 1h"),
        ("check-every=100d".to_owned(), "between 1s and 1h"),
        ("check-timeout=0s".to_owned(), "between 100ms and 1m"),
        ("check-fall=0".to_owned(), "between 1 and 100"),
        ("on-unhealthy=reboot".to_owned(), "restart"),
    ];
    for (words, hint) in malformed.map(|check| (format!("check={check}"), forms)).into_iter().chain(others) {
        for (path, line) in [("vms/1/ctl", format!("set {words}")), ("vms/new", format!("image=tiny {words}"))] {
            let refusal = cluster.write(path, &line).await.unwrap_err();
            assert!(refusal.code == Code::Invalid && refusal.message.contains(hint), "{line}: {refusal}");
        }
    }
    assert_eq!(cluster.read("vms/1/spec").await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_those_who_may_exec_set_and_see_commands() {
    let cluster = Cluster::new().await;
    let (ann, vic) = (cluster.caller(1001), cluster.caller(1002));
    cluster.write_as(&ann, "vms/new", "image=tiny memory=64M check='exec:login hunter2'").await.unwrap();
    assert_eq!(cluster.write_as(&vic, "vms/1/ctl", "set check=exec:id").await.unwrap_err().code, Code::Denied);
    for path in ["vms/1/spec", "vms/1/json", "vms/1/health", "vms/json", "log"] {
        for (caller, may_see) in [(&ann, path.starts_with("vms/1")), (&vic, false)] {
            let file = cluster.open(caller, path, OpenMode { read: true, ..OpenMode::default() }).unwrap();
            let text = String::from_utf8(read_all(&*file.handle).await.unwrap()).unwrap();
            assert!(text.contains("check") && text.contains("hunter2") == may_see, "{path}: {text}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn status_sums_up_the_health_of_nodes() {
    let cluster = Cluster::new().await;
    assert!(cluster.read("status").await.contains("\nhealth healthy\nnodes-degraded 0\n"));
    let problem = NodeProblem::new(NodePart::Memory, HealthState::Degraded, "it is low");
    cluster.report(Command::NodeHealth { problems: vec![problem] }).await;
    assert!(cluster.read("status").await.contains("\nhealth degraded\nnodes-degraded 1\n"));
    assert!(cluster.read("status").await.contains("\nhealth-reason node alpha, memory: it is low\n"));
    assert!(cluster.read("nodes/list").await.ends_with(" degraded\n"));
    let text = cluster.read("nodes/alpha/health").await;
    assert!(text.starts_with("health degraded\ndisk healthy\nmemory degraded it is low\n"), "{text}");
    cluster.report(Command::NodeDown).await;
    assert_eq!(cluster.read("nodes/alpha/health").await, "health unknown\nreason it is down\n");
}
