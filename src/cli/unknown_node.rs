//! The warning for a `node=` that names no node. The tree accepts it, because the node may join later.

use blixard_ninep::client::Client;
use blixard_text::{attrs, name};
use std::collections::BTreeSet;
use std::io::{self, Write};

/// Warns about each unknown node in `text`, which the file at `path` has accepted.
pub(super) async fn warn(client: &Client, path: &str, text: &[u8]) {
    let path = path.trim_start_matches('/');
    if !(matches!(path, "vms/new" | "jobs/new") || (path.starts_with("vms/") && path.ends_with("/ctl"))) {
        return;
    }
    let words = attrs::parse_lines(text).unwrap_or_default().into_iter().flat_map(|line| line.attrs);
    let values = words.filter(|word| word.key == "node").filter_map(|word| word.value);
    let mut unknown: BTreeSet<String> = values.filter(|value| name::check(value).is_ok()).collect();
    if unknown.is_empty() {
        return;
    }
    // A confined user may not list the nodes.
    let Ok(nodes) = client.list("nodes").await else { return };
    unknown.retain(|wanted| nodes.iter().all(|node| node.name != *wanted));
    for node in unknown {
        let _ignored = writeln!(
            io::stderr(),
            "blixard: warning: there is no node '{node}', so this cannot run until one joins; 'blixard cat \
             nodes/list' lists the nodes"
        );
    }
}
