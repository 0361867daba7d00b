//! Warnings about a write that the tree has accepted, such as a constraint that only a future node could meet.

use crate::output::warn;
use crate::status_file::status_value;
use blixard_ninep::client::Client;
use blixard_text::attrs;
use std::collections::BTreeSet;

/// The attributes that can cause a `warning` in a VM's status.
const VM_ATTRIBUTES: [&str; 4] = ["node", "arch", "labels", "publish"];

/// `numbers` is the reply of `KIND/new` to `text`.
pub(super) async fn after_new(client: &Client, kind: &str, text: &str, numbers: &[u8]) {
    match kind.trim_matches('/') {
        "vms" => of_vms(client, text.as_bytes(), String::from_utf8_lossy(numbers).split_whitespace()).await,
        "jobs" => of_constraints(client, text.as_bytes(), "need").await,
        _ => {}
    }
}

pub(super) async fn after_write(client: &Client, path: &str, text: &[u8]) {
    match *path.trim_start_matches('/').split('/').collect::<Vec<_>>() {
        ["vms", "new"] => of_constraints(client, text, "labels").await,
        ["jobs", "new"] => of_constraints(client, text, "need").await,
        ["vms", vm, "ctl"] => {
            let new_name = values(text, "name").pop_first();
            of_vms(client, text, [new_name.as_deref().unwrap_or(vm)]).await;
        }
        _ => {}
    }
}

async fn of_vms(client: &Client, text: &[u8], vms: impl IntoIterator<Item = &str>) {
    if VM_ATTRIBUTES.iter().all(|key| values(text, key).is_empty()) {
        return;
    }
    let mut warnings = BTreeSet::new();
    for vm in vms {
        let status = read(client, &format!("vms/{vm}/status")).await;
        warnings.extend(status_value(&status, "warning").map(str::to_owned));
    }
    warnings.iter().for_each(warn);
}

/// `key` is the attribute that lists the labels which the node must have.
async fn of_constraints(client: &Client, text: &[u8], key: &str) {
    let mut names = values(text, "node");
    let mut labels = values(text, key);
    if names.is_empty() && labels.is_empty() {
        return;
    }
    // A confined user may not list the nodes.
    let Ok(nodes) = client.list("nodes").await else { return };
    for node in nodes {
        names.remove(&node.name);
        if !labels.is_empty() {
            let status = read(client, &format!("nodes/{}/status", node.name)).await;
            labels.retain(|wanted| {
                status_value(&status, "labels").unwrap_or_default().split(',').all(|has| has != wanted)
            });
        }
    }
    let names = names.iter().map(|name| format!("'{name}'"));
    for wanted in names.chain(labels.iter().map(|label| format!("with the label '{label}'"))) {
        warn(format!("there is no node {wanted}, so this cannot run yet; 'blixard cat nodes/list' lists the nodes"));
    }
}

/// The comma-separated values of an attribute, on any line.
fn values(text: &[u8], key: &str) -> BTreeSet<String> {
    let lines = attrs::parse_lines(text).unwrap_or_default();
    let words = lines.iter().flat_map(|line| &line.attrs).filter(|word| word.key == key);
    let values = words.flat_map(|word| &word.value).flat_map(|list| list.split(','));
    values.filter(|value| !value.is_empty()).map(str::to_owned).collect()
}

async fn read(client: &Client, path: &str) -> String {
    String::from_utf8_lossy(&client.read_all(path).await.unwrap_or_default()).into_owned()
}
