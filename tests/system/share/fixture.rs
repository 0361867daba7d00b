//! A server and a real mount in this process.

use super::relay::Relay;
use crate::support::wait::wait_for_some;
use blixard::share::mount::{CommonFileSystem, LocalFiles, Share};
use blixard::share::protocol::{Notice, Start};
use blixard::share::server::{CatchUp, Event, Options, Server};
use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};
use rustix::mount::{UnmountFlags, unmount};
use std::fs::{self, File};
use std::io::{self, PipeWriter};
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex, mpsc};
use std::thread::JoinHandle;

pub(super) const NOBODY: u32 = 65_534;

/// Returns the guest's end, the server's control pipe, and its thread.
pub(super) fn serve(
    dir: &Path,
    options: Options,
    uid: u32,
    on_event: impl FnMut(Event) + Send + 'static,
) -> (UnixStream, PipeWriter, JoinHandle<io::Result<()>>) {
    let server = Server::new(dir, options).unwrap();
    let (near, far) = UnixStream::pair().unwrap();
    let (requests, control) = io::pipe().unwrap();
    let thread = std::thread::spawn(move || {
        if uid != 0 {
            rustix::thread::set_thread_uid(rustix::process::Uid::from_raw(uid)).unwrap();
        }
        server.run(far, requests, on_event)
    });
    (near, control, thread)
}

/// Runs a script that must succeed, and returns the words of its output.
#[track_caller]
pub(super) fn shell(dir: &Path, script: &str) -> String {
    let output = Command::new("sh").args(["-ec", script]).current_dir(dir).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
    Vec::from_iter(String::from_utf8_lossy(&output.stdout).split_whitespace()).join(" ")
}

/// From now on, this thread and those that it starts lack the system calls for mounts that Linux 5.2 has added.
pub(super) fn simulate_old_kernel() {
    use nix::libc::{ENOSYS, SYS_move_mount, SYS_open_tree};
    use seccompiler::{BpfProgram, SeccompAction, SeccompFilter};
    let calls = [SYS_open_tree, SYS_move_mount].map(|call| (call, Vec::new())).into();
    let missing = SeccompAction::Errno(ENOSYS.cast_unsigned());
    let filter = SeccompFilter::new(calls, SeccompAction::Allow, missing, std::env::consts::ARCH.try_into().unwrap());
    seccompiler::apply_filter(&BpfProgram::try_from(filter.unwrap()).unwrap()).unwrap();
}

/// A temporary directory that may have the guards and seals of ended shares.
struct Scratch {
    common: CommonFileSystem,
    dir: tempfile::TempDir,
}

impl Drop for Scratch {
    fn drop(&mut self) {
        for entry in fs::read_dir(&self.dir).unwrap().flatten() {
            release(&entry.path());
        }
    }
}

/// Removes the mounts and the immutable attribute of a directory, and of the mount points that can be nested in it.
fn release(dir: &Path) {
    while unmount(dir, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW).is_ok() {}
    if dir.ends_with("host") || !dir.symlink_metadata().is_ok_and(|found| found.is_dir()) {
        return;
    }
    let opened = File::open(dir).unwrap();
    if let Ok(flags) = ioctl_getflags(&opened)
        && flags.contains(IFlags::IMMUTABLE)
    {
        ioctl_setflags(&opened, flags - IFlags::IMMUTABLE).unwrap();
    }
    for entry in fs::read_dir(dir).unwrap().flatten() {
        release(&entry.path());
    }
}

/// A directory, which can be mounted any number of times beside itself.
pub(super) struct Setup {
    scratch: Arc<Scratch>,
    pub(super) options: Options,
    uid: u32,
    /// Each mount moves this thread into a new mount namespace, as for a command.
    pub(super) has_namespaces: bool,
    /// The next mount's messages pass through it.
    pub(super) relay: Mutex<Option<Arc<Relay>>>,
}

impl Setup {
    pub(super) fn new() -> Setup {
        let dir = tempfile::tempdir().unwrap();
        let scratch = Arc::new(Scratch {
            common: CommonFileSystem::new(dir.path().join(".private/common"), dir.path().join(".private/kept"))
                .unwrap(),
            dir,
        });
        let (options, relay) = (Options::default(), Mutex::default());
        let setup = Setup { scratch, options, uid: 0, has_namespaces: false, relay };
        fs::create_dir(setup.host()).unwrap();
        setup
    }

    pub(super) fn watches_max(mut self, limit: Option<usize>) -> Setup {
        self.options.watches_max = limit;
        self
    }

    pub(super) fn served_by(self, uid: u32) -> Setup {
        Setup { uid, ..self }
    }

    pub(super) fn host(&self) -> PathBuf {
        self.scratch.dir.path().join("host")
    }

