//! The adapters of one host, by name: which of them begins an attempt, and with which one an attempt is.
//!
//! An attempt's folder has its adapter's name in its own (`places.rs`). So whoever looks at the attempt later, in whatever life of the daemon, asks
//! the same adapter.
//!
//! An adapter that fails several times in a row is left alone for a while (`breaker.rs`): the next one begins what it would have, and who asks
//! what this host has to offer is not told of it.

use super::attempt_dirs::{Place, Places};
use super::breaker::Breaker;
use super::{Adapter, AdapterError, Attempt, How, Order, Output, Which};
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
struct Listed {
    adapter: Arc<dyn Adapter>,
    /// Its name, for all of its places.
    name: ArcStr,
    breaker: Mutex<Breaker>,
    /// Machines that have come up here. Of any other one that does not, it may be its own fault.
    proven: Mutex<HashSet<Boots>>,
}

/// What a machine boots, with how much memory in bytes, and how many CPUs.
pub type Boots = (String, u64, u32);

/// So many are remembered.
const PROVEN_MAX: usize = 1024;

impl Listed {
    fn breaker(&self) -> MutexGuard<'_, Breaker> {
        self.breaker.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// An attempt that runs, or has ended, and its adapter's name.
pub struct Begun {
    /// The attempt.
    pub attempt: Arc<dyn Attempt>,
    /// The adapter's name.
    pub adapter: String,
}

/// What can be used on this host now, and what not.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Offer {
    /// The names of those that can be.
    pub adapters: Vec<String>,
    /// The names of those that are left alone, and why.
    pub broken: Vec<(String, String)>,
}

/// What jobs can be run with on this host.
pub struct Registry {
    listed: Vec<Listed>,
    places: Places,
    /// Why there are no others, in sentences.
    missing: Vec<String>,
    offer: watch::Sender<Offer>,
}

fn failed(folder: &Path, error: impl std::fmt::Display) -> AdapterError {
    AdapterError::Failed(format!("{}: {error}", folder.display()))
}

impl Registry {
    /// Finds the attempts in `folder`, which is made if need be, and tries the adapters out, all at a time. `missing`: why there are no others, in
    /// sentences.
    ///
    /// # Errors
    /// The folder can't be made or read.
    pub async fn open(folder: &Path, adapters: Vec<Arc<dyn Adapter>>, missing: Vec<String>) -> io::Result<Registry> {
        let listed = |adapter: Arc<dyn Adapter>| Listed {
            name: adapter.name().into(),
            adapter,
            breaker: Mutex::default(),
            proven: Mutex::default(),
        };
        let (listed, places) = (adapters.into_iter().map(listed).collect(), Places::open(folder.to_owned())?);
        let registry = Registry { listed, places, missing, offer: watch::Sender::default() };
        join_all(registry.listed.iter().map(|listed| registry.try_out(listed))).await;
        Ok(registry)
    }

    /// The jobs of which there is something here.
    pub fn jobs(&self) -> BTreeSet<u64> {
        self.places.jobs()
    }

    /// The attempts of a job of which there is something here, in their order.
    pub fn attempts(&self, job: u64) -> Vec<u64> {
        let mut attempts: Vec<u64> = self.places.of(job).iter().map(|place| place.attempt).collect();
        attempts.dedup();
        attempts
    }

    /// One at most, unless a host that fell has brought back the folder of an adapter that could not begin it.
    fn places_of(&self, job: u64, attempt: u64) -> impl Iterator<Item = Place> + use<> {
        self.places.of(job).into_iter().filter(move |place| place.attempt == attempt)
    }

    /// What is done beside the attempts, until `stop`; after that nothing of it is left.
    pub async fn tend(&self, stop: &CancellationToken) {
        let adapters = join_all(self.listed.iter().map(|listed| listed.adapter.tend(stop.clone())));
        tokio::join!(adapters, stop.run_until_cancelled(self.try_again()));
    }

    async fn try_out(&self, listed: &Listed) {
        let outcome = listed.adapter.probe().await.map_err(|error| error.to_string());
        if let Err(why) = &outcome {
            tracing::warn!(adapter = listed.adapter.name(), why, "no jobs can be run with it for now");
        }
        listed.breaker().tried(outcome, Instant::now());
        self.tell();
    }

