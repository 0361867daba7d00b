//! A share with `--keep` whose connection is cut after each message of a fixed workload in turn.

use super::contents;
use super::fixture::Setup;
use super::relay::{Cut, Relay};
use blixard::share::protocol::Notice;
use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, PermissionsExt, symlink};
use std::path::Path;
use std::sync::Arc;

fn prepare(dir: &Path) {
    fs::write(dir.join("table"), [b'.'; 64]).unwrap();
    for name in ["log", "config", "notes", "old"] {
        fs::write(dir.join(name), "first\n").unwrap();
    }
}

/// Changes names as git, editors and build tools do.
fn change_names(dir: &Path) -> io::Result<()> {
    fs::create_dir(dir.join("out"))?;
    let mut lock = File::options().write(true).create_new(true).open(dir.join("config.lock"))?;
    lock.write_all(b"second\n")?;
    lock.set_permissions(Permissions::from_mode(0o640))?;
    lock.sync_all()?;
    fs::rename(dir.join("config.lock"), dir.join("config"))?;
    symlink("../config", dir.join("out/link"))?;
    fs::hard_link(dir.join("log"), dir.join("out/log"))?;
    fs::remove_file(dir.join("old"))?;
    fs::write(dir.join("old"), "new")?;
    fs::create_dir(dir.join("tmp"))?;
    fs::remove_dir(dir.join("tmp"))
}

/// Only the first write of a descriptor waits for its reply, so the others are under way together.
fn change_data(dir: &Path) -> io::Result<()> {
    let mut log = File::options().append(true).open(dir.join("log"))?;
    for line in ["same\n", "same\n", "same\n", "last\n"] {
        log.write_all(line.as_bytes())?;
    }
    log.sync_all()?;
    let table = File::options().write(true).open(dir.join("table"))?;
    for (offset, data) in [(56, "head"), (0, "aaaa"), (8, "bbbb"), (10, "cccc"), (62, "grow"), (24, "dddd")] {
        table.write_all_at(data.as_bytes(), offset)?;
    }
    table.sync_all()?;
    table.set_len(65)?;
    table.sync_all()
}

fn edit_other_files(dir: &Path) {
    fs::write(dir.join("notes"), "edited\n").unwrap();
    fs::write(dir.join("added"), "added\n").unwrap();
}

/// Replaces data that the guest has written before its latest write. False if that has not arrived.
fn edit_the_guests_data(dir: &Path) -> bool {
    let has_arrived = fs::read(dir.join("table")).unwrap()[8] == b'b';
    if has_arrived {
        File::options().write(true).open(dir.join("table")).unwrap().write_all_at(b"HOST", 0).unwrap();
    }
    has_arrived
}

struct Outcome {
    setup: Setup,
    work: io::Result<()>,
    notices: Vec<Notice>,
}

/// None if the workload has fewer messages.
fn run(work: fn(&Path) -> io::Result<()>, cut: Cut, edit: impl FnOnce(&Path)) -> Option<Outcome> {
    let mut setup = Setup::new();
    setup.options.mount.extras.is_kept = true;
    prepare(&setup.host());
    let relay = Arc::new(Relay::default());
    *setup.relay.lock().unwrap() = Some(relay.clone());
    let mut share = setup.mount("guest");
    relay.arm(cut);
    let worker = std::thread::spawn({
        let (dir, relay) = (share.guest.clone(), relay.clone());
        move || {
            let outcome = work(&dir);
            relay.end_work();
            outcome
        }
    });
    if !relay.await_cut() {
        worker.join().unwrap().unwrap();
        return None;
    }
    let waiting = share.lose();
    edit(&setup.host());
    let mut share = setup.return_to("guest");
    waiting.join().unwrap();
    let work = worker.join().unwrap();
    share.await_changes();
    assert_eq!(contents(&share.guest).unwrap(), contents(&share.host).unwrap(), "the guest's view after {cut:?}");
    share.end();
    Some(Outcome { work, notices: share.notices.clone(), setup })
}

/// Calls `attempt` with each cut, until the workload is too short for that kind.
fn for_each_cut(mut attempt: impl FnMut(Cut) -> Option<()>) {
    for kind in [Cut::AfterRequests, Cut::AfterMessages] {
        let count = (1..).map_while(|count| attempt(kind(count))).count();
        assert!(count >= 10, "the workload had only {count} messages");
    }
}

fn equals_a_local_directory_after_each_cut(work: fn(&Path) -> io::Result<()>) {
    let local = tempfile::tempdir().unwrap();
    prepare(local.path());
    work(local.path()).unwrap();
    edit_other_files(local.path());
    for_each_cut(|cut| {
        let outcome = run(work, cut, edit_other_files)?;
        assert!(outcome.work.is_ok(), "{cut:?}: {:?}", outcome.work);
        assert_eq!(outcome.notices, [Notice::Resumed], "{cut:?}");
        assert_eq!(contents(&outcome.setup.host()).unwrap(), contents(local.path()).unwrap(), "{cut:?}");
        Some(())
    });
}

#[test]
fn each_change_of_a_name_happens_once() {
    equals_a_local_directory_after_each_cut(change_names);
}

#[test]
fn each_write_happens_once() {
    equals_a_local_directory_after_each_cut(change_data);
}

#[test]
fn a_repeated_write_does_not_undo_an_edit_on_the_host() {
    let local = tempfile::tempdir().unwrap();
    prepare(local.path());
    change_data(local.path()).unwrap();
    edit_the_guests_data(local.path());
    let mut edits = 0;
    for_each_cut(|cut| {
        let mut is_edited = false;
        let outcome = run(change_data, cut, |dir| is_edited = edit_the_guests_data(dir))?;
        if is_edited {
            edits += 1;
            let table = fs::read(outcome.setup.host().join("table")).unwrap();
            assert!(table.starts_with(b"HOST"), "{cut:?}");
            let is_reported = outcome.notices.contains(&Notice::Harmed("table".into()));
            assert!(is_reported || table == fs::read(local.path().join("table")).unwrap(), "{cut:?}");
        }
        Some(())
    });
    assert!(edits > 0);
}

#[test]
fn a_lock_file_that_the_host_has_created_meanwhile_is_not_the_guests() {
    let mut locks = 0;
    for_each_cut(|cut| {
        let mut is_locked = false;
        let lock = |dir: &Path| {
            is_locked = !dir.join("out/link").is_symlink() && File::create_new(dir.join("config.lock")).is_ok()
        };
        let outcome = run(change_names, cut, lock)?;
        let has_guest_written = fs::read(outcome.setup.host().join("config")).unwrap() == b"second\n";
        if is_locked {
            assert_eq!(fs::read(outcome.setup.host().join("config.lock")).unwrap(), b"", "{cut:?}");
        }
        if is_locked && !has_guest_written {
            locks += 1;
            assert_eq!(outcome.work.unwrap_err().kind(), io::ErrorKind::AlreadyExists, "{cut:?}");
        }
        Some(())
    });
    assert!(locks > 0);
}
