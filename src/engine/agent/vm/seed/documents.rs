//! The text files of a NoCloud seed. Those that cloud-init parses as YAML are written as JSON, which quotes every
//! value.

use blixard_engine_hypervisor::Nic;
use blixard_text::ssh_key::has_options;
use serde_json::{Value, json};
use std::net::IpAddr;

/// A boothook runs on every boot and, unlike `bootcmd` or `runcmd`, is not replaced by the same key in user data.
/// `updates` reapplies the network configuration on every boot, because a stopped VM's address can change.
pub(super) const VENDOR_DATA: &str = concat!(
    "Content-Type: multipart/mixed; boundary=\"blixard-part\"\n",
    "MIME-Version: 1.0\n",
    "\n--blixard-part\n",
    "Content-Type: text/cloud-boothook\n",
    "Content-Disposition: attachment; filename=\"blixard-guest.sh\"\n\n",
    include_str!("boothook.sh"),
    "\n--blixard-part\n",
    "Content-Type: text/cloud-config\n\n",
    "#cloud-config\n",
    "updates: {network: {when: [boot-new-instance, boot]}}\n",
    "\n--blixard-part--\n",
);

/// The user data of a VM that has none. cloud-init requires the file.
pub(super) const NO_USER_DATA: &str = "#cloud-config\n{}\n";

pub(super) fn meta_data(instance_id: &str, hostname: &str, ssh_keys: &[String]) -> String {
    yaml(&json!({
        "instance-id": instance_id,
        "local-hostname": hostname,
        "public-keys": Vec::from_iter(ssh_keys.iter().filter(|key| !has_options(key))),
    }))
}

/// A setting that gives the keys with options to the default user alone. With `disable_root: false`, cloud-init would
/// give those of the metadata to root too, without their options.
pub(super) fn restricted_keys(ssh_keys: &[String]) -> String {
    let keys = Vec::from_iter(ssh_keys.iter().filter(|key| has_options(key)));
    if keys.is_empty() {
        return String::new();
    }
    format!("system_info: {}", yaml(&json!({ "default_user": { "ssh_authorized_keys": keys } })))
}

/// A version 2 network configuration. With a tap, the addresses are static. QEMU's user-mode network serves IPv4 by
/// DHCP, and has no way to assign a given IPv6 address.
pub(super) fn network_config<'n>(nics: impl IntoIterator<Item = &'n Nic>) -> String {
    let ethernets = Value::from_iter(
        nics.into_iter().zip(0..).map(|(nic, index)| (format!("eth{index}"), ethernet(nic, index > 0))),
    );
    yaml(&if ethernets == json!({}) {
        json!({ "config": "disabled" })
    } else {
        json!({ "version": 2, "ethernets": ethernets })
    })
}

/// A further card may be gone by the next boot, and must not bring a default route.
fn ethernet(nic: &Nic, is_further: bool) -> Value {
    let is_static = |address: &IpAddr| nic.tap.is_some() || address.is_ipv6();
    let addresses = nic.addresses.iter().filter(|(address, _)| is_static(address));
    let route = |via: &IpAddr| json!({ "to": if via.is_ipv4() { "0.0.0.0/0" } else { "::/0" }, "via": via });
    without_empty([
        ("match", json!({ "macaddress": nic.mac })),
        ("dhcp4", json!(nic.tap.is_none())),
        ("optional", json!(is_further.then_some(true))),
        ("accept-ra", json!(is_further.then_some(false))),
        ("mtu", json!(nic.mtu)),
        ("addresses", addresses.map(|(address, prefix)| format!("{address}/{prefix}")).collect()),
        ("routes", nic.gateways.iter().filter(|gateway| is_static(gateway)).map(route).collect()),
        ("nameservers", without_empty([("addresses", json!(nic.dns)), ("search", json!(nic.search))])),
    ])
}

/// For guests whose network scripts ignore the name servers in the network configuration.
pub(super) fn resolv_conf(nic: Option<&Nic>) -> String {
    let Some(nic) = nic.filter(|nic| nic.tap.is_some()) else { return String::new() };
    let servers = nic.dns.iter().map(|server| format!("nameserver {server}\n"));
    servers.chain((!nic.search.is_empty()).then(|| format!("search {}\n", nic.search.join(" ")))).collect()
}

/// An object of the fields that are not null, empty lists or empty objects.
fn without_empty<const N: usize>(fields: [(&str, Value); N]) -> Value {
    fields.into_iter().filter(|(_, value)| !value.is_null() && *value != json!([]) && *value != json!({})).collect()
}

/// JSON that a YAML 1.1 parser reads back unchanged: it would fold or reject some characters that JSON leaves raw.
fn yaml(value: &Value) -> String {
    let escape = |c: char| match c {
        '\u{7f}'..='\u{ffff}' => format!("\\u{:04x}", u32::from(c)),
        _ => c.to_string(),
    };
    format!("{value:#}\n").chars().map(escape).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ethernet(tap: Option<&str>) -> Value {
        let nic = json!({
            "tap": tap,
            "mac": "52:54:00:00:00:07",
            "mtu": tap.map(|_| 1450),
            "addresses": [["10.42.0.7", 16], ["fd00::7", 64]],
            "gateways": ["10.42.0.1", "fd00::1"],
            "dns": if tap.is_some() { json!(["10.42.0.1"]) } else { json!([]) },
            "search": if tap.is_some() { json!(["blixard"]) } else { json!([]) },
        });
        let config = network_config(Some(&serde_json::from_value(nic).unwrap()));
        serde_json::from_str::<Value>(&config).unwrap()["ethernets"]["eth0"].clone()
    }

    #[test]
    fn a_tap_gets_static_addresses_of_both_families() {
        let expected = json!({
            "match": { "macaddress": "52:54:00:00:00:07" },
            "dhcp4": false,
            "mtu": 1450,
            "addresses": ["10.42.0.7/16", "fd00::7/64"],
            "routes": [{ "to": "0.0.0.0/0", "via": "10.42.0.1" }, { "to": "::/0", "via": "fd00::1" }],
            "nameservers": { "addresses": ["10.42.0.1"], "search": ["blixard"] },
        });
        assert_eq!(ethernet(Some("tap0")), expected);
    }

    #[test]
    fn the_user_mode_network_uses_dhcp_for_ipv4() {
        let expected = json!({
            "match": { "macaddress": "52:54:00:00:00:07" },
            "dhcp4": true,
            "addresses": ["fd00::7/64"],
            "routes": [{ "to": "::/0", "via": "fd00::1" }],
        });
        assert_eq!(ethernet(None), expected);
    }

    #[test]
    fn a_key_comment_stays_text() {
        let keys = ["ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAAWE= \"], dsmode: disabled # é\u{2028}\u{fffe}\\".to_owned()];
        let text = meta_data("id", "no", &keys);
        assert!(text.is_ascii(), "{text}");
        let expected = json!({ "instance-id": "id", "local-hostname": "no", "public-keys": keys });
        assert_eq!(serde_json::from_str::<Value>(&text).unwrap(), expected);
    }
}
