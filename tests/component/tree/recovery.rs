//! The files and the verb of a recovery, with made-up directories. The transcripts `recover*.sh` have real ones.

use super::harness::{Cluster, read_all, write};
use blixard::engine::local::plan_query::{BackupsByVm, Query, VmBackups};
use blixard::engine::state::recovery::SavedBackup;
use blixard::engine::state::{Command, ENTRY_FORMAT, NodeId, NodeRole, VmId, VmReport};
use blixard::fs::tree::OpenMode;
use blixard::fs::{Answer, PlanDirectories};
use blixard::text::{Code, Refusal, kv};
use bytes::Bytes;
use futures::{StreamExt, stream};

/// Every plan but `broken` has a backup of VM 1. That in `late` has the higher order, although its clock was behind.
fn answer(plan: &str, query: Query) -> Answer {
    let pieces = match query {
        Query::Chunk { .. } => panic!("a recovery asks for no single chunk"),
        _ if plan == "broken" => vec![Err(Refusal::fault("/nas is not mounted"))],
        Query::File { .. } => vec![Ok(Bytes::from("start")), Err(Refusal::fault("a chunk is damaged"))],
        Query::Backups(vms) => {
            let (order, taken_ms) = if plan == "late" { (2, 1_000) } else { (1, 2_000) };
            let backup =
                SavedBackup { plan: String::new(), name: format!("db@{plan}"), taken_ms, order, volumes: vec![] };
            let found = VmBackups { backups: vec![backup], problems: Vec::new() };
            let saved = vms.iter().filter(|vm| vm.id == VmId(1));
            let all = BackupsByVm::from_iter(saved.map(|vm| (vm.to_string(), found.clone())));
            vec![Ok(serde_json::to_vec(&all).unwrap().into())]
        }
    };
    stream::iter(pieces).boxed()
}

/// `db` runs on alpha. Beta has joined, but takes no VMs.
async fn with_vm() -> Cluster {
    let cluster = Cluster::new().await;
    PlanDirectories::new(answer).connect(&cluster.server).unwrap();
    let secret_sha256 = [1; 32];
    let expires_ms = cluster.engine.state().now().millis() + 600_000;
    cluster.submit(Command::InviteNew { secret_sha256, role: NodeRole::Learner, expires_ms }).await;
    let [name, address, release] = ["beta", "127.0.0.1!1", "1"].map(str::to_owned);
    cluster.report(Command::NodeJoin { secret_sha256, name, address, entry_format: ENTRY_FORMAT, release }).await;
    cluster.report(Command::LeaseRenew { counter: 1, length_ms: 10_000, claim: cluster.engine.claim() }).await;
    run(&cluster, "db").await;
    cluster
}

async fn run(cluster: &Cluster, name: &str) {
    let vm = VmId(cluster.create_vm(&format!("name={name} image=tiny memory=64M disk=8M")).await);
    cluster.write(&format!("vms/{name}/ctl"), "start").await.unwrap();
    cluster.report(Command::VmReport { vm, generation: 1, report: VmReport::Started { pid: 7 } }).await;
}

async fn add_plan(cluster: &Cluster, name: &str, attributes: &str) {
    cluster.write("backups/new", &format!("name={name} dir=/{name} {attributes}")).await.unwrap();
}

