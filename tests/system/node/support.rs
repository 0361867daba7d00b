//! A real node for the tests: the built binary, its data in a folder that goes away, its tree on a FUSE mount.

pub use crate::support::images::images;
use crate::support::leftovers::{job_cgroups, job_processes};
use rustix::process::{Pid, Signal, kill_process};
use std::io::{BufRead, BufReader, Read, Write};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// How long anything that ends by itself may take on a busy machine, in seconds, before the test gives up on it.
pub const TEST_TIMEOUT_S: u64 = 300;

/// One entry for each network device of this namespace. /sys/class/net shows the namespace in which /sys was mounted.
const DEVICES: &str = "/proc/sys/net/ipv4/conf";

/// `blixard cluster init` in this data folder.
pub fn init_cluster(data: &Path, arguments: &[&str]) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_blixard"));
    let command = command.args(["cluster", "init", "lab", "--data", data.to_str().unwrap()]).args(arguments);
    let output = command.stdin(Stdio::null()).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// SplitMix64 (Steele, Lea, Flood 2014): a few lines, and a seed that replays the choices.
pub struct Random(pub u64);

impl Random {
    /// Less than `bound`.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let z = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        let z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        (z ^ (z >> 31)) % bound
    }
}

/// A node of its own: data, mount and socket below one folder.
pub struct Node {
    dir: tempfile::TempDir,
    arguments: Vec<String>,
    process: Option<Child>,
    /// Further environment variables of the daemon.
    pub environment: Vec<(&'static str, String)>,
}

impl Node {
    /// Starts a node that drives real QEMU.
    pub fn qemu() -> Node {
        let images = images();
        Node::with_args(&["--hypervisor", "qemu", "--images", images.to_str().unwrap()])
    }

    /// Starts a node with these further arguments.
    pub fn with_args(arguments: &[&str]) -> Node {
        let mut node = Node::unstarted(arguments);
        node.start();
        node
    }

    /// Starts a node with what `prepare` says once it has been told the folder, in which `data` is to be the node's data.
    pub fn prepared(prepare: impl FnOnce(&Path) -> Vec<String>) -> Node {
        let dir = tempfile::Builder::new().prefix("n").tempdir().unwrap();
        let arguments = prepare(dir.path());
        let mut node = Node { dir, arguments, process: None, environment: Vec::new() };
        node.start();
        node
    }

    /// A node that is to be started with these further arguments.
    pub fn unstarted(arguments: &[&str]) -> Node {
        let dir = tempfile::Builder::new().prefix("n").tempdir().unwrap();
        let arguments = arguments.iter().map(|a| (*a).to_owned()).collect();
        Node { dir, arguments, process: None, environment: Vec::new() }
    }

    /// The folder with everything of the node.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// The data folder.
    pub fn data(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    /// The mounted tree.
    pub fn mount(&self) -> PathBuf {
        self.dir.path().join("mnt")
    }

    /// The dial string of its unix socket.
    pub fn dial(&self) -> String {
        format!("unix!{}/sock", self.data().display())
    }

    /// Where its trace goes.
    pub fn log_path(&self) -> PathBuf {
        self.dir.path().join("trace")
    }

    /// Starts the daemon and waits until the tree is there.
    pub fn start(&mut self) {
        assert!(self.process.is_none());
        let mut child = self.spawn();
        let mut first_line = String::new();
        BufReader::new(child.stdout.take().unwrap()).read_line(&mut first_line).unwrap();
        self.process = Some(child);
        assert!(first_line.starts_with("ready"), "the node did not start; its trace:\n{}", self.log_text());
    }

    /// Begins a cluster of this node alone, unless there is one.
    pub fn ensure_cluster(&self, arguments: &[&str]) {
        if !self.data().join("member.toml").exists() {
            init_cluster(&self.data(), arguments);
        }
    }

    /// Starts the daemon and waits for nothing; whoever calls this ends it.
    pub fn spawn(&self) -> Child {
        self.command().spawn().unwrap()
    }

    /// The daemon, not started.
    pub fn command(&self) -> Command {
        self.ensure_cluster(&[]);
        let log_file = std::fs::File::options().create(true).append(true).open(self.log_path()).unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_blixard"));
        command
            .args(["serve", "--data", self.data().to_str().unwrap(), "--mount", self.mount().to_str().unwrap()])
            .args(&self.arguments)
            .envs(self.environment.clone())
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(log_file);
        command
    }

    /// SIGKILL, as when the machine's memory runs out.
    pub fn kill(&mut self) {
        let mut child = self.process.take().unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
    }

    /// SIGTERM, and its exit must be clean.
    pub fn stop(&mut self) {
        let mut child = self.process.take().unwrap();
        kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
        let status = child.wait().unwrap();
        assert!(status.success(), "the node ended with {status}; its trace:\n{}", self.log_text());
    }

    /// Sends the daemon a signal.
    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(self.process.as_ref().unwrap()), signal).unwrap();
    }

