//! The servers that the benchmarks measure: a node of the built binary, and diod.
#![allow(dead_code, reason = "each bench uses some of it")]

pub mod guest;
#[path = "../../tests/support/port.rs"]
mod port;
pub mod qemu;
pub mod steps;
pub mod summary;

pub use port::reserve_port;
use std::io::{BufRead, BufReader, Read, Write};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// A write is at most 64 KiB.
const VMS_PER_WRITE: usize = 1_000;
const WRITERS: usize = 20;

/// The built binary, or the one in `BLIXARD_BENCH_PROGRAM`.
pub fn program() -> PathBuf {
    std::env::var_os("BLIXARD_BENCH_PROGRAM").map_or_else(|| env!("CARGO_BIN_EXE_blixard").into(), PathBuf::from)
}

/// A node of the built binary. Dropping it stops the node and its VMs.
pub struct Node {
    dir: tempfile::TempDir,
    child: Child,
    /// The TCP port on loopback.
    pub port: u16,
}

impl Node {
    pub fn start(hypervisor: &str) -> Node {
        Node::start_with(hypervisor, &[])
    }

    /// Starts a node with further arguments for `blixard serve`.
    pub fn start_with(hypervisor: &str, arguments: &[&str]) -> Node {
        Node::spawn(hypervisor, arguments, false)
    }

    /// Starts a node with QEMU that writes the steps of its VMs to [`Node::log`].
    pub fn start_with_steps() -> Node {
        Node::spawn("qemu", &[], true)
    }

    fn spawn(hypervisor: &str, arguments: &[&str], logs_steps: bool) -> Node {
        let dir = tempfile::Builder::new().prefix("b").tempdir().unwrap();
        let (filter, log) = match logs_steps {
            true => (steps::LOG_FILTER, std::fs::File::create(dir.path().join("log")).unwrap().into()),
            false => ("error", Stdio::inherit()),
        };
        let images = std::env::var("BLIXARD_IMAGES").expect("BLIXARD_IMAGES is not set; run this through ./bench");
        let (data, mount) = (dir.path().join("data"), dir.path().join("n"));
        let port = reserve_port();
        let init = Command::new(program())
            .args(["cluster", "init", "bench", "--data", data.to_str().unwrap()])
            .output()
            .unwrap();
        assert!(init.status.success(), "cluster init failed");
        let mut child = Command::new(program())
            .args(["serve", "--hypervisor", hypervisor, "--images", &images, "--trace", filter])
            .args(["--data", data.to_str().unwrap(), "--mount", mount.to_str().unwrap()])
            .args(["--listen", &format!("unix!{}/sock", data.display())])
            .args(["--listen", &format!("tcp!127.0.0.1!{port}")])
            .args(arguments)
            // The default limit on a small host is below the number of guests that the benchmarks start.
            .envs((hypervisor == "qemu").then_some(("BLIXARD_LIMITS_CPUS", "64")))
            .stdout(Stdio::piped())
            .stderr(log)
            .spawn()
            .unwrap();
        let mut line = String::new();
        BufReader::new(child.stdout.take().unwrap()).read_line(&mut line).unwrap();
        assert!(line.starts_with("ready"), "the node did not start");
        Node { dir, child, port }
    }

    pub fn at(&self, path: &str) -> PathBuf {
        self.dir.path().join("n").join(path)
    }

