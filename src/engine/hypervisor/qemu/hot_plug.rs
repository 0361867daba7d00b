//! The devices of a running QEMU. A device is plugged with the arguments that a launch would give it, so the target of
//! a migration builds the same hardware.

use super::devices::disk::{is_layer_of, layer_order};
use super::devices::{of_device, slot_id};
use super::qmp::{self, BlockInfo, Monitor};
use super::{Accelerator, disk_chain, disk_links};
use crate::{Address, Device, DeviceKind, Devices, HotPlug, HypervisorError, LaunchSpec};
use async_trait::async_trait;
use parking_lot::{Mutex, MutexGuard};
use serde_json::{Value, json};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

type Result<T> = std::result::Result<T, HypervisorError>;

/// How long a guest may take to release a device.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(20);
/// A guest that is booting misses a request.
const REQUEST_INTERVAL: Duration = Duration::from_secs(2);
/// QEMU lets go of a deleted device's disk a moment later, without an event.
const CLOSE_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug)]
pub(super) struct LiveDevices {
    monitor: Arc<Monitor>,
    /// With the devices that QEMU has or may have now.
    spec: Mutex<LaunchSpec>,
}

impl LiveDevices {
    pub(super) fn new(monitor: Arc<Monitor>, spec: LaunchSpec) -> LiveDevices {
        LiveDevices { monitor, spec: Mutex::new(spec) }
    }

    pub(super) fn current(&self) -> Devices {
        self.spec().devices.clone()
    }

    pub(super) fn spec(&self) -> MutexGuard<'_, LaunchSpec> {
        self.spec.lock()
    }

    async fn has_all(&self, ids: &[String]) -> Result<bool> {
        let present = self.monitor.execute(qmp::QomList { path: "/machine/peripheral" }).await?;
        Ok(ids.iter().all(|id| present.iter().any(|device| device.name == *id)))
    }

    /// The open layers of a disk, newest first.
    async fn layers(&self, name: &str) -> Result<Vec<String>> {
        let mut nodes = disk_chain::node_names(&self.monitor).await?;
        nodes.retain(|node| is_layer_of(name, node));
        nodes.sort_by_key(|node| std::cmp::Reverse(layer_order(node)));
        Ok(nodes)
    }

    /// Only the human monitor takes the syntax of the command line.
    async fn run(&self, command: &str, argument: &str) -> Result<()> {
        let output =
            self.monitor.execute(qmp::HumanMonitorCommand { command_line: &format!("{command} {argument}") }).await?;
        if output.contains("Error") { Err(refused(output.trim())) } else { Ok(()) }
    }

    async fn await_release(&self, id: String) -> Result<()> {
        let mut events = self.monitor.events();
        while self.has_all(std::slice::from_ref(&id)).await? {
            // QEMU refuses this while an earlier request is pending.
            let _ = self.monitor.execute(qmp::DeviceDel { id: &id }).await;
            let _elapsed = timeout(REQUEST_INTERVAL, events.recv()).await;
        }
        Ok(())
    }

    async fn drives(&self) -> Result<impl Iterator<Item = BlockInfo>> {
        Ok(self.monitor.execute(qmp::QueryBlock {}).await?.into_iter())
    }
}

#[async_trait]
impl HotPlug for LiveDevices {
    async fn open(&self, device: &Device) -> Result<()> {
        let spec = {
            let mut spec = self.spec();
            spec.devices.list.retain(|known| known.name != device.name);
            spec.devices.list.push(device.clone());
            spec.clone()
        };
        match device.source() {
            Some(source) if self.layers(&device.name).await?.is_empty() => {
                disk_chain::open(&self.monitor, &spec, &device.name, source, Value::Null).await
            }
            _ => Ok(()),
        }
    }

    async fn plug(&self, device: &Device) -> Result<()> {
        let name = &device.name;
        self.open(device).await?;
        if self.has_all(id_of(device).as_slice()).await? {
            return Ok(());
        }
        let spec = self.spec().clone();
        let is_kvm = spec.cpu.as_ref().is_some_and(|cpu| cpu.accelerator == Accelerator::Kvm.name());
        // A disk that the guest has ejected is still open, and snapshots may have renamed its top.
        let top = self.layers(name).await?.into_iter().next();
        for (option, value) in of_device(device, 0, if is_kvm { Accelerator::Kvm } else { Accelerator::Tcg }, &spec) {
            match (option, &top) {
                ("-blockdev" | "-object", _) => {}
                ("-netdev", _) => {
                    let _absent = self.monitor.execute(qmp::NetdevDel { id: name }).await;
                    self.run("netdev_add", &value).await?;
                }
                (_, Some(top)) => {
                    self.run("device_add", &value.replace(&format!("drive={name}"), &format!("drive={top}"))).await?
                }
                (_, None) => self.run("device_add", &value).await?,
            }
        }
        Ok(())
    }

