//! Test fixture: a real node, run from the built binary, with a temporary data directory and a FUSE mount.

use crate::support::image_hashes;
pub use crate::support::images::images;
use crate::support::leftovers::{job_cgroups, job_processes};
use crate::support::wait::{TEST_TIMEOUT, wait_for};
use rustix::process::{Pid, Signal, kill_process};
use std::io::{BufRead, BufReader, Read, Write};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// The timeout for poll(2) and for shell commands.
pub const TEST_TIMEOUT_S: u64 = TEST_TIMEOUT.as_secs();

/// One entry per network device of this namespace. /sys/class/net would show the namespace in which /sys was mounted.
const DEVICES: &str = "/proc/sys/net/ipv4/conf";

/// Runs `blixard cluster init` in this data directory.
pub fn init_cluster(data: &Path, arguments: &[&str]) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_blixard"));
    let command = command.args(["cluster", "init", "lab", "--data", data.to_str().unwrap()]).args(arguments);
    let output = command.stdin(Stdio::null()).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// An example target, which Cargo builds with the tests.
pub fn example(name: &str) -> PathBuf {
    let program = Path::new(env!("CARGO_BIN_EXE_blixard")).with_file_name("examples").join(name);
    assert!(program.exists(), "{} is missing: cargo build --example {name}", program.display());
    program
}

/// A node whose data, mount and socket are under one temporary directory.
pub struct Node {
    dir: tempfile::TempDir,
    arguments: Vec<String>,
    process: Option<Child>,
    /// Extra environment variables for the daemon.
    pub environment: Vec<(&'static str, String)>,
    /// The daemon's program, which may be that of another release.
    pub program: PathBuf,
}

impl Node {
    /// Starts a node that drives real QEMU.
    pub fn qemu() -> Node {
        let images = images();
        Node::with_args(&["--hypervisor", "qemu", "--images", images.to_str().unwrap()])
    }

    /// Starts a node with extra arguments.
    pub fn with_args(arguments: &[&str]) -> Node {
        let mut node = Node::unstarted(arguments);
        node.start();
        node
    }

    /// Starts a node with the arguments that `prepare` returns. `prepare` gets the node's directory, whose `data`
    /// subdirectory will hold its data.
    pub fn prepared(prepare: impl FnOnce(&Path) -> Vec<String>) -> Node {
        let dir = tempfile::Builder::new().prefix("n").tempdir().unwrap();
        let arguments = prepare(dir.path());
        let mut node = Node {
            dir,
            arguments,
            process: None,
            environment: Vec::new(),
            program: env!("CARGO_BIN_EXE_blixard").into(),
        };
        node.start();
        node
    }

    /// A node with extra arguments that has not been started.
    pub fn unstarted(arguments: &[&str]) -> Node {
        let dir = tempfile::Builder::new().prefix("n").tempdir().unwrap();
        let arguments = arguments.iter().map(|a| (*a).to_owned()).collect();
        Node { dir, arguments, process: None, environment: Vec::new(), program: env!("CARGO_BIN_EXE_blixard").into() }
    }

    /// The directory that holds all of the node's files.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// The data directory.
    pub fn data(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    /// The mount point.
    pub fn mount(&self) -> PathBuf {
        self.dir.path().join("mnt")
    }

    /// The dial string of the Unix socket.
    pub fn dial(&self) -> String {
        format!("unix!{}/sock", self.data().display())
    }

    /// The daemon's log file.
    pub fn log_path(&self) -> PathBuf {
        self.dir.path().join("trace")
    }

    /// Starts the daemon and waits until the tree is mounted.
    pub fn start(&mut self) {
        assert!(self.process.is_none());
        let mut child = self.spawn();
        let mut first_line = String::new();
        BufReader::new(child.stdout.take().unwrap()).read_line(&mut first_line).unwrap();
        self.process = Some(child);
        assert!(first_line.starts_with("ready"), "the node did not start");
        image_hashes::keep(&self.data());
    }

    /// Bootstraps a single-node cluster, unless one exists.
    pub fn ensure_cluster(&self, arguments: &[&str]) {
        if !self.data().join("member.toml").exists() {
            init_cluster(&self.data(), arguments);
        }
    }

    /// Starts the daemon without waiting. The caller must stop it.
    pub fn spawn(&self) -> Child {
        self.command().spawn().unwrap()
    }

    /// The command that starts the daemon.
    pub fn command(&self) -> Command {
        self.ensure_cluster(&[]);
        image_hashes::reuse(&self.data());
        let log_file = std::fs::File::options().create(true).append(true).open(self.log_path()).unwrap();
        let mut command = Command::new(&self.program);
        command
            .args(["serve", "--data", self.data().to_str().unwrap(), "--mount", self.mount().to_str().unwrap()])
            .args(&self.arguments)
            .envs(self.environment.clone())
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(log_file);
        command
    }

    /// Sends SIGKILL, as the OOM killer would.
    pub fn kill(&mut self) {
        let mut child = self.process.take().unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
    }

    /// Sends SIGTERM and asserts a clean exit.
    pub fn stop(&mut self) {
        let mut child = self.process.take().unwrap();
        kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
        let status = child.wait().unwrap();
        assert!(status.success(), "the node exited with {status}");
    }

    pub fn pid(&self) -> u32 {
        self.process.as_ref().unwrap().id()
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(self.process.as_ref().unwrap()), signal).unwrap();
    }

