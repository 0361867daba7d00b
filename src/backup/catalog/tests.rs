//! Choosing and pruning in directories of made-up manifests.

use super::*;
use crate::manifest::{Disk, SavedVolume, Volume, backup_name};
use crate::prune;
use crate::retention::Retention;
use crate::store::{IfLocked, MANIFESTS};
use blixard_text::backup_order::{AbandonedPeriod, Lineage, Predecessor};
use blixard_text::time::rfc3339;

const DAY_MS: u64 = 86_400_000;
/// A volume that was created in 1970.
const DATA: &str = "1-1";

struct Directory(tempfile::TempDir);

impl Directory {
    fn new() -> Directory {
        Directory(tempfile::tempdir().unwrap())
    }

    fn store(&self) -> Store {
        Store::create(self.0.path(), IfLocked::Fail).unwrap()
    }

    fn catalog(&self) -> Catalog {
        Catalog::read(&self.store(), Inventory::default()).unwrap()
    }

    fn add(&self, manifest: Manifest) -> String {
        let name = name_of(&manifest);
        self.store().add_manifest(&name, manifest, 0).unwrap();
        name
    }

    /// Its order is a hundred times the day.
    fn add_on(&self, manifest: Manifest, day: u64) -> String {
        let name = name_of(&manifest);
        self.store().add_manifest(&name, manifest, day * 100).unwrap();
        name
    }

    fn add_as_older_release(&self, mut manifest: Manifest) -> String {
        manifest.volumes.iter_mut().for_each(|volume| volume.identity = None);
        self.write(&name_of(&manifest), &manifest.encode().unwrap());
        name_of(&manifest)
    }

    fn write(&self, backup: &str, text: &str) {
        std::fs::write(self.store().dir.join(MANIFESTS).join(backup), text).unwrap();
    }

    fn select(&self, which: &str) -> Result<String, ChoiceError> {
        Ok(self.catalog().select(Some(which))?.backup.clone())
    }

    fn expired(&self) -> Vec<String> {
        let retention = Retention { last: 1, ..Retention::FOR_EXTRAS };
        let catalog = self.catalog();
        prune::expired(&self.store(), &catalog, Some("plan"), &retention).unwrap()
    }
}

fn name_of(manifest: &Manifest) -> String {
    backup_name(manifest.name.as_deref().unwrap_or("volume_data"), &manifest.created)
}

fn disk() -> Disk {
    Disk { bytes: 1, indexes: BTreeMap::new() }
}

/// Today is day 10.
fn vm(name: &str, day: u64) -> Manifest {
    Manifest {
        name: Some(name.to_owned()),
        created: rfc3339(now_ms() + day * DAY_MS - 10 * DAY_MS),
        spec: "image=tiny".to_owned(),
        disk: Some(disk()),
        identity: Some("7-7".to_owned()),
        plan: Some("plan".to_owned()),
        ..Manifest::default()
    }
}

fn with_volume(day: u64) -> Manifest {
    let settings =
        SavedVolume { name: "data".into(), serial: "data".into(), size: 1, iops: 0, bandwidth: 0, storage: None };
    Manifest { volumes: vec![Volume { settings, disk: disk(), identity: Some(DATA.to_owned()) }], ..vm("web", day) }
}

fn detached(day: u64) -> Manifest {
    Manifest { name: None, spec: String::new(), disk: None, identity: Some(DATA.to_owned()), ..with_volume(day) }
}

#[test]
fn the_order_of_backups_does_not_depend_on_clocks() {
    let directory = Directory::new();
    let ahead = directory.add(vm("web", 11));
    let later = directory.add(vm("web", 10));
    assert_eq!(directory.select("web"), Ok(later));
    assert_eq!(directory.expired(), [ahead]);
}

#[test]
fn an_older_releases_backup_from_the_future_needs_a_choice() {
    let directory = Directory::new();
    let [future, other] = [11, 10].map(|day| directory.add_as_older_release(vm("web", day)));
    assert_eq!(directory.select(&future).as_ref(), Ok(&future));
    assert_eq!(directory.select("web"), Err(ChoiceError::FutureDate { future, other }));
    assert!(directory.expired().is_empty());
}

#[test]
fn a_former_name_selects_the_newest_backup_of_that_vm() {
    let directory = Directory::new();
    directory.add(vm("web", 1));
    let renamed = directory.add(vm("site", 2));
    assert_eq!(directory.select("web"), Ok(renamed));
}

