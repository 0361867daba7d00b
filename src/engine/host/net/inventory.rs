//! Lists the network devices and nftables entries on the host, and the entries that a topology calls for.
//!
//! nft does not print rules as they were written, so rules are not compared as text. A ruleset is reduced to entries
//! that both forms share: its tables, its chains that have rules, and the taps and published ports that each chain or
//! set mentions.

use super::entrance::Targets;
use super::names::Names;
use super::ruleset::Ruleset;
use super::sysctl::EnabledForwarding;
use super::topology::Topology;
use super::{blocking, links};
use crate::HostError;
use crate::command::run;
use std::collections::BTreeSet;

/// A part of a node's ruleset.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct NftEntry {
    /// `FAMILY/TABLE[/CHAIN-OR-SET[/TAP-OR-PORT]]`.
    pub name: String,
    /// The VM whose tap it mentions.
    pub vm: Option<u64>,
}

/// The names of all network devices.
pub async fn devices() -> Result<Vec<String>, HostError> {
    Ok(blocking(links::all).await?.into_iter().map(|link| link.name).collect())
}

/// The entries of this node's tables in the kernel.
pub async fn loaded_entries(names: &Names) -> Result<BTreeSet<NftEntry>, HostError> {
    // One call gives a consistent view. Listing a table by name fails if it has just been deleted.
    let listed = run("nft", &["list", "ruleset"]).await?;
    Ok(parse(names, &String::from_utf8_lossy(&listed)))
}

/// The entries that this topology has on every host.
pub fn necessary_entries(names: &Names, topology: &Topology) -> BTreeSet<NftEntry> {
    rendered_entries(names, topology, &EnabledForwarding::default())
}

/// The entries that it has on a host where the node had to turn forwarding on.
pub fn possible_entries(names: &Names, topology: &Topology) -> BTreeSet<NftEntry> {
    rendered_entries(names, topology, &EnabledForwarding { ipv4: Some(Vec::new()), ipv6: true })
}

fn rendered_entries(names: &Names, topology: &Topology, opened: &EnabledForwarding) -> BTreeSet<NftEntry> {
    // No entry depends on the address or the mark.
    let with_names = topology.guests.iter().filter(|(_, guest)| guest.has_names);
    let entrances: &Targets = &with_names.map(|(vm, guest)| (*vm, ((guest.address, 0).into(), 0))).collect();
    parse(names, &Ruleset { names, topology, opened, host_bridges: &[], nodes: &[], entrances }.render())
}

fn parse(names: &Names, ruleset: &str) -> BTreeSet<NftEntry> {
    let own_tables = [names.table(), names.port_filter_table()];
    let mut entries = BTreeSet::new();
    let (mut table, mut block, mut is_chain) = (None, "", false);
    for line in ruleset.lines() {
        let mut add = |name: String, vm| entries.insert(NftEntry { name, vm });
        let words: Vec<&str> = line.split_whitespace().collect();
        match words.as_slice() {
            ["table", family, name, ..] => {
                table = own_tables.iter().any(|own| own == name).then(|| format!("{family}/{name}"));
                (block, is_chain) = ("", false);
                if let Some(table) = &table {
                    add(table.clone(), None);
                }
            }
            [keyword @ ("chain" | "set" | "map"), name, ..] => (block, is_chain) = (*name, *keyword == "chain"),
            [] | ["}"] | ["type", ..] => {}
            _ => {
                if let Some(table) = table.as_ref().filter(|_| is_chain) {
                    add(format!("{table}/{block}"), None);
                }
            }
        }
        // The kernel fills the sets of UDP flows, and expires their elements after the VM has stopped.
        let Some(table) = table.as_ref().filter(|_| !block.ends_with("_flows")) else { continue };
        for quoted in line.split('"').skip(1).step_by(2) {
            if let Some(vm) = names.vm_of_tap(quoted) {
                add(format!("{table}/{block}/{quoted}"), Some(vm));
            }
        }
        if let [.., transport, "dport", port, "dnat", _, "to", target] = words.as_slice() {
            add(format!("{table}/{block}/{transport}:{port}:{target}"), None);
        }
    }
    entries
}

#[cfg(test)]
mod tests {
    use super::*;

    /// In the layout of `nft list ruleset`.
    const LISTED: &str = r#"table bridge bxabcde {
	set macs {
		type ifname . ether_addr
		elements = { "bxabcde-1" . 52:54:00:00:00:01,
			     "bxabcde-2" . 52:54:00:00:00:02 }
	}

	chain flushed {
		type filter hook prerouting priority dstnat; policy accept;
	}
}
table inet bxfffff {
	chain other_node {
		iifname "bxabcde-3" drop
	}
}
table bridge bxabcde-allow {
	set ip_flows {
		elements = { "bxabcde-4" . 10.42.0.1 . 53 . 4000 expires 1m }
	}
}
table inet bxabcde {
	chain published {
		iifname "bxabcde-*" oifname "bxabcde-p1" drop
		meta nfproto ipv6 tcp dport 54 dnat ip6 to [fd00::2]:80
	}
}
"#;

    #[test]
    fn only_own_tables_and_chains_with_rules_are_entries() {
        let entries = parse(&Names::new("abcde"), LISTED);
        assert_eq!(
            entries.iter().map(|entry| (entry.name.as_str(), entry.vm)).collect::<Vec<_>>(),
            [
                ("bridge/bxabcde", None),
                ("bridge/bxabcde-allow", None),
                ("bridge/bxabcde/macs/bxabcde-1", Some(1)),
                ("bridge/bxabcde/macs/bxabcde-2", Some(2)),
                ("inet/bxabcde", None),
                ("inet/bxabcde/published", None),
                ("inet/bxabcde/published/tcp:54:[fd00::2]:80", None),
            ]
        );
    }
}
