//! Locks between two mounts of a directory and the directory itself.

use super::fixture::{Setup, shell};
use crate::support::random::Random;
use crate::support::wait::wait_for;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc::{self, F_RDLCK, F_UNLCK, F_WRLCK};
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

fn open(dir: &Path, name: &str) -> File {
    File::options().read(true).write(true).create(true).truncate(false).open(dir.join(name)).unwrap()
}

fn byte(offset: i64, mode: i32) -> libc::flock {
    libc::flock { l_type: mode as i16, l_whence: 0, l_start: offset, l_len: 1, l_pid: 0 }
}

/// The open file is the owner, so one process can play several.
fn lock(file: &File, offset: i64, mode: i32) -> bool {
    match fcntl(file, FcntlArg::F_OFD_SETLK(&byte(offset, mode))) {
        Err(nix::errno::Errno::EAGAIN) => false,
        outcome => outcome.unwrap() == 0,
    }
}

fn lock_in_the_way(file: &File, offset: i64) -> i32 {
    let mut found = byte(offset, F_WRLCK);
    fcntl(file, FcntlArg::F_OFD_GETLK(&mut found)).unwrap();
    found.l_type.into()
}

#[test]
fn random_locks_match_those_of_a_local_file() {
    let setup = Setup::new();
    let [a, b] = ["a", "b"].map(|name| setup.mount(name));
    let users = [&a.guest, &a.guest, &b.guest, &a.host].map(|dir| [open(dir, "file"), open(&a.host, "../oracle")]);
    let mut random = Random::seeded();
    for _ in 0..1_000 {
        let offset = random.below(3) as i64;
        let choice = random.below(8);
        let [got, expected] = users[random.index(4)].each_ref().map(|file| match choice {
            0 => lock(file, offset, F_RDLCK).into(),
            1 => lock(file, offset, F_WRLCK).into(),
            2 | 3 => lock(file, offset, F_UNLCK).into(),
            4 => file.try_lock().is_ok().into(),
            5 => file.try_lock_shared().is_ok().into(),
            6 => file.unlock().is_ok().into(),
            _ => lock_in_the_way(file, offset),
        });
        assert_eq!(got, expected, "{choice}");
    }
}

#[test]
fn a_lock_ends_with_its_file_its_process_or_its_share() {
    let setup = Setup::new();
    let [mut a, b] = ["a", "b"].map(|name| setup.mount(name));
    for _ in 0..300 {
        let next = open(&a.guest, "file");
        open(&a.guest, "file").lock().unwrap();
        next.try_lock().unwrap();
    }
    // The shell keeps the file open.
    let lockf = "python3 -c 'import fcntl; fcntl.lockf(3, fcntl.LOCK_EX | fcntl.LOCK_NB)'";
    shell(&a.guest, &format!("exec 3>file; {lockf}; {lockf} 3>../host/file"));

    let [held, other] = [&a, &b].map(|share| open(&share.guest, "file"));
    held.lock().unwrap();
    assert!(lock(&held, 0, F_WRLCK));
    assert_eq!(shell(&b.guest, "flock -w 0.3 file true || echo interrupted"), "interrupted");
    let waiter = std::thread::spawn(move || other.lock().map(|()| other));
    a.cut();
    assert!(lock(&waiter.join().unwrap().unwrap(), 0, F_WRLCK));
}

#[test]
fn the_next_holder_of_a_lock_sees_all_writes() {
    // One counter is in a mapping of the locked file, and the other in a file beside it.
    let script = "import fcntl, mmap, pathlib, time
file = open('mapped', 'r+b'); memory = mmap.mmap(file.fileno(), 0); beside = pathlib.Path('beside')
for _ in range(100):
    fcntl.lockf(file, fcntl.LOCK_EX)
    memory[:3] = b'%03d' % (int(memory[:3]) + 1); beside.write_text(str(int(beside.read_text()) + 1))
    fcntl.lockf(file, fcntl.LOCK_UN); time.sleep(0.005)";
    for watches_max in [None, Some(0)] {
        let setup = Setup::new().watches_max(watches_max);
        shell(&setup.host(), "echo 000 >mapped; echo 0 >beside");
        let [a, b] = ["a", "b"].map(|name| setup.mount(name));
        let start = |dir| Command::new("python3").args(["-c", script]).current_dir(dir).spawn().unwrap();
        for mut counter in [&a.guest, &a.guest, &b.guest, &a.host].map(start) {
            assert!(counter.wait().unwrap().success());
        }
        assert_eq!(shell(&a.host, "cat mapped beside"), "400 400");
    }
}

#[test]
fn shared_memory_is_locked_from_one_page_cache_at_a_time() {
    let setup = Setup::new();
    let [a, b] = ["a", "b"].map(|name| setup.mount(name));
    let [first, second, other, host] = [&a.guest, &a.guest, &b.guest, &a.host].map(|dir| open(dir, "db-shm"));
    assert_eq!([&first, &second, &other, &host].map(|file| lock(file, 128, F_RDLCK)), [true, true, false, false]);
    assert_eq!([&second, &other].map(|file| lock_in_the_way(file, 128)), [F_RDLCK, F_WRLCK]);
    assert!(!lock(&second, 128, F_WRLCK));
    drop((first, second));
    wait_for("the end of the claim", || lock(&host, 128, F_RDLCK));
    assert_eq!((lock(&other, 0, F_RDLCK), lock_in_the_way(&other, 128)), (false, F_WRLCK));
}

