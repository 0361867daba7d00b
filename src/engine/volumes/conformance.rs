//! What every driver must do. qemu-io plays the guest of the real ones.

use crate::Place;
use crate::ceph::{Namespace, Pool};
use crate::memory::MemoryStorage;
use crate::*;
use blixard_engine_host::command::run;
use blixard_engine_state::storage::CephSpec;
use blixard_engine_state::{DiskFormat, DiskImage, Firmware, VmId};
use bytes::Bytes;
use futures::{StreamExt, stream};
use std::io::{BufRead, BufReader, Read};
use std::net::TcpListener;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};

pub(crate) const BLOCK: usize = 64 << 10;
pub(crate) const DISK_BYTES: u64 = 6 * BLOCK as u64;

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Kind {
    Dir,
    /// An overlay of an image that is full of nines.
    Overlay,
    Memory,
    /// A clone of that image in Ceph.
    Rbd,
}

impl Kind {
    fn has_image(self) -> bool {
        matches!(self, Kind::Overlay | Kind::Rbd)
    }
}

struct Ceph {
    process: Child,
    dir: tempfile::TempDir,
    pool: Arc<Pool>,
}

impl Ceph {
    /// The cluster that this process is using already, or else a new one.
    fn shared() -> Arc<Ceph> {
        static RUNNING: Mutex<Weak<Ceph>> = Mutex::new(Weak::new());
        let mut running = RUNNING.lock().unwrap();
        let ceph = running.upgrade().unwrap_or_else(|| Arc::new(Ceph::start()));
        *running = Arc::downgrade(&ceph);
        ceph
    }

    fn start() -> Ceph {
        let dir = tempfile::tempdir().unwrap();
        let port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port().to_string();
        let mut command = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../tests/fixtures/ceph"));
        let mut process = command
            .arg(dir.path())
            .args(["127.0.0.1", &port])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        assert_eq!(BufReader::new(process.stdout.take().unwrap()).lines().next().unwrap().unwrap(), "ready");
        let key = std::fs::read_to_string(dir.path().join("key")).unwrap();
        let pool = Pool {
            name: "fast".into(),
            spec: CephSpec { pool: "vms".into(), monitors: format!("127.0.0.1:{port}"), ..CephSpec::default() },
            key: Box::new(move || Box::pin(std::future::ready(Ok(key.clone())))),
            suffix: String::new(),
            host: "1".into(),
            problem: None,
            limits: Arc::default(),
        };
        Ceph { process, dir, pool: pool.into() }
    }
}

impl Drop for Ceph {
    fn drop(&mut self) {
        // This closes its input.
        self.process.wait().unwrap();
    }
}

fn new_namespace() -> String {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    format!("vm-{}", NEXT.fetch_add(1, Ordering::Relaxed))
}

#[derive(Clone)]
pub(crate) struct Disk {
    kind: Kind,
    ceph: Option<Arc<Ceph>>,
    namespace: String,
    data: Arc<tempfile::TempDir>,
    storage: MemoryStorage,
    pub(crate) driver: Arc<dyn VolumeDriver>,
    pub(crate) volume: VolumeRef,
}

pub(crate) fn chunked(bytes: &[u8]) -> Chunks<'_> {
    stream::iter(bytes.chunks(9_999).map(|chunk| Ok(Bytes::copy_from_slice(chunk)))).boxed()
}

pub(crate) fn removal(id: u64) -> Change {
    Change::Remove { id: SnapshotId(id), may_damage: true }
}

