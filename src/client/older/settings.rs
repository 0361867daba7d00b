//! The outcome of `set`.

use super::failed;
use super::request::Request;
use crate::view::{self, CloudInit, VmState};
use crate::{Error, Vm};
use blixard_api::call::WARNED_ATTRIBUTES;
use blixard_text::older_messages;
use std::time::Duration;
use tokio::time::timeout;

/// A node that is down changes its devices when it is back.
const DEVICES_TIMEOUT: Duration = Duration::from_secs(30);
/// The attributes of a VM or a volume that reach a running VM's devices.
const DEVICE_ATTRIBUTES: &[&str] = &["disk", "iops", "bandwidth", "nic", "mount", "size", "backup", "protect"];

pub(super) async fn wait(
    vm: &Vm,
    before: &view::Vm,
    request: &Request,
    warnings: &mut Vec<String>,
) -> Result<(), Error> {
    let has_keys = request.has_any(&["ssh-key"]);
    let view = vm.until(|view| !has_keys || !is_receiving_keys(view)).await?;
    let label = view.label();
    if WARNED_ATTRIBUTES.iter().any(|key| request.value(key).is_some_and(|value| !value.is_empty())) {
        warnings.extend(view.warning.clone());
    }
    let mut pending = Vec::from_iter(next_start(&view));
    if view.image_sha256.is_some() {
        // The root disk of a disk image grows at once.
        pending.retain(|word| !word.starts_with("disk="));
    }
    if !pending.is_empty() {
        warnings.push(format!("{label} needs a restart for {}", pending.join(" ")));
    }
    match view.ssh_keys.as_deref() {
        Some("pending") if has_keys => warnings.push(format!("{label} gets the keys when its guest is ready")),
        Some(outcome) if has_keys && older_messages::is_ssh_keys_failure(outcome) => {
            return Err(failed(format!("VM {label}: ssh-key= {outcome}; it is retried")));
        }
        _ => {}
    }
    wait_for_devices(vm, request, before.device_error.as_deref()).await
}

/// Until its devices have the attributes, a running VM refuses a snapshot or a migration.
pub(super) async fn wait_for_devices(vm: &Vm, request: &Request, earlier_error: Option<&str>) -> Result<(), Error> {
    if !request.has_any(DEVICE_ATTRIBUTES) {
        return Ok(());
    }
    let name = vm.name();
    let Ok(view) = timeout(DEVICES_TIMEOUT, vm.until(has_device_settings)).await else {
        let message = format!("timed out: the change is recorded, but VM {name} does not have it yet; see its status");
        return Err(Error::Unknown { message });
    };
    let view = view?;
    match view.device_error.as_deref() {
        Some(error) if view.pid.is_some() && Some(error) != earlier_error => {
            Err(failed(format!("the change is recorded, but VM {name} reports: {error}")))
        }
        _ => Ok(()),
    }
}

fn is_receiving_keys(vm: &view::Vm) -> bool {
    let is_ready = vm.state == VmState::Running && !matches!(vm.cloud_init, None | Some(CloudInit::Running));
    is_ready && vm.ssh_keys.as_deref() == Some("pending")
}

fn has_device_settings(vm: &view::Vm) -> bool {
    if vm.pid.is_none() {
        // Its next process gets them.
        return true;
    }
    // Only the first disk of a VM with firmware grows while it runs.
    let has_new_size = next_start(vm).any(|word| word.starts_with("disk="));
    let is_growing = has_new_size && vm.spec.firmware().is_some() && vm.error.is_none();
    vm.devices.is_none() && !is_growing
}

fn next_start(vm: &view::Vm) -> std::str::SplitWhitespace<'_> {
    vm.next_start.as_deref().unwrap_or_default().split_whitespace()
}