    /// The directories of `--local` are below `local`, beside the mount.
    pub(super) fn mount(&self, name: &str) -> Mounted {
        self.mount_part(".", name)
    }

    /// Shares only this subdirectory.
    pub(super) fn mount_part(&self, part: &str, name: &str) -> Mounted {
        self.try_mount(part, name).unwrap()
    }

    /// Tries again, as the client does, while the guest has not begun to wait for it.
    pub(super) fn return_to(&self, name: &str) -> Mounted {
        wait_for_some("the return", || self.try_mount(".", name).ok())
    }

    pub(super) fn stop_holding(&self) {
        self.scratch.common.stop_holding();
    }

    pub(super) fn try_mount(&self, part: &str, name: &str) -> Result<Mounted, String> {
        let host = self.host().join(part).canonicalize().unwrap();
        let guest = self.host().with_file_name(name);
        let mut options = self.options.clone();
        options.mount.path = guest.clone().into();
        let mut local = LocalFiles { proc: File::open("/proc").unwrap().into(), directories: Vec::new() };
        for path in &options.mount.local {
            let source = self.host().with_file_name("local").join(path);
            fs::create_dir_all(&source).unwrap();
            local.directories.push(File::open(source).unwrap());
        }
        let (report, events) = mpsc::channel();
        let (stream, control, server) = serve(&host, options, self.uid, move |event| drop(report.send(event)));
        let stream = match self.relay.lock().unwrap().take() {
            Some(relay) => relay.attach(stream),
            None => stream,
        };
        let end = || File::from(OwnedFd::from(stream.try_clone().unwrap()));
        let mut share = Share::new(Start::receive(&mut end()).unwrap(), end(), end()).unwrap();
        self.scratch.common.prepare(&share.start).unwrap();
        if self.has_namespaces {
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).unwrap();
        }
        let outcome = share.mount((0, 0), local, &self.scratch.common);
        let outcome = outcome.map_err(|error| error.to_string());
        let threads = Some((std::thread::spawn(|| share.serve(outcome, || ())), server));
        let (control, scratch) = (Some(control), self.scratch.clone());
        let mut mounted = Mounted { host, guest, notices: Vec::new(), stream, control, events, threads, scratch };
        loop {
            match mounted.events.recv().unwrap() {
                Event::Notice(notice) => mounted.notices.push(notice),
                Event::Mounted(outcome) => return outcome.map(|()| mounted),
                other => panic!("{other:?}"),
            }
        }
    }
}

/// The guest's and the server's.
type Threads = (JoinHandle<Option<Share>>, JoinHandle<io::Result<()>>);

pub(super) struct Mounted {
    pub(super) host: PathBuf,
    pub(super) guest: PathBuf,
    pub(super) notices: Vec<Notice>,
    stream: UnixStream,
    control: Option<PipeWriter>,
    events: mpsc::Receiver<Event>,
    threads: Option<Threads>,
    scratch: Arc<Scratch>,
}

impl Mounted {
    pub(super) fn new() -> Mounted {
        Setup::new().mount("guest")
    }

    pub(super) fn await_changes(&self) {
        self.catch_up(false);
    }

    pub(super) fn catch_up(&self, searches: bool) {
        CatchUp { token: 0, searches }.send(self.control.as_ref().unwrap()).unwrap();
        let next = self.events.iter().find(|event| !matches!(event, Event::FailedWrites(_)));
        assert_eq!(next, Some(Event::CaughtUp(0)));
    }

    /// Returns when `other` has all changes that were made through this mount.
    pub(super) fn await_in(&self, other: &Mounted) {
        self.await_changes();
        other.await_changes();
    }

    /// As when the user interrupts `blixard share`.
    pub(super) fn end(&mut self) {
        self.control = None;
        self.await_end();
    }

    /// As when the connection is lost. A share with `--keep` ends too.
    pub(super) fn cut(&mut self) {
        let _ = self.stream.shutdown(Shutdown::Both);
        self.await_end();
    }

    /// Cuts the connection of a share with `--keep`, which stays mounted. The thread ends when the share stops waiting.
    pub(super) fn lose(&mut self) -> JoinHandle<()> {
        let _ = self.stream.shutdown(Shutdown::Both);
        let (guest, server) = self.threads.take().unwrap();
        let share = guest.join().unwrap().expect("the share waits for its client");
        server.join().unwrap().unwrap();
        let scratch = self.scratch.clone();
        std::thread::spawn(move || scratch.common.hold(share))
    }

    pub(super) fn await_end(&mut self) {
        let Some((guest, server)) = self.threads.take() else { return };
        drop(guest.join().unwrap());
        let _ = self.stream.shutdown(Shutdown::Both);
        server.join().unwrap().unwrap();
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        self.cut();
    }
}
