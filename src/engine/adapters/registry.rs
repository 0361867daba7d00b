//! The adapters of one host, by name: which of them begins an attempt, and with which one an attempt is.
//!
//! An attempt's folder has its adapter's name in its own (`places.rs`). So whoever looks at the attempt later, in whatever life of the daemon, asks
//! the same adapter.
//!
//! An adapter that fails several times in a row is left alone for a while (`breaker.rs`): the next one begins what it would have, and who asks
//! what this host has to offer is not told of it.

use super::attempt_dirs::{AttemptDir, AttemptDirs};
use super::breaker::Breaker;
use super::{Adapter, AdapterError, Attempt, AttemptOutcome, AttemptSpec, JobOutput, OutputStream};
use arcstr::ArcStr;
use futures::future::join_all;
use std::collections::{BTreeSet, HashSet};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

/// An adapter, and whether it is left alone now.
struct AdapterEntry {
    adapter: Arc<dyn Adapter>,
    /// Its name, for all of its places.
    name: ArcStr,
    breaker: Mutex<Breaker>,
    /// Machines that have come up here. Of any other one that does not, it may be its own fault.
    known_good: Mutex<HashSet<BootConfig>>,
}

/// What a machine boots, with how much memory in bytes, and how many CPUs.
pub type BootConfig = (String, u64, u32);

/// So many are remembered.
const KNOWN_GOOD_MAX: usize = 1024;

impl AdapterEntry {
    fn breaker(&self) -> MutexGuard<'_, Breaker> {
        self.breaker.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// An attempt that runs, or has ended, and its adapter's name.
pub struct StartedAttempt {
    /// The attempt.
    pub attempt: Arc<dyn Attempt>,
    /// The adapter's name.
    pub adapter: String,
}

/// What can be used on this host now, and what not.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AdapterAvailability {
    /// The names of those that can be.
    pub adapters: Vec<String>,
    /// The names of those that are left alone, and why.
    pub broken: Vec<(String, String)>,
}

/// What jobs can be run with on this host.
pub struct AdapterRegistry {
    entries: Vec<AdapterEntry>,
    attempt_dirs: AttemptDirs,
    /// Why there are no others, in sentences.
    missing: Vec<String>,
    availability: watch::Sender<AdapterAvailability>,
}

fn dir_error(dir: &Path, error: impl std::fmt::Display) -> AdapterError {
    AdapterError::Failed(format!("{}: {error}", dir.display()))
}

impl AdapterRegistry {
    /// Finds the attempts in `dir`, which is made if need be, and tries the adapters out, all at a time. `missing`: why there are no others, in
    /// sentences.
    ///
    /// # Errors
    /// The folder can't be made or read.
    pub async fn open(
        dir: &Path,
        adapters: Vec<Arc<dyn Adapter>>,
        missing: Vec<String>,
    ) -> io::Result<AdapterRegistry> {
        let entry = |adapter: Arc<dyn Adapter>| AdapterEntry {
            name: adapter.name().into(),
            adapter,
            breaker: Mutex::default(),
            known_good: Mutex::default(),
        };
        let (entry, attempt_dirs) = (adapters.into_iter().map(entry).collect(), AttemptDirs::open(dir.to_owned())?);
        let registry =
            AdapterRegistry { entries: entry, attempt_dirs, missing, availability: watch::Sender::default() };
        join_all(registry.entries.iter().map(|entry| registry.probe_adapter(entry))).await;
        Ok(registry)
    }

    /// The jobs of which there is something here.
    pub fn jobs(&self) -> BTreeSet<u64> {
        self.attempt_dirs.jobs()
    }

    /// The attempts of a job of which there is something here, in their order.
    pub fn attempts(&self, job: u64) -> Vec<u64> {
        let mut attempts: Vec<u64> =
            self.attempt_dirs.of_job(job).iter().map(|attempt_dir| attempt_dir.attempt).collect();
        attempts.dedup();
        attempts
    }

