//! Access to the agents in the guests of this host.

use blixard_engine_state::Guest;
use blixard_engine_state::VmId;
use blixard_guest::client::GuestClient;
use blixard_guest::qemu_ga::QemuGa;
use blixard_text::Refusal;
use futures::future::BoxFuture;
use std::sync::Arc;

/// Connects the tree to guest agents.
pub trait GuestAccess {
    /// The text of its file `denied`.
    fn denied(&self, _guest: Guest) -> BoxFuture<'static, String> {
        Box::pin(async { String::new() })
    }

    /// This node's lines of the VM's file `requests`.
    fn requests(&self, _vm: VmId) -> BoxFuture<'static, String> {
        Box::pin(async { String::new() })
    }

    /// Wakes a VM of any node if it sleeps, and waits for that. It does nothing in any other state. The caller sets the
    /// deadline.
    fn keep_awake(&self, _vm: VmId) -> BoxFuture<'_, Result<Awake, Refusal>> {
        Box::pin(async { Ok(Box::new(()) as Awake) })
    }

    /// Waits until the agent in a VM on this host is connected. The caller sets the deadline, and must not keep the
    /// result: that would keep the connection open after the guest has reset.
    fn guest(&self, vm: VmId) -> BoxFuture<'static, Result<Arc<GuestClient>, Refusal>>;

    /// Like [`GuestAccess::guest`], for qemu-guest-agent.
    fn qemu_ga(&self, _vm: VmId) -> BoxFuture<'static, QemuGa> {
        Box::pin(std::future::pending())
    }

    /// Makes the guest ready for a user's command, and returns the variables to add. The caller sets the deadline.
    fn prepare_exec(&self, vm: VmId) -> BoxFuture<'_, Result<Vec<(String, String)>, Refusal>>;
}

/// Until it is dropped, this node does not put the VM to sleep.
pub type Awake = Box<dyn Send + Sync>;
