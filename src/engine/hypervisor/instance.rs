//! The handle to a running VM, with one trait per subject.

use crate::{
    BlockControl, BootWarning, Device, HypervisorError, MigrationChannels, ProgressCallback, SavedGuest, VmExit,
    VmProcessId, WriteFault,
};
use async_trait::async_trait;
use blixard_guest::any_agent::AnyAgent;
use blixard_guest::client::GuestClient;
use blixard_guest::qemu_ga::QemuGa;
use bytes::Bytes;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use tokio::net::UnixStream;

/// Whether a VM's virtual CPUs are running.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VcpuState {
    Running,
    Paused,
    /// A migration may have stopped them, which leaves the disks inactive until [`Power::resume`]. Only the agent
    /// infers this state: [`Power::vcpu_state`] reports it as `Paused`.
    Inactive,
    /// The hypervisor stopped them because a write failed. [`Power::resume`] repeats the write.
    Blocked(WriteFault),
}

/// A VM's resource usage since it started. A field is None if the hypervisor cannot report it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct VmStats {
    /// The sum over all disks.
    pub disks: Option<DiskStats>,
    pub memory: Option<GuestMemory>,
}

/// A guest's own last report of its memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GuestMemory {
    /// Without the caches that it can drop.
    pub used_bytes: u64,
    pub total_bytes: u64,
}

/// Disk I/O counters.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskStats {
    pub reads: u64,
    pub read_bytes: u64,
    pub writes: u64,
    pub written_bytes: u64,
    /// Operations that failed in the guest.
    pub errors: u64,
}

/// A running VM. Dropping it does not stop the VM.
#[async_trait]
pub trait Instance: Power + GuestLink + Migratable + 'static {
    /// Identifies the VM's process.
    fn record(&self) -> VmProcessId;
    /// Resolves with the reason if this handle stops working, because one of its tasks or connections has failed. The
    /// VM is unaffected: drop the handle and adopt the VM again.
    async fn failed(&self) -> String {
        std::future::pending().await
    }
    /// None if its disk is simulated.
    fn block(&self) -> Option<&dyn BlockControl> {
        None
    }
    /// None if its devices are simulated.
    fn hot_plug(&self) -> Option<&dyn HotPlug> {
        None
    }
    /// None if it has no display.
    fn screen(&self) -> Option<&dyn Screen> {
        None
    }
    /// Under user-mode networking, forwards exactly these host ports to the guest (idempotent).
    async fn forward_ports(&self, _ports: &[blixard_engine_host::net::Port]) -> Result<(), HypervisorError> {
        Ok(())
    }
    /// Connects or disconnects the network card of a guest that uses user-mode networking (idempotent).
    async fn set_link(&self, _up: bool) -> Result<(), HypervisorError> {
        Ok(())
    }
    /// Like [`Instance::set_link`], for all cards that have a tap. A loaded guest that is disconnected before it
    /// resumes is not announced to the network.
    async fn set_tap_links(&self, _up: bool) -> Result<(), HypervisorError> {
        Ok(())
    }
    /// The VM's resource usage.
    async fn stats(&self) -> Result<VmStats, HypervisorError> {
        Ok(VmStats::default())
    }
    /// The VM's process in /proc; None if it is simulated.
    fn host_pid(&self) -> Option<u32> {
        None
    }
}

/// Stopping and resuming a VM.
#[async_trait]
pub trait Power: Send + Sync {
    async fn vcpu_state(&self) -> Result<VcpuState, HypervisorError>;
    /// Stops the CPUs (idempotent).
    async fn pause(&self) -> Result<(), HypervisorError>;
    /// Resumes the CPUs (idempotent).
    async fn resume(&self) -> Result<(), HypervisorError>;
    /// Asks the guest to power off, through the guest agent or ACPI. Does not wait for the shutdown.
    async fn power_down(&self) -> Result<(), HypervisorError>;
    /// Kills the process (idempotent). Returns once the signal is sent; [`Power::exited`] waits for the exit.
    async fn kill(&self) -> Result<(), HypervisorError>;
    /// Resolves with the reason when the VM has stopped: its process has exited (pidfd), or its guest has powered off
    /// and the process is waiting to be discarded. May be awaited concurrently and repeatedly.
    async fn exited(&self) -> VmExit;
    /// Terminates the process that remains after the guest has powered off (idempotent). Returns when it has exited, or
    /// after a timeout.
    async fn discard(&self);
}

/// The guest's agent and its serial console.
#[async_trait]
pub trait GuestLink: Send + Sync {
    /// Resolves when Blixard's own guest agent first responds in this generation.
    async fn guest_ready(&self) -> Result<(), HypervisorError>;
    /// Resolves with the reset count once it exceeds `seen`. Only resets of a guest whose agent had responded are
    /// counted, since the VM was launched or adopted.
    async fn guest_reset(&self, _seen: u32) -> u32 {
        std::future::pending().await
    }
    /// Resolves with what is wrong with the current boot, once that differs from `seen`.
    async fn boot_warning(&self, _seen: Option<BootWarning>) -> Option<BootWarning> {
        std::future::pending().await
    }
    /// Waits for the guest agent to respond, and returns the connection to it.
    async fn guest(&self) -> Result<Arc<GuestClient>, HypervisorError>;
    /// Resolves when qemu-guest-agent has responded, and Blixard's own agent is not expected any more.
    async fn qemu_ga_ready(&self) {
        std::future::pending().await
    }
    /// Waits until the guest has opened the port of qemu-guest-agent, and returns the connection to it.
    async fn qemu_ga(&self) -> QemuGa {
        std::future::pending().await
    }
    /// Waits for either agent, and prefers Blixard's own.
    async fn any_agent(&self) -> Result<AnyAgent, HypervisorError> {
        tokio::select! {
            biased;
            own = self.guest() => own.map(AnyAgent::Own),
            other = self.qemu_ga() => Ok(AnyAgent::QemuGa(other)),
        }
    }
    /// Attaches to the live serial console. Earlier output is not replayed.
    async fn console(&self) -> Result<Console, HypervisorError>;
    /// Adds output that has bypassed the serial port to the console and its log.
    async fn add_to_console(&self, _output: Bytes) -> Result<(), HypervisorError> {
        Ok(())
    }
}

