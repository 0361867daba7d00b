//! The commands that make another firewall pass a node's traffic, and no more.
//!
//! Guests get the host's DHCP, DNS and gateway, and connections to other hosts. Other hosts get published ports. The
//! rules name all of Blixard's devices at once, so they serve later pools too. They come after the administrator's own
//! rules, and each script can be run again. `packaging/deb/postrm` removes what the scripts write.

use super::rules::{Action, Condition, Hook, Side, Table};
use super::traffic::{Host, Port, Traffic};
use crate::command::run;
use crate::net::entrance::{GATEWAY_MARKS, IS_GATEWAY_MARK};
use std::collections::BTreeSet;
use std::path::Path;

/// iptables has no configuration of its own, so its rules are kept here, in a script for each of `IPTABLES`.
const SCRIPTS: &str = "/etc/blixard-firewall";
const IPTABLES: [&str; 4] = ["iptables-nft", "ip6tables-nft", "iptables-legacy", "ip6tables-legacy"];

/// The target passes what guests send to other hosts. The last rule, which applies only to input, closes the host.
/// firewalld itself accepts what is translated: published ports, and connections that are diverted to the gateway.
const FIREWALLD_ZONE: &str = r#"mkdir -p /etc/firewalld/zones
cat > /etc/firewalld/zones/blixard.xml <<'END'
<?xml version="1.0" encoding="utf-8"?>
<zone target="ACCEPT">
  <short>Blixard</short>
  <description>Guests reach other hosts, and only DHCP and DNS on this one.</description>
  <interface name="bx+"/>
  <service name="dhcp"/>
  <service name="dhcpv6"/>
  <service name="dns"/>
  <protocol value="icmp"/>
  <protocol value="ipv6-icmp"/>
  <rule priority="32767"><reject/></rule>
</zone>
END
"#;

/// Follows `program=NAME` in a script.
const JUMP_TO_OWN_CHAINS: &str = r#"for chain in INPUT FORWARD; do
    rules=$($program --wait -S $chain) jump="-A $chain -j blixard-$chain"
    # After the host's own rules, also those that were added later, but before a final one that takes every packet.
    position=$(printf '%s\n' "$rules" | grep -vxF -e "$jump" |
        sed -E '/^-A \w+ -j (DROP|REJECT)/,$d; ${/^-A \w+ -j /d}' | wc -l)
    if [ "$(printf '%s\n' "$rules" | sed -n $((position + 1))p)" = "$jump" ]; then continue; fi
    $program --wait -D $chain -j blixard-$chain 2> /dev/null || [ "$1" != reorder ] || continue
    $program --wait -I $chain $position -j blixard-$chain
done
"#;

/// Runs the scripts that `blixard doctor --fix` has left for iptables. Returns false if there are none.
pub async fn restore_rules() -> bool {
    run_scripts("restore").await
}

/// Moves the rules of those scripts behind any that were appended since. Otherwise it changes nothing, so two daemons
/// on one host do not keep waking each other.
pub async fn reorder_rules() {
    run_scripts("reorder").await;
}

async fn run_scripts(action: &str) -> bool {
    let mut has_scripts = false;
    for program in IPTABLES {
        let script = format!("{SCRIPTS}/{program}");
        if !Path::new(&script).exists() {
            continue;
        }
        has_scripts = true;
        if let Err(error) = run("sh", &["-e", &script, action]).await {
            blixard_util::warn!(%error, "cannot restore the rules of 'blixard doctor --fix'");
        }
    }
    has_scripts
}