#[test]
fn a_lost_share_invalidates_only_the_lock_table_of_lmdb() {
    let mut share = Setup::new().mount("guest");
    shell(&share.guest, r"printf '\336\300\357\276' >lock.mdb; printf data >notes-shm");
    let files = ["lock.mdb", "notes-shm"].map(|name| open(&share.guest, name));
    assert!(files.iter().all(|file| lock(file, 0, F_RDLCK)));
    // Its process may be killed at any moment.
    assert_eq!(shell(&share.host, "cat lock.mdb notes-shm"), "\0\0\0\0data");
    share.cut();
    assert_eq!(shell(&share.host, "cat lock.mdb notes-shm"), "\0\0\0\0data");
}

#[test]
fn the_lock_table_of_lmdb_is_valid_in_the_guest_and_after_its_close() {
    let share = Setup::new().mount("guest");
    shell(&share.guest, "touch lock.mdb");
    let file = open(&share.guest, "lock.mdb");
    assert!(lock(&file, 0, F_RDLCK));
    shell(&share.guest, r"printf '\336\300\357\276' 1<>lock.mdb");
    let magic = "od -An -tx4 lock.mdb";
    assert_eq!(shell(&share.host, &format!("touch -d yesterday lock.mdb; {magic}")), "00000000");
    share.await_changes();
    assert_eq!(shell(&share.guest, magic), "beefc0de");
    drop(file);
    crate::support::wait::wait_for("the close", || shell(&share.host, magic) == "beefc0de");
}

#[test]
fn a_lost_command_leaves_none_of_its_lock_files_in_git() {
    let mut setup = Setup::new();
    setup.options.mount.is_private = true;
    shell(&setup.host(), "git init -q; mkdir refs");
    let mut share = setup.mount("guest");
    shell(&share.guest, "touch Cargo.lock refs/data.lock; cd .git; touch index.lock refs/heads/main.lock HEAD.lock");
    shell(&share.host, "cd .git; touch config.lock other; mv other HEAD.lock");
    share.cut();
    let left = shell(&share.host, "find . -name '*.lock' | LC_ALL=C sort");
    assert_eq!(left, "./.git/HEAD.lock ./.git/config.lock ./Cargo.lock ./refs/data.lock");
}

/// It prints the name of each row after its commit.
fn start_writer(dir: &Path, name: &str, rows: u64) -> Child {
    let insert = |row| format!("insert into t values('{name}-{row}', randomblob(3000)); select '{name}-{row}'");
    let mut command = Command::new("stdbuf");
    command.args(["-oL", "sqlite3", "-bail", "-cmd", ".timeout 20000", "db"]).args((0..rows).map(insert));
    command.current_dir(dir).stdout(Stdio::piped()).spawn().unwrap()
}

fn write_and_end_shares(journal_mode: &str) {
    let setup = Setup::new();
    let host = setup.host();
    shell(&host, &format!("sqlite3 db 'pragma journal_mode={journal_mode}; create table t(name primary key, data)'"));
    let mut shares = ["0", "1"].map(|name| setup.mount(name));
    let mut random = Random::seeded();
    let mut acknowledged = String::new();
    for round in 0..15 {
        let mut writers = Vec::new();
        for (user, dir) in [&shares[0].guest, &shares[1].guest, &shares[0].guest, &host].into_iter().enumerate() {
            writers.push(start_writer(dir, &format!("{user}-{round}"), 1 + random.below(12)));
        }
        let mut outputs = Vec::from_iter(writers.iter_mut().map(|child| BufReader::new(child.stdout.take().unwrap())));
        let victim = random.index(2);
        for _ in 0..random.below(6) {
            outputs[victim].read_line(&mut acknowledged).unwrap();
        }
        std::thread::sleep(Duration::from_micros(random.below(5_000)));
        if random.below(3) == 0 {
            shares[victim].end()
        } else {
            shares[victim].cut()
        }
        // SQLite takes any failure of a lock for contention, so the writers that have lost their share would wait long.
        std::thread::sleep(Duration::from_millis(50));
        for (user, (mut writer, mut output)) in writers.into_iter().zip(outputs).enumerate() {
            if user < 3 && user % 2 == victim {
                writer.kill().unwrap();
            }
            output.read_to_string(&mut acknowledged).unwrap();
            writer.wait().unwrap();
        }
        shares[victim] = setup.mount(&victim.to_string());
    }
    assert_eq!(shell(&host, "sqlite3 db 'pragma integrity_check'"), "ok");
    let stored = shell(&host, "sqlite3 db 'select name from t'");
    let stored = BTreeSet::from_iter(stored.split(' '));
    assert_eq!(Vec::from_iter(acknowledged.lines().filter(|name| !stored.contains(name))), [""; 0]);
    for user in ['0', '1', '2', '3'] {
        assert!(acknowledged.lines().filter(|name| name.starts_with(user)).count() > 5, "{acknowledged}");
    }
}

#[test]
fn sqlite_keeps_its_rows_with_a_rollback_journal() {
    write_and_end_shares("delete");
}

#[test]
fn sqlite_keeps_its_rows_with_a_write_ahead_log() {
    write_and_end_shares("wal");
}
