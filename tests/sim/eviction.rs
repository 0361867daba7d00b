//! Runs in which ended jobs are evicted: each host then has an archive, and the oracles see the jobs as users do.

use crate::world::World;
use async_trait::async_trait;
use blixard::engine::state::{ArchiveRecord, Job, JobId, State};
use blixard::engine::storage::archive::{Archive, ArchiveFile, ArchiveOptions, ArchiveSource, ArchiveStore};
use blixard::text::Refusal;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

/// The `resident-jobs` of a seed. None keeps the default, which no run reaches.
pub fn resident_jobs(seed: u64) -> Option<u64> {
    (seed % 8 == 5).then_some(seed / 8 % 3)
}

/// Starts a host's archive, whose store outlives the daemon.
pub fn start_archive(world: &Arc<World>, host: usize) -> Archive {
    let store = Arc::new(world.hosts[host].archive.clone());
    Archive::start(ArchiveOptions { store, source: Some(Arc::new(Peers(world.clone()))), ..ArchiveOptions::default() })
}

/// Supplies the newest store without delay. The transfer is simulated on the real log.
struct Peers(Arc<World>);

#[async_trait]
impl ArchiveSource for Peers {
    async fn fetch(&self, at_least: u64, _into: &Path) -> Result<ArchiveFile, Refusal> {
        let stores = self.0.hosts.iter().map(|host| (host.archive.position().seq, &host.archive));
        let newest = stores.max_by_key(|(seq, _)| *seq).filter(|(seq, _)| *seq >= at_least);
        let (seq, store) = newest.ok_or_else(|| Refusal::again("no host has a copy"))?;
        store.export(seq).await.map_err(|error| Refusal::fault(error.to_string()))
    }
}

/// The evicted jobs, according to the records that `apply` has emitted.
#[derive(Default)]
pub struct ArchivedJobs(BTreeMap<JobId, Arc<Job>>);

impl ArchivedJobs {
    pub fn write(&mut self, records: Vec<ArchiveRecord>) {
        for record in records {
            match record {
                ArchiveRecord::PutJob(job) => drop(self.0.insert(job.id, job)),
                ArchiveRecord::DropJob(id) => drop(self.0.remove(&id)),
                _ => {}
            }
        }
    }

    /// The state with whole jobs in place of the stubs. None if they do not correspond.
    pub fn put_back(&self, state: &State) -> Option<State> {
        let resolve = |job: &Arc<Job>| state.jobs.evicted(job.id)?.resolve(Job::clone(job));
        let jobs = self.0.values().map(resolve).collect::<Option<Vec<Job>>>()?;
        let (mut whole, ids) = (state.clone(), self.0.keys().copied().collect::<Vec<JobId>>());
        whole.preview_evicted_jobs(&ids, jobs);
        (whole.jobs.evicted_count() == 0).then_some(whole)
    }
}
