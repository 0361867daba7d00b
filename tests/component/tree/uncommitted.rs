//! The files of a VM whose exit is known on this node but is not in the log.

use super::harness::{Cluster, resolve};
use blixard::engine::state::{Command, VmId, VmReport};
use blixard::fs::tree::{Completion, OpenMode};

#[tokio::test]
async fn blocked_readers_wake_and_the_commit_replaces_the_preview() {
    let cluster = Cluster::new().await;
    let report = |report| Command::VmReport { vm: VmId(1), generation: 1, report };
    cluster.create_vm("image=tiny memory=64M").await;
    cluster.write("vms/1/ctl", "start").await.unwrap();
    cluster.report(report(VmReport::Started { pid: 7 })).await;
    cluster.write("vms/1/ctl", "stop").await.unwrap();
    assert_eq!(cluster.read("vms/1/state").await, "stopping\n");
    let reads = ["vms/1/wait", "vms/1/ready"].map(|path| {
        let file = cluster.open(&cluster.root(), path, OpenMode { read: true, ..OpenMode::default() }).unwrap();
        let Completion::Later(mut read) = file.handle.read(0, 64) else { panic!("{path} did not block") };
        assert!(futures::FutureExt::now_or_never(&mut read).is_none(), "{path} did not block");
        read
    });

    cluster.engine.show_exit(report(VmReport::PoweredOff));
    for read in reads {
        assert_eq!(resolve(Completion::Later(read)).await.unwrap(), "stopped\n");
    }
    assert_eq!(cluster.read("vms/1/state").await, "stopped\n");
    assert!(cluster.read("vms/1/status").await.contains("uncommitted"));

    cluster.write("vms/1/ctl", "start").await.unwrap();
    for path in ["vms/1/wait", "vms/1/ready"] {
        let file = cluster.open(&cluster.root(), path, OpenMode { read: true, ..OpenMode::default() }).unwrap();
        let line = futures::FutureExt::now_or_never(file.handle.read(0, 64).resolve());
        assert_eq!(line, None, "{path} ignores the later start");
    }
    cluster.report(report(VmReport::PoweredOff)).await;
    assert_eq!(cluster.read("vms/1/state").await, "starting\n");
    assert!(!cluster.read("vms/1/status").await.contains("uncommitted"));
}
