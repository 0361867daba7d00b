//! A real mount, compared with a local directory.

use super::contents;
use super::fixture::{Mounted, NOBODY, Setup, shell};
use crate::support::random::Random;
use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirEntryExt, FileExt, MetadataExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

fn random_path(random: &mut Random) -> PathBuf {
    let names: [&[u8]; 4] = [b"a", b"b", b"c", b"\xff\n"];
    (0..[1, 1, 2, 2, 3][random.index(5)]).map(|_| OsStr::from_bytes(names[random.index(4)])).collect()
}

/// The same seed gives the same operation.
fn operate(root: &Path, seed: u64) -> io::Result<()> {
    let random = &mut Random(seed);
    let [path, other] = [(); 2].map(|()| root.join(random_path(random)));
    let size = [0, 1, 100, 4096, 5000, 300_000][random.index(6)];
    let data = vec![random.u32() as u8; size];
    let choice = random.below(14);
    println!("{choice} {path:?} {other:?} {size}");
    match choice {
        0 | 1 => fs::write(path, data),
        2 => File::options().append(true).open(path)?.write_all(&data),
        3 => File::options().write(true).open(path)?.write_all_at(&data, random.below(9000)),
        4 => File::options().write(true).open(path)?.set_len(size as u64),
        5 | 6 => fs::create_dir(path),
        7 | 8 => fs::rename(path, other),
        9 => fs::remove_file(path),
        10 if size > 4096 => fs::remove_dir_all(path),
        10 => fs::remove_dir(path),
        11 => fs::hard_link(path, other),
        12 => symlink(random_path(random), path),
        _ => fs::set_permissions(path, Permissions::from_mode(random.u32() & 0o777)),
    }
}

fn compare_with_local(setup: Setup, rounds: usize) {
    let share = setup.mount("guest");
    let oracle = share.host.with_file_name("oracle");
    let [host, guest] = [&share.host, &share.guest].map(|root| root.join("work"));
    fs::create_dir(&oracle).unwrap();
    fs::create_dir(&guest).unwrap();
    let mut random = Random::seeded();
    for _ in 0..rounds {
        let side = [&host, &guest][random.index(2)];
        for _ in 0..random.below(20) {
            let seed = random.u64();
            let [got, expected] = [side, &oracle].map(|root| operate(root, seed).map_err(|error| error.kind()));
            assert_eq!(got, expected);
        }
        let expected = contents(&oracle).unwrap();
        assert_eq!(contents(&host).unwrap(), expected);
        if *side == host {
            share.await_changes();
        }
        assert_eq!(contents(&guest).unwrap(), expected);
    }
}

#[test]
fn random_operations_from_both_sides_match_a_local_directory() {
    compare_with_local(Setup::new(), 200);
}

#[test]
fn they_also_match_when_watches_run_out() {
    compare_with_local(Setup::new().watches_max(Some(0)), 20);
}

#[test]
fn open_files_outlast_their_names_and_see_appends() {
    let share = Mounted::new();
    for (name, bytes) in [("small", 10), ("large", 1 << 20), ("log", 0)] {
        fs::write(share.host.join(name), "x".repeat(bytes)).unwrap();
    }
    share.await_changes();
    let [small, large] = ["small", "large"].map(|name| File::open(share.guest.join(name)).unwrap());
    fs::remove_file(share.guest.join("small")).unwrap();
    fs::remove_file(share.host.join("large")).unwrap();
    share.await_changes();
    assert_eq!([small, large].map(|file| io::read_to_string(file).unwrap().len()), [10, 1 << 20]);

    let logs = [&share.host, &share.guest].map(|root| File::options().append(true).open(root.join("log")).unwrap());
    for index in 0..200 {
        (&logs[index % 2]).write_all(b"line\n").unwrap();
    }
    let old = UNIX_EPOCH + Duration::new(1_000, 7);
    logs[1].set_modified(old).unwrap();
    assert_eq!(logs[0].metadata().unwrap().modified().unwrap(), old);
    share.await_changes();
    assert_eq!(fs::read_to_string(share.guest.join("log")).unwrap(), "line\n".repeat(200));
}