impl Disk {
    pub(crate) fn absent(kind: Kind) -> Disk {
        let data = Arc::new(tempfile::tempdir().unwrap());
        let blob = data.path().join("blobs/0a");
        std::fs::create_dir(data.path().join("blobs")).unwrap();
        std::fs::write(&blob, vec![9; DISK_BYTES as usize]).unwrap();
        let image = DiskImage {
            sha256: "0a".into(),
            format: DiskFormat::Raw,
            virtual_bytes: DISK_BYTES,
            firmware: Firmware::Bios,
        };
        let ceph = (kind == Kind::Rbd).then(Ceph::shared);
        let namespace = new_namespace();
        let volume = VolumeRef {
            named: None,
            vm: VmId(1),
            data_dir: data.path().to_owned(),
            place: ceph.as_ref().map_or(Place::Local, |ceph| Place::Ceph(Namespace::new(&ceph.pool, &namespace))),
            owner: rustix::process::geteuid().is_root().then_some((65_534, 65_534)),
            image: kind.has_image().then_some((image.into(), blob)),
            io_lock: Arc::default(),
        };
        let storage = MemoryStorage::default();
        let memory =
            MemoryDriver::Resident { local: storage.clone(), shared: storage.clone(), delay: Default::default() };
        let driver: Arc<dyn VolumeDriver> = match kind {
            Kind::Memory => Arc::new(memory),
            Kind::Rbd => Arc::new(RbdDriver),
            Kind::Dir | Kind::Overlay => Arc::new(DirDriver),
        };
        Disk { kind, ceph, namespace, data, storage, driver, volume }
    }

    /// Has snapshots 1 to 3, with writes before and after each.
    pub(crate) async fn with_history(kind: Kind) -> Disk {
        let disk = Disk::absent(kind);
        disk.driver.create(&disk.volume, Origin::Image { bytes: DISK_BYTES }).await.unwrap();
        for (id, writes) in [(1, [(0, 1), (1, 1)]), (2, [(1, 0), (2, 2)]), (3, [(2, 3), (3, 0)])] {
            for (block, byte) in writes {
                disk.write(block, byte).await;
            }
            disk.change(Change::Snapshot(SnapshotId(id))).await;
        }
        disk.write(4, 4).await;
        disk
    }

    /// The contents that [`Disk::with_history`] gives a snapshot, or with 4 the volume.
    pub(crate) fn history(&self, id: u64) -> Vec<u8> {
        let x = if self.kind.has_image() { 9 } else { 0 };
        [[1, 1, x, x, x, x], [1, 0, 2, x, x, x], [1, 0, 3, 0, x, x], [1, 0, 3, 0, 4, x]][id as usize - 1].into()
    }

    pub(crate) async fn assert_history(&self, snapshots: &[u64]) {
        let found = self.layout().await.snapshots;
        assert_eq!(found.iter().filter(|one| !one.is_damaged).map(|one| one.id.0).collect::<Vec<_>>(), snapshots);
        for id in snapshots {
            assert_eq!(self.read(Some(*id)).await.unwrap(), self.history(*id), "snapshot {id}");
        }
        assert_eq!(self.read(None).await.unwrap(), self.history(4));
    }

    pub(crate) async fn layout(&self) -> Layout {
        match self.driver.inspect(&self.volume).await.unwrap() {
            Data::Whole(layout) => layout,
            other => panic!("{other:?}"),
        }
    }

    /// Fills a block. Zeros become a hole that hides the layers below.
    pub(crate) async fn write(&self, block: usize, byte: u8) {
        if self.kind == Kind::Memory {
            return self.storage.write(self.volume.key(), block as u64, byte.into()).unwrap();
        }
        let fill = if byte == 0 { "-z".to_owned() } else { format!("-P {byte}") };
        self.qemu_io(&format!("write {fill} {} {BLOCK}", block * BLOCK)).await;
    }

    async fn qemu_io(&self, command: &str) {
        let disk = if self.kind == Kind::Rbd { "-f raw rbd:vms/$ns/disk" } else { "vms/1/disk.qcow2" };
        self.shell(&format!("qemu-io -c '{command}' {disk}")).await;
    }

    /// Runs in the data directory. `$ns` is the namespace in Ceph.
    pub(crate) async fn shell(&self, script: &str) -> Vec<u8> {
        let config = self.ceph.as_ref().map(|ceph| ceph.dir.path().join("ceph.conf")).unwrap_or_default();
        let script = format!("cd {:?}; export CEPH_CONF={config:?}; ns={}; {script}", self.data.path(), self.namespace);
        run("sh", &["-ec", &script]).await.unwrap()
    }

