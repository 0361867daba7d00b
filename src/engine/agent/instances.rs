//! The running VMs of this host. Actors add and remove them; consoles, stats and guest commands look them up.

use blixard_engine_hypervisor::Instance;
use blixard_engine_state::VmId;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::watch;

#[derive(Clone, Default)]
pub(super) struct Instances(watch::Sender<BTreeMap<VmId, Arc<dyn Instance>>>);

impl Instances {
    pub(super) fn insert(&self, vm: VmId, instance: Arc<dyn Instance>) {
        self.0.send_modify(|instances| drop(instances.insert(vm, instance)));
    }

    pub(super) fn remove(&self, vm: VmId) {
        self.0.send_if_modified(|instances| instances.remove(&vm).is_some());
    }

    pub(super) fn get(&self, vm: VmId) -> Option<Arc<dyn Instance>> {
        self.0.borrow().get(&vm).cloned()
    }

    /// Waits until the VM has been started or adopted.
    pub(super) async fn wait_for(&self, vm: VmId) -> Arc<dyn Instance> {
        let mut changes = self.0.subscribe();
        loop {
            if let Some(instance) = self.get(vm) {
                return instance;
            }
            // This cannot fail: `self` is the sender.
            let _ = changes.changed().await;
        }
    }

    pub(super) fn all(&self) -> Vec<(VmId, Arc<dyn Instance>)> {
        self.0.borrow().iter().map(|(vm, instance)| (*vm, instance.clone())).collect()
    }

    /// The VMs that have a process on this host. Simulated ones have none.
    pub(super) fn with_process(&self) -> Vec<(VmId, Arc<dyn Instance>)> {
        let instances = self.0.borrow();
        let real = instances.iter().filter(|(_, instance)| instance.host_pid().is_some());
        real.map(|(vm, instance)| (*vm, instance.clone())).collect()
    }

    pub(super) fn count(&self) -> usize {
        self.0.borrow().len()
    }
}
