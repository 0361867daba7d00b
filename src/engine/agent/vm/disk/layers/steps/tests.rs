//! The steps on a stopped VM's files, with real qemu-img. qemu-io plays the guest.

use super::super::{receive, send};
use super::*;
use blixard_engine_host::command::run;
use blixard_engine_host::disks::Backing;
use bytes::Bytes;
use futures::{StreamExt, stream};
use std::io::Read;
use std::path::PathBuf;

const BLOCK_BYTES: usize = 64 << 10;
const BLOCKS: usize = 6;

struct Disk {
    data: tempfile::TempDir,
    files: LayerFiles,
    image: Option<(PathBuf, Backing)>,
    owner: Option<(u32, u32)>,
}

impl Disk {
    /// An empty disk, or an overlay of an image that is full of nines.
    async fn new(has_image: bool) -> Disk {
        let data = tempfile::tempdir().unwrap();
        let (directory, blob) = (data.path().join("vms/1"), data.path().join("blobs/0a"));
        std::fs::create_dir_all(&directory).unwrap();
        std::fs::create_dir(data.path().join("blobs")).unwrap();
        std::fs::write(&blob, vec![9; BLOCKS * BLOCK_BYTES]).unwrap();
        let backing = Backing { name: "../../blobs/0a".to_owned(), format: "raw".to_owned() };
        let owner = rustix::process::geteuid().is_root().then_some((65_534, 65_534));
        let (files, bytes) = (LayerFiles::in_directory(directory), (BLOCKS * BLOCK_BYTES) as u64);
        match has_image {
            true => QemuImg.create_overlay(&files.active(), bytes, &backing, owner).await.unwrap(),
            false => QemuImg.create(&files.active(), bytes, owner).await.unwrap(),
        }
        Disk { data, files, image: has_image.then_some((blob, backing)), owner }
    }

    fn chain(&self, upto: Option<u64>) -> Chain {
        self.files.chain(self.image.clone(), upto, self.owner).unwrap()
    }

    /// Fills a block. Zeros become a hole that hides the layers below.
    async fn write(&self, block: usize, byte: u8) {
        let fill = if byte == 0 { "-z".to_owned() } else { format!("-P {byte}") };
        let command = format!("write {fill} {} {BLOCK_BYTES}", block * BLOCK_BYTES);
        run("qemu-io", &["-c", &command, self.files.active().to_str().unwrap()]).await.unwrap();
    }

    async fn take(&self, id: u64) {
        take(&self.files, id, self.owner, None).await.unwrap();
    }

    async fn remove(&self, id: u64) {
        remove(&self.files, self.chain(None), id, None).await.unwrap();
    }

    /// The byte that each block is filled with.
    async fn read(&self, upto: Option<u64>) -> Vec<u8> {
        let copy = self.data.path().join("copy");
        self.chain(upto).convert("raw", &copy).await.unwrap();
        let bytes = std::fs::read(copy).unwrap();
        assert!(bytes.chunks(BLOCK_BYTES).all(|block| block == vec![block[0]; BLOCK_BYTES]));
        bytes.into_iter().step_by(BLOCK_BYTES).collect()
    }

    /// Takes snapshots 1 to 3, with writes before and after each.
    async fn with_history(has_image: bool) -> Disk {
        let disk = Disk::new(has_image).await;
        for (id, writes) in [(1, [(0, 1), (1, 1)]), (2, [(1, 0), (2, 2)]), (3, [(2, 3), (3, 0)])] {
            for (block, byte) in writes {
                disk.write(block, byte).await;
            }
            disk.take(id).await;
        }
        disk.write(4, 4).await;
        disk
    }

