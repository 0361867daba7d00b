//! Compatibility with earlier releases: their stored data still opens, and the interface of the last one still exists.

mod disks;
mod expected;
mod guest;
mod operations;
mod views;

use super::fixture::{Node, images, simulated};
use crate::support::releases;
use crate::support::releases::Release;
use crate::support::wait::wait_for;
use blixard::engine::log::{Log, RaftLog, RaftMember, RaftOptions, Snapshot};
use blixard::engine::state::{ENTRY_FORMAT, STATE_FORMAT};
use expected::Expected;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

const BLIXARD: &str = env!("CARGO_BIN_EXE_blixard");
/// The offset of the state format number in a snapshot.
const SNAPSHOT_FORMAT_BYTE: usize = 40;

/// An unstarted node whose clock is set to the fixture's creation time, so that its jobs never expire.
fn node_at(time: jiff::Timestamp, arguments: &[&str]) -> Node {
    let mut node =
        Node::unstarted(&[&["--hypervisor", "qemu", "--images", images().to_str().unwrap()], arguments].concat());
    let libraries = std::fs::read_dir("/usr/lib").unwrap().flatten();
    let mut candidates = libraries.map(|directory| directory.path().join("faketime/libfaketimeMT.so.1"));
    let library = candidates.find(|file| file.exists()).expect("Debian's package faketime is needed");
    let offset_s = time.as_second() + 2 - jiff::Timestamp::now().as_second();
    node.environment = vec![
        ("LD_PRELOAD", library.to_str().unwrap().to_owned()),
        ("FAKETIME", format!("{offset_s:+}")),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
        ("NO_FAKE_STAT", "1".to_owned()),
    ];
    node
}

/// An unstarted node with the data of a named fixture. `recorded` is the time of its last log entry.
fn node_from(fixture: &str, recorded: &str) -> Node {
    let node = node_at(recorded.parse().unwrap(), &["--http", "127.0.0.1:0"]);
    releases::unpack(&releases::directory().join(fixture).join("data.tar.zst"), &node.data());
    node
}

fn unpacked(release: Release) -> (Node, Expected) {
    let expected = Expected::of(release);
    let node = node_at(expected.time(), &[]);
    release.unpack("data", &node.data());
    (node, expected)
}

fn stamp(node: &Node) -> Option<u8> {
    std::fs::read_to_string(node.data().join("format")).ok()?.trim().parse().ok()
}

/// The files of the finished snapshots, oldest first.
fn snapshots(node: &Node) -> BTreeSet<PathBuf> {
    let files = std::fs::read_dir(node.data().join("log/snapshots")).unwrap().map(|entry| entry.unwrap().path());
    files.filter(|path| path.extension().is_none()).collect()
}

fn newest_snapshot_format(node: &Node) -> u8 {
    let file = std::fs::read(snapshots(node).last().unwrap()).unwrap();
    let start = file.windows(4).position(|magic| magic == [0x28, 0xb5, 0x2f, 0xfd]).unwrap();
    let mut head = [0; SNAPSHOT_FORMAT_BYTE + 1];
    zstd::Decoder::new(&file[start..]).unwrap().read_exact(&mut head).unwrap();
    head[SNAPSHOT_FORMAT_BYTE]
}

fn await_migrated(node: &Node) {
    assert_eq!(node.value("status", "rules"), Some(ENTRY_FORMAT.to_string()));
    assert_eq!(stamp(node), Some(ENTRY_FORMAT));
    wait_for("a snapshot in the new format", || newest_snapshot_format(node) == STATE_FORMAT);
}

#[test]
fn data_dir_of_every_release_opens_without_loss() {
    for release in Release::all() {
        let (mut node, expected) = unpacked(release);
        node.start();
        await_migrated(&node);
        expected.check(&node);
        if release.0 < blixard::engine::state::rules::RULES_SHARING {
            assert!(node.value("status", "warning").unwrap().contains("set private=yes"));
        }
        let before_stop = snapshots(&node);
        node.stop();
        assert!(snapshots(&node).last() > before_stop.last(), "a clean stop writes a snapshot");
        node.start();
        expected.check(&node);
        node.new_vm("image=tiny publish=18080:80").unwrap();
        node.stop();
    }
}

