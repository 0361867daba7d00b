//! What only the `dir` driver has: the states that crashes and operators leave its files in, and kinds of qcow2.

use super::files::Files;
use super::format::qcow2_check::is_empty_layer;
use crate::conformance::{DISK_BYTES, Disk, Kind, chunked, removal};
use crate::{Access, Change, Companion, Data, VolumeError, chunks};
use blixard_engine_state::SnapshotId;
use blixard_text::chunk_request::{ChunkRequest, SEGMENT_BYTES};
use std::os::unix::fs::MetadataExt;

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_steps_run_again() {
    let disk = Disk::with_history(Kind::Overlay).await;
    let take = Change::Snapshot(SnapshotId(3));
    for undo in ["mv", "ln"] {
        disk.shell(&format!("cd vms/1; mv disk.qcow2 disk.after-3; {undo} layer-3.qcow2 disk.qcow2")).await;
        assert_eq!(disk.layout().await.snapshots.len(), 3);
        match undo {
            "mv" => disk.driver.adopt(&disk.volume, vec![SnapshotId(3)]).await.unwrap(),
            _ => disk.change(take).await,
        }
        disk.assert_history(&[1, 2, 3]).await;
    }
    // An upward merge has changed the header and lost the data.
    disk.shell("qemu-img rebase -u -b layer-2.qcow2 -F qcow2 vms/1/disk.qcow2").await;
    disk.change(removal(3)).await;
    disk.assert_history(&[1, 2]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn later_jobs_are_right_beside_a_partly_merged_snapshot() {
    let disk = Disk::with_history(Kind::Overlay).await;
    disk.shell("cd vms/1; touch layer-3.damaged; qemu-io -c 'write -P 4 256k 32k' layer-3.qcow2").await;
    let revert = disk.driver.prepare(&disk.volume, Change::Revert(SnapshotId(3))).await;
    assert!(matches!(revert, Err(VolumeError::Damaged)));
    disk.change(removal(2)).await;
    disk.assert_history(&[1]).await;
    disk.change(Change::Revert(SnapshotId(1))).await;
    disk.change(removal(3)).await;
    assert_eq!(disk.read(None).await.unwrap(), disk.history(1));
    assert_eq!(disk.shell("ls vms/1").await, b"disk.qcow2\nlayer-1.qcow2\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_larger_layer_remains_unless_another_volume_has_it() {
    let disk = Disk::with_history(Kind::Dir).await;
    let inode = |id| Files::of(&disk.volume).layer(SnapshotId(id)).metadata().unwrap().ino();
    let larger = inode(1);
    disk.change(removal(1)).await;
    assert_eq!(inode(2), larger);
    let other = disk.shell("ln vms/1/layer-2.qcow2 other; cat other").await;
    disk.change(removal(2)).await;
    assert!(disk.shell("cat other").await == other);
    disk.assert_history(&[3]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_untouched_layer_has_no_changes() {
    let disk = Disk::with_history(Kind::Overlay).await;
    disk.change(Change::Snapshot(SnapshotId(4))).await;
    let changes = || disk.driver.changes(&disk.volume, SnapshotId(4), None);
    assert!(changes().await.unwrap().unwrap().is_empty());
    disk.shell("cp vms/1/disk.qcow2 empty").await;
    for command in ["write 0 512", "write -z 0 64k", "discard 0 64k"] {
        disk.shell(&format!("cp empty vms/1/disk.qcow2; qemu-io -d unmap -c '{command}' vms/1/disk.qcow2")).await;
        assert!(!changes().await.unwrap().unwrap().is_empty(), "{command}");
    }
    disk.shell("cp empty vms/1/disk.qcow2; truncate -s -1 vms/1/disk.qcow2").await;
    assert!(!is_empty_layer(&std::fs::File::open(Files::of(&disk.volume).active()).unwrap()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revert_restores_the_uefi_variables() {
    let disk = Disk::with_history(Kind::Dir).await;
    disk.volume.set_companion(Companion::UefiVars, b"old".into()).await.unwrap();
    disk.change(Change::Snapshot(SnapshotId(4))).await;
    for (id, variables) in [(1, ""), (4, "old")] {
        disk.change(Change::Revert(SnapshotId(id))).await;
        assert_eq!(disk.volume.companion(Companion::UefiVars).await.unwrap(), variables.as_bytes());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partial_or_unfitting_copy_is_noticed() {
    let mut disk = Disk::with_history(Kind::Overlay).await;
    disk.driver.verify(&disk.volume).await.unwrap();
    disk.volume.image = None;
    assert!(disk.driver.verify(&disk.volume).await.unwrap_err().to_string().contains("not the VM's image"));
    disk.shell("truncate -s -1 vms/1/layer-1.qcow2").await;
    assert!(disk.driver.verify(&disk.volume).await.unwrap_err().to_string().contains("truncated"));
    disk.shell("rm vms/1/layer-1.qcow2").await;
    let data = disk.driver.inspect(&disk.volume).await.unwrap();
    assert!(matches!(data, Data::Incomplete(reason) if reason.contains("layer-1.qcow2 is missing")));

    // The host must not follow a reference that a VM has written into its disk's header.
    disk.shell("qemu-img create -q -f qcow2 -o data_file=$PWD/other vms/1/disk.qcow2 1M").await;
    disk.driver.activate(&disk.volume, Access::Exclusive { bytes: 8 << 20 }).await.unwrap_err();
    assert_eq!(disk.shell("cat other").await.len(), 1 << 20);
}

#[tokio::test(flavor = "multi_thread")]
async fn any_uploaded_disk_is_read_and_merged_without_its_image() {
    for options in
        ["-c -o cluster_size=512,compat=0.10", "-c -o cluster_size=2M,compression_type=zstd", "-o extended_l2=on"]
    {
        let disk = Disk::absent(Kind::Overlay);
        let file = disk.shell(&format!("mv blobs/0a raw; qemu-img convert -O qcow2 {options} raw new; cat new")).await;
        let replace = Change::Replace { id: None, keeps_old: false };
        disk.driver.prepare(&disk.volume, replace).await.unwrap();
        disk.driver.upload(&disk.volume, None, DISK_BYTES, crate::upload_parts(chunked(&file))).await.unwrap();
        disk.finish(replace).await;
        disk.change(Change::Snapshot(SnapshotId(1))).await;

        let mut reader = disk.driver.read(&disk.volume, Some(SnapshotId(1))).await.unwrap();
        let listing = disk.shell("truncate -s 1M raw; echo 0 $(sha256sum raw | cut -c-64)").await;
        assert_eq!(chunks::reply(&mut *reader, None, ChunkRequest::List(0)).await.unwrap(), listing, "{options}");
        assert_eq!(chunks::reply(&mut *reader, None, ChunkRequest::List(SEGMENT_BYTES)).await.unwrap(), b"");

        disk.write(1, 0).await;
        disk.change(removal(1)).await;
        assert_eq!(disk.read(None).await.unwrap(), [9, 0, 9, 9, 9, 9], "{options}");
    }
}
