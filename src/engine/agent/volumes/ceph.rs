//! This node's access to Ceph pools, and the log's part of [fencing](blixard_engine_volumes::ceph).

use super::Volumes;
use crate::options::AgentOptions;
use blixard_engine_services::secrets::{KeyStore, open_setting};
use blixard_engine_state::storage::{CephStorage, is_ceph};
use blixard_engine_state::{DiskKey, NodeId, State, Vm, VmId, VolumeId};
use blixard_engine_volumes::ceph::{Pool, PoolLimits};
use blixard_engine_volumes::{Locks, Result, VolumeError, VolumeRef};
use blixard_text::Refusal;
use futures::FutureExt;
use std::sync::Arc;

pub(crate) const VOLUME_PREFIX: &str = "volume-";

pub(crate) fn namespace_of(key: DiskKey, created: u64) -> String {
    format!("{}{}", if key.is_root() { "vm-" } else { VOLUME_PREFIX }, key.identity(created))
}

pub(crate) struct Pools {
    node: NodeId,
    host: String,
    keys: Option<Arc<KeyStore>>,
    limits: Locks<u64, PoolLimits>,
}

impl Pools {
    pub(super) fn new(options: &AgentOptions, boot_id: &str) -> Pools {
        Pools {
            node: options.node,
            host: format!("{}-{boot_id}", options.node),
            keys: options.key_store.clone(),
            limits: Locks::default(),
        }
    }

    /// Does no I/O.
    pub(crate) fn open(&self, state: &State, storage: &CephStorage) -> Arc<Pool> {
        let keys = self.keys.clone();
        let secret = storage.spec.secret.clone();
        let fetch = |keys: Option<Arc<KeyStore>>, secret: String| async move {
            open_setting(&*keys.ok_or_else(|| Refusal::fault("this node has no key store"))?, &secret).await
        };
        Arc::new(Pool {
            name: storage.name.to_string(),
            spec: storage.spec.clone(),
            key: Box::new(move || fetch(keys.clone(), secret.clone()).boxed()),
            suffix: format!("_{}_{}", state.cluster().unwrap_or_default(), storage.name),
            host: self.host.clone(),
            problem: storage.problem_on(self.node).map(str::to_owned),
            limits: self.limits.of(storage.number),
        })
    }
}

impl Volumes {
    /// Cuts off the earlier writers of a volume that no process on this node has open.
    pub(crate) async fn fence(&self, volume: &VolumeRef) -> Result<()> {
        let Some(namespace) = volume.namespace() else { return Ok(()) };
        let fence = async {
            let writers = namespace.writers().await?;
            self.confirm_assigned(volume).await?;
            namespace.fence(writers).await
        };
        fence.await.map_err(VolumeError::unfinished)
    }

    /// The places of the VM's disks that are in Ceph.
    pub(crate) fn in_ceph(&self, vm: &Vm) -> Result<Vec<VolumeRef>> {
        let state = self.engine.state();
        let disks = [vm.disk()].into_iter().chain(state.volumes.plugged_into(vm).map(|volume| volume.disk(&state)));
        disks.filter(|disk| is_ceph(disk.storage.as_deref())).map(|disk| self.locate(&disk)).collect()
    }

    /// Records the process of this generation as a writer of these images. It may write them only after a success.
    pub(crate) async fn admit_writer(&self, vm: &Vm, images: &[(&VolumeRef, &str)]) -> Result<()> {
        let records =
            Vec::from_iter(images.iter().filter_map(|(volume, image)| Some(volume.namespace()?.record_writers(image))));
        if futures::future::try_join_all(records).await?.is_empty() {
            return Ok(());
        }
        self.engine.sync().await?;
        let current = self.vm(vm.id)?;
        if current.power.generation() == vm.power.generation()
            && [current.power.node(), current.operations.migration_target()].contains(&Some(self.node))
        {
            return Ok(());
        }
        Err(Refusal::again("interrupted: the VM has moved to another node").into())
    }

    /// Takes the key of a volume from the process that has closed it.
    pub(crate) async fn revoke_key(&self, id: VolumeId) -> Result<()> {
        let place = self.reach(&self.disk(DiskKey::Named(id))?).await?;
        let Some(namespace) = place.namespace() else { return Ok(()) };
        self.confirm_assigned(&place).await?;
        namespace.revoke().await
    }

    /// Follows a VM that has left this node. A record that stays costs only an entry in Ceph's blocklist.
    pub(crate) async fn forget_writers(&self, id: VmId) {
        let Some(vm) = self.vm(id).ok().filter(|vm| !vm.power.is_on(self.node)) else { return };
        for volume in self.in_ceph(&vm).unwrap_or_default() {
            // A volume that has passed to another VM on this node has that process in its records.
            let _writer = self.lock(volume.key()).await;
            if let Some(namespace) = volume.namespace()
                && self.check_assigned(&volume).is_err()
                && volume.reach().await.is_ok()
            {
                let _best_effort = namespace.forget_own_writers().await;
            }
        }
    }
}
