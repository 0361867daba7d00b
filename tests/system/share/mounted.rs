//! A real mount, compared with a local directory.

use super::{contents, serve};
use crate::support::random::Random;
use crate::support::wait::wait_for;
use blixard::share::mount::Share;
use blixard::share::protocol::MountSpec;
use blixard::share::server::Options;
use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, PipeWriter, Write};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, PermissionsExt, symlink};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, UNIX_EPOCH};

struct Mounted {
    host: PathBuf,
    guest: PathBuf,
    stream: UnixStream,
    thread: Option<JoinHandle<()>>,
    _kept: (PipeWriter, tempfile::TempDir),
}

impl Mounted {
    fn new(watches_max: Option<usize>) -> Mounted {
        let dir = tempfile::tempdir().unwrap();
        let [host, guest] = ["host", "guest"].map(|name| dir.path().join(name));
        fs::create_dir(&host).unwrap();
        let mount = MountSpec { path: guest.clone().into(), ..MountSpec::default() };
        let (stream, keep, _) = serve(&host, Options { mount, watches_max, ..Options::default() });
        let end = || File::from(OwnedFd::from(stream.try_clone().unwrap()));
        let mut share = Share::accept(end(), end()).unwrap();
        share.mount((0, 0)).unwrap();
        Mounted { host, guest, stream, thread: Some(std::thread::spawn(|| share.serve(Ok(())))), _kept: (keep, dir) }
    }

    fn cut(&mut self) {
        let _ = self.stream.shutdown(std::net::Shutdown::Both);
        self.thread.take().map(JoinHandle::join);
    }

    /// Changes arrive in order, and the kernel forgets data after names. So this is the last to become visible.
    fn await_changes(&self) {
        for _ in 0..2 {
            let text = format!("{:?}", Instant::now());
            fs::write(self.host.join("mark"), &text).unwrap();
            wait_for("the mark", || fs::read_to_string(self.guest.join("mark")).is_ok_and(|read| read == text));
        }
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        self.cut();
    }
}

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

fn compare_with_local(watches_max: Option<usize>, rounds: usize) {
    let share = Mounted::new(watches_max);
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
    compare_with_local(None, 200);
}

#[test]
fn they_also_match_when_watches_run_out() {
    compare_with_local(Some(0), 20);
}

#[test]
fn open_files_outlast_their_names_and_see_appends() {
    let share = Mounted::new(None);
    for (name, bytes) in [("small", 10), ("large", 1 << 20), ("log", 0)] {
        fs::write(share.host.join(name), "x".repeat(bytes)).unwrap();
    }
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
    logs[1].lock().unwrap();
    assert!(File::open(share.guest.join("log")).unwrap().try_lock().is_err());
}

#[test]
fn a_reader_keeps_the_file_that_an_editor_replaces() {
    let share = Mounted::new(None);
    let [file, backup] = ["script", "script~"].map(|name| share.host.join(name));
    let text = "line\n".repeat(20_000);
    fs::write(&file, &text).unwrap();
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
fn a_lost_link_fails_requests_and_leaves_no_mount() {
    let mut share = Mounted::new(None);
    let mut file = File::create(share.guest.join("file")).unwrap();
    share.cut();
    assert_eq!(file.write(b"x").unwrap_err().kind(), ErrorKind::NotConnected);
    assert!(contents(&share.guest).unwrap().is_empty());
}
