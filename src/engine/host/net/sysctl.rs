//! Turns on the packet forwarding that NAT and published ports need, and the counters that `idle=` needs. Restores the
//! settings afterwards.
//!
//! A host that forwards by its administrator's choice is left alone. On any other host, forwarding is turned on and the
//! ruleset restricts it to guests' traffic. IPv4 forwarding is set per interface, so `net.ipv4.ip_forward` still
//! shows the administrator's choice: if Docker sets it later, the restriction is lifted. IPv6 has only a global switch.

use super::names::{DEVICE_PREFIX, Names};
use super::netlink::Subscription;
use super::topology::Topology;
use crate::HostError;
use crate::files::ignore_missing;
use crate::process::boot_id;
use blixard_util::atomic_file;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

const ROOT: &str = "/proc/sys/net";
const IPV4_FORWARDING: &str = "ipv4/ip_forward";
const IPV6_FORWARDING: &str = "ipv6/conf/all/forwarding";
const CONNECTION_COUNTERS: &str = "netfilter/nf_conntrack_acct";
/// The original values, in the data directory.
const JOURNAL: &str = "sysctls.json";
/// RTNLGRP_IPV4_NETCONF and RTNLGRP_IPV6_NETCONF report new interfaces and changes to forwarding.
const NETCONF_GROUPS: &[u32] = &[24, 25];

pub(super) fn read(setting: &str) -> Option<String> {
    std::fs::read_to_string(Path::new(ROOT).join(setting)).ok().map(|value| value.trim().to_owned())
}

/// Sets a value below /proc/sys/net. A missing setting is no error: its interface is gone, or the host has no IPv6.
pub(super) fn write(setting: &str, value: &str) -> io::Result<()> {
    if read(setting).as_deref() == Some(value) {
        return Ok(());
    }
    ignore_missing(std::fs::write(Path::new(ROOT).join(setting), value))
}

pub(super) fn failed(setting: &str, error: &io::Error) -> HostError {
    HostError::io(format_args!("cannot set {ROOT}/{setting}"), error)
}

/// True if a name can stand between quotes in a rule with its literal meaning.
pub(super) fn is_plain(interface: &str) -> bool {
    interface.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-@".contains(&byte))
}

/// The host's own interfaces in one family.
fn host_interfaces(family: &str) -> impl Iterator<Item = String> {
    let entries = std::fs::read_dir(format!("{ROOT}/{family}/conf")).into_iter().flatten().flatten();
    let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
    names.filter(|name| !["all", "default", "lo"].contains(&name.as_str()) && !name.starts_with(DEVICE_PREFIX))
}

/// The forwarding that this node turns on, and that its ruleset must therefore restrict.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct EnabledForwarding {
    /// The host's interfaces that are opened for IPv4 beside this node's bridges. None if IPv4 is left alone.
    pub(super) ipv4: Option<Vec<String>>,
    /// Whether IPv6 is opened, which affects all interfaces.
    pub(super) ipv6: bool,
}

/// The settings that a topology needs.
#[derive(Debug, Default)]
pub(super) struct SysctlPlan {
    /// In the order in which they must be set.
    values: Vec<(String, &'static str)>,
    pub(super) opened: EnabledForwarding,
}

/// The original values of changed settings. They are void after a reboot.
#[derive(Debug, Default, Serialize, Deserialize)]
struct SysctlJournal {
    boot_id: String,
    originals: BTreeMap<String, String>,
}

/// The settings that this node has changed.
#[derive(Debug)]
pub(super) struct Sysctls {
    file: PathBuf,
    journal: SysctlJournal,
    changes: Option<Subscription>,
}

impl Sysctls {
    pub(super) fn open(data: &Path) -> Sysctls {
        let (file, boot_id) = (data.join(JOURNAL), boot_id().unwrap_or_default());
        let stored = std::fs::read(&file).ok().and_then(|text| serde_json::from_slice::<SysctlJournal>(&text).ok());
        let originals = stored.filter(|stored| stored.boot_id == boot_id).unwrap_or_default().originals;
        Sysctls { file, journal: SysctlJournal { boot_id, originals }, changes: None }
    }

    /// Decides which settings are needed. Changes none.
    pub(super) fn plan(&mut self, names: &Names, topology: &Topology) -> SysctlPlan {
        let routed: Vec<_> = topology.nat_pools().chain(topology.publishing_pools()).collect();
        self.watch(!routed.is_empty());
        let mut plan = SysctlPlan::default();
        let bridges: Vec<_> =
            routed.iter().filter(|(_, pool)| pool.network.is_ipv4()).map(|(id, _)| names.bridge(*id)).collect();
        if !bridges.is_empty() && read(IPV4_FORWARDING).as_deref() == Some("0") {
            self.plan_ipv4(&mut plan, &bridges);
        }
        if routed.iter().any(|(_, pool)| pool.network.is_ipv6()) && self.was(IPV6_FORWARDING, "0") {
            self.plan_ipv6(&mut plan);
        }
        // Connections to a published port on 127.0.0.1 leave through the bridge.
        for (id, _) in topology.publishing_pools().filter(|(_, pool)| pool.network.is_ipv4()) {
            plan.values.push((format!("ipv4/conf/{}/route_localnet", names.bridge(id)), "1"));
        }
        if !topology.may_sleep.is_empty() {
            plan.values.push((CONNECTION_COUNTERS.to_owned(), "1"));
        }
        plan
    }

