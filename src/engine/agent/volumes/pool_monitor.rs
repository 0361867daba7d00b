//! Probes each Ceph storage from this node. One node also measures it, and frees what the cluster has deleted.

use super::ceph::VOLUME_PREFIX;
use super::named::parse_directory_name;
use super::{Occasion, Volumes};
use crate::follow::for_each_key;
use blixard_engine::{report, until};
use blixard_engine_state::{Command, DiskKey, ObjectKind, State, StorageVerb};
use blixard_engine_volumes::ceph::{Namespace, Pool};
use blixard_engine_volumes::{Place, Result, VolumeRef, rbd};
use std::sync::Arc;
use std::time::Duration;

/// Ceph's programs have no events.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
const MEASURE_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) async fn run(volumes: &Volumes) -> std::result::Result<(), String> {
    let specs = |state: &State| state.storages.iter().map(|storage| (storage.number, storage.spec_seq)).collect();
    for_each_key(&volumes.engine, ObjectKind::Storage, specs, |(number, spec_seq)| async move {
        let monitor = Monitor { volumes, number, spec_seq };
        tokio::join!(monitor.probe(), monitor.measure(), monitor.sweep());
    })
    .await
}

struct Monitor<'a> {
    volumes: &'a Volumes,
    number: u64,
    spec_seq: u64,
}

impl Monitor<'_> {
    fn state(&self) -> Arc<State> {
        self.volumes.engine.state()
    }

    fn pool(&self) -> Option<Arc<Pool>> {
        let state = self.state();
        Some(self.volumes.pools.open(&state, state.storages.get(self.number)?))
    }

    /// Waits until this is the first live node that can use the pool.
    async fn in_charge(&self) -> Option<Arc<Pool>> {
        let first = |state: &State| {
            let probes = &state.storages.get(self.number)?.probes;
            state.nodes.iter().find(|node| node.is_live() && probes.get(&node.id) == Some(&None)).map(|node| node.id)
        };
        until(&self.volumes.engine, || first(&self.state()) == Some(self.volumes.node)).await;
        self.pool()
    }

    async fn report(&self, pool: &Pool, verb: StorageVerb) {
        let _deleted = report(&self.volumes.engine, &[Command::Storage { name: pool.name.clone(), verb }]).await;
    }

    async fn probe(&self) {
        let mut reported = None;
        while let Some(pool) = self.pool() {
            let problem = pool.probe().await;
            if reported.replace(problem.clone()).as_ref() != Some(&problem) {
                self.report(&pool, StorageVerb::Probed { spec_seq: self.spec_seq, problem }).await;
            }
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
    }

    async fn measure(&self) {
        while let Some(pool) = self.in_charge().await {
            let known = self.state().storages.get(self.number).and_then(|storage| storage.usage);
            match pool.usage().await {
                Ok(Some(usage)) if known != Some(usage) => self.report(&pool, StorageVerb::Measured(usage)).await,
                Ok(_) => {}
                Err(error) => blixard_util::warn!(%error, "cannot measure a storage"),
            }
            tokio::time::sleep(if known.is_some() { MEASURE_INTERVAL } else { PROBE_INTERVAL }).await;
        }
    }

    async fn sweep(&self) {
        let members = || [ObjectKind::Volume, ObjectKind::Image].map(|kind| self.state().directory(kind).members);
        while let Some(pool) = self.in_charge().await {
            let before = members();
            // Another run frees what this one cannot list.
            for name in pool.namespaces().await.unwrap_or_default() {
                if let Err(error) = self.free_if_deleted(&pool, &name).await {
                    blixard_util::warn!(storage = pool.name, name, %error, "cannot free deleted data; retrying");
                }
            }
            let _elapsed =
                tokio::time::timeout(MEASURE_INTERVAL, until(&self.volumes.engine, || members() != before)).await;
        }
    }

    async fn free_if_deleted(&self, pool: &Arc<Pool>, name: &str) -> Result<()> {
        let namespace = Namespace::new(pool, name);
        let deleted = name.strip_prefix(VOLUME_PREFIX).filter(|directory| self.state().volumes.was_deleted(directory));
        if let Some((id, created)) = deleted.and_then(parse_directory_name) {
            let volume = VolumeRef { place: Place::Ceph(namespace), ..self.volumes.local(DiskKey::Named(id), created) };
            return self.volumes.carry_out(&volume, None, Occasion::Sweep).await.map(drop);
        }
        let is_unknown = |hash: &str| {
            self.state().images.iter().filter_map(|image| image.disk.as_ref()).all(|disk| disk.sha256 != hash)
        };
        let Some(hash) = name.strip_prefix(rbd::BASE_PREFIX).filter(|hash| is_unknown(hash)) else { return Ok(()) };
        // Another node may be uploading an image that this one has not heard of.
        self.volumes.engine.sync().await?;
        if is_unknown(hash) { rbd::remove_unused_base(&namespace).await } else { Ok(()) }
    }
}
