//! Requests about one VM.

use crate::failure::{Failure, at, explained};
use crate::json::Object;
use crate::output::warn;
use crate::{progress, warnings};
use blixard_ninep::client::Client;
use blixard_ninep::linux::open;
use blixard_text::{Code, Refusal, name};
use std::time::Duration;

/// A node that is down deletes its VMs when it is back.
const DELETE_TIMEOUT: Duration = Duration::from_secs(30);
/// The same holds for a change of limits or sizes.
const SETTINGS_TIMEOUT: Duration = Duration::from_secs(30);

pub fn parse_name(text: &str) -> Result<String, Refusal> {
    name::check(text).map(|()| text.to_owned())
}

/// A VM's name or number.
pub fn parse_vm(text: &str) -> Result<String, Refusal> {
    if text.parse::<u64>().is_err() {
        name::check(text)?;
    }
    Ok(text.to_owned())
}

/// Writes to a file of a VM and closes it. A failure has the server's message.
pub async fn write(client: &Client, vm: &str, file: &str, text: &str) -> Result<(), Failure> {
    let path = format!("vms/{vm}/{file}");
    let written = async {
        match client.open(&path, open::WRITE_ONLY).await {
            Err(error) if error.is_refused_with(Code::NotFound) => Err(Failure::no_vm(vm)),
            file => file.map_err(at(&path))?.write(0, text.as_bytes()).await.map_err(at(&path)),
        }
    };
    explained(client, written).await
}

/// Follows a VM's events until `is_done`. Its `wait` file would also block while it waits for capacity or a retry.
pub async fn follow(client: &Client, vm: &str, mut is_done: impl FnMut(&Object) -> bool) -> Result<Object, Failure> {
    let path = format!("vms/{vm}/events");
    let events = client.open(&path, open::READ_ONLY).await.map_err(at(&path))?;
    loop {
        let status = Object::of_vm(client, vm).await?;
        if is_done(&status) {
            return Ok(status);
        }
        if events.read(0).await.map_err(at(&path))?.is_empty() {
            return Err(Failure::Vm(format!("VM {vm} was deleted")));
        }
    }
}

/// Returns the VM's number.
pub async fn create(client: &Client, spec: &str) -> Result<String, Failure> {
    let path = "vms/new";
    let file = client.open(path, open::READ_WRITE).await.map_err(at(path))?;
    let number = file.write_and_read(spec.as_bytes()).await.map_err(at(path))?;
    warnings::after_new(client, "vms", spec, &number).await;
    Ok(String::from_utf8_lossy(&number).trim().to_owned())
}

/// Waits for those of the VMs that are being deleted. Each keeps its ports, addresses and quota until it is gone.
pub async fn until_deleted(client: &Client, ids: impl IntoIterator<Item = String>) {
    let wait = async {
        for id in ids {
            // An error means that it is gone, or that this client cannot see the deletion end.
            let _status = follow(client, &id, |status| status.get("state") != "deleting").await;
        }
    };
    if tokio::time::timeout(DELETE_TIMEOUT, progress::with_spinner("deleting", wait)).await.is_err() {
        warn("the deletion continues in the background; see 'blixard list state=deleting'");
    }
}

/// The volumes that are attached to it.
pub fn volume_names(vm: &Object) -> impl Iterator<Item = &str> {
    vm.value("volumes").as_array().into_iter().flatten().filter_map(|volume| volume.get("name")?.as_str())
}

/// Why the work on one of the VM's volumes makes no progress.
pub fn stalled_volume(vm: &Object) -> Option<&str> {
    vm.text("devices").filter(|progress| progress.ends_with("; retrying"))
}

/// What is being done to the VM's disks. Its volumes merge their layers after its first disk has.
pub fn disk_work(vm: &Object) -> Option<&str> {
    if vm.text("disk_job").is_none() && vm.text("devices").is_some() && stalled_volume(vm).is_none() {
        return Some("waiting for its volumes");
    }
    vm.text("disk_job")
}

/// Waits until a running VM's devices have the attributes of a `set`. Until then it refuses a snapshot or a migration.
pub async fn until_devices_are_set(
    client: &Client,
    id: &str,
    attrs: &[String],
    earlier_error: &str,
) -> Result<(), Failure> {
    let mut keys = attrs.iter().filter_map(|word| word.split('=').next());
    if !keys.any(|key| matches!(key, "disk" | "iops" | "bandwidth" | "nic" | "mount" | "size" | "backup" | "protect")) {
        return Ok(());
    }
    let Ok(vm) = tokio::time::timeout(SETTINGS_TIMEOUT, follow(client, id, has_device_settings)).await else {
        return Err(Failure::Vm(format!(
            "timed out: the change is recorded, but VM {id} does not have it yet; see its status"
        )));
    };
    let vm = vm?;
    if vm.number("pid").is_some() && vm.text("device_error").is_some_and(|error| error != earlier_error) {
        return Err(Failure::Vm(format!(
            "the change is recorded, but VM {id} reports: {}",
            vm.message("device_error")
        )));
    }
    Ok(())
}

fn has_device_settings(vm: &Object) -> bool {
    if vm.number("pid").is_none() {
        // Its next process gets them.
        return true;
    }
    vm.text("devices").is_none() && !is_growing(vm)
}

/// Only the first disk of a VM with firmware grows while it runs.
fn is_growing(vm: &Object) -> bool {
    let is_pending = vm.get("next_start").split(' ').any(|word| word.starts_with("disk="));
    is_pending && vm.text("spec/firmware").is_some() && vm.text("error").is_none()
}
