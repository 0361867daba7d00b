//! A volume's files show how full it is.

use super::uploads::with_container_image;
use blixard::engine::state::vm::file_systems::FileSystem;
use blixard::engine::state::{Command, VmId, VmReport, VolumeReport};

#[tokio::test(flavor = "multi_thread")]
async fn a_full_volume_is_shown_as_soon_as_its_guest_reports_it() {
    let cluster = with_container_image().await;
    cluster.write("volumes/new", "name=data size=16M\nname=spare size=16M\n").await.unwrap();
    cluster.create_vm("image=box memory=64M disk=8M mount='data:/my data'").await;
    cluster.write("vms/1/ctl", "start").await.unwrap();
    let state = cluster.engine.state();
    for volume in state.volumes.iter() {
        if let Some(work) = &volume.work {
            let report = VolumeReport::Done { work: work.id, stored_bytes: 1 };
            cluster.report(Command::VolumeReport { volume: volume.id, report }).await;
        }
    }
    let report = |report| cluster.report(Command::VmReport { vm: VmId(1), generation: 1, report });
    report(VmReport::Started { pid: 7 }).await;

    for (used_bytes, is_full) in [(50, false), (97, true)] {
        let file_system = |path: &str, used_bytes| FileSystem {
            path: path.into(),
            size_bytes: 100,
            used_bytes,
            inodes_percent: 1,
            is_full: false,
        };
        report(VmReport::FileSystems(vec![file_system("/", 4), file_system("/my?data", used_bytes)])).await;
        let list = cluster.read("volumes/list").await;
        let last_column = Vec::from_iter(list.lines().filter_map(|line| line.split_whitespace().last()));
        assert_eq!(last_column, ["used", format!("{used_bytes}%").as_str(), "-"], "{list}");
        let status = cluster.read("volumes/data/status").await;
        assert!(status.contains(&format!("\nused-percent {used_bytes}\n")), "{status}");
        assert_eq!(status.contains("is 97% full; delete files, or raise size="), is_full, "{status}");
        assert!(cluster.read("volumes/json").await.contains(&format!("\"used_percent\":{used_bytes}")));
    }
}
