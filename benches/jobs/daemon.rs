//! A real node for the benchmarks of jobs and of their history.

use blixard::ninep::client::Client;
use blixard::ninep::linux::open;
use blixard::text::Dial;
use std::process::{Child, Command, Stdio};

const BLIXARD: &str = env!("CARGO_BIN_EXE_blixard");

/// A child process that is terminated on drop.
pub struct ChildGuard(pub Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        let _ = Command::new("kill").arg(self.0.id().to_string()).status();
        let _ = self.0.wait();
    }
}

/// A private single-node cluster.
pub struct Daemon {
    pub process: ChildGuard,
    pub dir: tempfile::TempDir,
}

impl Daemon {
    pub fn start(hypervisor: &str) -> Daemon {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("n")).unwrap();
        let mut init = Command::new(BLIXARD);
        let init = init.args(["cluster", "init", "bench", "--data"]).arg(dir.path().join("data")).output().unwrap();
        assert!(init.status.success(), "{}", String::from_utf8_lossy(&init.stderr));
        Daemon::serve(dir, hypervisor)
    }

    /// Starts the node whose data is in `dir`. Its tree is mounted on `n`.
    pub fn serve(dir: tempfile::TempDir, hypervisor: &str) -> Daemon {
        let path = |name: &str| dir.path().join(name).display().to_string();
        let images = std::env::var("BLIXARD_IMAGES").unwrap_or_else(|_| path("images"));
        std::fs::create_dir_all(&images).unwrap();
        let flags = ["--data", &path("data"), "--mount", &path("n"), "--images", &images].map(str::to_owned);
        let mut child = Command::new(BLIXARD)
            .arg("serve")
            .args(flags)
            .args(["--hypervisor", hypervisor])
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let mut ready = String::new();
        std::io::BufRead::read_line(&mut std::io::BufReader::new(child.stdout.take().unwrap()), &mut ready).unwrap();
        assert!(ready.starts_with("ready "), "{ready}");
        Daemon { process: ChildGuard(child), dir }
    }

    /// Raises the node's capacity so that every client can have a job running. The benchmark measures the queue, not
    /// the CPU count.
    pub async fn raise_capacity(&self) {
        let client = self.client().await;
        let nodes = client.read_all("nodes/list").await.unwrap();
        let nodes = String::from_utf8(nodes).unwrap();
        let name = nodes.lines().nth(1).and_then(|line| line.split_whitespace().next()).unwrap().to_owned();
        let ctl = client.open(&format!("nodes/{name}/ctl"), open::WRITE_ONLY).await.unwrap();
        ctl.write(0, b"set cpu-ratio=10000% memory-ratio=1000%\n").await.unwrap();
    }

    pub async fn client(&self) -> Client {
        let dial: Dial = format!("unix!{}", self.dir.path().join("data/sock").display()).parse().unwrap();
        Client::connect(&dial).await.unwrap()
    }

    /// A size in the process's proc_pid_status(5), such as `VmRSS:`.
    pub fn mib(&self, key: &str) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.process.0.id())).unwrap();
        let kib = status.lines().find_map(|line| line.strip_prefix(key)?.split_whitespace().next()).unwrap();
        kib.parse::<u64>().unwrap() >> 10
    }
}