    /// The byte that each block is filled with.
    pub(crate) async fn read(&self, at: Option<u64>) -> Result<Vec<u8>> {
        let at = at.map(SnapshotId);
        if self.kind == Kind::Memory {
            let view = self.storage.get(self.volume.key()).unwrap().view(at)?;
            let layout = self.layout().await;
            let snapshot = layout.snapshots.iter().find(|snapshot| Some(snapshot.id) == at);
            let blocks = 0..snapshot.map_or(layout.disk_bytes, |snapshot| snapshot.disk_bytes) / BLOCK as u64;
            return Ok(blocks.map(|block| view.get(&block).map_or(0, |value| *value as u8)).collect());
        }
        let bytes = if let Some(at) = at {
            let mut reader = self.driver.read(&self.volume, Some(at)).await?;
            let mut bytes = vec![0; reader.disk_bytes() as usize];
            for extent in reader.extents(0..bytes.len() as u64).await? {
                reader.read_at(extent.start, &mut bytes[extent.start as usize..extent.end as usize]).await?;
            }
            bytes
        } else {
            let (mut exported, _) = self.driver.export(&self.volume, None).await?.unwrap();
            std::io::copy(&mut exported, &mut std::fs::File::create(self.data.path().join("copy"))?)?;
            self.shell("qemu-img convert -f qcow2 copy raw; cat raw").await
        };
        assert!(bytes.chunks(BLOCK).all(|block| block == vec![block[0]; BLOCK]));
        Ok(bytes.into_iter().step_by(BLOCK).collect())
    }

    pub(crate) async fn change(&self, change: Change) {
        self.driver.prepare(&self.volume, change).await.unwrap();
        self.finish(change).await;
    }

    /// Applies it twice, as after a crash before the report.
    pub(crate) async fn finish(&self, change: Change) {
        while self.driver.apply(&self.volume, change, None).await.unwrap() == Progress::Copying {
            self.driver.copy(&self.volume, change, None).await.unwrap();
        }
        assert_ne!(self.driver.apply(&self.volume, change, None).await.unwrap(), Progress::Copying);
        self.driver.discard(&self.volume).await.unwrap();
    }

