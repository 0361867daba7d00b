//! A handle for one VM, and its verbs.

use crate::call::{CallFile, Reading, line};
use crate::file::terminated;
use crate::{Call, Cluster, Code, Error, Preview, view};

/// A VM, from [`Cluster::vm`]. A name is looked up at each use and may pass to another VM; a number never does.
#[derive(Debug, Clone)]
pub struct Vm {
    pub(crate) cluster: Cluster,
    pub(crate) name: String,
}

impl Vm {
    /// The name or number with which this handle was made.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Its status and attributes.
    pub async fn view(&self) -> Result<view::Vm, Error> {
        self.find().await?.ok_or_else(|| Error::NoVm(self.name.clone()))
    }

    /// Like [`Vm::view`], but None if there is no such VM.
    pub async fn find(&self) -> Result<Option<view::Vm>, Error> {
        let Ok(directory) = self.directory() else { return Ok(None) };
        match self.cluster.find(&directory).await {
            // The name is that of a file, such as `list`.
            Err(error) if error.code() == Some(Code::NotDirectory) => Ok(None),
            found => found,
        }
    }

    /// Sends lines in the syntax of `ctl`, such as `attach volume=data`, in one transaction.
    pub async fn call(&self, lines: &str) -> Result<Call, Error> {
        self.call_with(lines, Reading::UntilOutcome).await
    }

    /// What [`Vm::call`] would take away or warn of; see [`Cluster::preview`].
    pub async fn preview(&self, lines: &str) -> Result<Preview, Error> {
        self.cluster.preview(&self.directory()?, lines).await
    }

    #[doc(hidden)]
    pub async fn call_with(&self, lines: &str, reading: Reading) -> Result<Call, Error> {
        CallFile::open(self, reading).await?.write(lines).await
    }

    /// Starts it. The call is done when the VM runs; [`Vm::ready`] waits for its guest.
    pub async fn start(&self) -> Result<Call, Error> {
        self.call("start").await
    }

    /// Shuts it down, and kills it after its grace period. A sleeping VM is woken for that.
    pub async fn stop(&self) -> Result<Call, Error> {
        self.call("stop").await
    }

    /// Stops it at once, without a shutdown of the guest.
    pub async fn kill(&self) -> Result<Call, Error> {
        self.call("kill").await
    }

    /// Changes attributes. Each is one unquoted `ATTR=VALUE`, such as `disk=+5G`.
    pub async fn set(&self, attributes: &[&str]) -> Result<Call, Error> {
        self.call(&line("set", attributes)).await
    }

    /// Takes a snapshot of its disk and volumes.
    pub async fn snapshot(&self, name: &str) -> Result<Call, Error> {
        self.call_on_snapshot("snapshot", name).await
    }

    /// Takes a snapshot that also has the memory of the running guest, for [`Vm::fork`].
    pub async fn snapshot_with_memory(&self, name: &str) -> Result<Call, Error> {
        self.call_on_snapshot("snapshot memory=yes", name).await
    }

    /// Gives its disks the contents of a snapshot. A running VM is killed and started again.
    pub async fn revert(&self, snapshot: &str) -> Result<Call, Error> {
        self.call_on_snapshot("revert", snapshot).await
    }

    /// Removes a snapshot.
    pub async fn remove_snapshot(&self, name: &str) -> Result<Call, Error> {
        self.call_on_snapshot("remove-snapshot", name).await
    }

    /// Starts a copy of a snapshot with memory, whose number [`Call::created`] gives. The call is done when the copy's
    /// guest is ready. A copy that fails is deleted.
    pub async fn fork(&self, snapshot: &str, attributes: &[&str]) -> Result<Call, Error> {
        let verb = line("fork", &[format!("snapshot={snapshot}")]);
        self.call(&line(&verb, attributes)).await
    }

    /// Deletes a VM that is off, with its disk and snapshots. Its volumes stay.
    pub async fn delete(&self) -> Result<Call, Error> {
        self.call("delete").await
    }

    /// Like [`Vm::delete`], but stops the VM first. A protected VM is still refused.
    pub async fn force_delete(&self) -> Result<Call, Error> {
        self.call("delete force=yes").await
    }

    async fn call_on_snapshot(&self, verb: &str, name: &str) -> Result<Call, Error> {
        self.call(&line(verb, &[format!("name={name}")])).await
    }

    /// Fails for a name that would lead out of `vms`.
    pub(crate) fn directory(&self) -> Result<String, Error> {
        if self.name.contains('/') || matches!(&*self.name, "" | "." | "..") {
            return Err(Error::NoVm(self.name.clone()));
        }
        Ok(format!("vms/{}", self.name))
    }

    /// Writes to `ctl`.
    async fn control(&self, lines: &str) -> Result<(), Error> {
        self.cluster.write(&format!("{}/ctl", self.directory()?), terminated(lines)).await
    }

    /// Deletes a fork in any state. Only the volumes that it had `at_creation` are its copies, and go with it.
    #[doc(hidden)]
    pub async fn discard_fork(&self, at_creation: &view::Vm) -> Result<(), Error> {
        // A node with a full disk accepts only the expiry.
        let unprotect = if at_creation.spec.protect() { " protect=no" } else { "" };
        if let Err(error) = self.control(&format!("kill\nset expires=1ms{unprotect}")).await
            && self.find().await?.is_some_and(|vm| vm.state != view::VmState::Deleting)
        {
            return Err(error);
        }
        self.until_gone().await?;
        if at_creation.spec.expire_volumes() == Some(true) {
            return Ok(());
        }
        for volume in &at_creation.volumes {
            match self.cluster.write(&format!("volumes/{}/ctl", volume.name), "delete\n").await {
                Err(error) if error.is_not_found() => {}
                deleted => deleted?,
            }
        }
        Ok(())
    }
}