#[test]
fn a_reader_keeps_the_file_that_an_editor_replaces() {
    let share = Mounted::new();
    let [file, backup] = ["script", "script~"].map(|name| share.host.join(name));
    let text = "line\n".repeat(20_000);
    fs::write(&file, &text).unwrap();
    share.await_changes();
    File::open(share.guest.join("script")).unwrap().read_exact_at(&mut [0], 0).unwrap();
    let reader = File::open(share.guest.join("script")).unwrap();
    fs::rename(&file, &backup).unwrap();
    share.await_changes();
    fs::write(&file, "new").unwrap();
    fs::remove_file(&backup).unwrap();
    share.await_changes();
    assert!(io::read_to_string(reader).unwrap() == text);
    assert_eq!(fs::read_to_string(share.guest.join("script")).unwrap(), "new");
}

#[test]
fn inode_numbers_and_the_longest_name_are_those_of_the_host() {
    let share = Mounted::new();
    for round in 0..20 {
        // The file system gives the old numbers to the new files.
        shell(&share.host, &format!("rm -rf ./*; mkdir d{round}; echo {round} >f{round}"));
        let created = File::create(share.guest.join(format!("g{round}"))).unwrap().metadata().unwrap();
        assert_eq!(created.ino(), share.host.join(format!("g{round}")).metadata().unwrap().ino());
        share.await_changes();
        for entry in fs::read_dir(&share.guest).unwrap().map(Result::unwrap) {
            let expected = share.host.join(entry.file_name()).metadata().unwrap().ino();
            assert_eq!([entry.ino(), entry.metadata().unwrap().ino()], [expected; 2]);
        }
        assert_eq!(contents(&share.guest).unwrap(), contents(&share.host).unwrap());
    }
    let errors = [255, 256].map(|bytes| share.guest.join("n".repeat(bytes)).metadata().unwrap_err().kind());
    assert_eq!(errors, [ErrorKind::NotFound, ErrorKind::InvalidFilename]);
}

#[test]
fn a_large_directory_stays_current_before_and_after_its_listing() {
    let setup = Setup::new();
    shell(
        &setup.host(),
        "mkdir large; cd large; seq -f a-rather-long-name-%g 8000 | xargs touch; echo 1 >a; echo 2 >b",
    );
    let share = setup.mount("guest");
    assert_eq!(shell(&share.guest, "cd large; cat a b; test ! -e c; echo 3 >d; mv d e"), "1 2");
    shell(&share.host, "cd large; echo 4 >a; mv b c");
    share.await_changes();
    assert_eq!(shell(&share.guest, "cd large; test ! -e b; cat a c e; ls | wc -l"), "4 2 3 8003");
}

#[test]
fn the_guests_root_passes_the_modes_of_the_users_own_files() {
    let setup = Setup::new().served_by(NOBODY);
    shell(
        &setup.host(),
        "mkdir -m 555 foreign; mkdir -p ../tree/a/b; echo one >../tree/a/b/file; chmod -R a-w ../tree",
    );
    chown(setup.host(), Some(NOBODY), None).unwrap();
    let share = setup.mount("guest");
    let copy = "tar -C .. -c tree | tar -x; tar -C .. -c tree | tar -x; echo two >>tree/a/b/file; rsync -a ../tree .";
    shell(&share.guest, copy);
    assert_eq!(contents(&share.host.join("tree")).unwrap(), contents(&share.host.join("../tree")).unwrap());
    assert_eq!(shell(&share.guest, "mv tree/a/b tree; stat -c %a tree/b; rm -rf tree; ls"), "555 foreign");
    assert_eq!(File::create(share.guest.join("foreign/file")).unwrap_err().kind(), ErrorKind::PermissionDenied);
}

#[test]
fn a_file_that_is_replaced_all_the_time_is_always_there() {
    let share = Mounted::new();
    let [new, file] = ["new", "file"].map(|name| share.host.join(name));
    let save = move |number: u32| fs::write(&new, number.to_string()).and_then(|()| fs::rename(&new, &file)).unwrap();
    save(0);
    share.await_changes();
    let saver = std::thread::spawn(move || {
        for number in 1..=2_000 {
            save(number);
            std::thread::sleep(Duration::from_micros(500));
        }
    });
    while fs::read_to_string(share.guest.join("file")).unwrap().parse::<u32>().unwrap() < 2_000 {
        assert!(share.guest.join("file").metadata().unwrap().len() > 0);
    }
    saver.join().unwrap();
}

