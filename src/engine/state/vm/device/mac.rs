//! The MAC addresses of guests.

use crate::{State, Vm, VmId};
use blixard_text::{Refusal, attrs::shown};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::fmt;
use std::str::FromStr;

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

    /// A hash of the VM's place in the log and its time, so that a restored cluster and its original differ. An address
    /// that is taken is skipped.
    pub(crate) fn for_new(state: &State, vm: &Vm) -> Mac {
        if !state.rules().hashes_mac_addresses() {
            return Mac::consecutive(state, vm);
        }
        let origin = format!("{} {} {}", state.cluster().unwrap_or_default(), state.seq, vm.identity());
        Mac::first_free(state, vm, hash(&origin))
    }

    /// The VM's number plus a base, which is a hash of the cluster's name and of its first VM.
    fn consecutive(state: &State, vm: &Vm) -> Mac {
        let base = match state
            .vms
            .newest()
            .filter(|newest| newest.spec.mac.is_none() && newest.mac().0 & !SUFFIX_MASK == PREFIX)
        {
            Some(newest) => newest.mac().0.wrapping_sub(newest.id.0),
            None => hash(&format!("{} {}", state.cluster().unwrap_or_default(), vm.identity())),
        };
        Mac::first_free(state, vm, base.wrapping_add(vm.id.0))
    }

    /// The address of a further NIC. It is the same if the NIC is removed and added again.
    pub(super) fn for_further(state: &State, vm: &Vm, name: &str) -> Mac {
        Mac::first_free(state, vm, hash(&format!("{} {name}", vm.mac())))
    }

    fn first_free(state: &State, vm: &Vm, suffix: u64) -> Mac {
        let mut mac = Mac(PREFIX | suffix & SUFFIX_MASK);
        while state.vms.has_mac(mac) || vm.macs().any(|own| own == mac) {
            mac = Mac(PREFIX | (mac.0 + 1) & SUFFIX_MASK);
        }
        mac
    }

    /// Checks that a guest can have this address.
    pub(crate) fn check(self) -> Result<(), Refusal> {
        let reason = match self.octets() {
            [0, 0, 0, 0, 0, 0] => "it must not be all zeros",
            [0x06 | 0xfe, ..] => "the hosts' own devices start with 06 and fe",
            [first, ..] if first & 1 == 1 => "it is a multicast address; the first byte must be even",
            _ => return Ok(()),
        };
        Err(Refusal::invalid(format!("invalid mac={self}: {reason}")))
    }

    pub fn octets(self) -> [u8; 6] {
        let [_, _, octets @ ..] = self.0.to_be_bytes();
        octets
    }
}

fn hash(text: &str) -> u64 {
    Sha256::digest(text).iter().fold(0, |hash, byte| hash << 8 | u64::from(*byte))
}

impl fmt::Display for Mac {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c, d, e, f] = self.octets();
        write!(out, "{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{f:02x}")
    }
}

impl FromStr for Mac {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<Mac, Refusal> {
        let octets: Vec<&str> = text.split([':', '-']).collect();
        let is_octet = |digits: &&str| digits.len() == 2 && digits.bytes().all(|digit| digit.is_ascii_hexdigit());
        match u64::from_str_radix(&octets.concat(), 16) {
            Ok(number) if octets.len() == 6 && octets.iter().all(is_octet) => Ok(Mac(number)),
            _ => {
                Err(Refusal::invalid(format!("invalid address '{}': expected one like 52:54:00:12:34:56", shown(text))))
            }
        }
    }
}