    async fn sent(&self, transfer: Transfer) -> Vec<u8> {
        let mut sent = Vec::new();
        self.driver.send(&self.volume, transfer).await.unwrap().read_to_end(&mut sent).unwrap();
        sent
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn removing_snapshots_changes_no_other_view() {
    for (kind, order) in [(Kind::Overlay, [2, 1, 3]), (Kind::Dir, [1, 3, 2]), (Kind::Memory, [3, 1, 2])] {
        check_removals(kind, order).await;
    }
}

async fn check_removals(kind: Kind, order: [u64; 3]) {
    for may_damage in [true, false] {
        let disk = Disk::with_history(kind).await;
        let mut left = vec![1, 2, 3];
        for id in order {
            disk.change(Change::Remove { id: SnapshotId(id), may_damage }).await;
            left.retain(|other| *other != id);
            disk.assert_history(&left).await;
        }
        let empty = Layout { disk_bytes: DISK_BYTES, uses_image: kind.has_image(), snapshots: Vec::new() };
        assert_eq!(disk.layout().await, empty);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_volume_only_grows_and_a_revert_keeps_its_size_and_all_snapshots() {
    for kind in [Kind::Overlay, Kind::Memory] {
        check_growth_and_revert(kind).await;
    }
}

async fn check_growth_and_revert(kind: Kind) {
    let disk = Disk::with_history(kind).await;
    for bytes in [DISK_BYTES + BLOCK as u64, DISK_BYTES] {
        disk.driver.create(&disk.volume, Origin::Image { bytes }).await.unwrap();
        disk.driver.activate(&disk.volume, Access::Exclusive { bytes }).await.unwrap();
    }
    disk.write(6, 7).await;
    disk.change(Change::Snapshot(SnapshotId(4))).await;
    disk.change(Change::Revert(SnapshotId(1))).await;
    disk.change(removal(1)).await;
    disk.change(removal(3)).await;
    assert_eq!(disk.read(None).await.unwrap(), [disk.history(1), vec![0]].concat());
    assert_eq!(disk.read(Some(2)).await.unwrap(), disk.history(2));
    assert_eq!(disk.read(Some(4)).await.unwrap(), [disk.history(4), vec![7]].concat());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_that_was_only_prepared_leaves_nothing() {
    for kind in [Kind::Dir, Kind::Memory] {
        check_discard(kind).await;
    }
}

async fn check_discard(kind: Kind) {
    let list =
        if kind == Kind::Rbd { "rbd ls -l vms/$ns; rados -p vms -N blixard listomapkeys $ns || :" } else { "ls -R" };
    let disk = Disk::with_history(kind).await;
    let before = (disk.shell(list).await, disk.storage.stored_bytes());
    for change in [Change::Snapshot(SnapshotId(4)), removal(1), Change::Revert(SnapshotId(1))] {
        disk.driver.prepare(&disk.volume, change).await.unwrap();
        disk.driver.discard(&disk.volume).await.unwrap();
        assert_eq!((disk.shell(list).await, disk.storage.stored_bytes()), before);
    }
    disk.assert_history(&[1, 2, 3]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transfer_is_atomic_and_keeps_snapshots_their_damage_and_companions() {
    for kind in [Kind::Overlay, Kind::Memory] {
        let from = Disk::with_history(kind).await;
        from.volume.set_companion(Companion::UefiVars, b"variables".into()).await.unwrap();
        from.driver.prepare(&from.volume, removal(1)).await.unwrap();
        assert_eq!(from.driver.apply(&from.volume, removal(1), None).await.unwrap(), Progress::Copying);
        for transfer in [Transfer::Move, Transfer::Migration] {
            let to = Disk::absent(kind);
            let sent = from.sent(transfer).await;
            let lost = stream::iter([Err(VolumeError::invalid("the connection was lost"))]);
            let cut = chunked(&sent[..sent.len() - 1]).chain(lost).boxed();
            to.driver.receive(&to.volume, transfer, &[], cut).await.unwrap_err();
            assert!(!matches!(to.driver.inspect(&to.volume).await.unwrap(), Data::Whole(_)));
            to.driver.receive(&to.volume, transfer, &[SnapshotId(1)], chunked(&sent)).await.unwrap();
            if transfer == Transfer::Migration {
                assert_eq!(to.volume.companion(Companion::UefiVars).await.unwrap(), b"variables");
                assert_eq!(to.read(None).await.unwrap(), to.history(3));
                to.write(4, 4).await;
            }
            to.assert_history(&[2, 3]).await;
            assert!(matches!(to.read(Some(1)).await, Err(VolumeError::Damaged)));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clone_outlives_its_source() {
    for kind in [Kind::Dir, Kind::Overlay, Kind::Memory] {
        check_clone(kind).await;
    }
}

async fn check_clone(kind: Kind) {
    let source = Disk::with_history(kind).await;
    let mut clone = source.clone();
    clone.volume.vm = VmId(2);
    if let Some(ceph) = &source.ceph {
        clone.volume.place = Place::Ceph(Namespace::new(&ceph.pool, &new_namespace()));
    }
    clone.driver.create(&clone.volume, Origin::Snapshot(&source.volume, SnapshotId(2))).await.unwrap();
    source.driver.delete(&source.volume).await.unwrap();
    assert_eq!(source.driver.inspect(&source.volume).await.unwrap(), Data::Absent);
    assert_eq!(clone.read(None).await.unwrap(), source.history(2));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_kept_volume_outlives_its_old_disk_and_that_disks_image() {
    for kind in [Kind::Dir, Kind::Overlay, Kind::Memory] {
        let old = Disk::with_history(kind).await;
        let mut kept = old.clone();
        kept.volume.vm = VmId(2);
        kept.volume.image = None;
        kept.volume.io_lock = Arc::default();
        for _repeated in 0..2 {
            kept.driver.create(&kept.volume, Origin::Former(&old.volume)).await.unwrap();
        }
        old.assert_history(&[1, 2, 3]).await;
        old.driver.delete(&old.volume).await.unwrap();
        std::fs::remove_dir_all(old.data.path().join("blobs")).unwrap();
        assert!(!kept.layout().await.uses_image);
        assert_eq!(kept.read(None).await.unwrap(), old.history(4));
        if kind != Kind::Memory {
            kept.assert_history(&[1, 2, 3]).await;
            kept.change(removal(1)).await;
            kept.assert_history(&[2, 3]).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_complete_upload_replaces_a_volume_and_the_old_one_can_be_kept() {
    for kind in [Kind::Overlay, Kind::Memory] {
        check_upload(kind).await;
    }
}

async fn check_upload(kind: Kind) {
    let disk = Disk::with_history(kind).await;
    let id = Some(OperationId(7));
    let replace = Change::Replace { id, keeps_old: true };
    disk.driver.prepare(&disk.volume, replace).await.unwrap();
    assert!(!disk.driver.apply(&disk.volume, replace, None).await.unwrap_err().is_unfinished());
    let file = disk.shell(&format!("qemu-img create -q -f qcow2 new {DISK_BYTES}; cat new")).await;
    disk.driver.upload(&disk.volume, id, DISK_BYTES, upload_parts(chunked(&file))).await.unwrap();
    disk.assert_history(&[1, 2, 3]).await;
    disk.finish(replace).await;
    assert_eq!(disk.layout().await, Layout { disk_bytes: DISK_BYTES, uses_image: false, snapshots: Vec::new() });
    if kind == Kind::Memory {
        assert_eq!(disk.storage.aside().iter().map(|(_, old)| old.layout().snapshots.len()).collect::<Vec<_>>(), [3]);
    } else {
        disk.shell(match kind {
            Kind::Rbd => "rbd rm vms/$ns/disk; rbd rename vms/$ns/removed-1-disk vms/$ns/disk",
            _ => "rm -r vms/1; mv vms/1.removed-* vms/1",
        })
        .await;
        disk.assert_history(&[1, 2, 3]).await;
    }
}

#[tokio::test]
async fn a_full_memory_storage_fails_a_revert_only_in_its_preparation() {
    let disk = Disk::with_history(Kind::Memory).await;
    let revert = Change::Revert(SnapshotId(1));
    disk.storage.set_capacity(Some(disk.storage.stored_bytes()));
    assert!(matches!(disk.driver.prepare(&disk.volume, revert).await, Err(VolumeError::NoSpace)));
    disk.storage.set_capacity(None);
    disk.driver.prepare(&disk.volume, revert).await.unwrap();
    disk.storage.set_capacity(Some(0));
    disk.finish(revert).await;
    assert_eq!(disk.read(None).await.unwrap(), disk.history(1));
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_include_writes_zeros_and_discards_across_other_snapshots() {
    for kind in [Kind::Dir, Kind::Overlay] {
        check_changes(kind).await;
    }
}

async fn check_changes(kind: Kind) {
    let disk = Disk::absent(kind);
    disk.driver.create(&disk.volume, Origin::Image { bytes: 32 << 20 }).await.unwrap();
    let rounds = [
        ["write 4M 24M"].as_slice(),
        &["write 5M 4k", "discard 8M 4M"],
        &["write -z -u 0 4M", "write -z 13M 1M", "discard 17M 1M", "write 30M 4k"],
    ];
    for (id, commands) in (1..).zip(rounds) {
        for command in commands {
            disk.qemu_io(command).await;
        }
        disk.change(Change::Snapshot(SnapshotId(id))).await;
    }
    for _ in 0..2 {
        let changes = disk.driver.changes(&disk.volume, SnapshotId(1), Some(SnapshotId(3))).await.unwrap().unwrap();
        let changed = Vec::from_iter(changes.offsets_in(0).map(|offset| offset >> 20));
        assert!([5, 8, 9, 10, 11, 13, 17, 30].iter().all(|mib| changed.contains(mib)), "{changed:?}");
        assert!((changed.contains(&0) || !kind.has_image()) && !changed.contains(&21), "{changed:?}");
        disk.change(removal(2)).await;
    }
}

mod soak {
    use super::*;

    /// One test, because Ceph takes longer to start than a check takes to run.
    #[tokio::test(flavor = "multi_thread")]
    async fn the_ceph_driver_passes_the_same_checks() {
        let _running = Ceph::shared();
        check_removals(Kind::Rbd, [2, 3, 1]).await;
        check_growth_and_revert(Kind::Rbd).await;
        check_discard(Kind::Rbd).await;
        check_clone(Kind::Rbd).await;
        check_upload(Kind::Rbd).await;
        check_changes(Kind::Rbd).await;
    }
}
