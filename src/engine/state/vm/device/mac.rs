//! The MAC addresses of guests.

use crate::{State, Vm, VmId};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::fmt;

/// Locally administered, and different from the prefixes of older VMs (52), bridges (06) and taps (fe).
const PREFIX: u64 = 0x5a << 40;
const SUFFIX_MASK: u64 = (1 << 40) - 1;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Mac(u64);

impl Mac {
    /// QEMU's prefix and the VM's number, and so the same in every cluster.
    pub(super) fn under_older_rules(vm: VmId) -> Mac {
        Mac(0x5254_0000_0000 | vm.0 & 0xff_ffff)
    }

    /// The cluster's base plus the VM's number. All VMs with the prefix share one base, so no two collide. The base
    /// is a hash of the cluster's name, which may be the default, and of the time at which the first was created.
    pub(crate) fn for_new(state: &State, vm: &Vm) -> Mac {
        let base = match state.vms.newest().filter(|newest| newest.mac().0 & !SUFFIX_MASK == PREFIX) {
            Some(newest) => newest.mac().0.wrapping_sub(newest.id.0),
            None => {
                let hash = Sha256::digest(format!("{} {}", state.cluster().unwrap_or_default(), vm.identity()));
                hash.iter().fold(0, |base, byte| base << 8 | u64::from(*byte))
            }
        };
        Mac(PREFIX | base.wrapping_add(vm.id.0) & SUFFIX_MASK)
    }

    pub fn octets(self) -> [u8; 6] {
        let [_, _, octets @ ..] = self.0.to_be_bytes();
        octets
    }
}

impl fmt::Display for Mac {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c, d, e, f] = self.octets();
        write!(out, "{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{f:02x}")
    }
}