    /// One at most, unless a host that fell has brought back the folder of an adapter that could not begin it.
    fn dirs_of(&self, job: u64, attempt: u64) -> impl Iterator<Item = AttemptDir> + use<> {
        self.attempt_dirs.of_job(job).into_iter().filter(move |attempt_dir| attempt_dir.attempt == attempt)
    }

    /// What is done beside the attempts, until `stop`; after that nothing of it is left.
    pub async fn run_background(&self, stop: &CancellationToken) {
        let adapters = join_all(self.entries.iter().map(|entry| entry.adapter.run_background(stop.clone())));
        tokio::join!(adapters, stop.run_until_cancelled(self.reprobe_loop()));
    }

    async fn probe_adapter(&self, entry: &AdapterEntry) {
        let outcome = entry.adapter.probe().await.map_err(|error| error.to_string());
        if let Err(why) = &outcome {
            tracing::warn!(adapter = entry.adapter.name(), why, "no jobs can be run with it for now");
        }
        entry.breaker().record_probe(outcome, Instant::now());
        self.publish_availability();
    }

    /// Tries out what was left alone, each when its time has come. Never ends.
    async fn reprobe_loop(&self) {
        let mut offers = self.availability.subscribe();
        loop {
            offers.borrow_and_update();
            let probes = self.entries.iter().filter_map(|entry| Some((entry.breaker().next_probe()?, entry)));
            let first = probes.min_by_key(|(due, _)| *due);
            let due = async {
                match first {
                    Some((due, entry)) => {
                        sleep_until(due).await;
                        entry
                    }
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                entry = due => self.probe_adapter(entry).await,
                _changed = offers.changed() => {}
            }
        }
    }

    /// What can be used now, as it changes.
    pub fn watch_availability(&self) -> watch::Receiver<AdapterAvailability> {
        self.availability.subscribe()
    }

    fn publish_availability(&self) {
        let mut now = AdapterAvailability::default();
        for AdapterEntry { adapter, breaker, .. } in &self.entries {
            match breaker.lock().unwrap_or_else(PoisonError::into_inner).open() {
                None => now.adapters.push(adapter.name().to_owned()),
                Some(why) => now.broken.push((adapter.name().to_owned(), why.to_string())),
            }
        }
        self.availability.send_if_modified(|offer| {
            let changed = *offer != now;
            *offer = now;
            changed
        });
    }

    /// Why there are no others, in sentences.
    pub fn missing(&self) -> &[String] {
        &self.missing
    }

    fn find(&self, name: &str) -> Result<&AdapterEntry, AdapterError> {
        self.entries.iter().find(|entry| entry.adapter.name() == name).ok_or_else(|| {
            let why: String = self.missing.iter().map(|why| format!("; {why}")).collect();
            AdapterError::Unavailable(format!("this host has no adapter {name}{why}"))
        })
    }

    fn find_usable(&self, name: &str) -> Result<&AdapterEntry, AdapterError> {
        let entry = self.find(name)?;
        let open = entry.breaker().open();
        open.map_or(Ok(entry), |why| {
            Err(AdapterError::Unavailable(format!("the adapter {name} has failed several times and rests: {why}")))
        })
    }

    /// Starts an attempt with the first of these that can, as [`Adapter::start`]. The order's `run_dir` is chosen here.
    ///
    /// # Errors
    /// The order's fault, or that of the last one that was tried. What [`AdapterRegistry::remove`] removes may be left.
    pub async fn start(&self, candidates: &[&str], mut spec: AttemptSpec) -> Result<StartedAttempt, AdapterError> {
        let mut fault = None;
        for name in candidates {
            let entry = match self.find_usable(name) {
                Ok(entry) => entry,
                Err(error) => {
                    fault = Some(error);
                    continue;
                }
            };
            let attempt_dir = AttemptDir { job: spec.job, attempt: spec.attempt, adapter: entry.name.clone() };
            spec.run_dir = self.attempt_dirs.dir(&attempt_dir);
            self.attempt_dirs.insert(attempt_dir.clone());
            if entry.adapter.survives_restart() {
                let created = std::fs::DirBuilder::new().mode(0o700).create(&spec.run_dir);
                created.map_err(|error| dir_error(&spec.run_dir, error))?;
            }
            let error = match entry.adapter.start(&spec).await {
                Ok(attempt) => return Ok(StartedAttempt { attempt, adapter: (*name).to_owned() }),
                Err(AdapterError::Refused(why)) => return Err(AdapterError::Refused(why)),
                Err(error) => error,
            };
            // A VM that is visited may just have gone, which says nothing of the host.
            if spec.shared_vm_dir.is_none() {
                entry.breaker().record_fault(&error.to_string(), Instant::now());
                self.publish_availability();
            }
            // What is there of it stays until that is told: without it nobody would know that it may have begun.
            if matches!(error, AdapterError::Indeterminate(_)) {
                return Err(error);
            }
            // Only when nothing is left of it may another one begin it.
            if let Err(cleanup_error) = entry.adapter.remove(&spec.run_dir).await {
                return Err(AdapterError::Failed(format!("{error}; and then: {cleanup_error}")));
            }
            self.attempt_dirs.remove(&attempt_dir);
            fault = Some(error);
        }
        Err(fault.unwrap_or_else(|| AdapterError::Unavailable("this host has no adapter for it".to_owned())))
    }

    /// An attempt with this adapter has ended like this. Only now it is known whether it has worked: a machine may be started, and never boot. That is the
    /// host's fault if such a machine has come up here before; nobody's image is to keep others from theirs.
    pub fn record_outcome(&self, adapter: &str, outcome: &AttemptOutcome, boot_config: Option<BootConfig>) {
        let Ok(entry) = self.find(adapter) else { return };
        let mut known_good = entry.known_good.lock().unwrap_or_else(PoisonError::into_inner);
        match outcome {
            AttemptOutcome::HostFault(_)
                if boot_config.as_ref().is_some_and(|boot_config| !known_good.contains(boot_config)) => {}
            AttemptOutcome::HostFault(why) => {
                entry.breaker().record_fault(why, Instant::now());
                self.publish_availability();
            }
            AttemptOutcome::Code(_) | AttemptOutcome::Signal(_) | AttemptOutcome::NotStarted(_) => {
                entry.breaker().record_success();
                if known_good.len() >= KNOWN_GOOD_MAX {
                    known_good.clear();
                }
                known_good.extend(boot_config);
            }
            // It may never have come so far.
            AttemptOutcome::TimedOut | AttemptOutcome::Cancelled | AttemptOutcome::Lost(_) => {}
        }
    }

    /// An attempt of a job, as [`Adapter::adopt`].
    ///
    /// # Errors
    /// Its adapter's, or that this host has it no more.
    pub async fn adopt(&self, job: u64, attempt: u64) -> Result<Option<StartedAttempt>, AdapterError> {
        for attempt_dir in self.dirs_of(job, attempt) {
            if let Some(attempt) =
                self.find(&attempt_dir.adapter)?.adapter.adopt(&self.attempt_dirs.dir(&attempt_dir)).await?
            {
                return Ok(Some(StartedAttempt { attempt, adapter: attempt_dir.adapter.to_string() }));
            }
        }
        Ok(None)
    }

    /// Ends what runs of an attempt, and removes all of it, as [`Adapter::remove`]. What is of an adapter that this host has no more stays, until it
    /// has it again.
    ///
    /// # Errors
    /// Something is still there.
    pub async fn remove(&self, job: u64, attempt: u64) -> Result<(), AdapterError> {
        for attempt_dir in self.dirs_of(job, attempt) {
            match self.find(&attempt_dir.adapter) {
                Ok(entry) => {
                    entry.adapter.remove(&self.attempt_dirs.dir(&attempt_dir)).await?;
                    self.attempt_dirs.remove(&attempt_dir);
                }
                Err(why) => tracing::warn!(job, attempt, %why, "an attempt can't be removed"),
            }
        }
        Ok(())
    }

    /// The run folder of an attempt; None: there is nothing of it.
    pub fn run_dir(&self, job: u64, attempt: u64) -> Option<PathBuf> {
        self.dirs_of(job, attempt).next().map(|attempt_dir| self.attempt_dirs.dir(&attempt_dir))
    }

    /// What an attempt prints, as [`Adapter::output`]; None: there is nothing of it.
    ///
    /// # Errors
    /// Its adapter's, or that this host has it no more.
    pub async fn output(
        &self,
        job: u64,
        attempt: u64,
        stream: OutputStream,
    ) -> Result<Option<Box<dyn JobOutput>>, AdapterError> {
        let Some(attempt_dir) = self.dirs_of(job, attempt).next() else { return Ok(None) };
        self.find(&attempt_dir.adapter)?.adapter.output(&self.attempt_dirs.dir(&attempt_dir), stream).await.map(Some)
    }
}

#[cfg(test)]
mod tests {
    use super::super::SimulatedAdapter;
    use super::super::breaker::{BACKOFF_INITIAL, FAULTS_MAX};
    use super::*;
    use crate::engine::host::HostClock;
    use async_trait::async_trait;
    use std::sync::Mutex;

