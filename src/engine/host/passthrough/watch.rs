//! Notices USB and PCI devices that come, go or change their driver, through the kernel's uevents.

use crate::HostError;
use crate::net::netlink::Subscription;
use rustix::io::Errno;
use rustix::net::netlink::KOBJECT_UEVENT;
use rustix::net::{RecvFlags, recv};

/// The other group has udev's copies of the events.
const KERNEL_GROUP: u32 = 1;
/// More than the kernel's limit for one event.
const EVENT_BYTES: usize = 8 << 10;

#[derive(Debug)]
pub struct DeviceWatch(Subscription);

impl DeviceWatch {
    pub fn open() -> Result<DeviceWatch, HostError> {
        let events = Subscription::open(Some(KOBJECT_UEVENT), &[KERNEL_GROUP]);
        Ok(DeviceWatch(events.map_err(|error| HostError::io("cannot watch the host's devices", error))?))
    }

    /// Cancel safe.
    pub async fn changed(&self) {
        loop {
            self.0.readable().await;
            if self.drain() {
                return;
            }
        }
    }

    /// Discards the queued events. Returns whether any of them mattered, or was lost.
    pub fn drain(&self) -> bool {
        let mut buffer = vec![0; EVENT_BYTES];
        let mut has_changed = false;
        loop {
            match recv(self.0.socket(), buffer.as_mut_slice(), RecvFlags::DONTWAIT) {
                Ok((length, _)) => {
                    let mut properties = buffer.get(..length).unwrap_or_default().split(|byte| *byte == 0);
                    has_changed |= properties.any(|property| matches!(property, b"SUBSYSTEM=usb" | b"SUBSYSTEM=pci"));
                }
                Err(Errno::NOBUFS) => has_changed = true,
                Err(_) => return has_changed,
            }
        }
    }
}