    /// Checks the disk of [`Disk::with_history`] and its remaining snapshots.
    async fn assert_history(&self) {
        let base = if self.image.is_some() { 9 } else { 0 };
        let views = [[1, 1, base, base, base, base], [1, 0, 2, base, base, base], [1, 0, 3, 0, base, base]];
        for id in self.files.ids().unwrap() {
            assert_eq!(self.read(Some(id)).await, views[id as usize - 1], "snapshot {id}");
        }
        assert_eq!(self.read(None).await, [1, 0, 3, 0, 4, base]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn removing_snapshots_changes_no_other_view() {
    for (has_image, order) in [(true, [2, 1, 3]), (false, [1, 3, 2])] {
        let disk = Disk::with_history(has_image).await;
        for id in order {
            disk.remove(id).await;
            disk.assert_history().await;
        }
        disk.remove(1).await;
        assert_eq!(disk.files.snapshot_files().unwrap(), Vec::<String>::new());
        assert_eq!(disk.files.image_name().as_deref(), has_image.then_some("0a"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revert_keeps_all_snapshots_and_the_size_of_the_disk() {
    let disk = Disk::with_history(true).await;
    let vars = disk.files.directory.join(UEFI_VARS);
    std::fs::write(&vars, "old").unwrap();
    QemuImg.create(&disk.files.active(), ((BLOCKS + 1) * BLOCK_BYTES) as u64, disk.owner).await.unwrap();
    disk.write(BLOCKS, 7).await;
    disk.take(4).await;
    std::fs::write(&vars, "new").unwrap();
    revert(&disk.files, &disk.chain(None), 4).await.unwrap();
    assert_eq!(disk.read(None).await, [1, 0, 3, 0, 4, 9, 7]);
    assert_eq!(std::fs::read(&vars).unwrap(), b"old");
    revert(&disk.files, &disk.chain(None), 1).await.unwrap();
    assert!(!vars.exists());
    disk.remove(1).await;
    disk.remove(4).await;
    assert_eq!(disk.read(None).await, [1, 1, 9, 9, 9, 9, 0]);
    assert_eq!(disk.read(Some(3)).await, [1, 0, 3, 0, 9, 9]);
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_steps_run_again() {
    let disk = Disk::new(true).await;
    for id in 1..=3_u8 {
        disk.write(id.into(), id).await;
        create_successor(&disk.files, id.into(), disk.owner).await.unwrap();
        match id {
            1 => {}
            2 => std::fs::hard_link(disk.files.active(), disk.files.layer(2)).unwrap(),
            _ => disk.files.promote_successor().unwrap(),
        }
        disk.take(id.into()).await;
    }
    // A merge that has changed the header and lost the data.
    let active = disk.files.active();
    let rebase = ["rebase", "-u", "-b", "layer-2.qcow2", "-F", "qcow2", active.to_str().unwrap()];
    run("qemu-img", &rebase).await.unwrap();
    disk.remove(3).await;
    assert_eq!(disk.read(Some(1)).await, [9, 1, 9, 9, 9, 9]);
    assert_eq!(disk.read(None).await, [9, 1, 2, 3, 9, 9]);
    std::fs::remove_file(disk.files.layer(1)).unwrap();
    let missing = disk.files.require(std::iter::empty()).unwrap_err().to_string();
    assert!(missing.contains("layer-1.qcow2 is missing"), "{missing}");
}

#[tokio::test(flavor = "multi_thread")]
async fn layers_precede_the_disk_in_a_transfer() {
    let (from, to) = (Disk::with_history(true).await, Disk::new(true).await);
    std::fs::write(from.files.uefi_vars(2), "variables").unwrap();
    std::fs::write(to.files.layer(7), "stale").unwrap();
    let mut sent = Vec::new();
    Read::chain(send(&from.files).unwrap(), File::open(from.files.active()).unwrap()).read_to_end(&mut sent).unwrap();
    let chunked = |bytes: &[u8]| {
        stream::iter(bytes.chunks(9_999).map(|chunk| Ok(Bytes::copy_from_slice(chunk))).collect::<Vec<_>>()).boxed()
    };
    assert!(receive(&to.files, chunked(&sent[..50_000]), to.owner).await.is_err());
    let rest = receive(&to.files, chunked(&sent), to.owner).await.unwrap();
    QemuImg.receive(&to.files.active(), rest, to.owner).await.unwrap();
    assert_eq!(to.files.ids().unwrap(), [1, 2, 3]);
    assert_eq!(std::fs::read(to.files.uefi_vars(2)).unwrap(), b"variables");
    to.assert_history().await;
}
