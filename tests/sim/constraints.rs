//! Random placement attributes for `vms/new` and for `set` on a VM or node. There are few labels and groups, so that
//! constraints interact.

use crate::random::Random;

const LABELS: &[&str] = &["ssd", "rack:1", "gpu"];
const GROUPS: &[&str] = &["web", "db"];

fn pick<'a>(all: &[&'a str], random: &mut Random) -> &'a str {
    random.pick(all).copied().unwrap_or_default()
}

/// Attributes for a new VM, each preceded by a space.
pub fn for_new_vm(random: &mut Random, nodes: &[String]) -> String {
    let mut text = String::new();
    let mut add = |word: String| text = format!("{text} {word}");
    if random.percent(20) {
        add(format!("labels={}", pick(LABELS, random)));
    }
    if random.percent(5) {
        add(format!("node={}", random.pick(nodes).map(String::as_str).unwrap_or_default()));
    }
    match random.below(100) {
        0..30 => add(format!("anti-affinity={}", pick(GROUPS, random))),
        30..45 => add(format!("affinity={}", pick(GROUPS, random))),
        _ => {}
    }
    if random.percent(25) {
        add("place=pack".to_owned());
    }
    if random.percent(30) {
        add(format!("priority={}", random.below(10)));
    }
    text
}

/// The memory of a VM. Three of the largest fill a host.
pub fn memory(random: &mut Random) -> &'static str {
    pick_static(&["256M", "512M", "512M", "640M"], random)
}

fn pick_static(all: &[&'static str], random: &mut Random) -> &'static str {
    random.pick(all).copied().unwrap_or_default()
}

/// A `set` or `unset` command for a VM.
pub fn set_for_vm(random: &mut Random) -> String {
    match random.below(8) {
        0 => "set labels=".to_owned(),
        1 => format!("set labels={}", pick(LABELS, random)),
        2 => "unset anti-affinity".to_owned(),
        3 => format!("set anti-affinity={}", pick(GROUPS, random)),
        4 => format!("set affinity={}", pick(&["", "web", "db"], random)),
        5 => format!("set memory={}", memory(random)),
        6 => format!("set priority={}", random.below(10)),
        _ => "set node=".to_owned(),
    }
}

/// The highest `memory-ratio` that the workload sets.
pub const RATIO_PERCENT_MAX: u32 = 150;

/// A `set` command for a node.
pub fn set_for_node(random: &mut Random) -> String {
    if random.percent(30) {
        return format!("set memory-ratio={}", pick(&["60%", "100%", "150%"], random));
    }
    let labels: Vec<&str> = LABELS.iter().copied().filter(|_| random.percent(60)).collect();
    format!("set labels={}", labels.join(","))
}