    /// The child of the daemon's that is `blixard VERB`.
    pub fn child_pid(&self, verb: &str) -> Pid {
        let daemon = self.process.as_ref().unwrap().id().to_string();
        let found = Command::new("pgrep").args(["-P", &daemon, "-f", &format!("blixard {verb}$")]).output().unwrap();
        Pid::from_raw(String::from_utf8(found.stdout).unwrap().trim().parse().unwrap()).unwrap()
    }

    /// What of it is in memory, in bytes.
    pub fn resident_bytes(&self) -> u64 {
        let path = format!("/proc/{}/statm", self.process.as_ref().unwrap().id());
        let pages: u64 = std::fs::read_to_string(path).unwrap().split(' ').nth(1).unwrap().parse().unwrap();
        pages * rustix::param::page_size() as u64
    }

    /// How many descriptors it has.
    pub fn descriptors(&self) -> usize {
        std::fs::read_dir(format!("/proc/{}/fd", self.process.as_ref().unwrap().id())).unwrap().count()
    }

    /// Stops the daemon, until what is given back is dropped: when this returns, none of its threads runs any more.
    pub fn freeze(&self) -> FreezeGuard<'_> {
        self.signal(Signal::STOP);
        let frozen = FreezeGuard(self);
        let tasks = format!("/proc/{}/task", self.process.as_ref().unwrap().id());
        let is_running = |task: std::io::Result<std::fs::DirEntry>| {
            let stat = std::fs::read_to_string(task.unwrap().path().join("stat")).unwrap_or_default();
            !stat.rsplit_once(')').is_none_or(|(_, rest)| rest.starts_with(" T"))
        };
        // There is no event for "all threads have stopped".
        while std::fs::read_dir(&tasks).unwrap().any(is_running) {
            std::thread::sleep(Duration::from_millis(1));
        }
        frozen
    }

    /// What the daemon wrote to stderr.
    pub fn log_text(&self) -> String {
        std::fs::read_to_string(self.log_path()).unwrap_or_default()
    }

    /// Reads a file of the tree.
    pub fn read(&self, path: &str) -> String {
        let at = self.mount().join(path);
        std::fs::read_to_string(&at).unwrap_or_else(|e| panic!("reading {path}: {e}; trace:\n{}", self.log_text()))
    }

    /// Writes to a file of the tree, in one write(2).
    pub fn write(&self, path: &str, text: &str) -> std::io::Result<()> {
        let mut file = std::fs::File::options().write(true).open(self.mount().join(path))?;
        let n = file.write(text.as_bytes())?;
        assert_eq!(n, text.len(), "a short write to {path}");
        Ok(())
    }

    /// Makes a VM and gives its number.
    pub fn new_vm(&self, line: &str) -> std::io::Result<u64> {
        let mut file = std::fs::File::options().read(true).write(true).open(self.mount().join("vms/new"))?;
        file.write_all(format!("{line}\n").as_bytes())?;
        let mut response = String::new();
        file.read_to_string(&mut response)?;
        Ok(response.trim().parse().unwrap_or_else(|_| panic!("new answered {response:?}")))
    }

    /// A value of a `key value` file.
    pub fn value(&self, path: &str, key: &str) -> Option<String> {
        let text = self.read(path);
        text.lines().find_map(|l| l.strip_prefix(key)?.strip_prefix(' ').map(|v| v.trim().to_owned()))
    }

    /// The VM's `wait` file: blocks until it has settled.
    pub fn wait(&self, id: u64) -> String {
        let (sender, receiver) = std::sync::mpsc::channel();
        let path = self.mount().join(format!("vms/{id}/wait"));
        std::thread::spawn(move || sender.send(std::fs::read_to_string(path)));
        match receiver.recv_timeout(Duration::from_secs(TEST_TIMEOUT_S)) {
            Ok(text) => text.unwrap_or_else(|e| panic!("vms/{id}/wait: {e}")).trim().to_owned(),
            Err(_) => panic!(
                "vm {id} does not settle; {}\ntrace:\n{}",
                self.read(&format!("vms/{id}/status")),
                self.log_text()
            ),
        }
    }

    /// Waits until a VM that was deleted is gone.
    pub fn wait_gone(&self, id: u64) {
        match std::fs::read_to_string(self.mount().join(format!("vms/{id}/wait"))) {
            Ok(state) => assert_eq!(state.trim(), "deleted"),
            Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::NotFound, "{error}"),
        }
    }

    /// Deletes a VM, and waits until nothing of it is left.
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
        match receiver.recv_timeout(Duration::from_secs(TEST_TIMEOUT_S)) {
            Ok(Some(line)) => line,
            other => {
                let vm = stream.strip_suffix("/events").filter(|dir| dir.starts_with("vms/"));
                let console = vm.map(|vm| self.read(&format!("{vm}/log"))).unwrap_or_default();
                panic!("{stream} has no {what:?} ({other:?}); trace:\n{}\nconsole:\n{console}", self.log_text())
            }
        }
    }

    /// Types a line at the console of a machine, and waits until it has printed `until`.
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
        let seen = receiver.recv_timeout(Duration::from_secs(TEST_TIMEOUT_S));
        assert!(seen.is_ok(), "the console has no {until:?}; log:\n{}", self.read(&format!("vms/{id}/log")));
    }

    /// The machines' processes of this node: (pid, VM number), found by the folder in their command line.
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

    /// What the host has of this node beside its processes: bridges, taps and cgroups, as paths.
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

    /// The processes of this node's jobs, and those that watch over them.
    pub fn job_processes(&self) -> Vec<u32> {
        job_processes(&self.data())
    }

    /// Runs a shell line with the tree as working folder and `blixard` on the path.
    pub fn shell(&self, shell: &str, line: &str) -> std::process::Output {
        self.shell_with(shell, line, &[])
    }

    /// The same, with these variables.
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