/// Until its first replacement, nothing tells the mount that a name is volatile.
#[test]
fn a_file_is_there_during_its_first_replacements() {
    let share = Mounted::new();
    let names = Vec::from_iter((0..300).map(|number| format!("file-{number}")));
    names.iter().for_each(|name| fs::write(share.host.join(name), "0").unwrap());
    share.await_changes();
    for name in names {
        let [new, file] = ["new", &name].map(|name| share.host.join(name));
        let saver = std::thread::spawn(move || {
            for number in 1..=5 {
                std::thread::sleep(Duration::from_micros(300));
                fs::write(&new, number.to_string()).and_then(|()| fs::rename(&new, &file)).unwrap();
            }
        });
        while !saver.is_finished() {
            let file = File::open(share.guest.join(&name)).expect("the open");
            file.metadata().expect("the stat");
            assert_eq!(std::io::read_to_string(file).expect("the read").len(), 1);
        }
        saver.join().unwrap();
    }
}

#[test]
fn a_replacement_does_not_keep_the_size_that_it_had_under_its_temporary_name() {
    // Without events, the lookup is the first to find the rename.
    let setup = Setup::new().watches_max(Some(0));
    shell(&setup.host(), "echo 1 >file");
    let share = setup.mount("guest");
    shell(&share.guest, "ls");
    shell(&share.host, "echo 2 >new; mv new file; touch new");
    share.catch_up(true);
    shell(&share.host, "echo 3 >new; mv new file");
    assert_eq!(share.guest.join("file").metadata().unwrap().len(), 2);
}

#[test]
fn a_new_command_sees_a_change_that_has_no_event() {
    let setup = Setup::new();
    shell(&setup.host(), "mkdir dir; echo old >dir/file; ln dir/file ../link");
    let share = setup.mount("guest");
    assert_eq!(shell(&share.guest, "cat dir/file"), "old");
    shell(&share.host, "echo newer >../link");
    share.catch_up(true);
    assert_eq!(shell(&share.guest, "cat dir/file"), "newer");
}

/// sendfile(2) stops at the size that the kernel has cached, and does not ask whether that is current.
#[test]
fn sendfile_gets_all_of_a_file_that_has_grown() {
    let share = Mounted::new();
    let [host, guest] = [&share.host, &share.guest].map(|root| root.join("file"));
    let sent_bytes = |file: &File| rustix::fs::sendfile(tempfile::tempfile().unwrap(), file, Some(&mut 0), 1 << 20);
    fs::write(&guest, "x").unwrap();
    for length in 2..100 {
        let held = File::open(&guest).unwrap();
        File::options().append(true).open(&host).unwrap().write_all(b"x").unwrap();
        if length % 2 == 0 {
            held.lock().unwrap();
            assert_eq!(sent_bytes(&held), Ok(length), "after a lock");
        } else {
            drop(held);
            File::create_new(share.guest.join(format!("{length}.lock"))).unwrap();
            assert_eq!(sent_bytes(&File::open(&guest).unwrap()), Ok(length), "after a lock file");
        }
    }
}

#[test]
fn git_prunes_no_worktree_that_the_guest_cannot_see() {
    let mut setup = Setup::new();
    let commit = "git -c user.name=a -c user.email=a@example.org commit -q --allow-empty -m one";
    shell(&setup.host(), &format!("git init -q; {commit}; git worktree add -q ../idle; rm -r ../idle"));
    setup.options.locked_worktrees = vec![setup.host().join(".git/worktrees/idle")];
    let share = setup.mount("guest");
    let listed = shell(&share.guest, "git worktree prune; git gc -q; git worktree list --porcelain | grep locked");
    assert_eq!(listed, "locked");
    assert_eq!(shell(&share.host, "cd .git/worktrees/idle; ls index; test ! -e locked"), "index");
}
