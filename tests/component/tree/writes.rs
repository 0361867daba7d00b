//! Writes: clone files, verbs, transactions, conditions and permissions.

use super::harness::{Cluster, read_all, read_next, resolve, write};
use blixard::engine::state::{Command, Role};
use blixard::fs::tree::{OpenMode, Tree};
use blixard::text::Code;

#[tokio::test(flavor = "multi_thread")]
async fn clone_file_returns_ids_on_the_same_open() {
    let cluster = Cluster::new().await;
    let handle = cluster.open_rw("vms/new");
    write(&*handle, "image=tiny memory=64M name=a\n# two\nimage=tiny memory=64M name=b").await.unwrap();
    assert_eq!(read_next(&*handle).await, "1\n2\n");
    assert_eq!(read_next(&*handle).await, "", "then end of file");
    write(&*handle, "image=tiny memory=64M\n").await.unwrap();
    assert_eq!(read_next(&*handle).await, "3\n", "each write replaces the response");
    // Each open has its own response. A write-only open creates VMs too.
    assert!(cluster.read("vms/new").await.starts_with("# "));
    cluster.write("vms/new", "image=tiny memory=64M name=c").await.unwrap();
    assert_eq!(cluster.read("vms/c/state").await, "defined\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_write_leaves_no_id_to_read() {
    let cluster = Cluster::new().await;
    let handle = cluster.open_rw("vms/new");
    write(&*handle, "image=none-such").await.unwrap_err();
    assert_eq!(read_next(&*handle).await, "");
    write(&*handle, "image=tiny").await.unwrap();
    write(&*handle, "image=tiny cpus=0").await.unwrap_err();
    assert_eq!(read_next(&*handle).await, "", "the previous response is discarded");
}

#[tokio::test(flavor = "multi_thread")]
async fn one_write_creates_two_thousand_vms() {
    let cluster = Cluster::new().await;
    let handle = cluster.open_rw("vms/new");
    write(&*handle, "image=tiny memory=64M\n".repeat(2_000)).await.unwrap();
    let numbers = String::from_utf8(read_all(&*handle).await.unwrap()).unwrap();
    let numbers: Vec<u64> = numbers.lines().map(|l| l.parse().unwrap()).collect();
    assert_eq!(numbers, (1..=2_000).collect::<Vec<u64>>());
    assert_eq!(cluster.read("vms/list").await.lines().count(), 2_001);
}

/// The list is large enough to be rendered off the request thread.
#[tokio::test(flavor = "multi_thread")]
async fn large_list_is_complete_and_limited_per_user() {
    let cluster = Cluster::new().await;
    for _ in 0..3 {
        cluster.write("vms/new", &"image=tiny memory=64M\n".repeat(2_000)).await.unwrap();
    }
    assert_eq!(cluster.read("vms/list").await.lines().count(), 6_001);

    let (ann, mode) = (cluster.caller(1001), OpenMode { read: true, ..OpenMode::default() });
    let start_read = async |caller| {
        let handle = cluster.open(caller, "vms/list", mode)?.handle;
        resolve(handle.read(0, 100)).await.map(|_| handle)
    };
    let mut handles = Vec::new();
    for _ in 0..32 {
        handles.push(start_read(&ann).await.unwrap());
    }
    assert_eq!(start_read(&ann).await.err().map(|refusal| refusal.code), Some(Code::Again));
    let other = cluster.caller(1002);
    assert!(start_read(&other).await.is_ok(), "the limit is per user");
    handles.pop();
    assert!(start_read(&ann).await.is_ok(), "a closed file no longer counts");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_makes_a_repeated_write_harmless() {
    let cluster = Cluster::new().await;
    assert_eq!(cluster.create_vm("image=tiny memory=64M id=mine").await, 1);
    assert_eq!(cluster.create_vm("image=tiny memory=64M id=mine").await, 1);
    assert_eq!(cluster.create_vm("image=tiny memory=64M id=other").await, 2);
    let refusal = cluster.write("vms/new", "image=tiny memory=96M id=mine").await.unwrap_err();
    assert_eq!(refusal.code, Code::Exists, "{refusal}");
    cluster.write("vms/1/ctl", "start id=k").await.unwrap();
    cluster.write("vms/1/ctl", "kill").await.unwrap();
    cluster.write("vms/1/ctl", "start id=k").await.unwrap();
    assert!(cluster.read("vms/1/status").await.contains("desired stopped\n"), "the repeated start has no effect");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_version_makes_a_verb_conditional() {
    let cluster = Cluster::new().await;
    cluster.create_vm("image=tiny memory=64M").await;
    let version = || async {
        let status = cluster.read("vms/1/status").await;
        status.lines().find_map(|l| l.strip_prefix("version ")).unwrap().parse::<u64>().unwrap()
    };
    let seen = version().await;
    cluster.write("vms/1/ctl", &format!("set cpus=2 version={seen}")).await.unwrap();
    let refusal = cluster.write("vms/1/ctl", &format!("set cpus=3 version={seen}")).await.unwrap_err();
    assert_eq!(refusal.code, Code::Stale, "{refusal}");
    assert!(refusal.message.contains(&format!("version {}", version().await)), "{refusal}");
}

#[tokio::test(flavor = "multi_thread")]
async fn truncation_before_a_write_is_ignored() {
    let cluster = Cluster::new().await;
    cluster.create_vm("image=tiny memory=64M").await;
    let root = cluster.root();
    let place = cluster.find("vms/1/ctl").unwrap();
    let mode = OpenMode { write: true, truncate: true, ..OpenMode::default() };
    let handle = cluster.server.open(&root, place, mode).unwrap().handle;
    cluster.server.truncate(&root, place, 0).unwrap();
    write(&*handle, "set cpus=2\n").await.unwrap();
    assert!(cluster.read("vms/1/spec").await.contains("cpus=2"));
}

#[tokio::test(flavor = "multi_thread")]
async fn role_change_applies_to_open_files() {
    let cluster = Cluster::new().await;
    let ann = cluster.caller(1001);
    let mode = OpenMode { write: true, ..OpenMode::default() };
    cluster.write_as(&ann, "vms/new", "image=tiny memory=64M").await.unwrap();
    let new = cluster.open(&ann, "vms/new", mode).unwrap().handle;
    let ctl = cluster.open(&ann, "vms/1/ctl", mode).unwrap().handle;
    cluster.submit(Command::UserSet { name: "ann".into(), role: Role::Viewer, uid: Some(1001) }).await;
    for (handle, text) in [(&new, "image=tiny"), (&ctl, "start")] {
        let refusal = write(&**handle, text).await.unwrap_err();
        assert_eq!(refusal.code, Code::Denied, "{refusal}");
    }
    assert_eq!(cluster.server.stat(&ann, cluster.find("vms/1/ctl").unwrap()).unwrap().mode, 0o444);
    // Permissions for node-local verbs are rechecked too.
    cluster.write("users/new", "name=bob role=admin uid=1003").await.unwrap();
    let bob = cluster.caller(1003);
    let ctl = cluster.open(&bob, "nodes/alpha/ctl", mode).unwrap().handle;
    write(&*ctl, "trace level=debug").await.unwrap();
    cluster.write("users/bob/ctl", "set role=operator").await.unwrap();
    assert_eq!(write(&*ctl, "trace level=trace").await.unwrap_err().code, Code::Denied);
    assert_eq!(*cluster.host.trace_levels.lock().unwrap(), ["debug"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_local_verb_is_part_of_its_transaction() {
    let cluster = Cluster::new().await;
    for text in ["trace level=debug\nfly", "trace level=debug\ntrace level=inof", "trace level=debug\ntrace"] {
        cluster.write("nodes/alpha/ctl", text).await.unwrap_err();
    }
    assert!(cluster.host.trace_levels.lock().unwrap().is_empty(), "nothing was done");
    cluster.write("nodes/alpha/ctl", "trace level=debug\ntrace level=info").await.unwrap();
    assert_eq!(*cluster.host.trace_levels.lock().unwrap(), ["debug", "info"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn rmdir_deletes_only_inactive_objects() {
    let cluster = Cluster::new().await;
    let root = cluster.root();
    cluster.create_vm("image=tiny memory=64M name=web").await;
    let vms = cluster.find("vms").unwrap();
    let rmdir = |name: &'static str| super::harness::resolve(cluster.server.remove(&root, vms, name, true));
    cluster.write("vms/1/ctl", "start").await.unwrap();
    let refusal = rmdir("1").await.unwrap_err();
    assert_eq!(refusal.code, Code::Busy, "{refusal}");
    cluster.create_vm("image=tiny memory=64M").await;
    rmdir("2").await.unwrap();
    assert_eq!(rmdir("2").await.unwrap_err().code, Code::NotFound);
    cluster.write("ipam/new", "name=lab network=10.50.0.0/24").await.unwrap();
    let ipam = cluster.find("ipam").unwrap();
    let as_ann = cluster.server.remove(&cluster.caller(1001), ipam, "lab", true);
    assert_eq!(super::harness::resolve(as_ann).await.unwrap_err().code, Code::Denied);
    super::harness::resolve(cluster.server.remove(&root, ipam, "lab", true)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn users_are_created_once_and_changed_by_their_ctl() {
    let cluster = Cluster::new().await;
    let refusal = cluster.write("users/new", "name=root role=viewer").await.unwrap_err();
    assert_eq!(refusal.code, Code::Exists, "{refusal}");
    cluster.write("users/vic/ctl", "set role=operator").await.unwrap();
    let status = cluster.read("users/vic/status").await;
    assert!(status.contains("role operator\nuid 1002\n"), "{status}");
}

/// An open file belongs to the user who had the uid at the time of the open.
#[tokio::test(flavor = "multi_thread")]
async fn reassigned_uid_loses_its_open_files() {
    let cluster = Cluster::new().await;
    cluster.write("users/new", "name=eve role=operator uid=7777").await.unwrap();
    let (eve, mode) = (cluster.caller(7777), OpenMode { read: true, write: true, ..OpenMode::default() });
    let new = cluster.open(&eve, "vms/new", mode).unwrap().handle;
    write(&*new, "image=tiny memory=64M").await.unwrap();
    cluster.write("users/eve/ctl", "set uid=7778").await.unwrap();
    assert_eq!(write(&*new, "image=tiny memory=64M").await.unwrap_err().code, Code::Denied);
    assert_eq!(super::harness::resolve(new.read(0, 10)).await.unwrap_err().code, Code::Denied);
}