    /// A simulated one with a name of its own, whose starts end like this.
    struct FakeAdapter {
        name: &'static str,
        inner: SimulatedAdapter,
        start_result: Mutex<Result<(), AdapterError>>,
    }

    impl FakeAdapter {
        fn new(name: &'static str, starts: Result<(), AdapterError>) -> Arc<FakeAdapter> {
            Arc::new(FakeAdapter {
                name,
                inner: SimulatedAdapter::new(Arc::new(HostClock)),
                start_result: Mutex::new(starts),
            })
        }
    }

    #[async_trait]
    impl Adapter for FakeAdapter {
        fn name(&self) -> &'static str {
            self.name
        }

        async fn probe(&self) -> Result<(), AdapterError> {
            match &*self.start_result.lock().unwrap() {
                Err(AdapterError::Unavailable(why)) => Err(AdapterError::Unavailable(why.clone())),
                _ => Ok(()),
            }
        }

        async fn start(&self, spec: &AttemptSpec) -> Result<Arc<dyn Attempt>, AdapterError> {
            assert!(spec.run_dir.is_dir());
            // What it leaves when it fails is there to be removed.
            std::fs::write(spec.run_dir.join("plan"), self.name).unwrap();
            let starts = self.start_result.lock().unwrap().clone();
            starts.map(|()| self.inner.start(spec))?.await
        }