pub(super) fn iptables(tables: &[&Table], dropped: &BTreeSet<Traffic>, host: &Host) -> String {
    let mut script = format!("mkdir -p {SCRIPTS}\n");
    for table in tables {
        let Some(program) = table.program else { continue };
        let mut ports = ports_opened_earlier(table);
        ports.extend(closed_ports(dropped).map(|port| (port.protocol.to_owned(), port.number)));
        let mut rules = guest_chains("blixard", table, host);
        for (protocol, number) in ports {
            rules += &format!("-A blixard-INPUT -p {protocol} --dport {number} -j ACCEPT\n");
        }
        script += &format!(
            "cat > {SCRIPTS}/{program} <<'END'\n\
             # Written by 'blixard doctor --fix'. The daemon runs it at its start, and when the rules change.\n\
             program={program}\n\
             [ \"$1\" = reorder ] || $program-restore --wait --noflush <<RULES\n{rules}COMMIT\nRULES\n\
             {JUMP_TO_OWN_CHAINS}\
             END\n\
             sh -e {SCRIPTS}/{program}\n"
        );
    }
    script
}

/// ufw's commands cannot tell a published port from any other port of a guest, so the rules go into its file.
pub(super) fn ufw(tables: &[&Table], dropped: &BTreeSet<Traffic>, host: &Host) -> String {
    let mut script = String::new();
    for table in tables.iter().filter(|_| concerns_guests(dropped)) {
        let Some(program) = table.program else { continue };
        let six = if table.family == "ip6" { "6" } else { "" };
        let rules = guest_chains("blixard-ufw", table, host);
        // The rules are loaded first, because ufw could not start with a file that the kernel refuses.
        script += &format!(
            "rules='# BEGIN blixard\n{rules}\
             -I ufw{six}-after-input -j blixard-ufw-INPUT\n\
             -I ufw{six}-after-forward -j blixard-ufw-FORWARD\n\
             COMMIT\n\
             # END blixard'\n\
             echo \"$rules\" | {program}-restore --wait --noflush\n\
             sed -i -e '/^# BEGIN blixard$/,/^# END blixard$/d' -e '$a\\' /etc/ufw/after{six}.rules\n\
             echo \"$rules\" >> /etc/ufw/after{six}.rules\n"
        );
    }
    for Port { number, protocol, .. } in closed_ports(dropped) {
        script += &format!("ufw allow {number}/{protocol} comment blixard\n");
    }
    script
}

pub(super) fn firewalld(tables: &[&Table], dropped: &BTreeSet<Traffic>, host: &Host) -> String {
    let mut script = String::new();
    let mut needs_zone = false;
    for traffic in dropped {
        match traffic {
            Traffic::Port(Port { number, protocol, .. }) => {
                script += &format!("{} --add-port={number}/{protocol}\n", change_zone_of(&host.uplink, tables));
            }
            // A zone forwards only between the interfaces that it names, so the bridge is added to its present one.
            Traffic::Bridged(bridge) => {
                let command = change_zone_of(bridge, tables);
                script += &format!("{command} --change-interface={bridge}\n{command} --add-forward\n");
            }
            Traffic::GuestServices | Traffic::Outgoing | Traffic::Published => needs_zone = true,
        }
    }
    if needs_zone {
        script += FIREWALLD_ZONE;
    }
    script + "firewall-cmd --reload\n"
}

