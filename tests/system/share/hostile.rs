//! A client that plays a hostile guest.

use super::contents;
use super::fixture::serve;
use crate::support::random::Random;
use blixard::share::protocol::*;
use blixard::share::server::Options;
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io::{self, PipeWriter, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

const SECRET: &str = "SECRET";
const FORBIDDEN: [&str; 4] = ["outside/file", "shared/.env", "shared/config/key", "shared/identity.pem"];

struct Hostile {
    dir: tempfile::TempDir,
    stream: UnixStream,
    /// Every name that it has ever seen.
    known: BTreeMap<Place, FileId>,
    server: JoinHandle<io::Result<()>>,
    _keep: PipeWriter,
}

fn place(dir: FileId, name: &str) -> Place {
    Place { dir, name: name.into() }
}

fn chmod(target: Target, mode: u32) -> Request {
    Request::Set { target, mode: Some(mode), size: None, accessed: NewTime::Now, modified: NewTime::Now }
}

fn lock(handle: Handle, owner: LockOwner, mode: LockMode) -> Request {
    Request::Lock { handle, kind: LockKind::Bytes(owner, Range::WHOLE), mode, dir: ROOT }
}

impl Hostile {
    fn new(is_read_only: bool) -> Hostile {
        let dir = tempfile::tempdir().unwrap();
        let shared = dir.path().join("shared");
        for (name, text) in FORBIDDEN.map(|name| (name, SECRET)).into_iter().chain([("shared/sub/file", "open")]) {
            fs::create_dir_all(dir.path().join(name).parent().unwrap()).unwrap();
            fs::write(dir.path().join(name), text).unwrap();
        }
        symlink("../outside", shared.join("door")).unwrap();
        symlink("../outside/file", shared.join("link")).unwrap();
        fs::hard_link(shared.join("identity.pem"), shared.join("alias")).unwrap();
        let options = Options {
            mount: MountSpec { is_read_only, ..MountSpec::default() },
            hidden: [".env", "config/key"].map(|text| text.parse().unwrap()).into(),
            private: vec![shared.join("identity.pem")],
            ..Options::default()
        };
        let (stream, _keep, server) = serve(&shared, options, 0, drop);
        let mut guest = Hostile { dir, stream, known: BTreeMap::new(), server, _keep };
        guest.call(Request::List(Target::Root)).unwrap();
        guest
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn target(&self, dir: FileId, name: &str) -> Target {
        Target::Named(place(dir, name), self.known.get(&place(dir, name)).copied().unwrap_or(0))
    }

    fn call(&mut self, request: Request) -> Result<Reply, Errno> {
        send(&mut self.stream, &request).unwrap();
        loop {
            let message: Message = receive(&mut self.stream).unwrap();
            if let Message::Contents(_, data) | Message::Reply(Ok(Reply::Data(data))) = &message {
                assert!(!data.ends_with(b"RET"), "{request:?}");
            }
            match message {
                Message::Reply(reply) => return reply.map_err(Errno::from_raw_os_error),
                Message::Listing { dir, entries, .. } => {
                    self.known.extend(entries.into_iter().map(|(name, found)| (Place { dir, name }, found.id)));
                }
                Message::Found(place, found) => drop(self.known.insert(place, found.id)),
                Message::Changes(changes) => {
                    for change in changes {
                        if let (Change::Entry(place, Some(found)), _) = change {
                            self.known.insert(place, found.id);
                        }
                    }
                }
                _ => {}
            }
        }
    }

    /// Any change of a file sets its ctime.
    fn forbidden(&self) -> Vec<(i64, i64)> {
        let all = FORBIDDEN.iter().chain(&["outside", "."]).map(|name| self.path(name).metadata().unwrap());
        all.map(|found| (found.ctime(), found.ctime_nsec())).collect()
    }

    fn random_request(&self, random: &mut Random) -> Request {
        let names = [
            "..",
            ".",
            "",
            "../outside/file",
            "door/file",
            "a\0",
            ".env",
            ".ENV",
            "key",
            "alias",
            "config",
            "file",
            "a",
            "b",
        ];
        let mut pick = || {
            let (known, id) = self.known.iter().nth(random.index(self.known.len())).unwrap();
            let forged = place([ROOT, *id, known.dir][random.index(3)], names[random.index(names.len())]);
            (if random.below(2) == 0 { known.clone() } else { forged }, *id)
        };
        let [(from, id), (to, _)] = [pick(), pick()];
        let handle = random.below(4);
        let target = if random.below(4) == 0 { Target::Open(handle) } else { Target::Named(from.clone(), id) };
        let offset = [0, 1, 1 << 63, u64::MAX][random.index(4)];
        let mode = random.u32();
        let time = NewTime::At(Time { seconds: random.u64() as i64, nanoseconds: random.u32() });
        let range = Range { first: offset, last: [0, Range::WHOLE.last, u64::MAX][random.index(3)] };
        let lock_mode = [LockMode::Unlocked, LockMode::Shared, LockMode::Exclusive][random.index(3)];
        let owner = random.below(3);
        match random.below(24) {
            0 => Request::List(target),
            1 => Request::Fetch(target),
            2 => Request::Open { target, handle, writes: mode & 1 == 0 },
            3 => Request::Read { target, offset, count: [100, u32::MAX][random.index(2)] },
            4 => Request::Write { handle, offset, appends: mode & 1 == 0, data: b"x".to_vec().into() },
            5 => chmod(target, mode),
            6 => Request::Set {
                target,
                mode: None,
                size: Some(offset).filter(|_| mode & 1 == 0),
                accessed: time,
                modified: time,
            },
            7 => Request::Create(to, NewFile::Open { mode, handle }),
            8 => Request::Create(to, NewFile::Directory { mode }),
            9 => Request::Create(to, NewFile::Node { mode }),
            10 => Request::Create(
                to,
                NewFile::SymbolicLink(self.path(["outside", "outside/file"][random.index(2)]).into()),
            ),
            11 => Request::Create(to, NewFile::HardLink(target)),
            12 => Request::Remove { place: from, is_directory: mode & 1 == 0 },
            13 => Request::Stat(target),
            14 => Request::Watch(target),
            15 => Request::Lookup(if mode & 1 == 0 { Target::Root } else { target }, to.name),
            16 => Request::Lock { handle, kind: LockKind::Bytes(owner, range), mode: lock_mode, dir: id },
            17 => Request::Lock { handle, kind: LockKind::File, mode: lock_mode, dir: id },
            18 => Request::TestLock { handle, owner, range, mode: lock_mode },
            19 => Request::ReleaseLocks(id, owner),
            20 => Request::OpenName(to, handle),
            21 => Request::Close(handle),
            _ => Request::Rename { from, to, flags: mode % 5 },
        }
    }
}

#[test]
fn names_and_links_do_not_lead_out() {
    let mut guest = Hostile::new(false);
    let before = guest.forbidden();
    for name in ["..", "../outside/file", "door/file", ".env", "identity.pem", "alias"] {
        let _finds_nothing = guest.call(Request::Lookup(Target::Root, name.into()));
    }
    assert!(guest.call(Request::Lookup(guest.target(ROOT, "door"), "file".into())).is_err());
    let names = Vec::from_iter(guest.known.keys().map(|place| place.name.to_str().unwrap()));
    assert_eq!(names, ["config", "door", "link", "sub", "file"]);
    for name in ["..", "../outside/file", "door/file", "door", "link", ".env", "identity.pem", "alias"] {
        let target = || guest.target(ROOT, name);
        let requests = [
            Request::List(target()),
            Request::Fetch(target()),
            Request::OpenName(place(ROOT, name), 1),
            Request::Open { target: target(), handle: 1, writes: true },
            chmod(target(), 0o777),
            Request::Create(place(ROOT, name), NewFile::Open { mode: 0o644, handle: 1 }),
        ];
        for request in requests {
            assert!(guest.call(request.clone()).is_err(), "{request:?}");
        }
    }
    for (from, to, flags) in [("config", "other", 0), ("link", "config", 2), ("link", ".env", 0), ("link", "alias", 0)]
    {
        let renamed = guest.call(Request::Rename { from: place(ROOT, from), to: place(ROOT, to), flags });
        assert!(matches!(renamed, Err(Errno::ACCESS | Errno::XDEV)), "{from} {to}");
    }
    assert_eq!(guest.forbidden(), before);
}

#[test]
fn a_directory_that_is_moved_out_is_out_of_reach() {
    let mut guest = Hostile::new(false);
    let sub = guest.known[&place(ROOT, "sub")];
    guest.call(Request::Open { target: guest.target(sub, "file"), handle: 1, writes: true }).unwrap();
    fs::rename(guest.path("shared/sub"), guest.path("outside/sub")).unwrap();
    symlink("../outside/sub", guest.path("shared/sub")).unwrap();
    let requests = [
        Request::Fetch(guest.target(sub, "file")),
        Request::Fetch(Target::Open(1)),
        lock(1, 1, LockMode::Shared),
        Request::Write { handle: 1, offset: 0, appends: false, data: vec![1].into() },
        Request::Create(place(sub, "new"), NewFile::Directory { mode: 0o755 }),
        Request::Create(place(ROOT, "back"), NewFile::HardLink(Target::Open(1))),
    ];
    for request in requests {
        assert_eq!(guest.call(request), Err(Errno::STALE));
    }
}

#[test]
fn a_link_that_is_swapped_in_is_never_followed() {
    let mut guest = Hostile::new(false);
    let before = guest.forbidden();
    let sub = guest.known[&place(ROOT, "sub")];
    let shared = fs::File::open(guest.path("shared")).unwrap();
    let is_done = std::sync::Arc::new(AtomicBool::new(false));
    let flag = is_done.clone();
    let swapper = std::thread::spawn(move || {
        while !flag.load(Ordering::Relaxed) {
            rustix::fs::renameat_with(&shared, "sub", &shared, "door", rustix::fs::RenameFlags::EXCHANGE).unwrap();
            std::thread::sleep(std::time::Duration::from_micros(50));
        }
    });
    for _ in 0..1_000 {
        let _ = guest.call(Request::Fetch(guest.target(sub, "file")));
        let _ = guest.call(chmod(guest.target(sub, "file"), 0o600));
        let _ = guest.call(Request::Create(place(sub, "new"), NewFile::Directory { mode: 0o755 }));
    }
    is_done.store(true, Ordering::Relaxed);
    swapper.join().unwrap();
    assert_eq!(guest.forbidden(), before);
}

#[test]
fn counts_handles_and_modes_are_bounded() {
    let mut guest = Hostile::new(false);
    let target = guest.target(guest.known[&place(ROOT, "sub")], "file");
    let file = guest.path("shared/sub/file");
    assert_eq!(guest.call(Request::Read { target: target.clone(), offset: 0, count: u32::MAX }), Err(Errno::INVAL));
    assert_eq!(guest.call(Request::Create(place(ROOT, "disk"), NewFile::Node { mode: 0o060_666 })), Err(Errno::PERM));
    guest.call(chmod(target.clone(), 0o6755)).unwrap();
    assert_eq!(file.metadata().unwrap().mode(), 0o100_755);
    fs::set_permissions(&file, Permissions::from_mode(0o4755)).unwrap();
    let refusal =
        (0..5_000).find_map(|handle| guest.call(Request::Open { target: target.clone(), handle, writes: true }).err());
    assert_eq!((refusal, file.metadata().unwrap().mode()), (Some(Errno::NFILE), 0o100_755));
    guest.call(Request::Fetch(target)).unwrap();
    guest.stream.write_all(&u32::MAX.to_le_bytes()).unwrap();
    assert_eq!(guest.server.join().unwrap().unwrap_err().kind(), io::ErrorKind::InvalidData);
}

#[test]
fn locks_are_bounded_and_need_the_right_to_the_file() {
    let mut guest = Hostile::new(true);
    let target = guest.target(guest.known[&place(ROOT, "sub")], "file");
    assert_eq!(guest.call(lock(1, 1, LockMode::Shared)), Err(Errno::BADF));
    guest.call(Request::Open { target: target.clone(), handle: 1, writes: false }).unwrap();
    assert_eq!(guest.call(lock(1, 1, LockMode::Exclusive)), Err(Errno::ROFS));
    assert_eq!((0..5_000).find_map(|owner| guest.call(lock(1, owner, LockMode::Shared)).err()), Some(Errno::NOLCK));
    guest.call(Request::Fetch(target)).unwrap();

    let file = fs::File::options().write(true).open(guest.path("shared/sub/file")).unwrap();
    let lock_here = || rustix::fs::fcntl_lock(&file, rustix::fs::FlockOperation::NonBlockingLockExclusive);
    assert_eq!(lock_here(), Err(Errno::AGAIN));
    guest.call(Request::Close(1)).unwrap();
    assert_eq!(lock_here(), Ok(()));
}

/// Well-formed requests with hostile values, and then damaged ones until the server gives up.
#[test]
fn fuzzing_reaches_nothing_that_is_forbidden() {
    let mut random = Random::seeded();
    let mut successes = 0;
    for round in 0..60 {
        let is_read_only = round % 4 == 0;
        let mut guest = Hostile::new(is_read_only);
        let before = (guest.forbidden(), contents(guest.dir.path()).unwrap());
        for _ in 0..500 {
            successes += usize::from(guest.call(guest.random_request(&mut random)).is_ok());
        }
        for _ in 0..20 {
            let mut frame = Vec::new();
            send(&mut frame, &guest.random_request(&mut random)).unwrap();
            let at = random.index(frame.len());
            frame[at] = random.u32() as u8;
            let _closed = guest.stream.write_all(&frame);
        }
        let _closed = guest.stream.shutdown(std::net::Shutdown::Write);
        let _closed = io::copy(&mut guest.stream, &mut io::sink());
        assert_eq!(guest.forbidden(), before.0);
        assert!(!is_read_only || contents(guest.dir.path()).unwrap() == before.1);
        assert!(guest.server.join().is_ok(), "the server has panicked");
    }
    assert!(successes > 1_000, "only {successes} requests were carried out");
}
