//! A folder with an adapter of its own, and the jobs in it.

use crate::support::images::images;
use blixard::engine::adapters::{Adapter, AdapterError, Attempt, Boot, Exit, How, Order, Pool, Process, Vm, Which};
use blixard::engine::host::cgroups::Groups;
use blixard::engine::hypervisor::Qemu;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Longer than anything here takes on a busy machine.
pub const PATIENCE: Duration = Duration::from_secs(300);

pub const MIB: u64 = 1 << 20;

/// What takes longer than anything should is a failure, and not a test that hangs.
pub async fn soon<T>(work: impl Future<Output = T>) -> T {
    tokio::time::timeout(PATIENCE, work).await.expect("within the patience of a test")
}

pub struct Bed {
    folder: tempfile::TempDir,
    tag: String,
    adapter: Arc<dyn Adapter>,
    /// What its jobs boot, if they have machines of their own.
    boot: Option<Boot>,
    jobs: AtomicU64,
}

/// The adapter of a folder, as each life of the daemon would have it.
fn detect(folder: &Path, tag: &str, in_machines: bool) -> Result<Arc<dyn Adapter>, AdapterError> {
    let process = Arc::new(Process::detect(Path::new(env!("CARGO_BIN_EXE_blixard")), folder, tag)?);
    let qemu = || Arc::new(Qemu::new("qemu-system-x86_64"));
    Ok(if in_machines { Arc::new(Vm::new(process, qemu())) } else { process })
}

impl Bed {
    /// None: not as root, where there is nothing to test but that it says so.
    pub fn new() -> Option<Bed> {
        Bed::with(None)
    }

    /// Jobs with machines of their own. None: not as root.
    pub fn of_machines() -> Option<Bed> {
        let tiny = images().join("tiny");
        let cmdline = "quiet loglevel=4 mitigations=off cryptomgr.notests rcupdate.rcu_expedited=1".to_owned();
        Bed::with(Some(Boot { kernel: tiny.join("kernel"), initrd: tiny.join("initrd"), cmdline }))
    }

    fn with(boot: Option<Boot>) -> Option<Bed> {
        static BEDS: AtomicU64 = AtomicU64::new(0);
        let folder = tempfile::Builder::new().prefix("job").tempdir().unwrap();
        let tag = format!("t{}-{}", std::process::id(), BEDS.fetch_add(1, Ordering::Relaxed));
        match detect(folder.path(), &tag, boot.is_some()) {
            Ok(adapter) => {
                // Of tests that run at once each has its own numbers, and so users.
                let jobs = AtomicU64::new(u64::from(std::process::id()) * 1_000);
                Some(Bed { folder, tag, adapter, boot, jobs })
            }
            Err(error) if !rustix::process::geteuid().is_root() => {
                assert!(matches!(error, AdapterError::Unavailable(ref why) if why.contains("root")), "{error}");
                eprintln!("skipped: only root can contain processes");
                None
            }
            Err(error) => panic!("{error}"),
        }
    }

    pub fn adapter(&self) -> &dyn Adapter {
        &*self.adapter
    }

    /// Machines that wait for jobs, in this folder.
    pub fn pool(&self) -> Pool {
        let process = Process::detect(Path::new(env!("CARGO_BIN_EXE_blixard")), self.folder(), &self.tag).unwrap();
        let vm = Vm::new(Arc::new(process), Arc::new(Qemu::new("qemu-system-x86_64")));
        Pool::new(Arc::new(vm), self.folder())
    }

    /// What in this folder has a name that begins like this.
    pub fn folders_called(&self, begins: &str) -> Vec<PathBuf> {
        let entries = std::fs::read_dir(self.folder()).unwrap().flatten().map(|entry| entry.path());
        entries.filter(|path| path.file_name().unwrap().to_str().unwrap().starts_with(begins)).collect()
    }

    /// Those of all orders.
    pub fn run_dirs(&self) -> Vec<PathBuf> {
        let folders = |of: &Path| std::fs::read_dir(of).into_iter().flatten().flatten().map(|e| e.path()).collect();
        let jobs: Vec<PathBuf> = folders(self.folder());
        jobs.iter().flat_map(|job| -> Vec<PathBuf> { folders(job) }).collect()
    }

    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    pub fn tag(&self) -> &str {
        &self.tag
    }

    /// An adapter as another life of the daemon would have it.
    pub fn another_life(&self) -> Arc<dyn Adapter> {
        detect(self.folder.path(), &self.tag, self.boot.is_some()).unwrap()
    }

    /// An order for a command of the shell.
    pub fn order(&self, command: &str) -> Order {
        let job = self.jobs.fetch_add(1, Ordering::Relaxed);
        let run_dir = self.folder.path().join(format!("{job}/1"));
        std::fs::create_dir_all(&run_dir).unwrap();
        Order {
            job,
            attempt: 1,
            index: None,
            run_for_ms: None,
            argv: ["/bin/sh", "-c", command].map(str::to_owned).into(),
            env: Vec::new(),
            cpus: 1,
            memory_bytes: 128 * MIB,
            disk_bytes: 16 * MIB,
            network: false,
            timeout_ms: Some(180_000),
            grace_ms: 1_000,
            output_bytes_max: 4 * MIB,
            input: false,
            boot: self.boot.clone(),
            visits: None,
            run_dir,
        }
    }

    pub async fn start(&self, order: &Order) -> Arc<dyn Attempt> {
        soon(self.adapter.start(order)).await.unwrap()
    }