#[test]
fn backup_of_every_release_restores_without_loss() {
    for release in Release::all() {
        let expected = Expected::of(release);
        let mut node = node_at(expected.time(), &[]);
        let mut restore = Command::new(BLIXARD);
        restore
            .args(["cluster", "restore"])
            .arg(release.path("backup"))
            .arg("--data")
            .arg(node.data())
            .args(["--node", "n1"]);
        let output = restore.envs(node.environment.clone()).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        assert_eq!(stamp(&node), Some(ENTRY_FORMAT));
        node.start();
        expected.check_restored(&node);
        node.stop();
    }
}

/// A daemon that gets SIGKILL when this is dropped.
struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
        // libfaketime removes these only at a normal exit.
        for name in ["faketime_shm", "sem.faketime_sem"] {
            let _ = std::fs::remove_file(format!("/dev/shm/{name}_{}", self.0.id()));
        }
    }
}

/// Starts the node and kills it in the middle of writing its stamp, where a full FIFO blocks it.
fn kill_while_stamping(node: &Node) {
    let temporary = node.data().join("format.new");
    assert!(Command::new("mkfifo").arg(&temporary).status().unwrap().success());
    let nonblocking = rustix::fs::OFlags::NONBLOCK.bits() as i32;
    let mut fifo = std::fs::File::options().read(true).write(true).custom_flags(nonblocking).open(&temporary).unwrap();
    while fifo.write(&[0; 4096]).is_ok() {}
    let daemon = KillOnDrop(node.spawn());
    wait_for("the write of the stamp", || {
        let descriptors = std::fs::read_dir(format!("/proc/{}/fd", daemon.0.id())).unwrap().flatten();
        let has_fifo = descriptors.filter_map(|entry| std::fs::read_link(entry.path()).ok()).any(|to| to == temporary);
        has_fifo && std::fs::read_link(format!("/proc/{}/exe", daemon.0.id())).is_ok_and(|exe| exe.ends_with("blixard"))
    });
    drop(daemon);
    std::fs::remove_file(&temporary).unwrap();
    std::fs::write(&temporary, "1").unwrap();
}

#[test]
fn a_migration_that_is_killed_at_any_step_resumes() {
    let (mut node, expected) = unpacked(Release::FIRST);
    let old_snapshots = snapshots(&node);
    // Before the first stamp exists.
    kill_while_stamping(&node);
    assert_eq!(stamp(&node), None);
    // After the entry that raises the rules is in the log, and before anything else has changed.
    std::fs::remove_file(node.data().join("format.new")).unwrap();
    std::fs::write(node.data().join("format"), format!("{}\n", Release::FIRST.0)).unwrap();
    kill_while_stamping(&node);
    assert_eq!((stamp(&node), snapshots(&node)), (Some(Release::FIRST.0), old_snapshots));
    // With the new stamp and watermark, and half of the new snapshot.
    let daemon = KillOnDrop(node.spawn());
    wait_for("the new snapshot", || newest_snapshot_format(&node) == STATE_FORMAT);
    drop(daemon);
    let newest = snapshots(&node).pop_last().unwrap();
    let bytes = std::fs::read(&newest).unwrap();
    std::fs::write(newest.with_extension("new"), &bytes[..bytes.len() / 2]).unwrap();
    std::fs::remove_file(newest).unwrap();

    node.start();
    await_migrated(&node);
    expected.check(&node);
    node.stop();
}

/// The regular files below a directory, with their contents. Files of zeros are left out: the log allocates its next
/// file in the background.
fn contents(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in std::fs::read_dir(directory).unwrap().map(Result::unwrap) {
        match entry.file_type().unwrap() {
            kind if kind.is_dir() => files.extend(contents(&entry.path())),
            kind if kind.is_file() => files.extend([(entry.path(), std::fs::read(entry.path()).unwrap())]),
            _ => {}
        }
    }
    files.retain(|_, bytes| bytes.iter().any(|byte| *byte != 0));
    files
}

/// Checks that the node refuses to start for this reason, and returns the names of the files that it changed.
fn files_changed_by_refused_start(node: &Node, reason: &str) -> Vec<String> {
    let before = contents(&node.data());
    assert!(!node.spawn().wait().unwrap().success());
    let trace = node.log_text();
    let message = trace.lines().last().unwrap();
    assert!(message.contains(reason) && message.contains("nothing was changed"), "{trace}");
    let after = contents(&node.data());
    let changed: BTreeSet<_> =
        before.keys().chain(after.keys()).filter(|path| before.get(*path) != after.get(*path)).collect();
    changed.into_iter().map(|path| path.strip_prefix(node.data()).unwrap().display().to_string()).collect()
}

