//! Guests that have qemu-guest-agent in place of Blixard's own agent.

use super::VmTransition;
use super::device::has_foreign_guest_devices;
use crate::{EventKind, Power, VmDraft};
use std::net::IpAddr;
use std::sync::Arc;

const ADDRESSES_MAX: usize = 16;

impl VmDraft {
    pub(super) fn qemu_ga_answered(&mut self) -> VmTransition {
        if self.power.run.started.is_none() || self.power.run.has_any_agent() || !has_foreign_guest_devices(self) {
            return VmTransition::Unchanged;
        }
        self.power.run.has_qemu_ga = true;
        self.power.error = None;
        VmTransition::Changed(EventKind::GuestReady { generation: self.power.generation })
    }
}

impl Power {
    /// What it would record after this report. None if that is no news.
    pub fn guest_addresses_after(&self, reported: &[IpAddr]) -> Option<Arc<[IpAddr]>> {
        let kept: Arc<[IpAddr]> = reported.iter().take(ADDRESSES_MAX).copied().collect();
        (self.run.has_qemu_ga && kept != self.run.guest_addresses).then_some(kept)
    }
}