    pub fn data(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("log")).unwrap()
    }

    /// Runs a client command, which must succeed.
    pub fn blixard(&self, arguments: &[&str]) {
        let socket = format!("unix!{}/sock", self.data().display());
        let output = Command::new(program()).args(["--at", &socket]).args(arguments).output().unwrap();
        assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    }

    /// The process of a running VM.
    pub fn qemu_pid(&self, vm: &str) -> u32 {
        let status = self.read(&format!("vms/{vm}/status"));
        status.lines().find_map(|line| line.strip_prefix("pid ")?.trim().parse().ok()).unwrap()
    }

    pub fn new_vms(&self, lines: &str) -> Vec<u64> {
        let mut file = std::fs::File::options().read(true).write(true).open(self.at("vms/new")).unwrap();
        assert_eq!(file.write(lines.as_bytes()).unwrap(), lines.len());
        let mut numbers = String::new();
        file.read_to_string(&mut numbers).unwrap();
        numbers.lines().map(|n| n.parse().unwrap()).collect()
    }

    /// Creates and starts a multiple of [`VMS_PER_WRITE`] VMs, and waits until they are ready.
    pub fn start_vms(&self, count: usize) {
        let lines =
            |first: usize| (first..first + VMS_PER_WRITE).map(|n| format!("name=vm{n} image=tiny memory=128M\n"));
        let ids: Vec<u64> =
            (0..count).step_by(VMS_PER_WRITE).flat_map(|n| self.new_vms(&String::from_iter(lines(n)))).collect();
        std::thread::scope(|scope| {
            for share in ids.chunks(count / WRITERS) {
                scope.spawn(move || {
                    share.iter().for_each(|id| self.write(&format!("vms/{id}/ctl"), "start\n"));
                    share.iter().for_each(|id| assert_eq!(self.read(&format!("vms/{id}/ready")), "ready\n"));
                });
            }
        });
    }

    pub fn write(&self, path: &str, text: &str) {
        let n = std::fs::File::options().write(true).open(self.at(path)).unwrap().write(text.as_bytes()).unwrap();
        assert_eq!(n, text.len());
    }

    pub fn read(&self, path: &str) -> String {
        std::fs::read_to_string(self.at(path)).unwrap()
    }

    pub fn has_kvm(&self) -> bool {
        let list = self.read("nodes/list");
        let name = list.lines().nth(1).unwrap().split_whitespace().next().unwrap();
        self.read(&format!("nodes/{name}/status")).lines().any(|line| line == "accelerator kvm")
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub fn rss_kib(&self) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.child.id())).unwrap();
        let line = status.lines().find_map(|l| l.strip_prefix("VmRSS:")).unwrap();
        line.trim().trim_end_matches(" kB").parse().unwrap()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        let pid = rustix::process::Pid::from_child(&self.child);
        let _ = rustix::process::kill_process(pid, rustix::process::Signal::TERM);
        let _ = self.child.wait();
        for (pid, _) in blixard::engine::host::process::processes_with_cwd_below(&self.data()).unwrap() {
            let pid = rustix::process::Pid::from_raw(pid as i32).unwrap();
            let _ = rustix::process::kill_process(pid, rustix::process::Signal::KILL);
        }
        let _ = rustix::mount::unmount(self.at(""), rustix::mount::UnmountFlags::DETACH);
    }
}

/// A diod server that exports a directory on tmpfs.
pub struct Diod {
    child: Child,
    _dir: tempfile::TempDir,
    /// The TCP port on loopback.
    pub port: u16,
    /// The exported path.
    pub path: String,
}

impl Diod {
    /// Starts diod with files of the given names and sizes. Returns `None` if it is not installed.
    pub fn start(files: &[(&str, usize)]) -> Option<Diod> {
        let dir = tempfile::Builder::new().prefix("diod").tempdir_in("/dev/shm").ok()?;
        for (name, size) in files {
            let path = dir.path().join(name);
            std::fs::create_dir_all(path.parent()?).ok()?;
            std::fs::write(path, vec![b'x'; *size]).ok()?;
        }
        let (port, export) = (reserve_port(), dir.path().to_str()?.to_owned());
        let listen = format!("127.0.0.1:{port}");
        let child = Command::new("diod")
            .args(["-f", "-n", "-N", "-l", &listen, "-e", &export, "-L", "/dev/null", "-U", "root"])
            .stderr(Stdio::null())
            .spawn()
            .ok()?;
        // diod does not signal readiness, so poll its port.
        for _ in 0..100 {
            if std::net::TcpStream::connect(("127.0.0.1", port)).is_ok() {
                return Some(Diod { child, _dir: dir, port, path: export });
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        None
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }
}

impl Drop for Diod {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