#[test]
fn a_volumes_last_backup_is_found_and_kept_wherever_it_is() {
    let directory = Directory::new();
    let [monday, friday, without, _] =
        [detached(1), with_volume(5), vm("web", 6), vm("web", 7)].map(|one| directory.add(one));
    assert_eq!(directory.select("volume_data"), Ok(friday));
    assert_eq!(directory.expired(), [monday, without]);
}

#[test]
fn a_volume_without_an_identity_is_never_passed_over() {
    let directory = Directory::new();
    let [monday, friday] = [detached(1), with_volume(5)].map(|one| directory.add_as_older_release(one));
    assert_eq!(directory.select("volume_data").as_ref(), Ok(&friday));
    let data = Identity::Volume(DATA.to_owned());
    assert!(matches!(directory.catalog().newest(&data), Err(ChoiceError::Unidentified { .. })));
    // This shows that the volume still existed after Friday.
    directory.add(with_volume(6));
    assert_eq!(directory.expired(), [monday, friday]);
}

#[test]
fn a_damaged_manifest_is_never_passed_over() {
    let directory = Directory::new();
    let [older, newer] = [1, 2].map(|day| directory.add(with_volume(day)));
    directory.write(&newer, "");
    for which in ["web", "volume_data"] {
        assert!(matches!(directory.select(which), Err(ChoiceError::NewestUnreadable { .. })));
    }
    assert_eq!(directory.select(&older), Ok(older));
}

#[test]
fn any_unique_start_of_a_time_selects_a_backup_in_both_spellings() {
    let directory = Directory::new();
    let at = |created: &str| directory.add(Manifest { created: created.to_owned(), ..with_volume(1) });
    let [night, noon, next] =
        ["2026-01-04T02:00:00.000Z", "2026-01-04T12:30:45.678Z", "2026-01-05T02:00:00.000Z"].map(at);
    for (time, backup) in
        [("20260104T02", &night), ("2026-01-04T12:30:45Z", &noon), ("2026-01-05", &next), ("latest", &next)]
    {
        for subject in ["web", "volume_data"] {
            assert_eq!(directory.select(&format!("{subject}@{time}")).as_ref(), Ok(backup), "{time}");
        }
    }
    assert!(matches!(directory.select("web@2026-01-04"), Err(ChoiceError::Ambiguous { count: 2, .. })));
    assert!(matches!(directory.select("web@2025"), Err(ChoiceError::NotFound(_))));
}

/// The VM `identity`, which was restored on day 4 from the backup of "7-7" that has this order.
fn restored(identity: &str, restored: u64, day: u64) -> Manifest {
    let period = AbandonedPeriod { restored, recovered_ms: 400 };
    let lineage = Lineage { abandoned: Vec::new(), predecessor: Some(Predecessor { identity: "7-7".into(), period }) };
    let mut manifest = Manifest { identity: Some(identity.to_owned()), lineage, ..with_volume(day) };
    manifest.volumes[0].identity = Some("2-2".to_owned());
    manifest
}

#[test]
fn a_restored_vm_continues_the_history_and_pruning_keeps_that_apart() {
    let directory = Directory::new();
    let [oldest, used, left] = [1, 2, 3].map(|day| directory.add_on(with_volume(day), day));
    let own = directory.add_on(restored("8-8", 200, 5), 5);
    let catalog = directory.catalog();
    for subject in ["web", "volume_data"] {
        let found = Vec::from_iter(catalog.named(subject).into_iter().map(|saved| (&saved.backup, saved.is_abandoned)));
        assert_eq!(found, [(&oldest, false), (&used, false), (&left, true), (&own, false)]);
    }
    assert_eq!(directory.expired(), [oldest, used]);

    // The original lives on in another cluster.
    let later = directory.add_on(with_volume(6), 6);
    assert!(directory.catalog().disks().all(|saved| !saved.is_abandoned));
    assert_eq!(directory.select("web"), Ok(later));
}

#[test]
fn the_vm_of_another_user_continues_nothing() {
    let directory = Directory::new();
    directory.add_on(with_volume(3), 3);
    directory.add_on(Manifest { owner: Some("mallory".to_owned()), ..restored("8-8", 0, 5) }, 5);
    assert!(directory.catalog().disks().all(|saved| !saved.is_abandoned));
    assert_eq!(directory.catalog().named("web").len(), 1);
}