    /// The pid of the daemon's child `blixard VERB`.
    pub fn child_pid(&self, verb: &str) -> Pid {
        let daemon = self.process.as_ref().unwrap().id().to_string();
        let found = Command::new("pgrep").args(["-P", &daemon, "-f", &format!("blixard {verb}$")]).output().unwrap();
        Pid::from_raw(String::from_utf8(found.stdout).unwrap().trim().parse().unwrap()).unwrap()
    }

    /// The daemon's resident memory.
    pub fn resident_bytes(&self) -> u64 {
        let path = format!("/proc/{}/statm", self.process.as_ref().unwrap().id());
        let statm = std::fs::read_to_string(path).unwrap();
        let pages: Vec<u64> = statm.split_whitespace().map(|field| field.parse().unwrap()).collect();
        // Pages of files are left out, because the binary is paged in as its code first runs.
        (pages[1] - pages[2]) * rustix::param::page_size() as u64
    }

    /// The number of the daemon's open descriptors.
    pub fn descriptors(&self) -> usize {
        std::fs::read_dir(format!("/proc/{}/fd", self.process.as_ref().unwrap().id())).unwrap().count()
    }

    /// The number of the daemon's threads.
    pub fn threads(&self) -> usize {
        std::fs::read_dir(format!("/proc/{}/task", self.process.as_ref().unwrap().id())).unwrap().count()
    }

    /// Freezes the daemon until the guard is dropped. All its threads have stopped when this returns.
    pub fn freeze(&self) -> FreezeGuard<'_> {
        self.signal(Signal::STOP);
        let frozen = FreezeGuard(self);
        let tasks = format!("/proc/{}/task", self.process.as_ref().unwrap().id());
        let is_running = |task: std::io::Result<std::fs::DirEntry>| {
            let stat = std::fs::read_to_string(task.unwrap().path().join("stat")).unwrap_or_default();
            !stat.rsplit_once(')').is_none_or(|(_, rest)| rest.starts_with(" T"))
        };
        // There is no event for "all threads have stopped".
        wait_for("the daemon to freeze", || !std::fs::read_dir(&tasks).unwrap().any(is_running));
        frozen
    }

    /// The daemon's stderr so far.
    pub fn log_text(&self) -> String {
        std::fs::read_to_string(self.log_path()).unwrap_or_default()
    }

    /// Reads a file of the tree.
    pub fn read(&self, path: &str) -> String {
        let at = self.mount().join(path);
        std::fs::read_to_string(&at).unwrap_or_else(|e| panic!("reading {path}: {e}"))
    }

    /// Writes to a tree file in one write(2). A file of lines gets a last newline.
    pub fn write(&self, path: &str, text: &str) -> std::io::Result<()> {
        let text = crate::support::as_written(path, text);
        let mut file =
            std::fs::File::options().write(true).append(path.ends_with("/in")).open(self.mount().join(path))?;
        let n = file.write(&text)?;
        assert_eq!(n, text.len(), "a short write to {path}");
        Ok(())
    }

    /// Creates a VM and returns its id.
    pub fn new_vm(&self, line: &str) -> std::io::Result<u64> {
        let mut file = std::fs::File::options().read(true).write(true).open(self.mount().join("vms/new"))?;
        file.write_all(format!("{line}\n").as_bytes())?;
        let mut response = String::new();
        file.read_to_string(&mut response)?;
        Ok(response.trim().parse().unwrap_or_else(|_| panic!("new returned {response:?}")))
    }

    /// Looks up a key in a `key value` file.
    pub fn value(&self, path: &str, key: &str) -> Option<String> {
        let text = self.read(path);
        text.lines().find_map(|l| l.strip_prefix(key)?.strip_prefix(' ').map(|v| v.trim().to_owned()))
    }

