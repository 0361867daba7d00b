//! The consoles, disks, stats and ports of this host's VMs.

use super::StatLines;
use super::port_check::PortCheck;
use super::usage::VmUsageRow;
use super::vm_disks::VmDisks;
use blixard_engine_hypervisor::{Console, ConsoleLog, Instance};
use blixard_engine_state::VmId;
use blixard_text::Refusal;
use futures::future::BoxFuture;
use std::sync::Arc;

/// The host side of the files in `/vms/ID`.
pub trait LocalVms {
    /// A VM's past console output, oldest first, bounded; empty if it never ran here.
    fn console_log(&self, vm: VmId) -> Result<ConsoleLog, Refusal>;
    /// The console output up to the end of this generation; empty once two later generations have started.
    fn console_log_until(&self, _vm: VmId, _generation: u64) -> Result<ConsoleLog, Refusal> {
        Ok(ConsoleLog::default())
    }
    /// Opens a VM's serial console.
    fn console(&self, vm: VmId) -> BoxFuture<'static, Result<Console, Refusal>>;
    /// A VM's process, if it runs here.
    fn instance(&self, _vm: VmId) -> Option<Arc<dyn Instance>> {
        None
    }
    /// Export and write-back of disks; None if this host stores none.
    fn disks(&self) -> Option<&dyn VmDisks> {
        None
    }
    /// Lines for `/vms/ID/stats`: the VM's resource usage since it started on this host.
    fn vm_stats(&self, vm: VmId) -> BoxFuture<'static, Result<StatLines, Refusal>>;
    /// The rows of `/vms/ID/usage`, oldest first.
    fn vm_usage(&self, vm: VmId) -> Vec<VmUsageRow>;
    /// The newest row of each VM that is running here, in id order.
    fn newest_vm_usage(&self) -> Vec<(VmId, VmUsageRow)>;
    /// The check of published ports against this host.
    fn ports(&self) -> Option<&dyn PortCheck> {
        None
    }
}