#[test]
fn an_abandoned_backup_is_passed_over_unless_it_is_named() {
    let directory = Directory::new();
    let [good, rejected] = [1, 3].map(|day| directory.add_on(with_volume(day), day));
    let lineage = Lineage { abandoned: vec![AbandonedPeriod { restored: 200, recovered_ms: 400 }], predecessor: None };
    let view = serde_json::json!({"name": "web", "identity": "7-7", "lineage": lineage});
    let mut cluster = Inventory::default();
    cluster.vms.insert(Identity::Vm("7-7".to_owned()), serde_json::from_value(view).unwrap());
    let catalog = Catalog::read(&directory.store(), cluster).unwrap();
    for (which, backup, warning) in [
        ("web", &good, "passed over"),
        ("volume_data@latest", &good, "passed over"),
        (&rejected, &rejected, "left behind"),
    ] {
        let chosen = catalog.select(Some(which)).unwrap();
        assert!(chosen.backup == *backup && catalog.warnings(which, chosen).concat().contains(warning), "{which}");
    }
}

#[test]
fn foreign_entries_are_ignored_and_stay() {
    let directory = Directory::new();
    let backup = directory.add(vm("web", 1));
    let store = directory.store();
    let unused = directory.store().add(b"unused").unwrap();
    let mut foreign = Vec::new();
    for parent in ["manifests", "clusters", "chunks", &format!("chunks/{}", &unused.as_str()[..2])] {
        for name in [".DS_Store", "._", &format!("._{backup}"), "._x.new", "Thumbs.db", "@eaDir/x", "lost+found/x"] {
            foreign.push(store.dir.join(parent).join(name));
        }
    }
    foreign.push(store.dir.join("manifests/README.txt"));
    for path in &foreign {
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, "foreign").unwrap();
    }
    assert_eq!(store.backups().unwrap(), [backup]);
    assert!(store.names("clusters").unwrap().is_empty());
    prune::prune(&store, &[], IfLocked::Wait).unwrap();
    assert!(!store.has_file(&unused));
    assert!(foreign.iter().all(|path| path.exists()));
}

#[test]
fn a_renamed_or_damaged_manifest_keeps_its_chunks() {
    let directory = Directory::new();
    let store = directory.store();
    let chunk = store.add(b"user data").unwrap();
    let whole = Manifest { userdata: Some(chunk.clone()), ..vm("web", 1) }.encode().unwrap();
    let backup = name_of(&vm("web", 1));
    let cases = [
        ("renamed", &*whole, true),
        (".hidden", &*whole, true),
        (&*backup, "overwritten", false),
        ("renamed", &whole[..whole.len() / 2], false),
        ("renamed", "", false),
    ];
    for (name, text, is_readable) in cases {
        let path = store.dir.join(MANIFESTS).join(name);
        std::fs::write(&path, text).unwrap();
        assert_eq!(prune::prune(&store, &[], IfLocked::Wait).is_ok(), is_readable, "{name}");
        assert!(store.has_file(&chunk), "{name}");
        std::fs::remove_file(path).unwrap();
    }
}

#[test]
fn the_record_of_expired_backups_is_bounded() {
    let directory = Directory::new();
    let path = directory.0.path().join("expired");
    std::fs::write(&path, "a\nb\nc\nd\n").unwrap();
    for _ in 0..2 {
        prune::shorten_record(&path, 8).unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "c\nd\n");
    }
}

#[test]
fn pruning_spares_the_chunks_of_an_unfinished_backup_until_its_writer_is_gone() {
    let directory = Directory::new();
    let (writer, pruner) = (directory.store(), directory.store());
    let abandoned = directory.store().add(b"of a failed backup").unwrap();
    let reused = directory.store().add(b"of an expired backup").unwrap();
    let needed = [writer.add(b"of an expired backup").unwrap(), writer.add(b"new").unwrap()];
    prune::prune(&pruner, &[], IfLocked::Fail).unwrap();
    assert_eq!([&abandoned, &reused, &needed[1]].map(|id| pruner.chunk(id).is_ok()), [false, true, true]);

    drop(writer);
    prune::prune(&pruner, &[], IfLocked::Fail).unwrap();
    assert!(needed.iter().all(|id| pruner.chunk(id).is_err()));
}

#[test]
fn a_write_that_would_cut_into_the_reserve_fails_like_a_full_disk() {
    let directory = Directory::new();
    let mut store = directory.store();
    store.keep_free(1);
    store.add(b"fits").unwrap();
    store.keep_free(u64::MAX);
    assert!(crate::store::is_full(&store.add(b"does not fit").unwrap_err()));
    drop(store);
    let mut store = directory.store();
    store.keep_free(u64::MAX);
    assert!(prune::prune(&store, &[], IfLocked::Fail).unwrap() > 0, "pruning needs no room");
}