    /// Reads the VM's `wait` file, which blocks until the VM has settled.
    pub fn wait(&self, id: u64) -> String {
        let (sender, receiver) = std::sync::mpsc::channel();
        let path = self.mount().join(format!("vms/{id}/wait"));
        std::thread::spawn(move || sender.send(std::fs::read_to_string(path)));
        match receiver.recv_timeout(TEST_TIMEOUT) {
            Ok(text) => text.unwrap_or_else(|e| panic!("vms/{id}/wait: {e}")).trim().to_owned(),
            Err(_) => {
                panic!("vm {id} did not settle; {}", self.read(&format!("vms/{id}/status")))
            }
        }
    }

    /// Waits until a deleted VM is gone.
    pub fn wait_gone(&self, id: u64) {
        match std::fs::read_to_string(self.mount().join(format!("vms/{id}/wait"))) {
            Ok(state) => assert_eq!(state.trim(), "deleted"),
            Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::NotFound, "{error}"),
        }
    }

    /// Deletes a VM and waits until it is gone.
    pub fn delete(&self, id: u64) {
        let mut wait = std::fs::File::open(self.mount().join(format!("vms/{id}/wait"))).unwrap();
        self.write(&format!("vms/{id}/ctl"), "delete\n").unwrap();
        let mut state = String::new();
        wait.read_to_string(&mut state).unwrap();
        assert_eq!(state.trim(), "deleted");
    }

    /// Blocks until a line of the stream contains `what`.
    pub fn wait_line(&self, stream: &str, what: &str) -> String {
        let (sender, receiver) = std::sync::mpsc::channel();
        let (path, wanted) = (self.mount().join(stream), what.to_owned());
        std::thread::spawn(move || {
            let file = BufReader::new(std::fs::File::open(path).unwrap());
            let found = file.lines().map_while(Result::ok).find(|l| l.contains(&wanted));
            sender.send(found)
        });
        match receiver.recv_timeout(TEST_TIMEOUT) {
            Ok(Some(line)) => line,
            other => {
                let vm = stream.strip_suffix("/events").filter(|dir| dir.starts_with("vms/"));
                let console = vm.map(|vm| self.read(&format!("{vm}/log"))).unwrap_or_default();
                panic!("{stream} has no {what:?} ({other:?}); console:\n{console}")
            }
        }
    }

    /// Types a line at a VM's console and waits until `until` appears.
    pub fn type_at_console(&self, id: u64, line: &str, until: &str) {
        let console = self.mount().join(format!("vms/{id}/console"));
        let mut console = std::fs::File::options().read(true).write(true).open(console).unwrap();
        console.write_all(format!("{line}\n").as_bytes()).unwrap();
        let (sender, receiver) = std::sync::mpsc::channel();
        let until_text = until.to_owned();
        std::thread::spawn(move || {
            let (mut seen, mut part) = (Vec::new(), [0; 4096]);
            while !String::from_utf8_lossy(&seen).contains(&until_text) {
                match console.read(&mut part) {
                    Ok(length @ 1..) => seen.extend_from_slice(&part[..length]),
                    _ => return,
                }
            }
            let _ = sender.send(());
        });
        let seen = receiver.recv_timeout(TEST_TIMEOUT);
        assert!(seen.is_ok(), "the console has no {until:?}; log:\n{}", self.read(&format!("vms/{id}/log")));
    }

    /// The pid and VM id of this node's QEMU processes, found by the directory in their command line.
    pub fn qemu_processes(&self) -> Vec<(u32, u64)> {
        let below = format!("{}/vms/", self.data().display());
        let mut found = Vec::new();
        for entry in std::fs::read_dir("/proc").unwrap().flatten() {
            let Some(pid) = entry.file_name().to_str().and_then(|n| n.parse::<u32>().ok()) else { continue };
            let line = std::fs::read(entry.path().join("cmdline")).unwrap_or_default();
            let line = String::from_utf8_lossy(&line).into_owned();
            let is_qemu = line.split('\0').next().is_some_and(|p| p.contains("qemu-system"));
            if let Some(rest) = line.split_once(&below).filter(|_| is_qemu).map(|(_, rest)| rest) {
                let id = rest.split(|c: char| !c.is_ascii_digit()).next().unwrap_or_default();
                found.push((pid, id.parse().unwrap()));
            }
        }
        found.sort_unstable();
        found
    }

    /// The paths of this node's bridges, taps and cgroups.
    pub fn host_objects(&self) -> Vec<PathBuf> {
        let tag = blixard::engine::agent::device_tag(&self.data());
        let below = |dir: PathBuf| -> Vec<PathBuf> {
            std::fs::read_dir(dir).into_iter().flatten().flatten().map(|e| e.path()).collect()
        };
        let mut found = below(DEVICES.into());
        found.retain(|p| p.file_name().is_some_and(|n| n.to_string_lossy().starts_with(&format!("bx{tag}-"))));
        let bases = below("/sys/fs/cgroup".into()).into_iter().chain([PathBuf::from("/sys/fs/cgroup")]);
        for base in bases.map(|root| root.join("blixard").join(&tag)).filter(|base| base.is_dir()) {
            found.extend(below(base.clone()).into_iter().filter(|p| p.is_dir()));
            found.push(base);
        }
        found.extend(job_cgroups(&self.data()));
        found
    }

    /// The processes of this node's jobs, including their shims.
    pub fn job_processes(&self) -> Vec<u32> {
        job_processes(&self.data())
    }

    /// Runs a shell command in the mount, with `blixard` on the path.
    pub fn shell(&self, shell: &str, line: &str) -> std::process::Output {
        self.shell_with(shell, line, &[])
    }

    /// Like `shell`, with extra environment variables.
    pub fn shell_with(&self, shell: &str, line: &str, variables: &[(&str, &str)]) -> std::process::Output {
        let binary = Path::new(env!("CARGO_BIN_EXE_blixard")).parent().unwrap();
        let path = format!("{}:{}", binary.display(), std::env::var("PATH").unwrap());
        Command::new(shell)
            .args(["-c", line])
            .current_dir(self.mount())
            .env("PATH", path)
            .env("BLIXARD", self.dial())
            .envs(variables.iter().copied())
            .stdin(Stdio::null())
            .output()
            .unwrap()
    }
}

