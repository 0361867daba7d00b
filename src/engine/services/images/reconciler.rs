//! The image reconciler: runs imports, fetches copies and collects garbage.
//!
//! It is level-triggered. Each pass derives the wanted tasks from the state, starts the missing ones and aborts the
//! rest. An import that the state shows as running here without a task was cut off by a restart.

use super::store::{ImageStore, ImportId};
use super::upload::UploadInput;
use super::{fetch, import};
use blixard_engine::{EngineStopped, report};
use blixard_engine_state::image::{ImageSource, ImportStatus};
use blixard_engine_state::{Command, Image, ObjectKind, State, Vm};
use blixard_engine_volumes::dir;
use blixard_util::blocking;
use blixard_util::task::{TaskKind, TaskSet};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use tokio::task::AbortHandle;
use tokio_util::sync::CancellationToken;

static IMAGE_TASK: TaskKind = TaskKind::new("image-transfer");

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum ImageTask {
    Import(ImportId),
    /// Fails an upload that never starts.
    ExpireUpload(ImportId),
    Fetch {
        name: String,
        sha256: String,
    },
}

/// Why the reconciler has ended.
#[derive(Debug, thiserror::Error)]
pub enum ImageStoreError {
    #[error(transparent)]
    EngineStopped(#[from] EngineStopped),
    /// An import or a fetch has panicked.
    #[error("{0}")]
    Task(String),
}

/// Why unused blobs were not removed.
#[derive(Debug, thiserror::Error)]
enum SweepError {
    #[error("{0}")]
    ListSharedBases(String),
    #[error(transparent)]
    ListLocalBases(io::Error),
    #[error(transparent)]
    Remove(io::Error),
}

impl ImageStore {
    /// Reconciles until `stop`.
    ///
    /// # Errors
    /// The engine has ended, or a task has panicked.
    pub async fn run(self: Arc<Self>, stop: CancellationToken) -> Result<(), ImageStoreError> {
        let (mut tasks, mut running) = (TaskSet::new(&IMAGE_TASK), BTreeMap::new());
        let mut changes = self.engine.coalesced_changes();
        let mut swept_at = None;
        loop {
            changes.mark_seen();
            self.start_and_abort(&mut tasks, &mut running);
            let changed_at = Some(self.engine.state().directory(ObjectKind::Image).objects.seq);
            if std::mem::replace(&mut swept_at, changed_at) != changed_at {
                stop.run_until_cancelled(self.sweep()).await;
            }
            tokio::select! {
                () = stop.cancelled() => return Ok(()),
                () = self.wake.notified() => {}
                changed = changes.changed() => changed?,
                Some((id, ended)) = tasks.join_next() => {
                    ended.map_err(ImageStoreError::Task)?;
                    running.retain(|_, task| task.id() != id);
                    swept_at = None;
                }
            }
        }
    }

    fn start_and_abort(self: &Arc<Self>, tasks: &mut TaskSet, running: &mut BTreeMap<ImageTask, AbortHandle>) {
        let wanted = self.wanted_tasks();
        running.iter().filter(|(task, _)| !wanted.contains(task)).for_each(|(_, handle)| handle.abort());
        for task in wanted {
            running.entry(task).or_insert_with_key(|task| tasks.spawn(self.clone().run_task(task.clone())));
        }
    }

    async fn run_task(self: Arc<Self>, task: ImageTask) {
        match task {
            ImageTask::Import(id) => import::run(&self, id).await,
            ImageTask::ExpireUpload(id) => import::expire_upload(&self, id).await,
            ImageTask::Fetch { name, sha256 } => fetch::run(&self, &name, &sha256).await,
        }
    }

    fn wanted_tasks(&self) -> BTreeSet<ImageTask> {
        // The lock comes first, so that the state is at least as new as every upload.
        let mut uploads = self.uploads();
        let state = self.engine.state();
        let imports = state.images.iter().filter_map(|image| self.import_task(image, &uploads));
        let wanted: BTreeSet<ImageTask> = imports.chain(self.fetch_tasks(&state)).collect();
        uploads.retain(|id, _| wanted.contains(&ImageTask::Import(*id)));
        self.all_progress().retain(|id, _| wanted.contains(&ImageTask::Import(*id)));
        wanted
    }

