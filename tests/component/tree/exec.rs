//! `vms/ID/exec/new` for a guest that cannot run commands. `tests/system/node/guest/access` covers real guests.

use super::harness::Cluster;
use blixard::engine::state::{Command, VmId, VmReport};
use blixard::guest::client::GuestClient;
use blixard::guest::handshake::accept;
use blixard::text::Code;
use std::sync::Arc;

#[tokio::test(flavor = "multi_thread")]
async fn refusal_explains_why_no_command_can_run() {
    let cluster = Cluster::new().await;
    let vm = VmId(cluster.create_vm("image=tiny memory=64M").await);
    let report = |report| cluster.report(Command::VmReport { vm, generation: 1, report });
    let assert_refused = async |code: Code, reason: &str| {
        let refusal = cluster.write("vms/1/exec/new", "cmd=true").await.unwrap_err();
        assert!(refusal.code == code && refusal.message.contains(reason), "{refusal:?}");
        assert!(cluster.read("err").await.trim_end().ends_with(&refusal.message));
    };
    assert_refused(Code::Busy, "VM 1 has never started; start it with 'echo start > vms/1/ctl'").await;

    cluster.write("vms/1/ctl", "start").await.unwrap();
    report(VmReport::Started { pid: 7 }).await;
    assert_refused(Code::Busy, "no guest agent has answered").await;

    // Any tree without `exec/session` stands in for an old agent.
    let (host_end, guest_end) = tokio::io::duplex(1 << 16);
    let tree = Arc::new(cluster.server.clone());
    tokio::spawn(async { blixard::fs::ninep::serve_channel(tree, accept(guest_end).await.unwrap()).await });
    *cluster.host.guest.lock().unwrap() = Some(Arc::new(GuestClient::connect(host_end, false).await.unwrap()));
    report(VmReport::GuestReady).await;
    // More often than the session limit: a failed start frees its slot.
    for _ in 0..40 {
        assert_refused(Code::Unsupported, "too old").await;
    }
}