/// Resumes a frozen daemon on drop.
pub struct FreezeGuard<'a>(&'a Node);

impl Drop for FreezeGuard<'_> {
    fn drop(&mut self) {
        self.0.signal(Signal::CONT);
    }
}

impl Drop for Node {
    /// Removes all processes, mounts and host resources, even after a failure.
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("log of the daemon:\n{}", self.log_text());
        }
        if let Some(mut child) = self.process.take() {
            let _ = kill_process(Pid::from_child(&child), Signal::TERM);
            let _ = child.wait();
        }
        for (pid, _) in self.qemu_processes() {
            kill_and_wait(pid);
        }
        self.job_processes().into_iter().for_each(kill_and_wait);
        crate::support::leftovers::remove_network(&self.data());
        // The fence deadline file is on a tmpfs, outside the node's directory.
        if let Ok(file) = std::fs::read_link(self.data().join("deadline")) {
            let _ = std::fs::remove_file(file);
        }
        let _ = rustix::mount::unmount(self.mount(), rustix::mount::UnmountFlags::DETACH);
        for object in self.host_objects() {
            if object.starts_with(DEVICES) {
                let _ = Command::new("ip").args(["link", "delete"]).arg(object.file_name().unwrap()).output();
            } else {
                // A fence exits after its VM, so the removal may need retries.
                let _ = blixard::engine::host::cgroups::remove_with_retry(|| std::fs::remove_dir(&object));
            }
        }
    }
}

/// A node with the simulated hypervisor.
pub fn simulated() -> Node {
    // Set realistic limits: the simulated host has none.
    let limits = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/system/node/small.toml");
    let (limits, images) = (limits.to_str().unwrap(), images());
    Node::with_args(&["--hypervisor", "simulated", "--images", images.to_str().unwrap(), "--config", limits])
}

/// Kills a process and waits until it has exited.
pub fn kill_and_wait(pid: u32) {
    let Some(pid) = i32::try_from(pid).ok().and_then(Pid::from_raw) else { return };
    let Ok(handle) = rustix::process::pidfd_open(pid, rustix::process::PidfdFlags::empty()) else { return };
    let _ = rustix::process::pidfd_send_signal(&handle, Signal::KILL);
    await_exit(&handle);
}

/// Waits until the process behind a pidfd has exited.
pub fn await_exit(handle: &OwnedFd) {
    use rustix::event::{PollFd, PollFlags, Timespec, poll};
    let timeout = Timespec { tv_sec: TEST_TIMEOUT_S as i64, tv_nsec: 0 };
    let _ = poll(&mut [PollFd::new(handle, PollFlags::IN)], Some(&timeout));
}
