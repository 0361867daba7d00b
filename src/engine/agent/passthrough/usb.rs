//! Connects a USB device of the host to its controller in a running VM.

use super::inventory;
use super::plan::UsbPlug;
use blixard_engine_host::passthrough::{PassthroughError, Root, off_thread, usb};
use blixard_engine_hypervisor::{HotPlug, HypervisorError};
use blixard_engine_state::hostdev::{HostDevice, UsbMatch};

#[derive(Debug, thiserror::Error)]
pub(super) enum AttachError {
    #[error("it is not plugged in")]
    Absent,
    #[error("{0} devices match; an admin must add serial= or port=")]
    Ambiguous(usize),
    #[error("the device belongs to hostdev {0}")]
    Taken(String),
    #[error(transparent)]
    Host(#[from] PassthroughError),
    #[error(transparent)]
    Hypervisor(#[from] HypervisorError),
}

pub(super) fn matching(wanted: &UsbMatch) -> Vec<usb::Device> {
    let mut devices = usb::devices(&Root::of_host());
    devices.retain(|device| wanted.matches(&inventory::of_usb(device)));
    devices
}

/// `naming` gives the one hostdev that gets a device, which several may match.
pub(super) async fn attach(
    hot_plug: &dyn HotPlug,
    plug: &UsbPlug,
    naming: impl Fn(&HostDevice) -> Option<String>,
) -> Result<(), AttachError> {
    let wanted = plug.wanted.clone();
    let mut found = off_thread(move || Ok(matching(&wanted))).await?;
    if let Some(key) = hot_plug.attached_usb(plug.slot).await? {
        if found.iter().any(|device| device.key == key) {
            // A second device that matches does not displace it.
            return Ok(());
        }
        hot_plug.detach_usb(plug.slot, &key).await?;
    }
    if found.len() > 1 {
        return Err(AttachError::Ambiguous(found.len()));
    }
    let device = found.pop().ok_or(AttachError::Absent)?;
    if let Some(other) = naming(&inventory::of_usb(&device)).filter(|name| *name != plug.name) {
        return Err(AttachError::Taken(other));
    }
    let key = device.key.clone();
    let descriptor = off_thread(move || device.open(&Root::of_host())).await?;
    Ok(hot_plug.attach_usb(plug.slot, &key, descriptor).await?)
}