        async fn adopt(&self, run_dir: &Path) -> Result<Option<Arc<dyn Attempt>>, AdapterError> {
            self.inner.adopt(run_dir).await
        }

        async fn remove(&self, run_dir: &Path) -> Result<(), AdapterError> {
            self.inner.remove(run_dir).await
        }

        async fn output(&self, run_dir: &Path, stream: OutputStream) -> Result<Box<dyn JobOutput>, AdapterError> {
            self.inner.output(run_dir, stream).await
        }
    }

    fn test_spec(attempt: u64) -> AttemptSpec {
        AttemptSpec {
            job: 7,
            attempt,
            index: None,
            scheduled_ms: None,
            argv: ["echo", "here"].map(str::to_owned).into(),
            env: Vec::new(),
            cpus: 1,
            memory_bytes: 1 << 20,
            disk_bytes: 1 << 20,
            network: false,
            timeout_ms: None,
            grace_ms: 0,
            output_bytes_max: 1 << 20,
            input: false,
            boot: None,
            shared_vm_dir: None,
            run_dir: PathBuf::new(),
        }
    }

    async fn open(dir: &Path, adapters: &[&Arc<FakeAdapter>]) -> AdapterRegistry {
        let adapters = adapters.iter().map(|adapter| Arc::clone(adapter) as Arc<dyn Adapter>).collect();
        AdapterRegistry::open(dir, adapters, Vec::new()).await.unwrap()
    }

    fn names_in(dir: &Path) -> Vec<String> {
        std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
    }

