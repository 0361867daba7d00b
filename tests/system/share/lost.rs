//! A share with `--keep` whose client is lost and returns.

use super::fixture::{Setup, shell};
use crate::support::wait::wait_for;
use blixard::share::mount::KeptPoints;
use blixard::share::protocol::Notice;
use rustix::fs::{FlockOperation, Mode, OFlags, fcntl_lock, openat};
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

fn kept() -> Setup {
    let mut setup = Setup::new();
    setup.options.mount.extras.is_kept = true;
    setup
}

fn append_to(path: &Path) -> File {
    File::options().create(true).read(true).append(true).open(path).unwrap()
}

fn save_in(dir: &File, name: &str) -> std::io::Result<()> {
    File::from(openat(dir, name, OFlags::WRONLY | OFlags::CREATE, Mode::RWXU)?).write_all(b"saved")
}

#[test]
fn directories_and_open_files_outlast_each_loss() {
    let setup = kept();
    shell(&setup.host(), "mkdir -p a/b");
    let mut share = setup.mount("guest");
    let dir = File::open(share.guest.join("a/b")).unwrap();
    let mut log = append_to(&share.guest.join("a/log"));
    for round in ["1", "2"] {
        let waiting = share.lose();
        std::thread::scope(|scope| {
            // These wait for the client.
            let saves = [scope.spawn(|| save_in(&dir, round)), scope.spawn(|| log.write_all(round.as_bytes()))];
            share = setup.return_to("guest");
            saves.into_iter().for_each(|save| save.join().unwrap().unwrap());
        });
        waiting.join().unwrap();
        assert_eq!(share.notices, [Notice::Resumed]);
    }
    share.end();
    assert_eq!(shell(&share.host, "cat a/b/1 a/b/2 a/log"), "savedsaved12");
    assert_eq!(save_in(&dir, "late").unwrap_err().kind(), ErrorKind::NotConnected);
}

#[test]
fn busy_writers_lose_nothing_and_see_no_error() {
    let setup = kept();
    let mut share = setup.mount("guest");
    let files = [append_to(&share.guest.join("appended")), File::create(share.guest.join("written")).unwrap()];
    let is_done = AtomicBool::new(false);
    let line = |number: u64| format!("{number}\n");
    let counts = std::thread::scope(|scope| {
        let writers = files.each_ref().map(|mut file| {
            let numbers = (0..).take_while(|_| !is_done.load(Ordering::Relaxed));
            scope.spawn(move || numbers.map(|number| file.write_all(line(number).as_bytes()).unwrap()).count() as u64)
        });
        for _ in 0..20 {
            let size = || ["appended", "written"].map(|name| share.host.join(name).metadata().unwrap().len());
            let before = size();
            wait_for("more lines", || writers.iter().any(|writer| writer.is_finished()) || size() > before);
            let waiting = share.lose();
            share = setup.return_to("guest");
            waiting.join().unwrap();
        }
        is_done.store(true, Ordering::Relaxed);
        writers.map(|writer| writer.join().unwrap())
    });
    for ((file, name), count) in files.iter().zip(["appended", "written"]).zip(counts) {
        file.sync_all().unwrap();
        assert!(
            fs::read_to_string(share.host.join(name)).unwrap() == String::from_iter((0..count).map(line)),
            "{name}"
        );
    }
}

#[test]
fn an_interrupted_rename_or_removal_happens_once() {
    let setup = kept();
    let mut share = setup.mount("guest");
    let [first, second] = ["first", "second"].map(|name| share.guest.join(name));
    let is_done = AtomicBool::new(false);
    let rounds = AtomicU64::new(0);
    std::thread::scope(|scope| {
        let worker = scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                fs::write(&first, "x").unwrap();
                fs::rename(&first, &second).unwrap();
                fs::remove_file(&second).unwrap();
                rounds.fetch_add(1, Ordering::Relaxed);
            }
        });
        for _ in 0..20 {
            let before = rounds.load(Ordering::Relaxed);
            wait_for("more work", || worker.is_finished() || rounds.load(Ordering::Relaxed) > before);
            let waiting = share.lose();
            share = setup.return_to("guest");
            waiting.join().unwrap();
        }
        is_done.store(true, Ordering::Relaxed);
    });
    assert_eq!(shell(&share.host, "ls"), "");
}

#[test]
fn the_guest_sees_what_has_changed_meanwhile_and_later() {
    let setup = kept();
    // The first listing does not reach the last directory.
    shell(&setup.host(), "mkdir -p a/many/z/deep; cd a/many; seq 3000 | xargs touch");
    shell(&setup.host(), "cd a; echo old | tee edited gone many/z/deep/file");
    let mut share = setup.mount("guest");
    let show = "cd a; ls; cat edited many/z/deep/*";
    assert_eq!(shell(&share.guest, show), "edited gone many old old");
    let waiting = share.lose();
    shell(&share.host, "cd a; echo new | tee edited added many/z/deep/file; rm gone");
    let share = setup.return_to("guest");
    waiting.join().unwrap();
    assert_eq!(shell(&share.guest, show), "added edited many new new");
    shell(&share.host, "echo later >a/many/z/deep/later");
    share.await_changes();
    assert_eq!(shell(&share.guest, show), "added edited many new new later");
}

