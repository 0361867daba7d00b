//! The parts of a launch that a process must repeat to continue a guest, and cannot derive from the replicated state.

use super::devices::Backend;
use super::start::StartPlan;
use blixard_engine_hypervisor::{CpuSpec, HypervisorError, LaunchSpec};
use blixard_engine_state::Vm;
use blixard_engine_state::vm::device::Device;
use serde::{Deserialize, Serialize};

/// Migrations and saved memory hold it as JSON, so fields are only added.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Hardware {
    cpus: u32,
    memory_bytes: u64,
    machine_type: Option<String>,
    cpu: Option<CpuSpec>,
    mtu: Option<u16>,
    pub(crate) has_tap: bool,
    /// The VM's devices that the guest was started without, such as the drive of a lost ISO.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    absent_devices: Vec<String>,
}

impl Hardware {
    pub(crate) fn of(vm: &Vm, machine: LaunchSpec) -> Hardware {
        let is_absent = |name: &String| machine.devices.get(name).is_none();
        Hardware {
            cpus: machine.cpus,
            memory_bytes: machine.memory_bytes,
            mtu: machine.devices.nic().and_then(|nic| nic.mtu),
            has_tap: machine.devices.tap().is_some(),
            absent_devices: vm.devices().list.iter().map(Device::name).filter(is_absent).collect(),
            machine_type: machine.machine_type,
            cpu: machine.cpu,
        }
    }

    /// The size of the guest's memory in its process.
    pub(crate) fn ram_bytes(&self) -> u64 {
        self.memory_bytes.saturating_add(self.cpu.as_ref().map_or(0, |cpu| cpu.memory_padding_bytes))
    }

    /// Turns the plan of a boot into that of a process that waits for the guest.
    pub(crate) fn apply(self, vm: &Vm, mut plan: StartPlan) -> Result<StartPlan, HypervisorError> {
        let Hardware { cpus, memory_bytes, machine_type, cpu, mtu, absent_devices, .. } = self;
        plan.machine = LaunchSpec { cpus, memory_bytes, machine_type, cpu, is_incoming: true, ..plan.machine };
        plan.devices.retain(|device| !absent_devices.contains(&device.name));
        if plan.devices.len() + absent_devices.len() != vm.devices().list.len() + vm.devices.plugs().len() {
            return Err(HypervisorError::Permanent("no node has a good copy of the ISO in its drive".to_owned()));
        }
        for device in &mut plan.devices {
            if let Backend::Tap(nic, _, card) = &mut device.backend
                && *card == vm.id.0
            {
                nic.mtu = mtu;
            }
        }
        Ok(plan)
    }
}
