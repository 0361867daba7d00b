//! Test fixture: a temporary directory with its own adapter, and helpers that run jobs in it.

use crate::support::images::images;
use crate::support::skip;
use crate::support::wait::{self, TEST_TIMEOUT};
use blixard::engine::adapters::{
    Adapter, AdapterError, Attempt, AttemptExit, AttemptOutcome, AttemptSpec, JobBootImage, OutputStream, PoolAdapter,
    ProcessAdapter, VmAdapter,
};
use blixard::engine::host::cgroups::CgroupTree;
use blixard::engine::hypervisor::Qemu;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

pub const MIB: u64 = 1 << 20;

/// Awaits an adapter call, so that a hang fails the test.
pub async fn with_timeout<T>(call: impl Future<Output = T>) -> T {
    wait::with_timeout("the adapter", call).await
}

pub struct Fixture {
    dir: tempfile::TempDir,
    tag: String,
    adapter: Arc<dyn Adapter>,
    /// The kernel and initrd to boot, if jobs run in VMs.
    boot: Option<JobBootImage>,
    next_job: AtomicU64,
}

/// Creates the adapter for a directory, as each run of the daemon does.
fn detect(dir: &Path, tag: &str, in_vms: bool) -> Result<Arc<dyn Adapter>, AdapterError> {
    let process = Arc::new(ProcessAdapter::detect(Path::new(env!("CARGO_BIN_EXE_blixard")), dir, tag)?);
    let qemu = || Arc::new(Qemu::new("qemu-system-x86_64"));
    Ok(if in_vms { Arc::new(VmAdapter::new(process, qemu())) } else { process })
}

impl Fixture {
    /// A fixture for process jobs. Without root, checks that the adapter says so, reports a skip and returns `None`.
    pub fn new() -> Option<Fixture> {
        Fixture::create(None)
    }

    /// A fixture for VM jobs. Skips like [`Fixture::new`].
    pub fn with_vms() -> Option<Fixture> {
        let tiny = images().join("tiny");
        let cmdline = "quiet loglevel=4 mitigations=off cryptomgr.notests rcupdate.rcu_expedited=1".to_owned();
        Fixture::create(Some(JobBootImage { kernel: tiny.join("kernel"), initrd: tiny.join("initrd"), cmdline }))
    }

    fn create(boot: Option<JobBootImage>) -> Option<Fixture> {
        static NEXT_FIXTURE: AtomicU64 = AtomicU64::new(0);
        let dir = tempfile::Builder::new().prefix("job").tempdir().unwrap();
        let tag = format!("t{}-{}", std::process::id(), NEXT_FIXTURE.fetch_add(1, Ordering::Relaxed));
        match detect(dir.path(), &tag, boot.is_some()) {
            Ok(adapter) => {
                // Concurrent tests use disjoint job ids, and therefore different uids.
                let next_job = AtomicU64::new(u64::from(std::process::id()) * 1_000);
                Some(Fixture { dir, tag, adapter, boot, next_job })
            }
            Err(error) if !rustix::process::geteuid().is_root() => {
                assert!(matches!(error, AdapterError::Unavailable(ref reason) if reason.contains("root")), "{error}");
                skip::because("sandboxing requires root");
                None
            }
            Err(error) => panic!("{error}"),
        }
    }

    pub fn adapter(&self) -> &dyn Adapter {
        &*self.adapter
    }

    /// A pool of pre-booted VMs in this directory.
    pub fn pool(&self) -> PoolAdapter {
        let process = ProcessAdapter::detect(Path::new(env!("CARGO_BIN_EXE_blixard")), self.dir(), &self.tag).unwrap();
        let vm = VmAdapter::new(Arc::new(process), Arc::new(Qemu::new("qemu-system-x86_64")));
        PoolAdapter::new(Arc::new(vm), self.dir())
    }

    /// The entries of this directory whose names start with `prefix`.
    pub fn dirs_with_prefix(&self, prefix: &str) -> Vec<PathBuf> {
        let entries = std::fs::read_dir(self.dir()).unwrap().flatten().map(|entry| entry.path());
        entries.filter(|path| path.file_name().unwrap().to_str().unwrap().starts_with(prefix)).collect()
    }

    /// The run directories of all attempts.
    pub fn run_dirs(&self) -> Vec<PathBuf> {
        let dirs =
            |parent: &Path| std::fs::read_dir(parent).into_iter().flatten().flatten().map(|e| e.path()).collect();
        let jobs: Vec<PathBuf> = dirs(self.dir());
        jobs.iter().flat_map(|job| -> Vec<PathBuf> { dirs(job) }).collect()
    }

    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub fn tag(&self) -> &str {
        &self.tag
    }

    /// A new adapter, as a restarted daemon would create it.
    pub fn restarted_adapter(&self) -> Arc<dyn Adapter> {
        detect(self.dir.path(), &self.tag, self.boot.is_some()).unwrap()
    }

    /// An attempt spec that runs a shell command.
    pub fn spec(&self, command: &str) -> AttemptSpec {
        let job = self.next_job.fetch_add(1, Ordering::Relaxed);
        let run_dir = self.dir.path().join(format!("{job}/1"));
        std::fs::create_dir_all(&run_dir).unwrap();
        AttemptSpec {
            job,
            attempt: 1,
            index: None,
            scheduled_ms: None,
            argv: ["/bin/sh", "-c", command].map(str::to_owned).into(),
            env: Vec::new(),
            secrets: Vec::new(),
            cpus: 1,
            memory_bytes: 128 * MIB,
            disk_bytes: 16 * MIB,
            network: false,
            timeout_ms: Some(180_000),
            grace_ms: 1_000,
            output_bytes_max: 4 * MIB,
            input: false,
            boot: self.boot.clone(),
            container: None,
            has_tree: false,
            egress: None,
            shared_vm_dir: None,
            run_dir,
        }
    }

