//! A VM's network cards. The first is described by `pool=`, `ip=` and `mac=`, and each further one by a `nic=`.

use super::plug::drop_plugs;
use super::{Mac, PlugPhase, Plugged};
use crate::attr_table::syntax::{Syntax, parse_address};
use crate::transaction::Transaction;
use crate::vm::spec::BANDWIDTH;
use crate::{ObjectKind, Vm, VmDevices, VmDraft, VmSpec};
use blixard_text::attrs::shown;
use blixard_text::{Refusal, name, size};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

/// The most NICs of a VM after its first.
pub const FURTHER_NICS_MAX: usize = 7;
/// The name of the first NIC.
pub const FIRST_NIC: &str = "net";

/// `NAME,pool=POOL[,ip=ADDRESS][,bandwidth=SIZE]`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NicSpec {
    pub name: String,
    pub pool: String,
    pub ip: Option<IpAddr>,
    /// Bytes per second in each direction; 0 is no limit.
    pub bandwidth: u64,
}

/// A NIC with the addresses that it was given.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmNic {
    pub spec: NicSpec,
    pub ip: IpAddr,
    pub mac: Mac,
}

impl Vm {
    /// All its NICs with their slots. The first has slot 0.
    pub fn nics(&self) -> impl Iterator<Item = (u8, VmNic)> {
        let bandwidth = self.spec.nic_bandwidth.unwrap_or_default();
        let spec =
            NicSpec { name: FIRST_NIC.to_owned(), pool: self.spec.pool().to_owned(), ip: self.spec.ip, bandwidth };
        let first = self.ip.map(|ip| (0, VmNic { spec, ip, mac: self.mac() }));
        first.into_iter().chain(self.devices.plugs.iter().filter_map(|plug| Some((plug.slot, plug.nic()?.clone()))))
    }

    pub(in crate::vm) fn macs(&self) -> impl Iterator<Item = Mac> {
        self.devices.plugs.iter().filter_map(|plug| Some(plug.nic()?.mac)).chain([self.mac()])
    }
}

impl VmDevices {
    pub(super) fn staying_nics(&self) -> impl Iterator<Item = &VmNic> {
        self.plugs.iter().filter(|plug| !matches!(plug.phase, PlugPhase::Removing { .. })).filter_map(|plug| plug.nic())
    }
}

/// Adds, changes and removes NICs so that the VM has these.
pub(in crate::vm) fn set_nics(tx: &mut Transaction<'_>, vm: &mut VmDraft, wanted: &[NicSpec]) -> Result<(), Refusal> {
    let is_same = |spec: &NicSpec, nic: &VmNic| {
        spec.name == nic.spec.name && spec.pool == nic.spec.pool && spec.ip.is_none_or(|ip| ip == nic.ip)
    };
    let mut unwanted = Vec::new();
    for plug in &mut vm.devices.plugs {
        let Plugged::Nic(nic) = &mut plug.device else { continue };
        match wanted.iter().find(|spec| is_same(spec, nic)) {
            Some(spec) => nic.spec = spec.clone(),
            None => unwanted.push(plug.slot),
        }
    }
    for slot in &unwanted {
        vm.admit_plugging(tx.state)?;
        vm.unplug(*slot, false)?;
    }
    if !vm.power.is_active() {
        drop_plugs(tx, vm, |plug| unwanted.contains(&plug.slot));
    }
    for spec in wanted {
        if !vm.devices.staying_nics().any(|nic| nic.spec == *spec) {
            add(tx, vm, spec)?;
        }
    }
    Ok(())
}

fn add(tx: &mut Transaction<'_>, vm: &mut VmDraft, spec: &NicSpec) -> Result<(), Refusal> {
    if let Some((_, old)) = vm.nics().find(|(_, old)| old.spec.name == spec.name || old.spec.pool == spec.pool) {
        let name = old.spec.name;
        return Err(Refusal::busy(format!("NIC '{name}' is busy: the guest still has it; remove it and wait first")));
    }
    vm.admit_plugging(tx.state)?;
    tx.check_may_enter(&spec.pool)?;
    let ip = tx.state.ipam.allocate(&spec.pool, vm.id.0, spec.ip, tx.cx.now, tx.cx.seq)?;
    tx.cx.touch(ObjectKind::Pool);
    vm.plug(Plugged::Nic(VmNic { spec: spec.clone(), ip, mac: Mac::for_further(tx.state, vm, &spec.name) }))
}

impl VmSpec {
    /// Two cards in one network would answer for each other's addresses.
    pub(in crate::vm) fn check_nics(&self) -> Result<(), Refusal> {
        for (position, nic) in self.nics.iter().enumerate() {
            name::check(&nic.name).and(name::check(&nic.pool))?;
            BANDWIDTH.check("bandwidth", &nic.bandwidth)?;
            let earlier = || self.nics.iter().take(position);
            if nic.name == FIRST_NIC || earlier().any(|other| other.name == nic.name) {
                return Err(Refusal::exists(format!(
                    "a NIC called '{}' exists already; choose another name",
                    nic.name
                )));
            }
            if nic.pool == self.pool() || earlier().any(|other| other.pool == nic.pool) {
                return Err(Refusal::exists(format!(
                    "a NIC in the pool '{}' exists already; each needs its own",
                    nic.pool
                )));
            }
        }
        Ok(())
    }
}

impl FromStr for NicSpec {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<NicSpec, Refusal> {
        let form = "NAME,pool=POOL[,ip=ADDRESS][,bandwidth=SIZE]";
        let invalid = || Refusal::invalid(format!("invalid NIC '{}': the form is {form}", shown(text)));
        let mut parts = text.split(',');
        let mut nic = NicSpec { name: parts.next().unwrap_or_default().to_owned(), ..NicSpec::default() };
        for part in parts {
            match part.split_once('=') {
                Some(("pool", pool)) => pool.clone_into(&mut nic.pool),
                Some(("ip", ip)) => nic.ip = Some(parse_address(ip)?),
                Some(("bandwidth", bytes)) => nic.bandwidth = size::parse(bytes)?,
                _ => return Err(invalid()),
            }
        }
        if nic.pool.is_empty() {
            Err(invalid())
        } else {
            name::check(&nic.name).and(name::check(&nic.pool)).map(|()| nic)
        }
    }
}

impl fmt::Display for NicSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{},pool={}", self.name, self.pool)?;
        self.ip.iter().try_for_each(|ip| write!(f, ",ip={ip}"))?;
        if self.bandwidth > 0 { write!(f, ",bandwidth={}", size::print(self.bandwidth)) } else { Ok(()) }
    }
}