#[test]
fn a_file_that_was_locked_or_has_changed_fails_and_is_reported() {
    let setup = kept();
    let mut share = setup.mount("guest");
    shell(&share.guest, "mkdir logs");
    let [flocked, locked, replaced, grown, deleted, unlocked] =
        ["flocked", "locked", "replaced", "grown", "logs/deleted", "unlocked"]
            .map(|name| append_to(&share.guest.join(name)));
    flocked.lock().unwrap();
    fcntl_lock(&locked, FlockOperation::LockExclusive).unwrap();
    unlocked.lock().unwrap();
    unlocked.unlock().unwrap();
    for operation in [FlockOperation::LockExclusive, FlockOperation::Unlock] {
        fcntl_lock(&unlocked, operation).unwrap();
    }
    let waiting = share.lose();
    shell(&share.host, "touch new; mv new replaced; echo newer >grown; rm -r logs");
    let mut share = setup.return_to("guest");
    waiting.join().unwrap();

    assert_eq!(share.notices.len(), 6, "{:?}", share.notices);
    let names = ["flocked", "locked", "replaced", "grown", "logs/deleted"];
    for (name, mut file) in names.into_iter().zip([&flocked, &locked, &replaced, &grown, &deleted]) {
        assert!(share.notices.contains(&Notice::Harmed(name.into())), "{name}");
        assert_eq!(file.write(b"x").unwrap_err().kind(), ErrorKind::NotConnected);
    }
    unlocked.lock().unwrap();
    unlocked.write_all_at(b"x", 0).unwrap();
    unlocked.unlock().unwrap();
    assert_eq!(shell(&share.host, "cat flocked locked replaced unlocked"), "x");

    let waiting = share.lose();
    let share = setup.return_to("guest");
    waiting.join().unwrap();
    assert_eq!(share.notices, [Notice::Resumed], "each loss is reported once");

    // A file that lacks a write replaces no other, until it is truncated and written again.
    assert_eq!(
        shell(&share.guest, "mv locked unlocked || echo refused; echo y >locked; mv locked unlocked"),
        "refused"
    );
}

#[test]
fn requests_fail_when_the_client_stays_away_and_work_again_at_its_return() {
    let setup = kept();
    let mut share = setup.mount("guest");
    let mut rows = append_to(&share.guest.join("new"));
    let waiting = share.lose();
    assert_eq!(rows.write(b"1").unwrap_err().kind(), ErrorKind::NotConnected);
    assert_eq!(fs::write(share.guest.join("late"), "").unwrap_err().kind(), ErrorKind::NotConnected);
    let share = setup.return_to("guest");
    waiting.join().unwrap();
    assert_eq!(share.notices, [Notice::Resumed, Notice::Harmed("new".into())]);
    rows.write_all(b"2").unwrap();
    assert_eq!(shell(&share.guest, "echo whole >data; mv new data || cat data new"), "whole 2");
}

#[test]
fn another_share_takes_the_place_of_a_lost_one() {
    let setup = kept();
    shell(&setup.host(), "mkdir part; touch part/inside");
    let mut share = setup.mount("guest");
    assert_eq!(setup.try_mount(".", "guest").err().unwrap(), "another share is mounted there");
    let waiting = share.lose();
    let other = setup.mount_part("part", "guest");
    waiting.join().unwrap();
    assert_eq!(other.notices, [Notice::NewMount]);
    assert_eq!(shell(&other.guest, "ls"), "inside");
}

#[test]
fn a_directory_that_was_replaced_gets_a_new_mount() {
    let setup = kept();
    let waiting = setup.mount("guest").lose();
    shell(&setup.host(), "cd ..; mv host old; mkdir host");
    assert_eq!(setup.return_to("guest").notices, [Notice::NewMount]);
    waiting.join().unwrap();
}

#[test]
fn the_guest_can_give_a_lost_share_up() {
    let setup = kept();
    shell(&setup.host(), "mkdir ../guest; touch ../guest/own");
    let mut share = setup.mount("guest");
    let waiting = share.lose();
    assert!(KeptPoints::open(setup.host().with_file_name(".private/kept")).forget(&share.guest));
    waiting.join().unwrap();
    assert_eq!(shell(&share.guest, "touch new; ls"), "new own");
}

#[test]
fn a_lost_share_does_not_delay_a_shutdown() {
    let setup = kept();
    let waiting = setup.mount("guest").lose();
    setup.stop_holding();
    wait_for("the share's end", || waiting.is_finished());
}