    async fn unplug(&self, name: &str) -> Result<()> {
        let Some(id) = self.spec().devices.get(name).and_then(id_of) else { return Ok(()) };
        let kept = |_| {
            let seconds = RELEASE_TIMEOUT.as_secs();
            HypervisorError::Permanent(format!(
                "the guest did not release it within {seconds}s; stop the VM to remove it"
            ))
        };
        timeout(RELEASE_TIMEOUT, self.await_release(id)).await.map_err(kept)??;
        let _absent = self.monitor.execute(qmp::NetdevDel { id: name }).await;
        while let layers @ [_, ..] = self.layers(name).await?.as_slice() {
            for node_name in layers {
                // It refuses a layer that is in use, or that has been closed with the one above it.
                let _ = self.monitor.execute(qmp::BlockdevDel { node_name }).await;
            }
            sleep(CLOSE_INTERVAL).await;
        }
        let mut spec = self.spec();
        disk_links::remove(&spec.run_dir, |node| is_layer_of(name, node));
        spec.devices.list.retain(|device| device.name != name);
        Ok(())
    }

    async fn ejected(&self) {
        let ids = Vec::from_iter(self.spec().devices.list.iter().filter_map(id_of));
        let mut events = self.monitor.events();
        while ids.is_empty() || self.has_all(&ids).await != Ok(false) {
            while events.recv().await.is_ok_and(|event| !matches!(event, qmp::QmpEvent::DeviceDeleted)) {}
        }
    }

    async fn limit(&self, name: &str, iops: u32, bandwidth: u64) -> Result<()> {
        let is_disk = |drive: &BlockInfo| drive.inserted.as_ref().is_some_and(|top| is_layer_of(name, &top.node_name));
        // A merge puts a filter on top of the layers for a while.
        let hidden = || HypervisorError::Transient(format!("QEMU reports no disk '{name}'"));
        let id = self.drives().await?.find(is_disk).ok_or_else(hidden)?.qdev;
        let options =
            json!({"id": id, "iops": iops, "bps": bandwidth, "iops_rd": 0, "iops_wr": 0, "bps_rd": 0, "bps_wr": 0});
        self.monitor.execute(qmp::BlockSetIoThrottle { options }).await.map(drop)
    }

    async fn change_medium(&self, name: &str, iso: Option<&Path>) -> Result<()> {
        // The drives have no ids. QEMU lists them in the order of its arguments.
        let own = self.current().list.into_iter().filter(|device| matches!(device.kind, DeviceKind::Cdrom(_)));
        let mut drives = self.drives().await?.filter(|drive| drive.tray_open.is_some()).zip(own);
        let (drive, _) = drives.find(|(_, own)| own.name == name).ok_or_else(|| refused("no such drive"))?;
        let file = iso.map(std::fs::File::open).transpose().map_err(refused)?;
        self.monitor.execute(qmp::Eject { id: &drive.qdev, force: true }).await?;
        // An open file would keep its space after the image is deleted.
        let _absent = self.monitor.execute(qmp::BlockdevDel { node_name: name }).await;
        let old_set = drive.inserted.and_then(|old| old.file.strip_prefix("/dev/fdset/")?.parse().ok());
        if let Some(fdset_id) = old_set {
            let _absent = self.monitor.execute(qmp::RemoveFd { fdset_id }).await;
        }
        let Some(file) = file else { return Ok(()) };
        let fdset_id = self.monitor.add_fd(file.into()).await?;
        let filename = &format!("/dev/fdset/{fdset_id}");
        let insert =
            qmp::BlockdevChangeMedium { id: &drive.qdev, filename, format: "raw", read_only_mode: "read-only" };
        self.monitor.execute(insert).await.map(drop)
    }

    async fn attached_usb(&self, slot: u8) -> Result<Option<String>> {
        let prefix = usb_id(slot, "");
        let present = self.monitor.execute(qmp::QomList { path: "/machine/peripheral" }).await?;
        Ok(present.iter().find_map(|device| device.name.strip_prefix(&prefix)).map(str::to_owned))
    }

    async fn attach_usb(&self, slot: u8, key: &str, device: OwnedFd) -> Result<()> {
        let fdset_id = self.monitor.add_fd(device).await?;
        let (id, controller) = (usb_id(slot, key), slot_id(slot));
        let usb_host = format!("usb-host,id={id},bus={controller}.0,hostdevice=/dev/fdset/{fdset_id}");
        let added = self.run("device_add", &usb_host).await;
        // The device has its own copy of the descriptor.
        let _absent = self.monitor.execute(qmp::RemoveFd { fdset_id }).await;
        added
    }

    async fn detach_usb(&self, slot: u8, key: &str) -> Result<()> {
        self.monitor.execute(qmp::DeviceDel { id: &usb_id(slot, key) }).await.map(drop)
    }
}

fn usb_id(slot: u8, key: &str) -> String {
    format!("host-usb{slot}-{key}")
}

fn id_of(device: &Device) -> Option<String> {
    if let Address::Bridge(slot) = device.address { Some(slot_id(slot)) } else { None }
}

fn refused(error: impl ToString) -> HypervisorError {
    HypervisorError::Permanent(error.to_string())
}
