//! Waits for a state of a VM, whoever causes it.

use crate::file::File;
use crate::view::{self, CloudInit, ServiceState, VmState};
use crate::{Error, Vm};
use blixard_ninep::linux::open;
use std::time::Duration;
use tokio::time::timeout;

/// How long a container's entry point is watched. Its guest is ready, so only a failure that is known counts.
const STEADY_TIMEOUT: Duration = Duration::from_secs(30);

impl Vm {
    /// Waits until its view satisfies `is_done`, which is asked now and after each batch of events. For the result of
    /// a verb, use [`Call::wait`](crate::Call::wait).
    pub async fn until(&self, mut is_done: impl FnMut(&view::Vm) -> bool) -> Result<view::Vm, Error> {
        let first = self.view().await?;
        if is_done(&first) {
            return Ok(first);
        }
        // The number outlasts a rename.
        match self.cluster.vm(first.id).follow(is_done).await {
            Err(error) if error.is_not_found() => Err(Error::Deleted(self.name.clone())),
            followed => followed,
        }
    }

    async fn follow(&self, mut is_done: impl FnMut(&view::Vm) -> bool) -> Result<view::Vm, Error> {
        let path = format!("{}/events", self.directory()?);
        let mut events = File::open(&self.cluster, &path, open::READ_ONLY).await?;
        loop {
            let vm = self.view().await?;
            if is_done(&vm) {
                return Ok(vm);
            }
            if events.read(0).await?.is_empty() {
                // The VM is gone, or this reader has fallen behind.
                events = File::open(&self.cluster, &path, open::READ_ONLY).await?;
            }
        }
    }

    /// Waits until there is no such VM.
    pub async fn until_gone(&self) -> Result<(), Error> {
        match self.until(|_| false).await {
            Err(error) if !error.is_not_found() => Err(error),
            _ => Ok(()),
        }
    }

    /// Waits until its guest answers and cloud-init has finished, or a container's entry point has outlasted its first
    /// moments.
    ///
    /// # Errors
    /// [`Error::NotReady`] at the VM's first failure, even if its node retries.
    pub async fn ready(&self) -> Result<view::Vm, Error> {
        let (word, vm) = self.settle_or_fail("ready").await?;
        if word != "ready" || vm.cloud_init == Some(CloudInit::Error) {
            return Err(Error::NotReady(Box::new(vm)));
        }
        if !vm.container {
            return Ok(vm);
        }
        let Ok(decided) = timeout(STEADY_TIMEOUT, self.until(is_steady_or_off)).await else { return Ok(vm) };
        let vm = decided?;
        if vm.state != VmState::Running && vm.failures > 0 {
            return Err(Error::NotReady(Box::new(vm)));
        }
        Ok(vm)
    }

    /// Waits until its checks pass.
    ///
    /// # Errors
    /// [`Error::NotReady`] if it becomes unhealthy, fails or stops first, or has no checks.
    pub async fn healthy(&self) -> Result<view::Vm, Error> {
        let (word, vm) = self.settle_or_fail("healthy").await?;
        if word == "healthy" { Ok(vm) } else { Err(Error::NotReady(Box::new(vm))) }
    }

    /// The word of a file such as `wait`, and the view after it. The file alone would block through minutes of retries.
    async fn settle_or_fail(&self, file: &str) -> Result<(String, view::Vm), Error> {
        let path = format!("{}/{file}", self.directory()?);
        let word = tokio::select! {
            word = self.cluster.await_word(&path) => word,
            Ok(vm) = self.until(|vm| vm.state == VmState::Failed) => return Ok((vm.state.to_string(), vm)),
        };
        match word {
            Ok(word) if word == "deleted" => Err(Error::Deleted(self.name.clone())),
            Ok(word) => Ok((word, self.view().await?)),
            Err(error) if error.is_not_found() => Err(Error::NoVm(self.name.clone())),
            Err(error) => Err(error),
        }
    }
}

fn is_steady_or_off(vm: &view::Vm) -> bool {
    let is_undecided =
        matches!(vm.service, Some(ServiceState::Starting | ServiceState::Restarting | ServiceState::Failed));
    vm.state != VmState::Running || !is_undecided
}