    fn import_task(&self, image: &Image, uploads: &BTreeMap<ImportId, UploadInput>) -> Option<ImageTask> {
        let (id, import) = (ImportId::active(image)?, image.import.as_ref()?);
        let awaits_upload = import.status == ImportStatus::Pending && import.request.source == ImageSource::Upload;
        match awaits_upload {
            true if uploads.contains_key(&id) => Some(ImageTask::Import(id)),
            true => (import.node == self.node).then_some(ImageTask::ExpireUpload(id)),
            false => (import.node == self.node).then_some(ImageTask::Import(id)),
        }
    }

    /// The images that this node lacks and that its VMs or jobs use, that a drain hands to it, or that it has found.
    fn fetch_tasks(&self, state: &State) -> Vec<ImageTask> {
        let lacks = |image: &&Image| image.disk.is_some() && !image.nodes.contains(&self.node);
        // A VM with a shared disk may fail over to this node when the only other copy of its image is lost.
        let storage = state.nodes.get(self.node).and_then(|node| node.platform.shared_storage.as_ref());
        let is_shared = |vm: &&Arc<Vm>| {
            storage.is_some() && vm.volume.shared_storage() == storage
                || vm.volume.is_on_ceph() && vm.spec.cdrom.is_some()
        };
        let has_shared = storage.is_some() || state.storages.iter().next().is_some();
        let shared = || has_shared.then(|| state.vms.iter()).into_iter().flatten().filter(is_shared);
        let vms = || state.vms.on_node(self.node).chain(state.vms.migrating_to(self.node)).chain(shared());
        let is_wanted = |image: &&Image| match image.nodes.is_empty() {
            true => image.failure().is_some() && self.blobs.path(&image.sha256).exists(),
            false => {
                image.damaged.contains(&self.node)
                    || state.image_handover_target(image) == Some(self.node)
                    || vms().any(|vm| vm.uses_image(&image.name))
                    || image.is_container()
                        && state.jobs.on_node(self.node).any(|job| job.spec.image.as_deref() == Some(&image.name))
            }
        };
        let task = |image: &Image| ImageTask::Fetch { name: image.name.clone(), sha256: image.sha256.clone() };
        // Images with the same content share a file, so they are fetched one after the other.
        let by_content = state.images.iter().filter(lacks).filter(is_wanted).map(|image| (&image.sha256, image));
        by_content.collect::<BTreeMap<_, _>>().into_values().map(task).collect()
    }

    /// Removes the blobs that no image and no disk refers to, and reports copies whose files are gone.
    async fn sweep(self: &Arc<Self>) {
        let (store, shared_bases) =
            (self.clone(), self.disks.shared_bases().await.map_err(SweepError::ListSharedBases));
        let lost = blocking::run(move || {
            if let Err(error) = shared_bases.and_then(|bases| store.remove_unused_blobs(bases)) {
                blixard_util::warn!(%error, "cannot remove unused blobs");
            }
            store.lost_copies()
        });
        for command in lost.await.unwrap_or_default() {
            blixard_util::warn!(%command, "the file of an image is missing");
            if let Err(refusal) = report(&self.engine, &[command]).await {
                blixard_util::debug!(%refusal, "the image has changed meanwhile");
            }
        }
    }

    /// The blobs under local and shared overlays stay. The state does not know the disks that were left behind when the
    /// node left a cluster or lost part of its log, and they are unreadable without their base.
    fn remove_unused_blobs(&self, shared_bases: BTreeSet<String>) -> Result<(), SweepError> {
        // A missing directory may be on a file system that is not mounted.
        let local_bases = self.vms_dir.metadata().and_then(|_| dir::bases(&self.vms_dir));
        let mut live = shared_bases;
        live.extend(local_bases.map_err(SweepError::ListLocalBases)?);
        let collected = self.blobs.collect(|| {
            live.extend(self.engine.state().images.iter().filter_map(|i| Some(i.disk.as_ref()?.sha256.clone())));
            live
        });
        collected.map_err(SweepError::Remove)
    }

    fn lost_copies(&self) -> Vec<Command> {
        let state = self.engine.state();
        let here = state.images.iter().filter(|image| image.disk.is_some() && image.nodes.contains(&self.node));
        here.filter(|image| self.blobs.path(&image.sha256).try_exists().is_ok_and(|exists| !exists))
            .map(|image| Command::ImageCopy {
                name: image.name.clone(),
                sha256: image.sha256.clone(),
                present: false,
                damaged: false,
            })
            .collect()
    }
}