    /// Tries out what was left alone, each when its time has come. Never ends.
    async fn try_again(&self) {
        let mut offers = self.offer.subscribe();
        loop {
            offers.borrow_and_update();
            let trials = self.listed.iter().filter_map(|listed| Some((listed.breaker().next_trial()?, listed)));
            let first = trials.min_by_key(|(due, _)| *due);
            let due = async {
                match first {
                    Some((due, listed)) => {
                        sleep_until(due).await;
                        listed
                    }
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                listed = due => self.try_out(listed).await,
                _changed = offers.changed() => {}
            }
        }
    }

    /// What can be used now, as it changes.
    pub fn offers(&self) -> watch::Receiver<Offer> {
        self.offer.subscribe()
    }

    fn tell(&self) {
        let mut now = Offer::default();
        for Listed { adapter, breaker, .. } in &self.listed {
            match breaker.lock().unwrap_or_else(PoisonError::into_inner).open() {
                None => now.adapters.push(adapter.name().to_owned()),
                Some(why) => now.broken.push((adapter.name().to_owned(), why.to_string())),
            }
        }
        self.offer.send_if_modified(|offer| {
            let changed = *offer != now;
            *offer = now;
            changed
        });
    }

    /// Why there are no others, in sentences.
    pub fn missing(&self) -> &[String] {
        &self.missing
    }

    fn named(&self, name: &str) -> Result<&Listed, AdapterError> {
        self.listed.iter().find(|listed| listed.adapter.name() == name).ok_or_else(|| {
            let why: String = self.missing.iter().map(|why| format!("; {why}")).collect();
            AdapterError::Unavailable(format!("this host has no adapter {name}{why}"))
        })
    }

    fn usable(&self, name: &str) -> Result<&Listed, AdapterError> {
        let listed = self.named(name)?;
        let open = listed.breaker().open();
        open.map_or(Ok(listed), |why| {
            Err(AdapterError::Unavailable(format!("the adapter {name} has failed several times and rests: {why}")))
        })
    }

    /// Starts an attempt with the first of these that can, as [`Adapter::start`]. The order's `run_dir` is chosen here.
    ///
    /// # Errors
    /// The order's fault, or that of the last one that was tried. What [`Registry::remove`] removes may be left.
    pub async fn start(&self, among: &[&str], mut order: Order) -> Result<Begun, AdapterError> {
        let mut fault = None;
        for name in among {
            let listed = match self.usable(name) {
                Ok(listed) => listed,
                Err(error) => {
                    fault = Some(error);
                    continue;
                }
            };
            let place = Place { job: order.job, attempt: order.attempt, adapter: listed.name.clone() };
            order.run_dir = self.places.folder(&place);
            self.places.note(place.clone());
            if listed.adapter.outlives() {
                let made = std::fs::DirBuilder::new().mode(0o700).create(&order.run_dir);
                made.map_err(|error| failed(&order.run_dir, error))?;
            }
            let error = match listed.adapter.start(&order).await {
                Ok(attempt) => return Ok(Begun { attempt, adapter: (*name).to_owned() }),
                Err(AdapterError::Refused(why)) => return Err(AdapterError::Refused(why)),
                Err(error) => error,
            };
            // A VM that is visited may just have gone, which says nothing of the host.
            if order.visits.is_none() {
                listed.breaker().failed(&error.to_string(), Instant::now());
                self.tell();
            }
            // What is there of it stays until that is told: without it nobody would know that it may have begun.
            if matches!(error, AdapterError::Unsure(_)) {
                return Err(error);
            }
            // Only when nothing is left of it may another one begin it.
            if let Err(left) = listed.adapter.remove(&order.run_dir).await {
                return Err(AdapterError::Failed(format!("{error}; and then: {left}")));
            }
            self.places.forget(&place);
            fault = Some(error);
        }
        Err(fault.unwrap_or_else(|| AdapterError::Unavailable("this host has no adapter for it".to_owned())))
    }

    /// An attempt with this adapter has ended like this. Only now it is known whether it has worked: a machine may be started, and never boot. That is the
    /// host's fault if such a machine has come up here before; nobody's image is to keep others from theirs.
    pub fn ended(&self, adapter: &str, how: &How, boots: Option<Boots>) {
        let Ok(listed) = self.named(adapter) else { return };
        let mut proven = listed.proven.lock().unwrap_or_else(PoisonError::into_inner);
        match how {
            How::HostFault(_) if boots.as_ref().is_some_and(|boots| !proven.contains(boots)) => {}
            How::HostFault(why) => {
                listed.breaker().failed(why, Instant::now());
                self.tell();
            }
            How::Code(_) | How::Signal(_) | How::NotStarted(_) => {
                listed.breaker().worked();
                if proven.len() >= PROVEN_MAX {
                    proven.clear();
                }
                proven.extend(boots);
            }
            // It may never have come so far.
            How::TimedOut | How::Cancelled | How::Lost(_) => {}
        }
    }

    /// An attempt of a job, as [`Adapter::adopt`].
    ///
    /// # Errors
    /// Its adapter's, or that this host has it no more.
    pub async fn adopt(&self, job: u64, attempt: u64) -> Result<Option<Begun>, AdapterError> {
        for place in self.places_of(job, attempt) {
            if let Some(attempt) = self.named(&place.adapter)?.adapter.adopt(&self.places.folder(&place)).await? {
                return Ok(Some(Begun { attempt, adapter: place.adapter.to_string() }));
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
        for place in self.places_of(job, attempt) {
            match self.named(&place.adapter) {
                Ok(listed) => {
                    listed.adapter.remove(&self.places.folder(&place)).await?;
                    self.places.forget(&place);
                }
                Err(why) => tracing::warn!(job, attempt, %why, "an attempt can't be removed"),
            }
        }
        Ok(())
    }

    /// The run folder of an attempt; None: there is nothing of it.
    pub fn folder(&self, job: u64, attempt: u64) -> Option<PathBuf> {
        self.places_of(job, attempt).next().map(|place| self.places.folder(&place))
    }

    /// What an attempt prints, as [`Adapter::output`]; None: there is nothing of it.
    ///
    /// # Errors
    /// Its adapter's, or that this host has it no more.
    pub async fn output(&self, job: u64, attempt: u64, which: Which) -> Result<Option<Box<dyn Output>>, AdapterError> {
        let Some(place) = self.places_of(job, attempt).next() else { return Ok(None) };
        self.named(&place.adapter)?.adapter.output(&self.places.folder(&place), which).await.map(Some)
    }
}

#[cfg(test)]
mod tests {
    use super::super::Simulated;
    use super::super::breaker::{FAULTS_MAX, PAUSE_FIRST};
    use super::*;
    use crate::engine::host::HostClock;
    use async_trait::async_trait;
    use std::sync::Mutex;

    /// A simulated one with a name of its own, whose starts end like this.
    struct Named {
        name: &'static str,
        of: Simulated,
        starts: Mutex<Result<(), AdapterError>>,
    }

    impl Named {
        fn new(name: &'static str, starts: Result<(), AdapterError>) -> Arc<Named> {
            Arc::new(Named { name, of: Simulated::new(Arc::new(HostClock)), starts: Mutex::new(starts) })
        }
    }

    #[async_trait]
    impl Adapter for Named {
        fn name(&self) -> &'static str {
            self.name
        }

        async fn probe(&self) -> Result<(), AdapterError> {
            match &*self.starts.lock().unwrap() {
                Err(AdapterError::Unavailable(why)) => Err(AdapterError::Unavailable(why.clone())),
                _ => Ok(()),
            }
        }

        async fn start(&self, order: &Order) -> Result<Arc<dyn Attempt>, AdapterError> {
            assert!(order.run_dir.is_dir());
            // What it leaves when it fails is there to be removed.
            std::fs::write(order.run_dir.join("plan"), self.name).unwrap();
            let starts = self.starts.lock().unwrap().clone();
            starts.map(|()| self.of.start(order))?.await
        }

        async fn adopt(&self, run_dir: &Path) -> Result<Option<Arc<dyn Attempt>>, AdapterError> {
            self.of.adopt(run_dir).await
        }

        async fn remove(&self, run_dir: &Path) -> Result<(), AdapterError> {
            self.of.remove(run_dir).await
        }

        async fn output(&self, run_dir: &Path, which: Which) -> Result<Box<dyn Output>, AdapterError> {
            self.of.output(run_dir, which).await
        }
    }

    fn order(attempt: u64) -> Order {
        Order {
            job: 7,
            attempt,
            index: None,
            run_for_ms: None,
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
            visits: None,
            run_dir: PathBuf::new(),
        }
    }

    async fn open(folder: &Path, adapters: &[&Arc<Named>]) -> Registry {
        let adapters = adapters.iter().map(|adapter| Arc::clone(adapter) as Arc<dyn Adapter>).collect();
        Registry::open(folder, adapters, Vec::new()).await.unwrap()
    }

    fn names_in(folder: &Path) -> Vec<String> {
        std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
    }

    async fn printed(registry: &Registry) -> Option<String> {
        let mut output = registry.output(7, 1, Which::Out).await.unwrap()?;
        Some(String::from_utf8(output.read(0, 100).await.unwrap().to_vec()).unwrap())
    }

    #[tokio::test]
    async fn what_may_have_begun_is_begun_by_no_other_and_a_vm_that_has_gone_is_no_fault_of_the_host() {
        let folder = tempfile::tempdir().unwrap();
        let (pool, vm) =
            (Named::new("pool", Err(AdapterError::Unsure("no answer".to_owned()))), Named::new("vm", Ok(())));
        let registry = open(folder.path(), &[&pool, &vm]).await;
        for attempt in 0..=u64::from(FAULTS_MAX) {
            let order = Order { visits: Some(folder.path().to_owned()), ..order(attempt) };
            let begun = registry.start(&["pool", "vm"], order).await;
            assert!(matches!(begun, Err(AdapterError::Unsure(_))));
            assert!(registry.folder(7, attempt).unwrap().is_dir(), "what may have begun is still to be seen");
        }
        assert_eq!(vm.of.starts_of(7), 0);
        assert_eq!(registry.offers().borrow().adapters, ["pool", "vm"]);
    }

    #[tokio::test]
    async fn the_next_one_begins_what_the_first_can_t_and_every_later_life_asks_that_one() {
        let folder = tempfile::tempdir().unwrap();
        for first in [AdapterError::Failed("no room".to_owned()), AdapterError::Unavailable("no KVM".to_owned())] {
            let (pool, vm) = (Named::new("pool", Err(first)), Named::new("vm", Ok(())));
            let registry = open(folder.path(), &[&pool, &vm]).await;
            registry.start(&["pool", "vm"], order(1)).await.unwrap();
            assert_eq!(names_in(folder.path()), ["7-1-vm"], "nothing is left of the first");
            assert_eq!(printed(&registry).await.as_deref(), Some("here\n"));
            *pool.starts.lock().unwrap() = Ok(());
            let later = open(folder.path(), &[&pool, &vm]).await;
            assert_eq!(later.offers().borrow().adapters, ["pool", "vm"]);
            assert!(later.adopt(7, 1).await.unwrap().is_some());
            assert_eq!(printed(&later).await.as_deref(), Some("here\n"));
            assert_eq!((pool.of.starts_of(7), vm.of.starts_of(7)), (0, 1));
            later.remove(7, 1).await.unwrap();
            assert!(names_in(folder.path()).is_empty() && later.jobs().is_empty());
            assert!(later.adopt(7, 1).await.unwrap().is_none());
            assert_eq!(printed(&later).await, None);
        }
    }

    #[tokio::test]
    async fn what_ends_with_the_daemon_has_no_folder_and_is_known_while_that_lives() {
        let folder = tempfile::tempdir().unwrap();
        let simulated = Arc::new(Simulated::new(Arc::new(HostClock)));
        let registry = Registry::open(folder.path(), vec![simulated.clone()], Vec::new()).await.unwrap();
        registry.start(&[simulated.name()], order(1)).await.unwrap();
        assert!(names_in(folder.path()).is_empty());
        assert_eq!((registry.attempts(7), printed(&registry).await.as_deref()), (vec![1], Some("here\n")));
        registry.remove(7, 1).await.unwrap();
        assert!(registry.jobs().is_empty());
    }

    #[tokio::test]
    async fn the_order_s_own_fault_is_nobody_else_s_to_try() {
        let folder = tempfile::tempdir().unwrap();
        let refused = AdapterError::Refused("no command".to_owned());
        let (pool, vm) = (Named::new("pool", Err(refused.clone())), Named::new("vm", Ok(())));
        let registry = open(folder.path(), &[&pool, &vm]).await;
        let error = registry.start(&["pool", "vm"], order(1)).await.err();
        assert_eq!((error, vm.of.starts_of(7)), (Some(refused), 0));
    }

    #[tokio::test]
    async fn what_was_begun_with_an_adapter_that_is_no_more_stays_until_it_is_back() {
        let (folder, vm) = (tempfile::tempdir().unwrap(), Named::new("vm", Ok(())));
        open(folder.path(), &[&vm]).await.start(&["vm"], order(1)).await.unwrap();
        let missing = vec!["/dev/kvm is not there".to_owned()];
        let without = Registry::open(folder.path(), Vec::new(), missing).await.unwrap();
        let Err(AdapterError::Unavailable(why)) = without.adopt(7, 1).await else { panic!("it is found") };
        assert_eq!(why, "this host has no adapter vm; /dev/kvm is not there");
        assert!(without.start(&["vm"], order(1)).await.is_err());
        without.remove(7, 1).await.unwrap();
        assert_eq!(without.attempts(7), [1]);
        let back = open(folder.path(), &[&vm]).await;
        assert!(back.adopt(7, 1).await.unwrap().is_some());
        back.remove(7, 1).await.unwrap();
        assert!(names_in(folder.path()).is_empty());
    }

    #[tokio::test]
    async fn machines_that_never_come_up_are_faults_in_a_row() {
        let folder = tempfile::tempdir().unwrap();
        let registry = open(folder.path(), &[&Named::new("vm", Ok(()))]).await;
        let fault = How::HostFault("it does not boot".to_owned());
        let boots = |image: &str| Some((image.to_owned(), 64 << 20, 1));
        for _ in 0..2 * FAULTS_MAX {
            registry.ended("vm", &fault, boots("broken"));
        }
        assert!(registry.offers().borrow().broken.is_empty(), "it may be the image's fault");
        for (nth, how) in [&fault, &How::Code(1), &fault, &How::Cancelled, &fault, &fault].into_iter().enumerate() {
            registry.start(&["vm"], order(nth as u64)).await.unwrap();
            registry.ended("vm", how, boots("tiny"));
        }
        assert_eq!(registry.offers().borrow().broken, [("vm".to_owned(), "it does not boot".to_owned())]);
    }

    #[tokio::test(start_paused = true)]
    async fn what_fails_several_times_is_left_alone_and_tried_out_later() {
        let folder = tempfile::tempdir().unwrap();
        let vm = Named::new("vm", Ok(()));
        let registry = Arc::new(open(folder.path(), &[&vm]).await);
        let mut offers = registry.offers();
        let tended = tokio::spawn({
            let registry = registry.clone();
            async move { registry.tend(&CancellationToken::new()).await }
        });
        *vm.starts.lock().unwrap() = Err(AdapterError::Unavailable("no KVM".to_owned()));
        for nth in 1..=FAULTS_MAX {
            assert!(registry.start(&["vm"], order(1)).await.is_err());
            assert_eq!(offers.borrow_and_update().adapters.is_empty(), nth == FAULTS_MAX, "after {nth}");
        }
        let begun = Instant::now();
        let Err(AdapterError::Unavailable(why)) = registry.start(&["vm"], order(1)).await else {
            panic!("it is let through");
        };
        assert!(why.contains("rests: no KVM") && names_in(folder.path()).is_empty(), "{why}");
        // Tried out in vain after 10 and 20 s more; then it works.
        tokio::time::sleep(PAUSE_FIRST * 4).await;
        assert!(!offers.has_changed().unwrap());
        *vm.starts.lock().unwrap() = Ok(());
        offers.changed().await.unwrap();
        assert_eq!(begun.elapsed().as_secs(), (PAUSE_FIRST * 7).as_secs(), "10, 20 and 40 s");
        assert_eq!(*offers.borrow_and_update(), Offer { adapters: vec!["vm".to_owned()], broken: Vec::new() });
        registry.start(&["vm"], order(1)).await.unwrap();
        tended.abort();
    }
}