    pub async fn start(&self, spec: &AttemptSpec) -> Arc<dyn Attempt> {
        with_timeout(self.adapter.start(spec)).await.unwrap()
    }

    /// Runs an attempt to completion. Returns its exit, stdout and stderr.
    pub async fn run(&self, spec: &AttemptSpec) -> (AttemptExit, Vec<u8>, Vec<u8>) {
        let attempt = self.start(spec).await;
        let exit = with_timeout(attempt.ended()).await.unwrap();
        let out = self.read_output(&spec.run_dir, OutputStream::Out).await;
        let err = self.read_output(&spec.run_dir, OutputStream::Err).await;
        (exit, out, err)
    }

    /// Runs a command that must succeed, and returns its stdout.
    pub async fn stdout_of(&self, command: &str) -> String {
        let (exit, out, err) = self.run(&self.spec(command)).await;
        assert_eq!(exit.outcome, AttemptOutcome::Code(0), "{command}: {} {}", text(&out), text(&err));
        text(&out)
    }

    /// Runs an attempt until it times out. Retries with longer timeouts until it makes enough progress on this host.
    pub async fn run_until_timeout(
        &self,
        spec: &mut AttemptSpec,
        progressed: fn(&AttemptExit) -> bool,
    ) -> (AttemptExit, Vec<u8>, Vec<u8>) {
        for timeout_ms in [500, 2_000, 8_000, 32_000] {
            spec.timeout_ms = Some(timeout_ms);
            let result = self.run(spec).await;
            assert_eq!(result.0.outcome, AttemptOutcome::TimedOut);
            if progressed(&result.0) {
                return result;
            }
            self.remove_and_assert_clean(spec).await;
            std::fs::create_dir(&spec.run_dir).unwrap();
        }
        panic!("{:?} made too little progress before the timeout", spec.argv);
    }

    /// Reads an output stream from the start to EOF.
    pub async fn read_output(&self, run_dir: &Path, which: OutputStream) -> Vec<u8> {
        with_timeout(async {
            let mut output = self.adapter.output(run_dir, which).await.unwrap();
            let mut all = Vec::new();
            loop {
                let chunk = output.read(all.len() as u64, 1 << 20).await.unwrap();
                if chunk.is_empty() {
                    return all;
                }
                all.extend_from_slice(&chunk);
            }
        })
        .await
    }

    /// Waits until stdout starts with `expected`.
    pub async fn expect_stdout(&self, run_dir: &Path, expected: &str) {
        with_timeout(async {
            let mut output = self.adapter.output(run_dir, OutputStream::Out).await.unwrap();
            let mut all = Vec::new();
            while all.len() < expected.len() {
                let chunk = output.read(all.len() as u64, expected.len() - all.len()).await.unwrap();
                assert!(!chunk.is_empty(), "output ended after '{}'", text(&all));
                all.extend_from_slice(&chunk);
            }
            assert_eq!(text(&all), expected);
        })
        .await;
    }

    /// The names of the existing job cgroups.
    pub fn cgroups(&self) -> Vec<String> {
        CgroupTree::detect(&format!("{}.jobs", self.tag)).unwrap().list()
    }

    /// Reads a file in a job's cgroup.
    pub fn read_cgroup_file(&self, spec: &AttemptSpec, file: &str) -> String {
        let groups = CgroupTree::detect(&format!("{}.jobs", self.tag)).unwrap();
        let dirs = groups.dirs(&format!("{}-{}", spec.job, spec.attempt));
        dirs.iter().find_map(|dir| std::fs::read_to_string(dir.join(file)).ok()).unwrap()
    }

    /// The processes of a job, found by its uid.
    pub fn processes(&self, spec: &AttemptSpec) -> Vec<u32> {
        processes_of(blixard::engine::host::job_uid(spec.job))
    }

    /// Removes the attempt and asserts that nothing remains.
    pub async fn remove_and_assert_clean(&self, spec: &AttemptSpec) {
        with_timeout(self.adapter.remove(&spec.run_dir)).await.unwrap();
        with_timeout(self.adapter.remove(&spec.run_dir)).await.expect("removal is idempotent");
        assert!(!spec.run_dir.exists());
        assert_eq!(self.processes(spec), Vec::<u32>::new());
        let group = format!("{}-{}", spec.job, spec.attempt);
        assert!(!self.cgroups().contains(&group));
        let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap();
        assert!(!mounts.contains(spec.run_dir.to_str().unwrap()), "{mounts}");
    }
}

impl Drop for Fixture {
    /// Removes all attempts, which would otherwise outlive the test.
    fn drop(&mut self) {
        let run_dirs = self.run_dirs();
        let remove = async {
            for run_dir in run_dirs.iter().filter(|path| path.join("plan").exists()) {
                // Reporting a failed removal is left to the test.
                let _ = tokio::time::timeout(TEST_TIMEOUT, self.adapter.remove(run_dir)).await;
            }
        };
        let clear = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(remove);
        // Use a separate thread: one runtime cannot be blocked on inside another.
        std::thread::scope(|threads| drop(threads.spawn(clear).join()));
    }
}

pub fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// The live processes of a user. A process without memory has exited, though it may still be listed: a PID namespace's
/// init stays until all others are reaped, and an orphan waits for the host's init.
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