    /// Runs it to its end: that, and what it printed to both.
    pub async fn run(&self, order: &Order) -> (Exit, Vec<u8>, Vec<u8>) {
        let attempt = self.start(order).await;
        let exit = soon(attempt.ended()).await.unwrap();
        let out = self.printed(&order.run_dir, Which::Out).await;
        let err = self.printed(&order.run_dir, Which::Err).await;
        (exit, out, err)
    }

    /// The same for a command that succeeds and has something to say.
    pub async fn says(&self, command: &str) -> String {
        let (exit, out, err) = self.run(&self.order(command)).await;
        assert_eq!(exit.how, How::Code(0), "{command}: {} {}", text(&out), text(&err));
        text(&out)
    }

    /// Runs it until its time is over: with more of it each time, until that was enough for it to get so far on this host.
    pub async fn run_out(&self, order: &mut Order, so_far: fn(&Exit) -> bool) -> (Exit, Vec<u8>, Vec<u8>) {
        for timeout_ms in [500, 2_000, 8_000, 32_000] {
            order.timeout_ms = Some(timeout_ms);
            let ran = self.run(order).await;
            assert_eq!(ran.0.how, How::TimedOut);
            if so_far(&ran.0) {
                return ran;
            }
            self.nothing_is_left_of(order).await;
            std::fs::create_dir(&order.run_dir).unwrap();
        }
        panic!("{:?} does not get so far", order.argv);
    }

    /// All that it prints, from the beginning until there will be no more.
    pub async fn printed(&self, run_dir: &Path, which: Which) -> Vec<u8> {
        soon(async {
            let mut output = self.adapter.output(run_dir, which).await.unwrap();
            let mut all = Vec::new();
            loop {
                let more = output.read(all.len() as u64, 1 << 20).await.unwrap();
                if more.is_empty() {
                    return all;
                }
                all.extend_from_slice(&more);
            }
        })
        .await
    }

    /// Waits until it has printed this, and no more.
    pub async fn has_printed(&self, run_dir: &Path, expected: &str) {
        soon(async {
            let mut output = self.adapter.output(run_dir, Which::Out).await.unwrap();
            let mut all = Vec::new();
            while all.len() < expected.len() {
                let more = output.read(all.len() as u64, expected.len() - all.len()).await.unwrap();
                assert!(!more.is_empty(), "it has ended after '{}'", text(&all));
                all.extend_from_slice(&more);
            }
            assert_eq!(text(&all), expected);
        })
        .await;
    }

    /// The cgroups that there are.
    pub fn groups(&self) -> Vec<String> {
        Groups::detect(&format!("{}.jobs", self.tag)).unwrap().list()
    }

    /// A file of a job's cgroup.
    pub fn of_group(&self, order: &Order, file: &str) -> String {
        let groups = Groups::detect(&format!("{}.jobs", self.tag)).unwrap();
        let folders = groups.folders(&format!("{}-{}", order.job, order.attempt));
        folders.iter().find_map(|folder| std::fs::read_to_string(folder.join(file)).ok()).unwrap()
    }

    /// The processes of a job, by its user.
    pub fn processes(&self, order: &Order) -> Vec<u32> {
        processes_of(blixard::engine::host::job_uid(order.job))
    }

    /// Removes it, after which nothing is left.
    pub async fn nothing_is_left_of(&self, order: &Order) {
        soon(self.adapter.remove(&order.run_dir)).await.unwrap();
        soon(self.adapter.remove(&order.run_dir)).await.expect("what is gone is no error");
        assert!(!order.run_dir.exists());
        assert_eq!(self.processes(order), Vec::<u32>::new());
        let group = format!("{}-{}", order.job, order.attempt);
        assert!(!self.groups().contains(&group));
        let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap();
        assert!(!mounts.contains(order.run_dir.to_str().unwrap()), "{mounts}");
    }
}

impl Drop for Bed {
    /// Jobs outlive whoever started them, also a test.
    fn drop(&mut self) {
        let run_dirs = self.run_dirs();
        let remove = async {
            for run_dir in run_dirs.iter().filter(|path| path.join("plan").exists()) {
                // A failure is the test's to find.
                let _ = tokio::time::timeout(PATIENCE, self.adapter.remove(run_dir)).await;
            }
        };
        let clear = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(remove);
        // A thread of its own: a runtime can't be waited for within another one.
        std::thread::scope(|threads| drop(threads.spawn(clear).join()));
    }
}

pub fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// The processes of a user that run. One without memory has ended, though it may still be there: the first of a namespace stays until all others
/// were waited for, and whose parent was killed waits for the host's init.
pub fn processes_of(uid: u32) -> Vec<u32> {
    let owned = |path: &PathBuf| {
        let status = std::fs::read_to_string(path.join("status")).unwrap_or_default();
        let line =
            |key: &str| status.lines().find_map(|line| line.strip_prefix(key)).unwrap_or_default().trim().to_owned();
        let has_memory = std::fs::read(path.join("cmdline")).is_ok_and(|line| !line.is_empty());
        has_memory && line("Uid:").split_whitespace().next() == Some(&uid.to_string())
    };
    let entries = std::fs::read_dir("/proc").unwrap().flatten().map(|entry| entry.path());
    let found = entries.filter(owned);
    found.filter_map(|path| path.file_name()?.to_str()?.parse().ok()).collect()
}