async fn lose_alpha(cluster: &Cluster) {
    cluster.report(Command::LeaseExpire { node: NodeId(1), counter: 1 }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_stranded_vm_has_a_record_with_its_newest_backup_and_its_needs() {
    let cluster = with_vm().await;
    run(&cluster, "unsaved").await;
    for (plan, node) in [("old", "beta"), ("late", "beta"), ("broken", "beta"), ("beside", "alpha")] {
        add_plan(&cluster, plan, &format!("node={node}")).await;
    }
    cluster.write("volumes/new", "name=spare size=8M").await.unwrap();
    assert_eq!(cluster.read("nodes/alpha/recovery").await, "");

    lose_alpha(&cluster).await;
    let text = cluster.read("nodes/alpha/recovery").await;
    let [db, unsaved, spare] = Vec::from_iter(text.split("\n\n"))[..] else { panic!("{text}") };
    assert!(db.starts_with("vm 1\nname db\nstate stranded\nstarts yes\nfrom-backup yes\nneeds host-off\n"), "{db}");
    assert!(db.contains("\nbackup db@late\nplan late\nbackup-time 1970-01-01T00:00:01.000Z\nbackup-age "), "{db}");
    assert!(kv::value(db, "obstacle").is_some(), "no node has room: {db}");
    assert!(db.contains("\nwarning plan 'broken' cannot be read: /nas is not mounted"), "{db}");
    assert!(db.contains("\nwarning plan 'beside' cannot be read: its node 'alpha' is lost"), "{db}");
    assert_eq!(kv::value(unsaved, "backup"), None);
    assert_eq!(spare, "volume spare\nstate stranded\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_verb_needs_an_admin_a_lost_node_and_a_host_that_is_off() {
    let cluster = with_vm().await;
    let refusal = async |line| cluster.write("nodes/alpha/ctl", line).await.unwrap_err().code;
    assert_eq!(refusal("recover host-off=yes").await, Code::Busy);
    lose_alpha(&cluster).await;
    for (line, code) in [
        ("recover", Code::Busy),
        ("recover host-off=no", Code::Busy),
        ("recover host-off=yes vms=", Code::Invalid),
        ("recover host-off=yes vms=typo", Code::NotFound),
        ("recover host-off=yes unsaved=keep", Code::Invalid),
    ] {
        assert_eq!(refusal(line).await, code, "{line}");
    }
    let by_ann = cluster.write_as(&cluster.caller(1001), "nodes/alpha/ctl", "recover host-off=yes").await;
    assert_eq!(by_ann.unwrap_err().code, Code::Denied);
    assert_eq!(kv::value(&cluster.read("vms/db/status").await, "recovery"), None);

    // A lack of room is the VM's problem, and does not refuse the verb.
    cluster.write("nodes/alpha/ctl", "recover vms=db host-off=yes").await.unwrap();
    let status = cluster.read("vms/db/status").await;
    assert!(status.contains("\nrecovery failed\nrecovery-from alpha\nrecovery-error "), "{status}");
    assert_eq!(kv::value(&cluster.read("nodes/alpha/recovery").await, "state"), Some("failed"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_stream_never_ends_like_a_whole_one() {
    let cluster = with_vm().await;
    add_plan(&cluster, "late", "node=beta").await;
    let read = OpenMode { read: true, ..OpenMode::default() };
    assert_eq!(cluster.open(&cluster.caller(1001), "backups/late/source", read).err().unwrap().code, Code::Denied);

    let source = cluster.open_rw("backups/late/source");
    for invalid in ["\n", "backup=db@late", "backup=db@late file=memory", "vms=db", "vms=1-1 backup=db@late file=disk"]
    {
        assert_eq!(write(&*source, invalid).await.unwrap_err().code, Code::Invalid, "{invalid}");
    }
    write(&*source, "backup=db@late file=disk").await.unwrap();
    for _ in 0..2 {
        assert_eq!(read_all(&*source).await.unwrap_err().code, Code::Fault);
    }
    write(&*source, "why").await.unwrap();
    assert_eq!(read_all(&*source).await.unwrap(), b"a chunk is damaged\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn ha_restore_warns_of_its_costs_and_of_what_keeps_it_from_acting() {
    let cluster = with_vm().await;
    let warning = async || kv::value(&cluster.read("vms/db/status").await, "warning").unwrap().to_owned();
    let call = cluster.open_rw("vms/db/call");
    write(&*call, "set ha=restore max-loss=5m").await.unwrap();
    let reply = String::from_utf8(read_all(&*call).await.unwrap()).unwrap();
    assert!(reply.contains("writes since the last backup behind") && reply.contains("quorum kills the VM"), "{reply}");

    // The fixture has a single voter.
    cluster.write("risks", "accept name=failover-impossible").await.unwrap();
    add_plan(&cluster, "beside", "node=alpha every=1m").await;
    assert!(warning().await.ends_with("no backup plan on another node saves the VM"));
    add_plan(&cluster, "away", "node=beta every=daily").await;
    assert!(warning().await.contains("max-loss=5m: it is saved every 1d"), "{}", warning().await);
    cluster.write("backups/away/ctl", "set every=1m").await.unwrap();
    let only_obstacle =
        "ha=restore may be unable to act, because no other node could run the VM: no capacity: beta is down";
    assert_eq!(warning().await, only_obstacle);
    cluster.write("backups/away/ctl", "pause").await.unwrap();
    assert!(warning().await.contains("are paused"));
}