#[test]
fn a_newer_or_unknown_stamp_is_refused_before_anything_is_touched() {
    let (node, _) = unpacked(Release::FIRST);
    for text in [(ENTRY_FORMAT + 1).to_string(), "v2".to_owned()] {
        std::fs::write(node.data().join("format"), &text).unwrap();
        let reason = format!("has format '{text}'");
        assert_eq!(files_changed_by_refused_start(&node, &reason), [""; 0]);
        let restore = Command::new(BLIXARD).args(["cluster", "restore", "--check"]).arg(node.data()).output().unwrap();
        assert!(!restore.status.success() && String::from_utf8_lossy(&restore.stderr).contains(&reason), "{restore:?}");
    }
}

/// The stamp is missing if, for example, only the log was copied.
#[tokio::test(flavor = "multi_thread")]
async fn a_newer_snapshot_or_entry_is_refused_without_a_stamp() {
    for (is_snapshot, newer) in [(true, STATE_FORMAT + 1), (false, ENTRY_FORMAT + 1)] {
        let (node, _) = unpacked(Release::FIRST);
        let opened = RaftLog::open(&node.data().join("log"), &RaftMember::standalone(1), RaftOptions::default()).await;
        let (log, _committed) = opened.unwrap();
        if is_snapshot {
            let mut bytes = log.snapshot().await.unwrap().unwrap().bytes.to_vec();
            bytes[SNAPSHOT_FORMAT_BYTE] = newer;
            log.save_snapshot(Snapshot { seq: log.newest().await.unwrap(), bytes: bytes.into() }).await.unwrap();
        } else {
            log.append(vec![vec![newer, 0].into()]).await.unwrap();
        }
        log.close().await;
        // The lock file holds the pid of the last process that tried.
        assert_eq!(files_changed_by_refused_start(&node, &format!("it has format {newer}")), ["lock"]);
    }
}

/// The fixture has neither a digest in its watermark nor lease renewals.
#[test]
fn a_replay_that_contradicts_the_audit_trail_is_refused() {
    let (node, _) = unpacked(Release::FIRST);
    let audit = node.data().join("audit/00000000000000000001.log");
    let lines = std::fs::read_to_string(&audit).unwrap();
    std::fs::write(&audit, lines.replace("id=1.1.114 result=created:21", "id=1.1.114 result=created:22")).unwrap();
    let mut changed = files_changed_by_refused_start(&node, "entries up to 114 leads to other decisions");
    // By then Raft has elected itself, which adds no record, and the node has created an empty history database.
    changed.retain(|file| !file.starts_with("history/"));
    assert_eq!(changed, ["lock", "log/raft/0000000000000001.log"]);
}

/// The names in the section of the changelog that lists what this release has removed.
fn removed_names() -> Vec<String> {
    let changelog = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/CHANGELOG.md")).unwrap();
    let newest = changelog.split("\n## ").nth(1).unwrap();
    let section = newest.split("\n### ").find(|section| section.starts_with("Removed")).unwrap_or_default();
    let first_cells = section.lines().filter_map(|row| row.split('|').nth(1));
    first_cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)).map(str::to_owned).collect()
}

#[test]
fn interface_of_the_last_release_exists_or_is_in_the_changelog() {
    let mut node = simulated();
    let populate = releases::directory().join("populate");
    let interface = releases::directory().join("interface");
    let output = node.shell("sh", &format!("'{}' >&2 && '{}'", populate.display(), interface.display()));
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let today: BTreeSet<String> = String::from_utf8(output.stdout).unwrap().lines().map(str::to_owned).collect();
    let (offered, removed) = (Release::LAST.lines("interface.txt"), removed_names());
    let is_removed = |item: &String| removed.iter().any(|name| item == name || item.starts_with(&format!("{name} ")));
    let missing: Vec<_> = offered.difference(&today).filter(|item| !is_removed(item)).collect();
    assert!(!offered.is_empty() && missing.is_empty(), "the last release offered: {missing:#?}");
    node.stop();
}