    async fn read_stdout(registry: &AdapterRegistry) -> Option<String> {
        let mut output = registry.output(7, 1, OutputStream::Out).await.unwrap()?;
        Some(String::from_utf8(output.read(0, 100).await.unwrap().to_vec()).unwrap())
    }

    #[tokio::test]
    async fn an_uncertain_shared_vm_start_neither_falls_back_nor_trips() {
        let dir = tempfile::tempdir().unwrap();
        let (pool, vm) = (
            FakeAdapter::new("pool", Err(AdapterError::Indeterminate("no answer".to_owned()))),
            FakeAdapter::new("vm", Ok(())),
        );
        let registry = open(dir.path(), &[&pool, &vm]).await;
        for attempt in 0..=u64::from(FAULTS_MAX) {
            let spec = AttemptSpec { shared_vm_dir: Some(dir.path().to_owned()), ..test_spec(attempt) };
            let started = registry.start(&["pool", "vm"], spec).await;
            assert!(matches!(started, Err(AdapterError::Indeterminate(_))));
            assert!(registry.run_dir(7, attempt).unwrap().is_dir(), "what may have begun is still to be seen");
        }
        assert_eq!(vm.inner.starts_of(7), 0);
        assert_eq!(registry.watch_availability().borrow().adapters, ["pool", "vm"]);
    }