/// One line of commands. Only the administrator knows the file from which the table is loaded.
pub(super) fn nftables(table: &str, chain: &str, dropped: &BTreeSet<Traffic>) -> String {
    let mut rules = BTreeSet::new();
    for traffic in dropped {
        match traffic {
            Traffic::GuestServices => rules.extend([
                r#"iifname "bx*" udp dport { 53, 67, 547 }"#.to_owned(),
                r#"iifname "bx*" tcp dport 53"#.to_owned(),
                format!(r#"iifname "bx*" meta mark {IS_GATEWAY_MARK}"#),
            ]),
            Traffic::Outgoing | Traffic::Published => rules.extend([
                r#"iifname "bx*""#.to_owned(),
                r#"oifname "bx*" ct state established,related"#.to_owned(),
                r#"oifname "bx*" ct status dnat"#.to_owned(),
            ]),
            Traffic::Bridged(bridge) => rules.extend([format!(r#"iifname "{bridge}" oifname "{bridge}""#)]),
            Traffic::Port(Port { number, protocol, .. }) => rules.extend([format!("{protocol} dport {number}")]),
        }
    }
    let commands = Vec::from_iter(rules.iter().map(|rule| format!("insert rule {table} {chain} {rule} accept")));
    format!("nft '{}' # and add these rules to the table's file, such as /etc/nftables.conf", commands.join("; "))
}

fn concerns_guests(dropped: &BTreeSet<Traffic>) -> bool {
    dropped.iter().any(|traffic| traffic.hook() == Hook::Forward || *traffic == Traffic::GuestServices)
}

fn closed_ports(dropped: &BTreeSet<Traffic>) -> impl Iterator<Item = &Port> {
    dropped.iter().filter_map(|traffic| if let Traffic::Port(port) = traffic { Some(port) } else { None })
}

/// The chains `PREFIX-INPUT` and `PREFIX-FORWARD`, for iptables-restore and without its `COMMIT`.
fn guest_chains(prefix: &str, table: &Table, host: &Host) -> String {
    let diverted = format!("-m mark --mark {GATEWAY_MARKS}");
    let mut input = vec!["-p udp --dport 53", "-p tcp --dport 53", &diverted];
    if table.family == "ip6" {
        input.extend(["-p udp --dport 547", "-p ipv6-icmp"]);
    } else {
        input.push("-p udp --dport 67");
    }
    let mut forward = Vec::new();
    // These rules would load br_netfilter, and so subject every other bridge of the host to the firewall.
    if host.filters_bridges {
        forward.push("-m physdev --physdev-is-bridged --physdev-in bx+ -j ACCEPT");
        forward.push("-m physdev --physdev-is-bridged --physdev-out bx+ -j ACCEPT");
    }
    // Docker's own rules decide which ports of its containers are open.
    forward.push("-o docker0 -j RETURN");
    if !host.uplink.starts_with("br-") {
        forward.push("-o br-+ -j RETURN");
    }
    forward.extend(["-i bx+ -j ACCEPT", "-o bx+ -m conntrack --ctstate RELATED,ESTABLISHED,DNAT -j ACCEPT"]);

    let mut text = format!("*filter\n:{prefix}-INPUT - [0:0]\n:{prefix}-FORWARD - [0:0]\n");
    text.extend(input.iter().map(|rule| format!("-A {prefix}-INPUT -i bx+ {rule} -j ACCEPT\n")));
    text.extend(forward.iter().map(|rule| format!("-A {prefix}-FORWARD {rule}\n")));
    text
}

/// The protocols and ports that an earlier fix has opened to everybody. The new script must keep them.
fn ports_opened_earlier(table: &Table) -> BTreeSet<(String, u16)> {
    let mut ports = BTreeSet::new();
    for rule in table.chains.get("blixard-INPUT").iter().flat_map(|chain| &chain.rules) {
        if let [Condition::Protocols(protocols), .., Condition::Ports(_, ranges)] = rule.conditions.as_slice() {
            ports.extend(protocols.iter().zip(ranges).map(|(protocol, range)| (protocol.clone(), *range.start())));
        }
    }
    ports
}

/// The beginning of a command that changes the zone which the interface is in.
fn change_zone_of(interface: &str, tables: &[&Table]) -> String {
    for rule in tables.iter().flat_map(|table| table.chains.values()).flat_map(|chain| &chain.rules) {
        let (Action::Goto(target) | Action::Jump(target)) = &rule.action else { continue };
        let Some(Condition::Interface(Side::Source, names)) = rule.conditions.last() else { continue };
        let Some(zone) = target.trim_start_matches("filter_").strip_prefix("IN_") else { continue };
        if !zone.starts_with("policy_") && names.iter().any(|name| name == interface) {
            return format!("firewall-cmd --permanent --zone={zone}");
        }
    }
    // It is in the default zone.
    "firewall-cmd --permanent".to_owned()
}