/// A daemon that is stopped.
pub struct FreezeGuard<'a>(&'a Node);

impl Drop for FreezeGuard<'_> {
    fn drop(&mut self) {
        self.0.signal(Signal::CONT);
    }
}

impl Drop for Node {
    /// Leaves no process and no mount, whatever happened.
    fn drop(&mut self) {
        if let Some(mut child) = self.process.take() {
            let _ = kill_process(Pid::from_child(&child), Signal::TERM);
            let _ = child.wait();
        }
        for (pid, _) in self.qemu_processes() {
            kill_and_wait(pid);
        }
        self.job_processes().into_iter().for_each(kill_and_wait);
        crate::support::leftovers::remove_network(&self.data());
        // What its fences looked at is in memory, and not below its folder.
        if let Ok(file) = std::fs::read_link(self.data().join("deadline")) {
            let _ = std::fs::remove_file(file);
        }
        let _ = rustix::mount::unmount(self.mount(), rustix::mount::UnmountFlags::DETACH);
        for object in self.host_objects() {
            if object.starts_with(DEVICES) {
                let _ = Command::new("ip").args(["link", "delete"]).arg(object.file_name().unwrap()).output();
            } else {
                // A fence ends after its machine.
                let _ = blixard::engine::host::cgroups::remove_with_retry(|| std::fs::remove_dir(&object));
            }
        }
    }
}

/// A node whose machines are simulated.
pub fn simulated() -> Node {
    // A host of a real size: the simulated one has no end.
    let limits = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/system/node/small.toml");
    let (limits, images) = (limits.to_str().unwrap(), images());
    Node::with_args(&["--hypervisor", "simulated", "--images", images.to_str().unwrap(), "--config", limits])
}

/// SIGKILL by pid, and waits until the process is gone.
pub fn kill_and_wait(pid: u32) {
    let Some(pid) = i32::try_from(pid).ok().and_then(Pid::from_raw) else { return };
    let Ok(handle) = rustix::process::pidfd_open(pid, rustix::process::PidfdFlags::empty()) else { return };
    let _ = rustix::process::pidfd_send_signal(&handle, Signal::KILL);
    await_exit(&handle);
}

/// Waits until the process behind a pidfd is gone.
pub fn await_exit(handle: &OwnedFd) {
    use rustix::event::{PollFd, PollFlags, Timespec, poll};
    let timeout = Timespec { tv_sec: TEST_TIMEOUT_S as i64, tv_nsec: 0 };
    let _ = poll(&mut [PollFd::new(handle, PollFlags::IN)], Some(&timeout));
}