    fn plan_ipv4(&self, plan: &mut SysctlPlan, bridges: &[String]) {
        let setting = |interface: &String| format!("ipv4/conf/{interface}/forwarding");
        let mut opened: Vec<_> =
            host_interfaces("ipv4").filter(|name| is_plain(name) && self.was(&setting(name), "0")).collect();
        opened.sort();
        plan.values.extend(opened.iter().chain(bridges).map(|interface| (setting(interface), "1")));
        plan.opened.ipv4 = Some(opened);
    }

    fn plan_ipv6(&self, plan: &mut SysctlPlan) {
        // With accept_ra=1 a forwarding host ignores router advertisements and drops the routes learned from them.
        for interface in host_interfaces("ipv6").chain(["default".to_owned()]) {
            let setting = format!("ipv6/conf/{interface}/accept_ra");
            let is_host = read(&format!("ipv6/conf/{interface}/forwarding")).as_deref() == Some("0");
            if self.journal.originals.contains_key(&setting) || (is_host && self.was(&setting, "1")) {
                plan.values.push((setting, "2"));
            }
        }
        plan.values.push((IPV6_FORWARDING.to_owned(), "1"));
        plan.opened.ipv6 = true;
    }

    /// Whether a setting had this value before this node changed it.
    fn was(&self, setting: &str, value: &str) -> bool {
        self.journal.originals.get(setting).cloned().or_else(|| read(setting)).as_deref() == Some(value)
    }

    /// Restores the settings that the plan no longer needs. Must precede the removal of the rules that restrict them.
    pub(super) fn restore_unneeded(&mut self, plan: &SysctlPlan) -> Result<(), HostError> {
        let mut unneeded = self.journal.originals.clone();
        plan.values.iter().for_each(|(setting, _)| drop(unneeded.remove(setting)));
        if unneeded.is_empty() {
            return Ok(());
        }
        let is_router = read(IPV4_FORWARDING).as_deref() == Some("1");
        // Forwarding goes off before accept_ra returns to 1.
        let (first, rest): (Vec<_>, Vec<_>) = unneeded.iter().partition(|(setting, _)| *setting == IPV6_FORWARDING);
        for (setting, original) in first.into_iter().chain(rest) {
            let taken_over = is_router && setting.starts_with("ipv4/") && setting.ends_with("/forwarding");
            if !taken_over {
                write(setting, original).map_err(|error| failed(setting, &error))?;
            }
            self.journal.originals.remove(setting);
        }
        self.save()
    }

    /// Writes the planned settings. The rules that restrict them must already be loaded.
    pub(super) fn apply(&mut self, plan: &SysctlPlan) -> Result<(), HostError> {
        let before = self.journal.originals.clone();
        for (setting, _) in plan.values.iter().filter(|(setting, _)| !before.contains_key(setting)) {
            self.journal.originals.extend(read(setting).map(|original| (setting.clone(), original)));
        }
        if self.journal.originals != before {
            self.save().inspect_err(|_| self.journal.originals = before)?;
        }
        // A bridge that is created meanwhile is not in the journal yet; its notification causes another pass.
        let mut journaled = plan.values.iter().filter(|(setting, _)| self.journal.originals.contains_key(setting));
        journaled.try_for_each(|(setting, value)| write(setting, value).map_err(|error| failed(setting, &error)))
    }

    /// Resolves when an interface has appeared or forwarding has changed.
    pub(super) async fn changed(&self) {
        let Some(changes) = &self.changes else { return std::future::pending().await };
        changes.readable().await;
    }

    fn watch(&mut self, needed: bool) {
        match &self.changes {
            _ if !needed => self.changes = None,
            Some(changes) => drop(changes.drain(|_| ())),
            None => match Subscription::open(None, NETCONF_GROUPS) {
                Ok(changes) => self.changes = Some(changes),
                Err(error) => blixard_util::warn!(%error, "cannot watch for new network interfaces"),
            },
        }
    }

    /// The journal is not synced: a power failure resets the settings too.
    fn save(&self) -> Result<(), HostError> {
        let saved = if self.journal.originals.is_empty() {
            std::fs::remove_file(&self.file)
        } else {
            let text = serde_json::to_vec(&self.journal).map_err(io::Error::from);
            text.and_then(|text| atomic_file::replace_unsynced(&self.file, 0o600, &text))
        };
        saved.map_err(|error| HostError::io(self.file.display(), error))
    }
}
