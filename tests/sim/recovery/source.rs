//! How an agent reads the backups of a plan: slowly, in parts, and over a connection that may break.

use super::backups::{answers, host_of};
use crate::world::World;
use async_trait::async_trait;
use blixard::engine::agent::recovery::{BackupSource, Listing, Part, SourceError};
use blixard::engine::state::VmIdentity;
use blixard::engine::state::recovery::SavedBackup;
use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt};
use std::sync::Arc;
use std::time::Duration;

/// The parts in which a disk arrives.
const CHUNKS: usize = 3;
/// How long it takes to notice that the plan's node does not answer.
const TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub struct SimBackupSource {
    pub world: Arc<World>,
    pub host: usize,
}

impl SimBackupSource {
    /// One round trip to the plan's node. Returns that node's host.
    async fn ask(&self, plan: &str) -> Result<usize, SourceError> {
        let world = &self.world;
        let delay_max_ms = if world.random().percent(5) { 3_000 } else { 200 };
        let delay_ms = world.random().below(delay_max_ms);
        tokio::time::sleep(Duration::from_millis(delay_ms)).await;
        let state = world.reference().state.clone();
        let Some(host) = state.plans.named(plan).ok().and_then(|plan| host_of(&state, plan)) else {
            return Err(SourceError::Unusable(format!("plan '{plan}' or its node is gone")));
        };
        if !answers(world, self.host, host) {
            tokio::time::sleep(TIMEOUT).await;
            return Err(SourceError::Unreachable("the connection timed out".to_owned()));
        }
        if world.random().percent(world.config.recovery.map_or(0, |config| config.broken_percent)) {
            return Err(SourceError::Unreachable("the connection was reset".to_owned()));
        }
        if world.backups().was_unmounted_since(host, world.now()) {
            return Err(SourceError::Unusable("its directory is not mounted".to_owned()));
        }
        Ok(host)
    }

    async fn chunk(self, saved: SavedBackup, disk: Option<String>, index: usize) -> Result<Bytes, SourceError> {
        self.ask(&saved.plan).await?;
        let Some(backup) = self.world.backups().find(&saved).cloned() else {
            return Err(SourceError::Unusable(format!("{} was pruned", saved.name)));
        };
        let Some(write) = backup.disks.get(&disk) else {
            return Err(SourceError::Unusable(format!("{} lacks that disk", saved.name)));
        };
        *self.world.backups().steps.entry(backup.vm.id).or_default() += 1;
        if index == CHUNKS - 1 && backup.damaged == Some(disk) {
            return Err(SourceError::Unusable(format!("a chunk of {} is damaged", saved.name)));
        }
        let image = Bytes::from(self.world.disks().image_after(*write));
        Ok(image.slice(image.len() * index / CHUNKS..image.len() * (index + 1) / CHUNKS))
    }
}

#[async_trait]
impl BackupSource for SimBackupSource {
    async fn list(&self, plan: &str, vm: VmIdentity) -> Result<Listing, SourceError> {
        let host = self.ask(plan).await?;
        let mut all = self.world.backups();
        *all.steps.entry(vm.id).or_default() += 1;
        let in_plan = all.of(vm).filter(|backup| backup.host == host && backup.saved.plan == plan);
        let mut backups = Vec::from_iter(in_plan.map(|backup| backup.saved.clone()));
        self.world.random().shuffle(&mut backups);
        Ok(Listing { backups, problems: Vec::new() })
    }

    fn read(&self, backup: &SavedBackup, part: Part) -> BoxStream<'static, Result<Bytes, SourceError>> {
        let disk = match part {
            Part::Disk => None,
            Part::Volume(identity) => Some(identity),
            Part::UefiVars | Part::Tpm => return stream::empty().boxed(),
        };
        let source = self.clone();
        let backup = backup.clone();
        stream::iter(0..CHUNKS).then(move |index| source.clone().chunk(backup.clone(), disk.clone(), index)).boxed()
    }
}
