//! Changes the devices of a running VM. A device is in the VM's record for as long as its process may have it.
//!
//! `Permanent` means that a change was not made. After any other error it must be repeated.

use super::devices::{DevicePlan, iso, plan_plug, plug_name};
use super::start::prepare_device;
use crate::record::VmRecord;
use crate::volumes::device_name;
use crate::{AgentShared, network};
use blixard_engine_host::net::card_id;
use blixard_engine_hypervisor::{Device, DeviceKind, Devices, HypervisorError, Instance, LaunchSpec, ROOT_DISK};
use blixard_engine_state::vm::device::{self, DeviceChange, Plug, PlugPhase};
use blixard_engine_state::{DiskKey, Vm};
use blixard_engine_volumes::ceph::DISK;
use blixard_guest::script;
use blixard_ipam::Pool;
use blixard_text::Code;
use blixard_util::mutants::{Mutant, injected};
use std::time::Duration;
use tokio::time::timeout;

type Result<T> = std::result::Result<T, HypervisorError>;

/// How long the guest's agent may take to check or configure devices.
const AGENT_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) struct LiveVm<'a> {
    pub(super) shared: &'a AgentShared,
    pub(super) vm: &'a Vm,
    pub(super) instance: &'a dyn Instance,
}

impl LiveVm<'_> {
    pub(super) async fn change(&self, change: DeviceChange) -> Result<()> {
        let Some(plug) = self.vm.devices.plugs().iter().find(|plug| plug.pending_change() == Some(change)) else {
            return self.apply_settings().await;
        };
        let (action, changed) = match plug.phase {
            PlugPhase::Removing { force } => ("remove", self.remove(plug, force).await),
            PlugPhase::Adding | PlugPhase::Present => ("add", self.add(plug).await),
        };
        if changed.is_ok() && self.vm.power.is_guest_ready() && self.vm.power.is_running() {
            self.configure_guest(|other| other == plug && plug.phase == PlugPhase::Adding).await;
        } else if changed.is_ok() {
            let mut record = self.record()?;
            record.unconfigured.retain(|slot| *slot != plug.slot);
            record.unconfigured.push(plug.slot);
            self.shared.records.write(&record).map_err(unfinished)?;
        }
        changed.map_err(|error| match error {
            HypervisorError::Permanent(reason) => refused(format!("cannot {action} '{}': {reason}", plug.name())),
            other => other,
        })
    }

    /// Plugs the devices again that the guest has ejected, and sets the limits, which a new process lacks.
    pub(super) async fn restore(&self) -> Result<()> {
        let Some(hot_plug) = self.instance.hot_plug() else { return Ok(()) };
        for plug in self.vm.devices.plugs().iter().filter(|plug| plug.phase == PlugPhase::Present) {
            self.plug(plug).await?;
        }
        for (name, iops, bandwidth) in self.limits().into_iter().filter(|(_, iops, bytes)| *iops > 0 || *bytes > 0) {
            hot_plug.limit(&name, iops, bandwidth).await?;
        }
        Ok(())
    }

    /// Configures the devices that were plugged while the guest was paused or not ready, or after a boot all of them.
    /// The others stay as the guest's administrator has left them.
    pub(super) async fn catch_up(&self, has_booted: bool) {
        let slots = self.record().map(|record| record.unconfigured).unwrap_or_default();
        if !slots.is_empty() || has_booted && !self.vm.devices.plugs().is_empty() {
            self.configure_guest(|plug| plug.phase == PlugPhase::Present && (has_booted || slots.contains(&plug.slot)))
                .await;
        }
        if !slots.is_empty()
            && let Ok(record) = self.record()
        {
            // After a failure they are configured once more.
            let _best_effort = self.shared.records.write(&VmRecord { unconfigured: Vec::new(), ..record });
        }
    }

    /// Gives the selected NICs their addresses, and the volumes their links if the guest has no udev.
    async fn configure_guest(&self, is_selected: impl Fn(&Plug) -> bool) {
        let state = self.shared.engine.state();
        let line = |plug: &Plug| {
            if plug.volume().is_some() {
                return Some(format!("disk {}\n", plug.name()));
            }
            // The guest's own drivers find a device of the host.
            let nic = plug.nic()?;
            let pool = state.ipam.pool(&nic.spec.pool)?;
            let mtu = pool.mtu().unwrap_or(blixard_ipam::ETHERNET_MTU);
            Some(format!("nic {} {}/{} {mtu}\n", nic.mac, nic.ip, pool.network().prefix()))
        };
        let input: String = self.vm.devices.plugs().iter().filter(|plug| is_selected(plug)).filter_map(line).collect();
        let Ok(Ok(guest)) = timeout(AGENT_TIMEOUT, self.instance.guest()).await else { return };
        let argv = ["/bin/sh", "-c", include_str!("configure-devices.sh")];
        if let Err(error) = script::run(&guest, &argv, &input, AGENT_TIMEOUT).await {
            blixard_util::warn!(vm = %self.vm.id, %error, "the guest has to configure its devices itself");
        }
    }

    async fn add(&self, plug: &Plug) -> Result<()> {
        let plugged = self.plug(plug).await;
        if matches!(plugged, Err(HypervisorError::Permanent(_))) {
            self.remove(plug, true).await.map_err(unfinished)?;
        }
        plugged
    }

    async fn plug(&self, plug: &Plug) -> Result<()> {
        let mut record = self.record()?;
        let name = plug_name(plug);
        if record.machine.devices.get(&name).is_none() {
            let prepared = self.prepare(&record.machine, plug).await.map_err(refused)?;
            record.machine.devices.list.extend(prepared);
            self.shared.records.write(&record).map_err(refused)?;
        }
        let Some((hot_plug, device)) = self.instance.hot_plug().zip(record.machine.devices.get(&name)) else {
            return Ok(());
        };
        if let Some(id) = plug.volume().filter(|_| device.is_on_ceph() && plug.phase == PlugPhase::Adding) {
            hot_plug.open(device).await?;
            let volumes = &self.shared.volumes;
            let admitted = async {
                volumes
                    .admit_writer(self.vm, &[(&volumes.reach(&volumes.disk(DiskKey::Named(id))?).await?, DISK)])
                    .await
            };
            admitted.await.map_err(refused)?;
        }
        hot_plug.plug(device).await
    }

    async fn prepare(&self, machine: &LaunchSpec, plug: &Plug) -> Result<Vec<Device>> {
        let LiveVm { shared, vm, .. } = *self;
        let state = shared.engine.state();
        let link_settings = |pool: &Pool| network::link_settings(&shared.network, &state, pool);
        let plan = plan_plug(&state, vm, shared.options.node, plug, link_settings);
        let DevicePlan { name, address, backend } = plan.ok_or_else(|| refused("its pool is gone"))?;
        let kind = prepare_device(shared, vm, &LaunchSpec { is_incoming: false, ..machine.clone() }, backend).await?;
        if plug.nic().is_some() {
            network::prepare(&shared.network, vm.id.0).await?;
        }
        let devices = Devices { layout: machine.devices.layout, list: vec![Device { name, address, kind }] };
        Ok(shared.hypervisor.tune(devices).await?.list)
    }

    async fn remove(&self, plug: &Plug, force: bool) -> Result<()> {
        let mut record = self.record()?;
        let name = plug_name(plug);
        if let Some(hot_plug) = self.instance.hot_plug().filter(|_| record.machine.devices.get(&name).is_some()) {
            if !force && plug.volume().is_some() && self.vm.power.is_guest_ready() {
                self.check_unused(plug.name()).await?;
            }
            if !injected(Mutant::VolumeKeptOpen) {
                hot_plug.unplug(&name).await?;
            }
            if let Some(id) = plug.volume()
                && let Err(error) = self.shared.volumes.revoke_key(id).await
            {
                blixard_util::warn!(vm = %self.vm.id, %error, "its key for a volume stays valid until that is used again");
            }
        }
        record.machine.devices.list.retain(|device| device.name != name);
        self.shared.records.write(&record).map_err(unfinished)?;
        if plug.nic().is_some() {
            self.shared.host.net.remove_tap(card_id(self.vm.id.0, plug.slot)).await.map_err(unfinished)?;
        }
        Ok(())
    }

    async fn check_unused(&self, serial: &str) -> Result<()> {
        let check = async { Some(self.instance.guest().await.ok()?.write_ctl(&format!("unused {serial}")).await) };
        let problem = match timeout(AGENT_TIMEOUT, check).await {
            Ok(Some(Ok(()))) => return Ok(()),
            Ok(Some(Err(error))) if error.is_refused_with(Code::Busy) => "the guest has it mounted or in use",
            _ => "the guest's agent cannot tell whether it is mounted",
        };
        Err(refused(format!("{problem}; unmount it, or add force=yes")))
    }

    async fn apply_settings(&self) -> Result<()> {
        let Some((hot_plug, block)) = self.instance.hot_plug().zip(self.instance.block()) else { return Ok(()) };
        let state = self.shared.engine.state();
        let mut record = self.record()?;
        for drive in &self.vm.devices().list {
            let device::DeviceKind::Cdrom { image } = &drive.kind else { continue };
            let wanted =
                image.as_ref().map(|name| iso(&state, self.vm, name, &self.shared.options)).transpose()?.flatten();
            match record.machine.devices.list.iter_mut().find(|device| device.name == drive.name()) {
                Some(Device { name, kind: DeviceKind::Cdrom(current), .. }) if *current != wanted => {
                    hot_plug.change_medium(name, wanted.as_deref()).await?;
                    *current = wanted;
                    self.shared.records.write(&record).map_err(unfinished)?;
                }
                None if wanted.is_some() => return Err(refused("it was started without that drive; restart it")),
                Some(_) | None => {}
            }
        }
        for (name, iops, bandwidth) in self.limits() {
            hot_plug.limit(&name, iops, bandwidth).await?;
        }
        for volume in state.volumes.plugged_into(self.vm) {
            block.grow(&device_name(DiskKey::Named(volume.id)), volume.settings.bytes).await?;
        }
        Ok(())
    }

    /// The name, `iops=` and `bandwidth=` of each disk.
    fn limits(&self) -> Vec<(String, u32, u64)> {
        let state = self.shared.engine.state();
        let spec = &self.vm.spec;
        let root = (ROOT_DISK.to_owned(), spec.iops.unwrap_or_default(), spec.bandwidth.unwrap_or_default());
        let volumes = state.volumes.plugged_into(self.vm);
        let named = volumes
            .map(|volume| (device_name(DiskKey::Named(volume.id)), volume.settings.iops, volume.settings.bandwidth));
        spec.disk_bytes.map(|_| root).into_iter().chain(named).collect()
    }

    fn record(&self) -> Result<VmRecord> {
        self.shared.records.read(self.vm.id.0).map_err(unfinished)?.ok_or_else(|| unfinished("its record is missing"))
    }
}

fn refused(error: impl ToString) -> HypervisorError {
    HypervisorError::Permanent(error.to_string())
}

fn unfinished(error: impl ToString) -> HypervisorError {
    HypervisorError::Transient(error.to_string())
}
