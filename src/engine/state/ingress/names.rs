//! Which name leads to which VM.

use crate::transaction::Transaction;
use crate::{AccessTarget, Permission, State, Vm, VmId, VmSpec};
use blixard_text::host::{self, HTTP_PORT, HTTPS_PORT};
use blixard_text::{Refusal, message};

/// What a name leads to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Site {
    pub vm: VmId,
    pub port: u16,
    pub is_public: bool,
}

impl State {
    /// The name must be normalized.
    pub fn site(&self, name: &str) -> Option<Site> {
        // All ports of a host share their cookies.
        if self.dashboard_names().any(|dashboard| dashboard == name) {
            return None;
        }
        if let Some(vm) = self.vms.with_host(name) {
            return site_of(vm, None);
        }
        let label = host::below(name, self.settings().domain.as_ref()?)?;
        match label.split_once('-') {
            // No wildcard certificate would cover it.
            _ if label.contains('.') => None,
            Some((port, id)) if is_number(port) && is_number(id) => {
                site_of(self.vms.get(VmId(id.parse().ok()?))?, Some(port.parse().ok()?))
            }
            _ => site_of(self.vms.named(label)?, None),
        }
    }

    /// `NAME.DOMAIN`, if that leads to the VM.
    pub(super) fn name_in_domain(&self, vm: &Vm) -> Option<String> {
        let name = host::normalize(&format!("{}.{}", vm.name.as_ref()?, self.settings().domain.as_ref()?))?;
        (self.site(&name)?.vm == vm.id).then_some(name)
    }

    /// The URL of the first port in its `http=`.
    pub fn url(&self, vm: &Vm) -> Option<String> {
        let port = vm.spec.serving.http.first()?;
        let name = match vm.spec.serving.hosts.first().cloned().or_else(|| self.name_in_domain(vm)) {
            Some(name) => name,
            None => format!("{port}-{}.{}", vm.id, self.settings().domain.as_ref()?),
        };
        Some(origin(&name, self.ingress_port()?))
    }
}

fn site_of(vm: &Vm, wanted: Option<u16>) -> Option<Site> {
    let port = vm.spec.serving.http.iter().find(|port| wanted.is_none_or(|wanted| wanted == port.get()))?;
    Some(Site { vm: vm.id, port: port.get(), is_public: vm.spec.serving.is_public() })
}

fn is_number(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Browsers resolve names below `localhost` themselves, and treat them as secure without TLS.
pub fn origin(name: &str, port: u16) -> String {
    let (scheme, default) = if name.ends_with(".localhost") { ("http", HTTP_PORT) } else { ("https", HTTPS_PORT) };
    if port == default { format!("{scheme}://{name}") } else { format!("{scheme}://{name}:{port}") }
}

/// Whether a certificate for these names is valid for `name`.
pub fn covers(names: &[String], name: &str) -> bool {
    let parent = name.split_once('.').unwrap_or_default().1;
    names.iter().any(|listed| listed == name || listed.strip_prefix("*.") == Some(parent))
}

pub fn parse_host(text: &str) -> Result<String, Refusal> {
    host::normalize(text).ok_or_else(|| {
        Refusal::invalid("invalid name: give a DNS name in ASCII, such as apps.example, without '*', scheme or port")
    })
}

/// Checks the names that a spec adds to `host=`.
pub(crate) fn check_hosts(tx: &Transaction<'_>, old: Option<&VmSpec>, new: &VmSpec) -> Result<(), Refusal> {
    for name in new.serving.hosts.iter().filter(|name| old.is_none_or(|old| !old.serving.hosts.contains(name))) {
        tx.check_permission(AccessTarget::Cluster, Permission::Administer, "host=")?;
        if let Some(other) = tx.state.vms.with_host(name) {
            return Err(Refusal::exists(message!("host={name} exists already on vm ", other.id)));
        }
        if tx.state.dashboard_names().any(|dashboard| dashboard == name) {
            return Err(Refusal::exists(format!("host={name} exists already as the name of a dashboard")));
        }
    }
    Ok(())
}

pub(crate) fn check_domain(state: &State, domain: &str) -> Result<(), Refusal> {
    match state.dashboard_names().find(|name| *name == domain || host::below(name, domain).is_some()) {
        Some(name) => Err(Refusal::invalid(format!(
            "invalid domain={domain}: guests' pages would share it with the dashboard {name}; choose another"
        ))),
        None => Ok(()),
    }
}