/// Changes the devices of a running VM. Each call is idempotent. `Permanent` means that the change was not made; after
/// any other error the call must be repeated.
#[async_trait]
pub trait HotPlug: Send + Sync {
    /// Opens the data of a disk, without showing it to the guest. For a disk that has moved, it records the new place.
    async fn open(&self, device: &Device) -> Result<(), HypervisorError>;
    /// Adds a device to the bridge, or puts one back that the guest has ejected.
    async fn plug(&self, device: &Device) -> Result<(), HypervisorError>;
    /// Asks the guest to release a device, and closes its files. A guest that does not in time may do so later.
    async fn unplug(&self, name: &str) -> Result<(), HypervisorError>;
    /// Resolves while a device is missing that has not been unplugged.
    async fn ejected(&self);
    /// Limits a disk's operations and bytes per second; 0 is no limit. A migration does not carry the limits.
    async fn limit(&self, name: &str, iops: u32, bandwidth: u64) -> Result<(), HypervisorError>;
    /// Empties a CD-ROM drive even if the guest has locked it, and inserts the file if there is one.
    async fn change_medium(&self, name: &str, iso: Option<&Path>) -> Result<(), HypervisorError>;

    /// The key of the host's device on the USB controller in this slot of the bridge. It may have been pulled out.
    async fn attached_usb(&self, _slot: u8) -> Result<Option<String>, HypervisorError> {
        Ok(None)
    }

    /// Connects an open device to that controller. The key has letters and digits.
    async fn attach_usb(&self, _slot: u8, _key: &str, _device: OwnedFd) -> Result<(), HypervisorError> {
        Err(HypervisorError::Permanent("this hypervisor does not support USB passthrough".to_owned()))
    }

    async fn detach_usb(&self, _slot: u8, _key: &str) -> Result<(), HypervisorError> {
        Ok(())
    }
}

/// The display of a running or paused VM.
#[async_trait]
pub trait Screen: Send + Sync {
    /// A PNG file.
    async fn screenshot(&self) -> Result<Vec<u8>, HypervisorError>;
    /// A new connection to the VNC server, which asks for no password.
    async fn viewer(&self) -> Result<UnixStream, HypervisorError>;
}

/// Both sides of a live migration, and of saving memory.
#[async_trait]
pub trait Migratable: Send + Sync {
    /// Sends the guest's memory and the active layer of its disk, at most at `bandwidth` bytes a second until the guest
    /// stops. On success the target has loaded the guest, and here the guest stays stopped until
    /// [`Power::resume`]. Fails if the transfer stalls or does not converge, and may be cancelled at any point.
    /// Either can leave the guest stopped too.
    async fn send_migration(
        &self,
        _channels: MigrationChannels,
        _bandwidth: Option<u64>,
        _progress: ProgressCallback<'_>,
    ) -> Result<(), HypervisorError> {
        Err(migration_unsupported())
    }
    /// Writes the state of a paused guest to a socket, and closes that. Its disks can then not be changed until it is
    /// resumed, which needs [`Migratable::abort_migration`] first.
    async fn save_memory(&self, _to: OwnedFd) -> Result<(), HypervisorError> {
        Err(migration_unsupported())
    }
    /// Reads that state from a file into a process that was launched with `is_resumed`. The guest stays paused.
    async fn load_memory(&self, _from: SavedGuest) -> Result<(), HypervisorError> {
        Err(migration_unsupported())
    }
    /// Removes the remains of a send (idempotent). Call it after a send failed or was cancelled, before resuming a
    /// guest that was sent, and after an adoption. It never resumes a guest whose send completed.
    async fn abort_migration(&self) -> Result<(), HypervisorError> {
        Ok(())
    }
    /// Receives a guest into a process that was launched with `is_incoming`. On success the disk is complete and
    /// durable, and the guest needs only [`Power::resume`], also after an adoption.
    async fn receive_migration(&self, _channels: MigrationChannels) -> Result<(), HypervisorError> {
        Err(migration_unsupported())
    }
}

/// An open console. Both channels are bounded; a slow reader loses the oldest output.
pub struct Console {
    /// Output from the guest.
    pub output: tokio::sync::broadcast::Receiver<bytes::Bytes>,
    /// Input to the guest.
    pub input: tokio::sync::mpsc::Sender<bytes::Bytes>,
}

fn migration_unsupported() -> HypervisorError {
    HypervisorError::Permanent("this hypervisor does not support live migration or saved memory".to_owned())
}
