//! `vms/ID/snapshots` and the snapshot verbs. The test plays the node's part.

use super::harness::{Cluster, blocks, read_next, resolve};
use blixard::engine::state::rules::RULES_HISTORY;
use blixard::engine::state::{Command, DiskJobOutcome, VmId, VmReport};
use blixard::fs::tree::{OpenMode, Tree};
use blixard::text::Code;

async fn report(cluster: &Cluster, report: VmReport) {
    cluster.report(Command::VmReport { vm: VmId(1), generation: 1, report }).await;
}

async fn end_job(cluster: &Cluster, outcome: DiskJobOutcome) {
    let job = cluster.engine.state().vms.get(VmId(1)).unwrap().operations.disk_job().unwrap();
    report(cluster, VmReport::DiskJob { operation: None, job, outcome }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_is_a_directory_that_rmdir_removes() {
    let cluster = Cluster::new().await;
    let done = || DiskJobOutcome::Done { stored_bytes: 1 << 20, was_frozen: true };
    cluster.create_vm("image=tiny memory=64M disk=64M").await;
    cluster.write("vms/1/ctl", "start").await.unwrap();
    report(&cluster, VmReport::Started { pid: 7 }).await;
    assert!(!cluster.read("vms/1/status").await.contains("snapshot"));

    let refusal = cluster.write("vms/1/ctl", &format!("snapshot note={}", "é".repeat(201))).await.unwrap_err();
    assert!(refusal.message.contains("up to 200 characters"), "{refusal}");
    cluster.write("vms/1/ctl", "snapshot name=base note='before the upgrade'").await.unwrap();
    assert!(cluster.read("vms/1/status").await.contains("\ndisk-job taking snapshot base\n"));
    let wait = cluster.open(&cluster.root(), "vms/1/wait", OpenMode { read: true, ..OpenMode::default() }).unwrap();
    assert!(blocks(wait.handle.read(0, 100)));
    end_job(&cluster, done()).await;
    assert_eq!(read_next(&*wait.handle).await, "running\n");

    let status = cluster.read("vms/1/snapshots/base/status").await;
    assert!(status.starts_with("name base\nstate ready\n"), "{status}");
    assert!(status.contains("\norigin user\nfrozen yes\ndisk 64M\nstored 1M\n"), "{status}");
    let list = cluster.read("vms/1/snapshots/list").await;
    assert!(list.lines().nth(1).unwrap().starts_with("base  ready"), "{list}");
    let json: serde_json::Value = serde_json::from_str(&cluster.read("vms/1/json").await).unwrap();
    assert_eq!(json["snapshots"][0]["stored"], 1 << 20);
    assert_eq!(json["snapshots"][0]["note"], "before the upgrade");
    assert!(list.ends_with("  before the upgrade\n") && status.contains("\nnote before the upgrade\n"));

    let directory = cluster.find("vms/1/snapshots").unwrap();
    let names = || cluster.list(directory).into_iter().map(|entry| entry.name).collect::<Vec<_>>();
    assert_eq!(names(), ["list", "base"]);
    let rmdir = |uid| resolve(cluster.server.remove(&cluster.caller(uid), directory, "base", true));
    assert_eq!(rmdir(1001).await.unwrap_err().code, Code::Denied);
    assert_eq!(rmdir(54_321).await.unwrap_err().code, Code::NotFound, "a private cluster hides the names");
    rmdir(0).await.unwrap();
    end_job(&cluster, DiskJobOutcome::Failed("no space".to_owned())).await;
    let status = cluster.read("vms/1/status").await;
    assert!(status.contains("\ndisk-job-error removing snapshot base failed: no space\n"), "{status}");
    cluster.write("vms/1/ctl", "remove-snapshot name=base").await.unwrap();
    end_job(&cluster, done()).await;
    assert_eq!(names(), ["list"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_lines_and_older_rules_are_refused() {
    let cluster = Cluster::with_rules(RULES_HISTORY).await;
    cluster.create_vm("image=tiny memory=64M disk=64M").await;
    for (line, code, hint) in [
        ("revert", Code::Invalid, "name= is missing"),
        ("snapshot name=../x", Code::Invalid, "invalid name"),
        ("snapshot", Code::Again, "upgrade"),
        ("set snapshot-every=1h", Code::Again, "upgrade"),
    ] {
        let refusal = cluster.write("vms/1/ctl", line).await.unwrap_err();
        assert!(refusal.code == code && refusal.message.contains(hint), "{line}: {refusal}");
    }
}