    #[tokio::test]
    async fn the_fallback_adapter_keeps_the_attempt_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        for first in [AdapterError::Failed("no room".to_owned()), AdapterError::Unavailable("no KVM".to_owned())] {
            let (pool, vm) = (FakeAdapter::new("pool", Err(first)), FakeAdapter::new("vm", Ok(())));
            let registry = open(dir.path(), &[&pool, &vm]).await;
            registry.start(&["pool", "vm"], test_spec(1)).await.unwrap();
            assert_eq!(names_in(dir.path()), ["7-1-vm"], "nothing is left of the first");
            assert_eq!(read_stdout(&registry).await.as_deref(), Some("here\n"));
            *pool.start_result.lock().unwrap() = Ok(());
            let later = open(dir.path(), &[&pool, &vm]).await;
            assert_eq!(later.watch_availability().borrow().adapters, ["pool", "vm"]);
            assert!(later.adopt(7, 1).await.unwrap().is_some());
            assert_eq!(read_stdout(&later).await.as_deref(), Some("here\n"));
            assert_eq!((pool.inner.starts_of(7), vm.inner.starts_of(7)), (0, 1));
            later.remove(7, 1).await.unwrap();
            assert!(names_in(dir.path()).is_empty() && later.jobs().is_empty());
            assert!(later.adopt(7, 1).await.unwrap().is_none());
            assert_eq!(read_stdout(&later).await, None);
        }
    }

    #[tokio::test]
    async fn an_in_memory_attempt_is_tracked_without_a_directory() {
        let dir = tempfile::tempdir().unwrap();
        let simulated = Arc::new(SimulatedAdapter::new(Arc::new(HostClock)));
        let registry = AdapterRegistry::open(dir.path(), vec![simulated.clone()], Vec::new()).await.unwrap();
        registry.start(&[simulated.name()], test_spec(1)).await.unwrap();
        assert!(names_in(dir.path()).is_empty());
        assert_eq!((registry.attempts(7), read_stdout(&registry).await.as_deref()), (vec![1], Some("here\n")));
        registry.remove(7, 1).await.unwrap();
        assert!(registry.jobs().is_empty());
    }

    #[tokio::test]
    async fn a_refused_spec_is_not_tried_with_another_adapter() {
        let dir = tempfile::tempdir().unwrap();
        let refused = AdapterError::Refused("no command".to_owned());
        let (pool, vm) = (FakeAdapter::new("pool", Err(refused.clone())), FakeAdapter::new("vm", Ok(())));
        let registry = open(dir.path(), &[&pool, &vm]).await;
        let error = registry.start(&["pool", "vm"], test_spec(1)).await.err();
        assert_eq!((error, vm.inner.starts_of(7)), (Some(refused), 0));
    }

    #[tokio::test]
    async fn an_attempt_is_kept_while_its_adapter_is_missing() {
        let (dir, vm) = (tempfile::tempdir().unwrap(), FakeAdapter::new("vm", Ok(())));
        open(dir.path(), &[&vm]).await.start(&["vm"], test_spec(1)).await.unwrap();
        let missing = vec!["/dev/kvm is not there".to_owned()];
        let without = AdapterRegistry::open(dir.path(), Vec::new(), missing).await.unwrap();
        let Err(AdapterError::Unavailable(why)) = without.adopt(7, 1).await else { panic!("it is found") };
        assert_eq!(why, "this host has no adapter vm; /dev/kvm is not there");
        assert!(without.start(&["vm"], test_spec(1)).await.is_err());
        without.remove(7, 1).await.unwrap();
        assert_eq!(without.attempts(7), [1]);
        let back = open(dir.path(), &[&vm]).await;
        assert!(back.adopt(7, 1).await.unwrap().is_some());
        back.remove(7, 1).await.unwrap();
        assert!(names_in(dir.path()).is_empty());
    }

    #[tokio::test]
    async fn only_boot_failures_of_known_good_vms_trip_the_breaker() {
        let dir = tempfile::tempdir().unwrap();
        let registry = open(dir.path(), &[&FakeAdapter::new("vm", Ok(()))]).await;
        let fault = AttemptOutcome::HostFault("it does not boot".to_owned());
        let boot_config = |image: &str| Some((image.to_owned(), 64 << 20, 1));
        for _ in 0..2 * FAULTS_MAX {
            registry.record_outcome("vm", &fault, boot_config("broken"));
        }
        assert!(registry.watch_availability().borrow().broken.is_empty(), "it may be the image's fault");
        for (index, outcome) in [&fault, &AttemptOutcome::Code(1), &fault, &AttemptOutcome::Cancelled, &fault, &fault]
            .into_iter()
            .enumerate()
        {
            registry.start(&["vm"], test_spec(index as u64)).await.unwrap();
            registry.record_outcome("vm", outcome, boot_config("tiny"));
        }
        assert_eq!(registry.watch_availability().borrow().broken, [("vm".to_owned(), "it does not boot".to_owned())]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_failing_adapter_is_disabled_and_probed_later() {
        let dir = tempfile::tempdir().unwrap();
        let vm = FakeAdapter::new("vm", Ok(()));
        let registry = Arc::new(open(dir.path(), &[&vm]).await);
        let mut offers = registry.watch_availability();
        let background = tokio::spawn({
            let registry = registry.clone();
            async move { registry.run_background(&CancellationToken::new()).await }
        });
        *vm.start_result.lock().unwrap() = Err(AdapterError::Unavailable("no KVM".to_owned()));
        for index in 1..=FAULTS_MAX {
            assert!(registry.start(&["vm"], test_spec(1)).await.is_err());
            assert_eq!(offers.borrow_and_update().adapters.is_empty(), index == FAULTS_MAX, "after {index}");
        }
        let started = Instant::now();
        let Err(AdapterError::Unavailable(why)) = registry.start(&["vm"], test_spec(1)).await else {
            panic!("it is let through");
        };
        assert!(why.contains("rests: no KVM") && names_in(dir.path()).is_empty(), "{why}");
        // Tried out in vain after 10 and 20 s more; then it works.
        tokio::time::sleep(BACKOFF_INITIAL * 4).await;
        assert!(!offers.has_changed().unwrap());
        *vm.start_result.lock().unwrap() = Ok(());
        offers.changed().await.unwrap();
        assert_eq!(started.elapsed().as_secs(), (BACKOFF_INITIAL * 7).as_secs(), "10, 20 and 40 s");
        assert_eq!(
            *offers.borrow_and_update(),
            AdapterAvailability { adapters: vec!["vm".to_owned()], broken: Vec::new() }
        );
        registry.start(&["vm"], test_spec(1)).await.unwrap();
        background.abort();
    }
}
